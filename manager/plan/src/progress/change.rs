//! Decides when to stop waiting for a service that does not converge. Deployments, moves and clients read this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_common::Hinted;
use skep_domain::defaults;
use skep_domain::nodes::is_lost;
use skep_domain::rollout::{self, Rollout};
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::is_live;
use skep_domain::verification::{self, CRASH_LOOP, Verification};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Protocol, ReplacementCause, Service, ServiceProgress, ServiceSpec, Task, TaskProgress, TaskState,
};
use skep_state::State;

use super::surplus;
use crate::orchestrate::settle::STOP_TIMEOUT;

/// How long a changed service may make no progress: enough to fetch a large image.
pub const STALL_TIMEOUT: Duration = Duration::from_mins(15);
/// How long tasks may wait for room that is expected soon.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A task has no node for a moment while its predecessor ends.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Like [`super::of`], with deadlines, for a client that waits for a change.
pub fn of(state: &State, service: &Service, now: UnixTime) -> ServiceProgress {
    let mut progress = super::of(state, service);
    if progress.converged && progress.running > progress.completed {
        let is_recent = (changed_at(service)..applied_at(service)).contains(&now);
        match task_with_failed_check(state, service, None) {
            Some((task, until)) if !is_recent && until <= now => {
                let (name, error) = (service.name(), task.error().trim_start_matches("task: "));
                let hint = format!("it may just be slow to start; see \"skep service logs {name}\"");
                let why =
                    Hinted::new(format!("task {name}.{} is running but unhealthy: {error}", task.slot.max(1)), hint);
                return stopped(progress, why.to_string());
            }
            None if !is_recent => {}
            _ => (progress.converged, progress.monitoring) = (false, true),
        }
    } else if !progress.converged && progress.stopped.is_empty() {
        let why = match progress.monitoring {
            true => silence(state, service, now),
            false if progress.unplaced.is_empty() => {
                crash_loop(state, service, now).or_else(|| lack_of_room(state, service, now))
            }
            false => None,
        };
        if let Some(why) = why {
            return stopped(progress, why);
        }
    }
    // Unlike a deployment, the client also waits for surplus tasks on silent nodes.
    let is_awaited = |task: &&Task| task.deregistered_ns >= service.revision_ns && !is_lost(state, task);
    if progress.converged
        && let Some(task) = surplus(state, service).find(is_awaited)
        && let Some(node) = state.node_of(task)
    {
        let error = format!("node {} is unresponsive: task {} may still be running", node.name(), task.name);
        progress.converged = false;
        if now.since(task.deregistered_at()) > STOP_TIMEOUT + defaults::stop_grace(service) {
            progress.stopped = error;
        } else {
            progress.tasks =
                vec![TaskProgress { slot: task.slot.max(1), state: task.status().state, error, name: String::new() }];
        }
    }
    progress
}

fn stopped(progress: ServiceProgress, why: String) -> ServiceProgress {
    ServiceProgress { stopped: why, converged: false, monitoring: false, tasks: Vec::new(), ..progress }
}

fn silence(state: &State, service: &Service, now: UnixTime) -> Option<String> {
    let task = live(state, service)
        .find(|task| verification::silence_deadline(state, service, task).is_some_and(|at| at <= now))?;
    Some(format!("node {} is unresponsive: the status of task {} is unknown", state.node_of(task)?.name(), task.name))
}

fn crash_loop(state: &State, service: &Service, now: UnixTime) -> Option<String> {
    let since = changed_at(service);
    let limit = if now.since(since) < STALL_TIMEOUT { max_failures(service) } else { CRASH_LOOP };
    // The policy of a rollout comes first.
    if Rollout::of(service).is_active() || failures(state, service, Some(since)).all(|count| count < limit) {
        return None;
    }
    let text = "the service is in a crash loop; the cluster keeps restarting it";
    let has = |end: TaskState| state.tasks_of_service(service.id()).any(|task| task.observed() == end);
    if has(TaskState::Failed) || has(TaskState::Rejected) {
        return Some(text.to_owned());
    }
    let (why, hint) = if has(TaskState::Complete) {
        (
            "its command exits with code 0, and the restart policy restarts it",
            "if it is meant to exit, make it a job: --mode replicated-job",
        )
    } else {
        ("cause unknown, because the task history limit is 0", "skep swarm update --task-history-limit 5")
    };
    Some(format!("{text}\n{}", Hinted::new(why, hint)))
}

/// Why a task has no node, if nothing else is in progress.
fn lack_of_room(state: &State, service: &Service, now: UnixTime) -> Option<String> {
    let tasks = || live(state, service).filter(|task| task.spec_version == service.spec_version);
    let (name, blocked) = (service.name(), tasks().find(|task| task.is_blocked())?);
    let is_settled = tasks().all(|task| task.is_blocked() || task.counts_as_running());
    let since = tasks().map(last_event).fold(changed_at(service), UnixTime::max);
    (is_settled && now.since(since) > PLACEMENT_TIMEOUT).then(|| {
        let hint = format!("the task starts as soon as a node is suitable; \"skep service ps {name}\" shows it");
        Hinted::new(format!("service {name} is pending: {}", blocked.status().error), hint).to_string()
    })
}

/// Whether a move or a drain stops waiting for the newest task of a slot. The time before `since` does not count.
pub(crate) fn is_given_up(state: &State, service: &Service, task: &Task, since: UnixTime, now: UnixTime) -> bool {
    let events = state.tasks_of_slot(service.id(), task.slot).map(|task| last_event(task));
    let timeout = if task.is_blocked() { HANDOVER_TIMEOUT } else { STALL_TIMEOUT + rollout::config(service).monitor() };
    now.since(events.fold(since, UnixTime::max)) > timeout
        || super::long_delay(task).is_some()
        || (!task.counts_as_running() && failures_in_slot(state, task, since) >= CRASH_LOOP)
        || (task.occupies_node() && matches!(verification::of(task, now), Verification::Failed(..)))
}

/// The last step of a task. Not the changes of a running one: its node could report them for ever.
pub fn last_event(task: &Task) -> UnixTime {
    let ended = if task.observed().is_terminal() { task.meta().updated_at() } else { UnixTime::EPOCH };
    let start = task.meta().created_at().max(task.not_before());
    start.max(task.serving_since().min(start + STALL_TIMEOUT)).max(task.deregistered_at()).max(ended)
}

/// The tasks in service. A successor that a drain prepares says nothing about a change.
pub fn live<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    let tasks = state.tasks_of_service(service.id()).map(Arc::as_ref);
    let tasks = tasks.filter(|task| is_live(task));
    tasks.filter(|task| !task.is_prepared() || task.replaces().cause() == ReplacementCause::Update)
}

/// For each task that does not work yet, the failures before it. `since`: the time of the change, if there is one.
pub fn failures<'a>(state: &'a State, service: &'a Service, since: Option<UnixTime>) -> impl Iterator<Item = u64> {
    live(state, service).filter_map(move |task| match since {
        // A slot restarts with its former specification until the rollout reaches it.
        Some(at) if task.spec_version != service.spec_version || task.meta().created_at() < at => None,
        Some(at) => (!task.counts_as_running()).then(|| failures_in_slot(state, task, at)),
        None => {
            (!task.counts_as_running() || !verification::is_verified(task)).then(|| verification::failures_before(task))
        }
    })
}

/// Also counts the failed tasks that are kept: the window of a restart policy makes a task forget them.
fn failures_in_slot(state: &State, task: &Task, since: UnixTime) -> u64 {
    if task.history.is_none() {
        return 0;
    }
    let counts = |other: &&Arc<Task>| {
        SlotKey::of(other) == SlotKey::of(task) && !other.verified && other.meta().created_at() >= since
    };
    verification::failures_before(task).max(state.failed_tasks(task.service_id()).filter(counts).count() as u64)
}

/// So many failures in a slot fail a change. A restart policy with more attempts than [`CRASH_LOOP`] gets them.
pub fn max_failures(service: &Service) -> u64 {
    CRASH_LOOP.max(service.spec().task().restart().max_attempts.saturating_add(1))
}

/// A task that gets requests although it has a failed check, and when that fails a change. `timeout`: the user's own.
pub fn task_with_failed_check<'a>(
    state: &'a State,
    service: &'a Service,
    timeout: Option<Duration>,
) -> Option<(&'a Task, UnixTime)> {
    let task = live(state, service).find(|task| task.is_ready() && task.has_failed_check())?;
    // It does not start slowly: the port is wrong.
    let is_kept = has_other_ports(service) && task.meta().created_at() < changed_at(service);
    Some((task, if is_kept { applied_at(service) } else { verification::failed_check_deadline(task, timeout) }))
}

/// Tasks that a change keeps are verified already. Their nodes get until then to apply it, and to probe new ports.
pub fn applied_at(service: &Service) -> UnixTime {
    let period = if has_other_ports(service) { defaults::MONITOR } else { rollout::config(service).monitor() };
    changed_at(service) + period.min(defaults::MONITOR)
}

/// Whether the last change has changed the ports of the containers at which requests arrive.
pub fn has_other_ports(service: &Service) -> bool {
    let targets = |spec: &ServiceSpec| -> BTreeSet<_> {
        let routed = spec.task_http_port().map(|port| (port, Protocol::Tcp.into()));
        spec.endpoint().ports.iter().map(|port| (port.target_port, port.protocol)).chain(routed).collect()
    };
    service.previous_spec.as_ref().is_some_and(|previous| targets(previous) != targets(service.spec()))
}

fn changed_at(service: &Service) -> UnixTime {
    UnixTime::from_ns(service.revision_ns)
}
