//! Decides whether a service of a deployment works, has failed, or needs more time. Each service gets a final verdict
//! after a limited time.

use std::sync::Arc;
use std::time::Duration;

use skep_domain::defaults;
use skep_domain::nodes::{HEARTBEAT_POLL_INTERVAL, is_silent};
use skep_domain::verification::{self, CRASH_LOOP};
use skep_plan::orchestrate::settle::JOB_TIMEOUT;
use skep_plan::progress;
use skep_plan::progress::change::{self, STALL_TIMEOUT};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{Service, ServiceProgress, StackStep, Task, TaskState};
use skep_state::State;

use super::times::RoundTimes;

/// How long a service that the deployment does not change may make no progress. It must not hold up the result.
const UNCHANGED_STALL_TIMEOUT: Duration = Duration::from_mins(2);
/// The most tasks without a node that a verdict names.
const MAX_NAMED: usize = 5;

/// The state of a service in a deployment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It needs more time.
    Converging {
        /// A container with the present specification has started.
        has_started: bool,
        /// All its tasks are ready, but not for long enough.
        is_healthy: bool,
        /// When the verdict changes if the state does not.
        until: UnixTime,
    },
    /// Its tasks are verified, or have ended successfully.
    Ready {
        has_ended: bool,
    },
    /// It has not failed, but the text names tasks that have no node, or fail as often as its policy tolerates.
    Incomplete(String),
    /// A task runs, but fails its probes. It may only start slowly.
    FailingChecks(DeploymentFailure),
    Failed(DeploymentFailure),
}

impl Verdict {
    /// `None`: the verdict is final.
    pub(super) fn next_check(&self) -> Option<UnixTime> {
        if let Self::Converging { until, .. } = self { Some(*until) } else { None }
    }
}

/// Why a deployment fails.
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
}

/// What counts for a verdict.
#[derive(Debug, Clone, Copy)]
pub(super) struct VerdictContext {
    /// When the service got its specification, and its revision then. Earlier failures do not count. `None`: there is
    /// no deployment.
    applied: Option<(UnixTime, u64)>,
    is_changed: bool,
    /// Replaces the default for the time without progress.
    timeout: Option<Duration>,
    times: RoundTimes,
}

impl VerdictContext {
    pub(super) fn of_step(step: &StackStep, timeout: Option<Duration>, times: RoundTimes) -> Self {
        let applied = Some((UnixTime::from_ns(step.applied_ns), step.service_revision));
        Self { applied, is_changed: step.is_changed, timeout, times }
    }

    /// For a service as it is, without a deployment.
    pub(super) fn of_present(now: UnixTime) -> Self {
        Self {
            applied: None,
            is_changed: false,
            timeout: None,
            times: RoundTimes {
                now,
                elected_at: UnixTime::EPOCH,
                reported_until: now,
                applied_by_routers: skep_domain::routing::AppliedRoutes::ALL,
            },
        }
    }

    fn since(&self) -> UnixTime {
        self.applied.map_or(UnixTime::EPOCH, |(at, _)| at)
    }
}

pub(super) fn of(state: &State, service: &Service, context: VerdictContext) -> Verdict {
    if state.settings(service).schedule.is_some() {
        return Verdict::Ready { has_ended: false };
    }
    let tasks: Vec<&Task> = state.tasks_of_service(service.id()).map(Arc::as_ref).collect();
    let judge = Judge { state, service, progress: progress::of(state, service), tasks, context };
    judge.stopped().or_else(|| judge.crash_loop()).or_else(|| judge.settled()).unwrap_or_else(|| judge.converging())
}

/// A service with what its verdict depends on.
struct Judge<'a> {
    state: &'a State,
    service: &'a Service,
    progress: ServiceProgress,
    tasks: Vec<&'a Task>,
    context: VerdictContext,
}

impl Judge<'_> {
    /// The policies of the service have given up.
    fn stopped(&self) -> Option<Verdict> {
        let failed_revision = self.service.failed_revision;
        let is_rolled_back =
            self.context.applied.is_some_and(|(_, own)| failed_revision != 0 && failed_revision >= own);
        let (what, reason) = if is_rolled_back {
            let result = self.service.history.first().and_then(|failed| failed.result.as_ref());
            ("failed and was rolled back by its update policy", result.map_or("", |status| &status.message))
        } else if self.progress.stopped.is_empty() {
            return None;
        } else {
            ("failed", self.progress.stopped.trim_start_matches("service "))
        };
        Some(Verdict::Failed(self.failure(what, reason)))
    }

    /// The tasks of a slot end again and again.
    fn crash_loop(&self) -> Option<Verdict> {
        let since = self.context.applied.map(|(at, _)| at);
        let looping = change::failures(self.state, self.service, since)
            .filter(|count| *count >= change::max_failures(self.service))
            .count();
        if looping == 0 {
            return None;
        }
        let reason = "cause unknown, because the task history limit is 0";
        let failed = self.tasks.iter().copied().filter(|task| task.has_failed());
        let last = failed.max_by_key(|task| task.meta().updated_ns);
        let what = if last.is_some_and(progress::failed_to_start) { "can't start" } else { "is in a crash loop" };
        let failure = self.failure(what, reason);
        #[expect(clippy::cast_precision_loss, reason = "a ratio of counts far below 2^52")]
        let ratio = looping as f64 / self.progress.wanted.max(1) as f64;
        if self.progress.running == 0 || ratio > defaults::update(self.service.spec().update.as_ref()).max_failure_ratio
        {
            return Some(Verdict::Failed(failure));
        }
        (self.progress.running + looping as u64 >= self.progress.wanted).then_some(Verdict::Incomplete(failure.cause))
    }

    /// All tasks that have a node are verified, or have ended for good.
    fn settled(&self) -> Option<Verdict> {
        let ServiceProgress { converged, running, completed, wanted, monitoring, ref unplaced, .. } = self.progress;
        if monitoring || (!converged && unplaced.is_empty()) {
            return None;
        }
        let probed_at = self.has_other_ports().then(|| change::applied_at(self.service));
        let RoundTimes { now, reported_until, .. } = self.context.times;
        if let Some(at) = probed_at.filter(|at| *at > reported_until) {
            let until = at.max(now + HEARTBEAT_POLL_INTERVAL);
            return Some(Verdict::Converging { has_started: true, is_healthy: true, until });
        }
        if let Some((task, until)) = change::task_with_failed_check(self.state, self.service, self.context.timeout) {
            return Some(self.with_failed_check(task, until));
        }
        if converged {
            return Some(Verdict::Ready { has_ended: completed > 0 && completed == wanted });
        }
        let named = unplaced.iter().take(MAX_NAMED).map(|task| format!("{}: {}", task.name, task.error));
        let more = (unplaced.len() > MAX_NAMED).then(|| "and more".to_owned());
        let (name, tasks) = (self.service.name(), named.chain(more).collect::<Vec<_>>().join("; "));
        let tasks = progress::requirements::explain(self.state, self.service, &tasks);
        // A global service that has never had a task may be meant for nodes that join later.
        Some(if running == 0 && !self.tasks.is_empty() {
            let cause = format!("service {name} can't be scheduled: {tasks}");
            Verdict::Failed(DeploymentFailure { cause, service: name.to_owned(), task: None })
        } else {
            Verdict::Incomplete(format!("service {name} has unscheduled tasks: {tasks}"))
        })
    }

    /// The verdict for a service with a task that gets requests although it has a failed check.
    fn with_failed_check(&self, task: &Task, until: UnixTime) -> Verdict {
        if self.context.is_changed && until > self.context.times.now {
            return Verdict::Converging { has_started: true, is_healthy: true, until };
        }
        let (name, reason) = (self.service.name(), with_error(self.state, self.service, task, task.error()));
        let failure = DeploymentFailure {
            cause: format!("service {name} may lose requests: {reason}"),
            service: name.to_owned(),
            task: Some(task.id().to_owned()),
        };
        // A wrong port is then more likely than a slow start.
        if self.has_other_ports() { Verdict::Failed(failure) } else { Verdict::FailingChecks(failure) }
    }

    /// Whether the deployment has changed the ports of the containers at which requests arrive.
    fn has_other_ports(&self) -> bool {
        self.context.is_changed && change::has_other_ports(self.service)
    }

    /// Waits for the service, unless nothing has happened for too long.
    fn converging(&self) -> Verdict {
        let start = self.context.since().max(self.context.times.elected_at).max(self.service.meta().created_at());
        let timeout = self.stall_timeout();
        // A policy may allow any number of restarts.
        let is_progress = |task: &&Task| task.history().restarts < CRASH_LOOP;
        let until = self.tasks.iter().copied().filter(is_progress).map(change::last_event).fold(start, UnixTime::max)
            + timeout
            + self.configured_waits();
        let is_unreported = |task: &Task| {
            !verification::is_verified(task) && self.state.node_of(task).is_some_and(|node| is_silent(&node))
        };
        let is_healthy = self.progress.monitoring && !self.live().any(is_unreported);
        if until > self.context.times.now || (is_healthy && self.context.applied.is_none()) {
            let has_run = |task: &&Task| {
                task.spec_version == self.service.spec_version
                    && matches!(task.observed(), TaskState::Running | TaskState::Complete | TaskState::Failed)
            };
            let has_started = self.progress.running > 0 || self.tasks.iter().any(has_run);
            return Verdict::Converging { has_started, is_healthy, until };
        }
        let (name, ServiceProgress { running, wanted, .. }) = (self.service.name(), &self.progress);
        let stuck = self.live().find(|task| !task.counts_as_running() || self.service.is_job());
        if stuck.is_some_and(|task| task.history().restarts >= CRASH_LOOP) {
            let what = format!("made no progress for {} s", timeout.as_secs());
            return Verdict::Failed(self.failure(&what, "its tasks keep failing"));
        }
        let details = match stuck {
            Some(task) => {
                let error = Some(&task.status().error).filter(|error| !error.is_empty());
                let error = error.map(|error| format!(": {error}")).unwrap_or_default();
                format!("{} is still {}{error}", self.describe(task), verification::shown_state(task).word())
            }
            None => format!("{running}/{wanted} tasks are up to date and running"),
        };
        let cause = format!("service {name} made no progress for {} s: {details}", timeout.as_secs());
        Verdict::Failed(DeploymentFailure {
            cause,
            service: name.to_owned(),
            task: stuck.map(|task| task.id().to_owned()),
        })
    }

    fn stall_timeout(&self) -> Duration {
        let default = if self.service.is_job() && self.live().any(Task::counts_as_running) {
            JOB_TIMEOUT
        } else if self.context.is_changed {
            STALL_TIMEOUT
        } else {
            UNCHANGED_STALL_TIMEOUT
        };
        self.context.timeout.unwrap_or(default)
    }

    /// The time without progress that the specification itself asks for.
    fn configured_waits(&self) -> Duration {
        let policies = [&self.service.spec().update, &self.service.spec().rollback]
            .map(|config| defaults::update(config.as_ref()));
        let [update, rollback] = policies.map(|policy| policy.delay() + policy.monitor());
        let health = self.service.spec().task().container().healthcheck.as_ref();
        let health =
            health.map_or(Duration::ZERO, |check| duration(check.start_period_ns) + duration(check.interval_ns));
        update.max(rollback) + health + defaults::stop_grace(self.service)
    }

    fn live(&self) -> impl Iterator<Item = &Task> {
        change::live(self.state, self.service)
    }

    /// A failure with the task that ended last by itself, or else one with a failed check. `reason`: for the case that
    /// there is no such task.
    fn failure(&self, what: &str, reason: &str) -> DeploymentFailure {
        let has_ended = |task: &&Task| {
            let is_early = task.observed() == TaskState::Complete && !self.service.is_job();
            task.deregistered_version == 0
                && (task.has_failed() || is_early)
                && task.meta().updated_at() >= self.context.since()
        };
        let last = self.tasks.iter().copied().filter(has_ended).max_by_key(|task| task.meta().updated_ns);
        let failing = self.live().find(|task| task.has_failed_check() && !task.verified);
        let reason = match last {
            Some(task) if task.has_failed() => with_error(self.state, self.service, task, &task.status().error),
            Some(task) => format!("{} exited with code 0; if it is meant to exit, make it a job", self.describe(task)),
            None => failing
                .map_or_else(|| reason.to_owned(), |task| with_error(self.state, self.service, task, task.error())),
        };
        let name = self.service.name();
        let task = last.or(failing).map(|task| task.id().to_owned());
        DeploymentFailure { cause: format!("service {name} {what}: {reason}"), service: name.to_owned(), task }
    }

    fn describe(&self, task: &Task) -> String {
        describe(self.state, self.service, task)
    }
}

/// `task web.1 on n2: non-zero exit (1)`.
pub(super) fn with_error(state: &State, service: &Service, task: &Task, error: &str) -> String {
    format!("{}: {}", describe(state, service, task), error.trim_start_matches("task: "))
}

/// `task web.1 on n2`.
fn describe(state: &State, service: &Service, task: &Task) -> String {
    let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.slot) };
    let node = state.node_of(task).map(|node| format!(" on {}", node.name())).unwrap_or_default();
    format!("task {}{slot}{node}", service.name())
}
