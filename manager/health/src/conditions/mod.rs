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
//! 2. `manager/health/src/conditions/` derives the conditions of nodes, volumes, services and stacks, in this order, so
//!    that each can name an earlier one as its cause. Nothing is stored.
//! 3. `cli/src/commands/status/` and the columns of lists (`cli/src/ui/table/health.rs`) only show that result.
//! 4. Failures are stored: a worker adds the end of the log to a task's final status
//!    (`worker/src/statuses/last_output.rs`), and the leader proposes it with that status, at a limited rate
//!    (`manager/health/src/conditions/failures.rs`).

mod backups;
mod disk_usage;
pub mod failures;
mod finding;
mod nodes;
mod observations;
mod requests;
mod routes;
mod select;
mod services;
mod sources;
mod stacks;
pub(crate) mod subjects;
mod swarm;
mod tags;
mod volumes;

use skep_domain::services::listed_services;
use skep_proto::time::UnixTime;
use skep_proto::v1::{HealthReport, Severity, SwarmTotals};
use skep_state::{FindError, State};

use finding::Findings;
pub(crate) use finding::MAX_MESSAGE_CHARS;
use observations::RECENT;
pub use observations::{Consensus, Observations};

/// The conditions of the whole swarm.
///
/// ```
/// use skep_health::conditions::{Observations, of_swarm};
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
    let selected = selection.states(state, &findings, observed.consensus == Consensus::Healthy);
    let last_failure = failures::newest(state, selection.service_names());
    Ok(HealthReport { selected, last_failure, ..report(state, observed, findings) })
}

/// The critical conditions of a stack, such as a full disk under its database. With any of them, a deployment without
/// changes is no success.
pub fn problems_of_stack(report: HealthReport, stack: &str) -> Vec<String> {
    const MAX_PROBLEMS: usize = 50;
    let critical = report.conditions.into_iter().filter(|condition| {
        condition.severity() == Severity::Critical
            && condition.subject.as_ref().is_some_and(|subject| subject.stack == stack)
    });
    critical.map(|condition| condition.message).take(MAX_PROBLEMS).collect()
}

fn derive(state: &State, observed: &Observations) -> Findings {
    let mut findings = Findings::default();
    swarm::versions(state, &mut findings);
    let nodes = nodes::derive(state, observed, &mut findings);
    swarm::derive(state, observed, &nodes, &mut findings);
    backups::derive(state, &mut findings);
    let volumes = volumes::derive(state, observed.now, &nodes, &mut findings);
    services::derive(state, observed.now, &nodes, &volumes, &mut findings);
    requests::derive(state, &nodes, &mut findings);
    stacks::derive(state, observed.now, &mut findings);
    sources::derive(state, observed.now, &mut findings);
    routes::derive(state, observed.now, &nodes, &mut findings);
    // After the stacks: these findings explain no deployment that does not go on.
    tags::derive(state, observed.now, &mut findings);
    findings
}

fn report(state: &State, observed: &Observations, findings: Findings) -> HealthReport {
    let with_tasks = state.services().filter(|service| !service.is_hidden());
    let totals = SwarmTotals {
        nodes: state.node_count() as u64,
        managers: state.nodes().filter(|node| observed.counts_as_manager(node)).count() as u64,
        services: listed_services(state).count() as u64,
        running_tasks: with_tasks.map(|service| state.task_totals(service.id()).running).sum(),
    };
    let (conditions, omitted) = findings.into_conditions();
    HealthReport {
        current: observed.consensus == Consensus::Healthy,
        conditions,
        omitted,
        totals: Some(totals),
        spare_managers: swarm::spare_managers(state, observed),
        ..HealthReport::default()
    }
}
