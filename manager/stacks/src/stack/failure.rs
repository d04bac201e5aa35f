//! Puts the [verdict](skep_plan::verdict) about a service into words for the result of a deployment.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::crash_loop;
use skep_plan::progress;
use skep_plan::verdict::client::where_it_hangs;
use skep_plan::verdict::{self, AwaitedChange, Problem, Verdict, live_tasks};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, ServiceProgress, Task, TaskState};
use skep_state::State;

/// The most tasks without a node that a result names.
const MAX_NAMED: usize = 5;

pub(super) type ServiceVerdict = Verdict<DeploymentFailure>;

/// Why a deployment fails, or is incomplete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DeploymentFailure {
    /// A sentence that names the service.
    pub(super) cause: String,
    /// The name of the service.
    pub(super) service: String,
    /// The task whose log may say more.
    pub(super) task: Option<OwnedTaskId>,
}

impl DeploymentFailure {
    /// A failure that no task explains.
    pub(super) fn because(cause: String) -> Self {
        Self { cause, ..Self::default() }
    }

    /// `predicate` follows the name of the service.
    pub(super) fn of(service: &Service, predicate: &str, task: Option<&Task>) -> Self {
        let name = service.name().to_owned();
        Self {
            cause: format!("service {name} {predicate}"),
            service: name,
            task: task.map(|task| task.id().to_owned()),
        }
    }

    /// `service web WHAT: task web.1 on n2: ERROR`.
    pub(super) fn of_task(state: &State, service: &Service, what: &str, task: &Task, error: &str) -> Self {
        let predicate = format!("{what}: {}: {}", describe(state, service, task), error.trim_start_matches("task: "));
        Self::of(service, &predicate, Some(task))
    }
}

/// The verdict about a service of a stack. A deployment does not wait for the runs of a job with a schedule.
pub(super) fn verdict(state: &State, service: &Service, change: AwaitedChange, now: UnixTime) -> ServiceVerdict {
    if state.settings(service).schedule.is_some() {
        return Verdict::Succeeded { has_ended: false };
    }
    let progress = progress::of(state, service);
    let wording = Wording { state, service, progress: &progress, since: change.made_at, now };
    verdict::of(state, service, &progress, change, now).map(|problem| wording.of(problem))
}

/// What the text about a problem depends on.
struct Wording<'a> {
    state: &'a State,
    service: &'a Service,
    progress: &'a ServiceProgress,
    /// Earlier failures of tasks explain nothing.
    since: UnixTime,
    now: UnixTime,
}

impl Wording<'_> {
    fn of(&self, problem: Problem<'_>) -> DeploymentFailure {
        match problem {
            Problem::RolledBack => {
                let result = self.service.history.first().and_then(|failed| failed.result.as_ref());
                let message = result.map_or("", |status| &status.message);
                self.with_failed_task("failed and was rolled back by its update policy", message)
            }
            Problem::Stopped => self.with_failed_task("failed", self.progress.stopped.trim_start_matches("service ")),
            Problem::CrashLoop => {
                let last = self.tasks().filter(|task| task.has_failed()).max_by_key(|task| task.meta().updated_ns);
                let what =
                    if last.is_some_and(progress::failed_to_start) { "can't start" } else { "is in a crash loop" };
                self.with_failed_task(what, "cause unknown, because the task history limit is 0")
            }
            Problem::Unscheduled => self.unscheduled(),
            Problem::FailedCheck(task) => {
                DeploymentFailure::of_task(self.state, self.service, "may lose requests", task, task.error())
            }
            Problem::Stalled { timeout, task } => self.stalled(timeout, task),
        }
    }

    fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.state.tasks_of_service(self.service.id()).map(Arc::as_ref)
    }

    fn unscheduled(&self) -> DeploymentFailure {
        let unplaced = &self.progress.unplaced;
        let named = unplaced.iter().take(MAX_NAMED).map(|task| format!("{}: {}", task.name, task.error));
        let more = (unplaced.len() > MAX_NAMED).then(|| "and more".to_owned());
        let list = named.chain(more).collect::<Vec<_>>().join("; ");
        let is_down = self.progress.running == 0 && self.tasks().next().is_some();
        let what = if is_down { "can't be scheduled" } else { "has unscheduled tasks" };
        let explained = progress::requirements::explain(self.state, self.service, &list);
        DeploymentFailure::of(self.service, &format!("{what}: {explained}"), None)
    }

    fn stalled(&self, timeout: Duration, task: Option<&Task>) -> DeploymentFailure {
        let what = format!("made no progress for {} s", timeout.as_secs());
        let details = match task {
            Some(task) if crash_loop::is_looping(task, self.now) => {
                return self.with_failed_task(&what, "its tasks keep failing");
            }
            Some(task) => format!("{} {}", describe(self.state, self.service, task), where_it_hangs(self.state, task)),
            None => format!("{}/{} tasks are up to date and running", self.progress.running, self.progress.wanted),
        };
        DeploymentFailure::of(self.service, &format!("{what}: {details}"), task)
    }

    /// Names the task that failed last, or else one with a failed check. `fallback`: the reason if there is none.
    fn with_failed_task(&self, what: &str, fallback: &str) -> DeploymentFailure {
        let Self { state, service, .. } = *self;
        let has_failed = |task: &&Task| crash_loop::is_failure(task) && task.meta().updated_at() >= self.since;
        let last = self.tasks().filter(has_failed).max_by_key(|task| task.meta().updated_ns);
        let failing = || live_tasks(state, service).find(|task| task.has_failed_check() && !task.is_verified());
        match last.or_else(failing) {
            Some(task) if task.observed() == TaskState::Complete => {
                let name = describe(state, service, task);
                let hint = "if it is meant to exit, make it a job, or shorten update_config.monitor for a queue worker";
                let predicate = format!("{what}: {name} exited with code 0; {hint}");
                DeploymentFailure::of(service, &predicate, Some(task))
            }
            Some(task) => DeploymentFailure::of_task(state, service, what, task, task.error()),
            None => DeploymentFailure::of(service, &format!("{what}: {fallback}"), None),
        }
    }
}

/// `task web.1 on n2`.
fn describe(state: &State, service: &Service, task: &Task) -> String {
    let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.slot) };
    let node = state.node_of(task).map(|node| format!(" on {}", node.name())).unwrap_or_default();
    format!("task {}{slot}{node}", service.name())
}
