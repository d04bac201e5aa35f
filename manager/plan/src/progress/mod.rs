//! Summarizes how far a service has converged, for clients that wait until it has. It has no timeouts:
//! [`verdict`](crate::verdict) decides when to stop waiting.

pub mod requirements;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_common::phrases::{NO_SUCH_FILE, NOT_IN_PATH, PERMISSION_DENIED};
use skep_domain::facts::is_stuck;
use skep_domain::nodes::{is_silent, node_state};
use skep_domain::rollout::{self, Rollout};
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::jobs;
use skep_domain::services::slots::is_live;
use skep_domain::services::target::Target;
use skep_domain::verification::{is_server, shown_state};
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    HealthState, JobRun, JobRunState, NodeState, Service, ServiceProgress, Task, TaskProgress, TaskState, service_spec,
};
use skep_state::State;

use crate::orchestrate::restart;
use crate::orchestrate::unplaced::unplaced_tasks;

/// Maximum number of tasks in a summary: as many as fit on a terminal.
const MAX_TASKS: usize = 20;
/// The shortest restart delay that a message mentions.
const LONG_DELAY: Duration = Duration::from_secs(60);

/// Whether a task ended before its process ran, for example without its image, its bind source or its command.
pub fn failed_to_start(task: &Task) -> bool {
    let error = &task.status().error;
    // The errors of a process that ran have this prefix, and may quote the output of a health check.
    let has_run = error.starts_with("task: ");
    let lacks_command = [NOT_IN_PATH, NO_SUCH_FILE, PERMISSION_DENIED].iter().any(|phrase| phrase.is_in(error));
    task.observed() == TaskState::Rejected || (task.has_failed() && !has_run && lacks_command)
}

/// A remark about a restart delay that is so long that users would suspect a fault.
pub fn long_delay(task: &Task) -> Option<String> {
    let waits = task.observed() == TaskState::Pending && !task.is_blocked();
    let is_long = task.not_before().since(task.meta().created_at()) >= LONG_DELAY;
    (waits && is_long).then(|| format!("next restart at {}", skep_domain::volumes::utc(task.not_before_ns)))
}

/// For a task in a long restart delay: the error of its predecessor, and the end of the delay.
pub fn delayed_restart(state: &State, task: &Task) -> Option<String> {
    let delay = long_delay(task)?;
    Some(match state.task(task.replaces().task_id()).filter(|old| old.has_failed()) {
        Some(old) => format!("{}; {delay}", old.error()),
        None => delay,
    })
}

/// The progress of a service. Tasks that an update has to replace do not count.
pub fn of(state: &State, service: &Service) -> ServiceProgress {
    let mut progress = current(state, service);
    if state.settings(service).schedule.is_some() {
        progress = of_runs(service, progress);
    } else if service.has_run {
        progress = ServiceProgress { converged: true, ..ServiceProgress::default() };
    }
    if service.is_yielding() {
        progress.stopped = format!("service {} {}", service.name(), yielding(service));
        (progress.converged, progress.monitoring) = (false, false);
    }
    let canaries = state.tasks_of_service(service.id()).filter(|task| task.is_canary && task.is_ready());
    let compared = canaries.map(|task| skep_domain::verification::comparison(state, service, task));
    let finished = compared.filter(|comparison| !comparison.is_running && comparison.regressions.is_empty());
    progress.routes_compared = finished.map(|comparison| comparison.routes).max().unwrap_or_default();
    progress.revision = if service.failed_revision == 0 { service.revision } else { service.failed_revision };
    progress
}

/// Why a service that yields has no tasks. It follows the name of the service.
pub fn yielding(service: &Service) -> String {
    let what = if service.is_job() { "place" } else { "data" };
    format!("was stopped by a deployment: service {} takes over its {what}", service.yields_to)
}

/// The progress of a job with a schedule: clients wait only for a run that they requested. `newest`: the progress of
/// the newest run.
fn of_runs(service: &Service, newest: ServiceProgress) -> ServiceProgress {
    let runs = service.runs();
    let next_run_ns = if jobs::is_paused(service) { 0 } else { runs.next_ns };
    let idle = ServiceProgress { converged: true, next_run_ns, ..ServiceProgress::default() };
    if service.runs.is_none() || runs.requested != service.spec().task().force_update {
        return ServiceProgress { converged: false, ..idle };
    }
    let is_requested = |run: &&JobRun| run.due_ns == 0 && run.revision == service.revision;
    let Some(run) = runs.runs.iter().find(is_requested) else { return idle };
    let stopped = match run.state() {
        JobRunState::Running => {
            return ServiceProgress {
                converged: false,
                stopped: String::new(),
                next_run_ns: idle.next_run_ns,
                ..newest
            };
        }
        JobRunState::Succeeded => {
            let unplaced = Vec::new();
            return ServiceProgress { monitor_ns: 0, converged: true, next_run_ns, unplaced, ..newest };
        }
        JobRunState::Missed => return idle,
        JobRunState::Failed => format!("run {} failed: {}", run.number, run.message),
        JobRunState::Replaced => format!("run {} was stopped: {}", run.number, run.message),
        JobRunState::Skipped => format!("the run did not start: {}", run.message),
    };
    ServiceProgress { converged: false, stopped, ..idle }
}

fn current(state: &State, service: &Service) -> ServiceProgress {
    let target = Target::new(state, service);
    let is_current =
        |task: &&Arc<Task>| if service.is_job() { service.is_in_run(task) } else { !target.is_outdated(task) };
    let (tasks, outdated): (Vec<_>, Vec<_>) = state.tasks_of_service(service.id()).partition(is_current);
    let mut tasks: Vec<&Task> = tasks.into_iter().map(AsRef::as_ref).collect();
    if !service.is_job() {
        drop_superseded(&mut tasks, &outdated);
    }
    let is_up = |id: &NodeId| state.node(id).is_none_or(|node| node_state(&node) != NodeState::Down);
    let mut progress = summary(service, &tasks, is_up, state.nodes().next().is_some());
    if let Some(task) = last_attempt(service, &tasks, &outdated).filter(|_| progress.stopped.is_empty()) {
        (progress.stopped, progress.converged) = (not_restarted(task), false);
    }
    if service.is_global() && !service.is_job() && !progress.converged {
        progress.wanted += outdated_nodes(&tasks, &outdated, is_up);
    }
    let reports = |task: &Task| {
        state.node_of(task).is_some_and(|node| node_state(&node) == NodeState::Ready && !is_silent(&node))
    };
    progress.converged = progress.converged && !service.rebalancing && !surplus(state, service).any(reports);
    if !progress.converged && progress.wanted <= MAX_TASKS as u64 {
        add_prepared(&mut progress.tasks, service, &tasks);
    }
    // A global service wants as many tasks as it has, so their numbers do not show that one is missing.
    if progress.stopped.is_empty() && (!progress.converged || service.is_global()) {
        progress.unplaced = unplaced_tasks(state, service);
        progress.converged &= progress.unplaced.is_empty();
    }
    let is_settled = progress.converged || !progress.unplaced.is_empty();
    let is_unverified = |task: &&&Task| task.health() == HealthState::Monitoring && task.node_id().is_some_and(is_up);
    for task in tasks.iter().filter(|task| is_settled && is_unverified(task)) {
        progress.monitoring = true;
        if state.node_of(task).is_some_and(|node| is_silent(&node)) {
            let error = "status unknown: its node is unresponsive".to_owned();
            progress.tasks =
                vec![TaskProgress { slot: task.slot.max(1), state: task.status().state, error, name: String::new() }];
        }
    }
    progress.converged &= !progress.monitoring;
    progress
}

/// A new task that has failed for good beside an outdated one, which a completed rollout has therefore kept.
fn last_attempt<'a>(service: &Service, tasks: &[&'a Task], outdated: &[&Arc<Task>]) -> Option<&'a Task> {
    if service.is_job() || Rollout::of(service) != Rollout::Done {
        return None;
    }
    let newest_beside = |old: &Task| {
        let attempts = tasks.iter().copied().filter(|task| SlotKey::of(task) == SlotKey::of(old));
        attempts.max_by_key(|task| task.meta().created_ns)
    };
    let mut attempts = outdated.iter().filter(|old| is_live(old)).filter_map(|old| newest_beside(old));
    attempts.find(|task| restart::is_final(service, task) && restart::failed_at(service, task).is_some())
}

fn not_restarted(task: &Task) -> String {
    format!("a task failed and the restart policy does not restart it: {}", task.error())
}

/// The tasks that may still run in slots which the service has given up.
pub(crate) fn surplus<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    let target = Target::new(state, service);
    let tasks: Vec<&Task> = state.tasks_of_service(service.id()).map(AsRef::as_ref).collect();
    let current = tasks.iter().copied().filter(|task| task.in_service() && !target.is_outdated(task));
    let slots: BTreeSet<_> = current.map(SlotKey::of).collect();
    tasks.into_iter().filter(move |&task| {
        !task.job && task.occupies_node() && !slots.contains(&SlotKey::of(task)) && !is_stuck(state, service, task)
    })
}

/// Shows prepared successors in the place of their predecessors. A running rollout may still find room for a blocked
/// one.
fn add_prepared(shown: &mut Vec<TaskProgress>, service: &Service, tasks: &[&Task]) {
    let is_running = Rollout::of(service) == Rollout::Running;
    let prepared = tasks.iter().filter(|task| task.is_prepared() && task.in_service());
    for task in prepared.filter(|task| !(is_running && task.is_blocked())).take(MAX_TASKS) {
        let slot = if task.slot == 0 { shown.len() as u64 + 1 } else { task.slot };
        let error = task.error().to_owned();
        shown.retain(|other| other.slot != slot);
        shown.push(TaskProgress { slot, state: task.status().state, error, name: String::new() });
    }
    shown.sort_by_key(|task| task.slot);
    shown.truncate(MAX_TASKS);
}

/// The number of nodes on which the update of a global service has not started a task yet.
fn outdated_nodes(tasks: &[&Task], outdated: &[&Arc<Task>], is_up: impl Fn(&NodeId) -> bool) -> u64 {
    let updated: BTreeSet<&NodeId> = tasks
        .iter()
        .filter(|task| task.in_service() && !task.is_prepared())
        .filter_map(|task| task.node_id())
        .collect();
    let nodes = outdated.iter().filter(|task| task.occupies_node()).filter_map(|task| task.node_id());
    nodes.filter(|node| is_up(node) && !updated.contains(node)).collect::<BTreeSet<_>>().len() as u64
}

/// Removes the ended tasks that an outdated one has followed in their slot. After a rollback they have the present
/// specification again, but their end says nothing about the task that is to come.
fn drop_superseded(tasks: &mut Vec<&Task>, outdated: &[&Arc<Task>]) {
    let mut newest: BTreeMap<SlotKey<'_>, i64> = BTreeMap::new();
    for task in outdated.iter().filter(|task| !task.withdrawn) {
        let created_ns = newest.entry(SlotKey::of(task)).or_default();
        *created_ns = task.meta().created_ns.max(*created_ns);
    }
    let is_followed = |task: &Task| newest.get(&SlotKey::of(task)).is_some_and(|at| *at > task.meta().created_ns);
    tasks.retain(|task| !(task.observed().is_terminal() && is_followed(task)));
}

/// Says that an update or a rollback is paused, and why. The `message` of its status may begin with the same words.
fn paused(what: &str, message: &str) -> String {
    let words = format!("{what} paused");
    if message.starts_with(&words) { format!("service {message}") } else { format!("service {words}: {message}") }
}

fn summary(service: &Service, tasks: &[&Task], is_up: impl Fn(&NodeId) -> bool, has_nodes: bool) -> ServiceProgress {
    let (state, message) = (Rollout::of(service), &service.update_status().message);
    let (finished, live) = (finished(service, tasks), live(tasks, is_up));
    let failed = finished.iter().find(|task| task.observed() != TaskState::Complete);
    let stopped = match (state, failed) {
        (Rollout::Paused, _) => paused(if rollout::is_rollback(service) { "rollback" } else { "update" }, message),
        (_, Some(task)) if task.observed() == TaskState::Shutdown => {
            "a task was stopped and the restart policy does not restart it".to_owned()
        }
        (_, Some(task)) => not_restarted(task),
        // Clients expect the program at its ports.
        _ if !finished.is_empty() && !service.is_job() && is_server(service) => {
            "a task with published ports exited with code 0, and the restart policy does not restart it".to_owned()
        }
        _ => String::new(),
    };
    let present = (live.len() + finished.len()) as u64;
    let running = live.iter().filter(|task| task.is_ready() || task.is_between_runs()).count() + finished.len();
    let running = running as u64;
    let (wanted, created) = match service.spec().mode {
        Some(service_spec::Mode::Replicated(replicated)) => (replicated.replicas, true),
        Some(service_spec::Mode::ReplicatedJob(job)) => (job.total_completions, true),
        // A global service has not converged before its tasks are created.
        _ => (present, present > 0 || !has_nodes),
    };
    let updating = state.is_active();
    let succeeded = !service.is_job() || live.is_empty();
    let converged = stopped.is_empty() && running == wanted && present == wanted && created && !updating && succeeded;
    let shown: Vec<&Task> = live.into_iter().filter(|task| !converged || task.has_failed_check()).collect();
    ServiceProgress {
        wanted,
        running,
        completed: finished.len() as u64,
        converged,
        stopped,
        update: service.update_status.clone(),
        monitor_ns: rollout::config(service).monitor_ns,
        tasks: summarize(&shown, tasks, wanted),
        ..ServiceProgress::default()
    }
}

/// The tasks that should run, except those on nodes that are down.
fn live<'a>(tasks: &[&'a Task], is_up: impl Fn(&NodeId) -> bool) -> Vec<&'a Task> {
    let wanted = tasks.iter().filter(|task| task.desired_state() == TaskState::Running && !task.withdrawn);
    wanted.filter(|task| task.node_id().is_none_or(&is_up)).copied().collect()
}

/// The last task of each slot in which the restart policy allows no other task.
fn finished<'a>(service: &Service, tasks: &[&'a Task]) -> Vec<&'a Task> {
    let policy = service.spec().task().restart();
    let mut slots: BTreeMap<SlotKey<'_>, Vec<&Task>> = BTreeMap::new();
    tasks.iter().filter(|task| !task.withdrawn).for_each(|task| slots.entry(SlotKey::of(task)).or_default().push(task));
    // A success counts also if the managers were about to stop the task.
    let ended = |task: &Task| task.has_ended_by_itself() || task.observed() == TaskState::Complete;
    let last = slots.values().filter_map(|tasks| {
        let last = *tasks.iter().max_by_key(|task| task.meta().created_ns)?;
        let finished = restart::delay_if_allowed(policy, last).is_none();
        (finished && ended(last) && last.desired_state() != TaskState::Running).then_some(last)
    });
    last.collect()
}

/// The first tasks of a small service, or one task for each error of a large service.
fn summarize(live: &[&Task], all: &[&Task], wanted: u64) -> Vec<TaskProgress> {
    if live.is_empty() {
        return Vec::new();
    }
    // A task that waits for its restart shows the last error in its slot.
    let mut errors: BTreeMap<SlotKey<'_>, (UnixTime, &str)> = BTreeMap::new();
    for task in all.iter().filter(|task| !task.error().is_empty()) {
        let error = (task.status().at(), task.error());
        let latest = errors.entry(SlotKey::of(task)).or_insert(error);
        *latest = error.max(*latest);
    }
    let progress = |(at, task): (usize, &&Task)| {
        let latest = errors.get(&SlotKey::of(task)).map_or("", |(_, error)| *error);
        let inherited = if task.counts_as_running() { "" } else { latest };
        TaskProgress {
            slot: if task.slot == 0 { at as u64 + 1 } else { task.slot },
            state: shown_state(task).into(),
            error: if task.error().is_empty() { inherited } else { task.error() }.to_owned(),
            name: String::new(),
        }
    };
    let mut tasks: Vec<TaskProgress> = live.iter().enumerate().map(progress).collect();
    tasks.sort_by(|a, b| (a.slot, a.state, &a.error).cmp(&(b.slot, b.state, &b.error)));
    if wanted > MAX_TASKS as u64 {
        let mut seen = BTreeSet::new();
        tasks.retain(|task| !task.error.is_empty() && seen.len() < MAX_TASKS && seen.insert(task.error.clone()));
    }
    tasks.truncate(MAX_TASKS);
    tasks
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{
        Global, Meta, Replicated, RestartCondition, RestartHistory, RestartPolicy, ServiceSpec, TaskSpec, TaskStatus,
        UpdateState, UpdateStatus,
    };

    use super::*;

    fn task(slot: u64, state: TaskState) -> Task {
        Task {
            slot,
            node_id: "n".into(),
            desired_state: TaskState::Running.into(),
            status: Some(TaskStatus { state: state.into(), ..TaskStatus::default() }),
            ..Task::default()
        }
    }

    fn ended(slot: u64, state: TaskState, at_ns: i64, error: &str) -> Task {
        Task {
            desired_state: TaskState::Shutdown.into(),
            status: Some(TaskStatus { state: state.into(), at_ns, error: error.into(), ..TaskStatus::default() }),
            meta: Some(Meta { created_ns: at_ns, ..Meta::default() }),
            ..task(slot, state)
        }
    }

    fn service(mode: service_spec::Mode, state: UpdateState) -> Service {
        let update_status =
            Some(UpdateStatus { state: state.into(), message: "why".into(), ..UpdateStatus::default() });
        let spec = ServiceSpec { mode: Some(mode), task: Some(TaskSpec::default()), ..ServiceSpec::default() };
        Service { spec: Some(spec), update_status, ..Service::default() }
    }

    fn replicated(replicas: u64, state: UpdateState) -> Service {
        service(service_spec::Mode::Replicated(Replicated { replicas }), state)
    }

    fn judged(service: &Service, tasks: &[Task]) -> ServiceProgress {
        summary(service, &tasks.iter().collect::<Vec<_>>(), |node| node.as_str() == "n", true)
    }

    #[test]
    fn a_service_has_converged_when_all_its_tasks_run_and_no_update_is_under_way() {
        use TaskState::{Running, Starting};
        use UpdateState::{Completed, Paused, RollbackCompleted, RollbackPaused, Unknown, Updating};
        let global = |state| service(service_spec::Mode::Global(Global {}), state);
        let away = Task { node_id: "down".into(), ..task(2, Running) };
        let two = || vec![task(1, Running), task(2, Running)];
        let unready = |unhealthy| {
            let status = TaskStatus { state: Running.into(), unready: true, unhealthy, ..TaskStatus::default() };
            vec![Task { status: Some(status), ..task(1, Running) }]
        };
        let table = [
            ("it is not healthy yet", replicated(1, Unknown), unready(false), (1, 0, false)),
            ("it is not healthy any more", replicated(1, Unknown), unready(true), (1, 0, false)),
            ("no task yet", replicated(2, Unknown), vec![], (2, 0, false)),
            ("one starts", replicated(2, Unknown), vec![task(1, Running), task(2, Starting)], (2, 1, false)),
            ("both run", replicated(2, Unknown), two(), (2, 2, true)),
            ("one too many runs", replicated(1, Unknown), two(), (1, 2, false)),
            ("one is on a node that is down", replicated(2, Unknown), vec![task(1, Running), away], (2, 1, false)),
            ("an update is under way", replicated(2, Updating), two(), (2, 2, false)),
            ("the update is over", replicated(2, Completed), two(), (2, 2, true)),
            ("it was rolled back", replicated(2, RollbackCompleted), two(), (2, 2, true)),
            ("the update is paused", replicated(2, Paused), two(), (2, 2, false)),
            ("the rollback is paused", replicated(2, RollbackPaused), two(), (2, 2, false)),
            ("a global one has no task yet", global(Unknown), vec![], (0, 0, false)),
            ("a global one runs", global(Unknown), vec![task(0, Running)], (1, 1, true)),
        ];
        for (what, service, tasks, expected) in table {
            let found = judged(&service, &tasks);
            assert_eq!((found.wanted, found.running, found.converged), expected, "{what}");
        }
        assert_eq!(judged(&replicated(2, Paused), &two()).stopped, "service update paused: why");
        assert_eq!(judged(&replicated(2, RollbackPaused), &two()).stopped, "service rollback paused: why");
        assert_eq!(paused("update", "update paused due to x"), "service update paused due to x");
    }

    #[test]
    fn a_task_has_the_error_of_the_one_before_it_in_its_slot() {
        let tasks = [
            ended(1, TaskState::Rejected, 1, "older"),
            ended(1, TaskState::Rejected, 2, "no such image: x"),
            task(1, TaskState::Preparing),
            ended(2, TaskState::Rejected, 2, "no such image: x"),
            task(2, TaskState::Preparing),
            ended(3, TaskState::Rejected, 2, "long over"),
            task(3, TaskState::Running),
        ];
        let errors = |replicas| {
            let found = judged(&replicated(replicas, UpdateState::Unknown), &tasks);
            found.tasks.into_iter().map(|task| (task.slot, task.error)).collect::<Vec<_>>()
        };
        let image = || "no such image: x".to_owned();
        assert_eq!(errors(3), [(1, image()), (2, image()), (3, String::new())]);
        assert_eq!(errors(21), [(1, image())], "a large service is summed up by its errors");
        let many: Vec<_> = (1..100).map(|slot| task(slot, TaskState::Starting)).collect();
        assert_eq!(judged(&replicated(5, UpdateState::Unknown), &many).tasks.len(), MAX_TASKS);
    }

    #[test]
    fn tasks_that_ended_for_good_count_and_a_failed_one_stops_the_service() {
        use RestartCondition::{Any, None as Never, OnFailure};
        use TaskState::{Complete, Failed};
        let table = [
            (Never, 0, &[Complete][..], Some("")),
            (OnFailure, 0, &[Complete, Failed], Some("")),
            (Any, 0, &[Complete], None),
            (OnFailure, 0, &[Failed], None),
            (OnFailure, 1, &[Failed], None),
            (Never, 0, &[Failed], Some("a task failed and the restart policy does not restart it: exit (1)")),
            (Any, 1, &[Failed, Failed], Some("a task failed and the restart policy does not restart it: exit (1)")),
        ];
        for (condition, max_attempts, states, expected) in table {
            let mut service = replicated(1, UpdateState::Unknown);
            let restart = RestartPolicy { condition: condition.into(), max_attempts, ..RestartPolicy::default() };
            if let Some(spec) = &mut service.spec {
                spec.task = Some(TaskSpec { restart: Some(restart), ..TaskSpec::default() });
            }
            // The newest first.
            let tasks = states.iter().enumerate().map(|(age, state)| {
                let restarts = (states.len() - 1 - age) as u64;
                let history = Some(Box::new(RestartHistory { restarts, ..RestartHistory::default() }));
                Task { history, ..ended(1, *state, 9 - age as i64, "exit (1)") }
            });
            let found = judged(&service, &tasks.collect::<Vec<_>>());
            let (over, stopped) = (found.converged || !found.stopped.is_empty(), found.stopped.as_str());
            assert_eq!(over.then_some(stopped), expected, "{condition:?} {max_attempts} {states:?}");
        }
    }
}
