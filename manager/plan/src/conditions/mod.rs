//! Derives what is wrong in a cluster from its state and from what its nodes report. Called by the cluster API for each
//! request; nothing is stored, so a condition ends with its cause.
//!
//! Nodes come first, then volumes, services and stacks: each step can name a finding of an earlier one as the cause of
//! its own. What is not known is a condition too.
//!
//! Cost: each call reads all nodes, and the tasks of global services, jobs and services with a problem. Of a replicated
//! service that always restarts, it reads the tasks up to the first one without a node.
//!
//! # Walk: `skep status`
//!
//! 1. The manager that is asked waits briefly for the leader's list of nodes, and checks that its log is stored
//!    (`manager/src/control/health.rs`). Without an answer it goes on with the state that it has, and says so.
//! 2. `manager/plan/src/conditions/` derives the conditions of nodes, volumes, services and stacks, in this order, so
//!    that each can name an earlier one as its cause. Nothing is stored.
//! 3. `cli/src/commands/status/` and the columns of lists (`cli/src/ui/table/health.rs`) only show that result.
//! 4. Failures are stored: a worker adds the end of the log to a task's final status
//!    (`worker/src/statuses/last_output.rs`), and the leader proposes it with that status, at a limited rate
//!    (`manager/plan/src/conditions/failures.rs`).

pub mod failures;
mod finding;
mod nodes;
mod routes;
mod select;
mod services;
mod stacks;
pub(crate) mod subjects;
mod swarm;
mod volumes;

pub(crate) use finding::MAX_MESSAGE_CHARS;
pub use services::{TaskCounts, count_tasks};

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_common::Hinted;
use skep_proto::id::OwnedNodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, HealthReport, Node, Role, Service, Severity, SwarmTotals};
use skep_state::{FindError, State};

use finding::Findings;

/// For how long something that is over is still mentioned: a user who looks once a day sees it.
const RECENT: Duration = Duration::from_hours(24);

/// What the manager that answers knows in addition to the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Observations {
    /// The time of the swarm.
    pub now: UnixTime,
    /// Whether the state is current.
    pub consensus: Consensus,
    /// The nodes as the leader lists them, with the reachability of managers and its messages. Empty without a leader.
    pub listed_nodes: BTreeMap<OwnedNodeId, Node>,
    /// The Raft ids of the managers that have a vote.
    pub voters: BTreeSet<u64>,
    /// The voters whose port refuses connections of this manager, or does not answer.
    pub silent_voters: BTreeSet<u64>,
    /// Another swarm claims the same nodes.
    pub conflict: Option<Hinted>,
}

/// Whether the managers agree on the state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Consensus {
    /// A leader has confirmed the state, and changes are stored.
    #[default]
    Working,
    /// No leader has confirmed the state, for this reason.
    Unconfirmed(String),
    /// There is a leader, but changes wait in the log.
    Stalled {
        /// The disk of the manager that answers is the reason.
        is_disk_full: bool,
    },
}

/// The conditions of the whole swarm.
///
/// ```
/// use skep_plan::conditions::{Observations, of_swarm};
/// use skep_state::State;
///
/// assert_eq!(of_swarm(&State::default(), &Observations::default()).conditions, []);
/// ```
pub fn of_swarm(state: &State, observed: &Observations) -> HealthReport {
    let last_failure = failures::newest(state, listed_services(state).map(|service| service.name()));
    HealthReport {
        last_failure: last_failure.filter(|failure| observed.now.since(UnixTime::from_ns(failure.at_ns)) < RECENT),
        ..report(state, observed, derive(state, observed))
    }
}

/// The conditions of the node, service, stack or volume that `reference` names, with their causes and effects.
///
/// # Errors
/// No object has this name, or several nodes have it.
pub fn of_object(state: &State, observed: &Observations, reference: &str) -> Result<HealthReport, FindError> {
    let selection = select::find(state, reference)?;
    let findings = derive(state, observed).about(|finding| selection.includes(finding));
    let selected = selection.states(state, &findings, observed.consensus == Consensus::Working);
    let last_failure = failures::newest(state, selection.service_names());
    Ok(HealthReport { selected, last_failure, ..report(state, observed, findings) })
}

/// The critical conditions of a stack, such as a full disk under its database. With any of them, a deployment without
/// changes is no success.
pub fn problems_of_stack(report: HealthReport, stack: &str) -> Vec<String> {
    const MAX_PROBLEMS: usize = 50;
    let critical = report.conditions.into_iter().filter(|condition| {
        condition.severity() == Severity::Critical && condition.subject.as_ref().is_some_and(|it| it.stack == stack)
    });
    critical.map(|condition| condition.message).take(MAX_PROBLEMS).collect()
}

/// The name of a kind for clients.
///
/// ```
/// use skep_proto::v1::ConditionKind;
///
/// assert_eq!(skep_plan::conditions::kind_name(ConditionKind::DiskFull), "disk-full");
/// ```
pub fn kind_name(kind: ConditionKind) -> String {
    kind.as_str_name().trim_start_matches("CONDITION_KIND_").to_lowercase().replace('_', "-")
}

fn derive(state: &State, observed: &Observations) -> Findings {
    let mut findings = Findings::default();
    swarm::versions(state, &mut findings);
    let nodes = nodes::derive(state, observed, &mut findings);
    swarm::derive(state, observed, &nodes, &mut findings);
    let volumes = volumes::derive(state, observed.now, &nodes, &mut findings);
    services::derive(state, observed.now, &nodes, &volumes, &mut findings);
    stacks::derive(state, observed.now, &mut findings);
    routes::derive(state, observed.now, &nodes, &mut findings);
    findings
}

fn report(state: &State, observed: &Observations, findings: Findings) -> HealthReport {
    let with_tasks = state.services().filter(|service| service.attached_container().is_none());
    let totals = SwarmTotals {
        nodes: state.node_count() as u64,
        managers: state.nodes().filter(|node| node.spec().role() == Role::Manager).count() as u64,
        services: listed_services(state).count() as u64,
        running_tasks: with_tasks.map(|service| state.task_totals(service.id()).running).sum(),
    };
    let (conditions, omitted) = findings.into_conditions();
    HealthReport {
        current: observed.consensus == Consensus::Working,
        conditions,
        omitted,
        totals: Some(totals),
        spare_managers: swarm::spare_managers(state, observed),
        ..HealthReport::default()
    }
}

/// The services that users see.
pub(crate) fn listed_services(state: &State) -> impl Iterator<Item = &Arc<Service>> {
    state.services().filter(|service| !service.removing && service.attached_container().is_none())
}

/// Names for a sentence: `n1, n2, n3 and 4 more`.
fn names<T: AsRef<str>>(all: impl IntoIterator<Item = T>) -> String {
    const SHOWN: usize = 3;
    let all: Vec<T> = all.into_iter().collect();
    let sorted: BTreeSet<&str> = all.iter().map(AsRef::as_ref).collect();
    let shown = sorted.iter().copied().take(SHOWN).collect::<Vec<_>>().join(", ");
    match sorted.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// `summary: details`, or only the summary if there are no details. The errors of tasks lose their first word.
fn explained(summary: &str, details: &str) -> String {
    let details = details.strip_prefix("task: ").unwrap_or(details);
    if details.is_empty() { summary.to_owned() } else { format!("{summary}: {details}") }
}
