//! Decides whether a change of a service has succeeded, has failed, or needs more time. Deployments, clients, moves and
//! drains all ask here, so they agree, and each of them gets a result after a limited time.
//!
//! The verdict follows from the stored health of the tasks and the stored state of the rollout. The first row that
//! applies decides:
//!
//! | the service | verdict |
//! |---|---|
//! | was rolled back or paused, or its restart policy has given up | `Failed` |
//! | has slots in a [crash loop](crash_loop): more than `max_failure_ratio` allows, or no task runs | `Failed` |
//! | has fewer such slots, and all others run | `Incomplete` |
//! | still has tasks that start, stop or are monitored | `Pending`; `Failed` after 15 minutes without progress |
//! | changed less than 5 s ago | `Pending` |
//! | has a task that serves, but fails a check | `Pending`; after two minutes `Unconfirmed` |
//! | | `Failed`, if the change gave the containers other ports or another protocol |
//! | has tasks without a node | `Incomplete`; `Failed` if none runs |
//! | has only healthy tasks | `Succeeded` |
//!
//! A crash loop counts if it has gone on after the change, the restart policy's `max_attempts` are used up, and no
//! [failover](outage) can explain it. While the slot's task runs, it gets the chance to be verified first.
//!
//! The limit without progress is six hours for a job that runs, and two minutes for a service that a deployment does
//! not change. The delays and periods of the specification are added. The user's timeout replaces these limits.

pub mod client;
pub mod slots;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_domain::nodes::{HEARTBEAT_POLL_INTERVAL, is_reachable, is_silent};
use skep_domain::services::slots::is_live;
use skep_domain::volumes::outage::{self, FailureCause};
use skep_domain::{crash_loop, defaults, rollout, verification};
use skep_proto::id::NodeId;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{Protocol, ReplacementCause, Service, ServiceProgress, ServiceSpec, Task, TaskState};
use skep_state::State;

use crate::orchestrate::settle::JOB_TIMEOUT;

/// How long a changed service may make no progress: enough to fetch a large image.
pub const STALL_TIMEOUT: Duration = Duration::from_mins(15);
/// The same for a service that a deployment does not change. It must not hold up the result.
const UNCHANGED_STALL_TIMEOUT: Duration = Duration::from_mins(2);

/// The change that someone waits for.
#[derive(Debug, Clone, Copy)]
pub struct AwaitedChange {
    /// When it was made. Earlier failures do not count.
    pub made_at: UnixTime,
    /// The revision of the service after it. `None`: the caller also waits for a rollback that follows.
    pub revision: Option<u64>,
    /// Whether it has changed this service. Deployments also report on the other services of their stack.
    pub affects_service: bool,
    /// The user's limit for the time without progress, and for a slow start.
    pub timeout: Option<Duration>,
    /// The time before this does not count against the service, for example because there was no leader.
    pub waits_from: UnixTime,
    /// Until when all nodes have reported. Only the time before counts in favour of a changed port, and only a failure
    /// before it is known not to follow from the loss of a node.
    pub reported_until: UnixTime,
}

impl AwaitedChange {
    /// For a verdict about a service as it is.
    pub fn none(now: UnixTime) -> Self {
        Self {
            made_at: UnixTime::EPOCH,
            revision: None,
            affects_service: false,
            timeout: None,
            waits_from: UnixTime::EPOCH,
            reported_until: now,
        }
    }
}

/// The result of a change. `P` says what is wrong: a [`Problem`], or a text about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<P> {
    /// It needs more time.
    Pending {
        /// How far its tasks are.
        stage: StartStage,
        /// When the verdict changes if the state does not.
        until: UnixTime,
    },
    /// Its tasks are healthy.
    Succeeded {
        /// All of them have exited with 0, and are not restarted.
        has_ended: bool,
    },
    /// It works, with fewer tasks than it should have.
    Incomplete(P),
    /// A task runs, but fails its probes. It may only start slowly, so a rollback could do harm.
    Unconfirmed(P),
    /// It does not work.
    Failed(P),
}

impl<P> Verdict<P> {
    /// When to ask again at the latest. `None`: the verdict is final.
    pub fn next_check(&self) -> Option<UnixTime> {
        if let Self::Pending { until, .. } = self { Some(*until) } else { None }
    }

    /// The same verdict with another form of its problem.
    pub fn map<Q>(self, describe: impl FnOnce(P) -> Q) -> Verdict<Q> {
        match self {
            Self::Pending { stage, until } => Verdict::Pending { stage, until },
            Self::Succeeded { has_ended } => Verdict::Succeeded { has_ended },
            Self::Incomplete(problem) => Verdict::Incomplete(describe(problem)),
            Self::Unconfirmed(problem) => Verdict::Unconfirmed(describe(problem)),
            Self::Failed(problem) => Verdict::Failed(describe(problem)),
        }
    }
}

/// How far the tasks of a pending change are. Services that depend on it may not need more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartStage {
    /// No container with the present specification has started.
    Preparing,
    /// A container with the present specification has started.
    Started,
    /// All tasks are ready, but not for long enough.
    Ready,
}

/// Why a change has not succeeded.
#[derive(Debug, Clone, Copy)]
pub enum Problem<'a> {
    /// The update policy has rolled it back.
    RolledBack,
    /// `ServiceProgress.stopped` says why the service's policies have given up.
    Stopped,
    /// Tasks fail again and again.
    CrashLoop,
    /// `ServiceProgress.unplaced` names the tasks without a node.
    Unscheduled,
    /// This task gets requests although it fails a check.
    FailedCheck(&'a Task),
    /// Nothing has happened for this time.
    Stalled {
        /// The limit that has passed.
        timeout: Duration,
        /// A task that should be further by now.
        task: Option<&'a Task>,
    },
}

/// The verdict about a change. `progress`: that of [`crate::progress::of`].
pub fn of<'a>(
    state: &'a State,
    service: &'a Service,
    progress: &ServiceProgress,
    change: AwaitedChange,
    now: UnixTime,
) -> Verdict<Problem<'a>> {
    if change.revision.is_some_and(|own| service.failed_revision != 0 && service.failed_revision >= own) {
        return Verdict::Failed(Problem::RolledBack);
    }
    if !progress.stopped.is_empty() {
        return Verdict::Failed(Problem::Stopped);
    }
    let changed = ChangedService { state, service, change, now };
    if let Some(verdict) = changed.with_crash_loops(progress) {
        return verdict;
    }
    let has_settled = !progress.monitoring && (progress.converged || !progress.unplaced.is_empty());
    if has_settled { changed.when_settled(progress) } else { changed.while_converging(progress) }
}

/// The tasks in service. A successor that a drain prepares says nothing about a change.
pub fn live_tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    let tasks = state.tasks_of_service(service.id()).map(Arc::as_ref).filter(|task| is_live(task));
    tasks.filter(|task| !task.is_prepared() || task.replaces().cause() == ReplacementCause::Update)
}

/// A service with what its verdict depends on.
#[derive(Clone, Copy)]
struct ChangedService<'a> {
    state: &'a State,
    service: &'a Service,
    change: AwaitedChange,
    now: UnixTime,
}

impl<'a> ChangedService<'a> {
    fn tasks(self) -> impl Iterator<Item = &'a Task> {
        self.state.tasks_of_service(self.service.id()).map(Arc::as_ref)
    }

    fn live_tasks(self) -> impl Iterator<Item = &'a Task> {
        live_tasks(self.state, self.service)
    }

    /// `None`: there is no crash loop, or the other slots have yet to show whether they work.
    fn with_crash_loops(self, progress: &ServiceProgress) -> Option<Verdict<Problem<'a>>> {
        // A slot restarts with its former specification until the rollout reaches it.
        let is_judged =
            |task: &&Task| task.spec_version == self.service.spec_version || self.change.made_at == UnixTime::EPOCH;
        let looping = self.live_tasks().filter(is_judged).filter(|task| self.keeps_failing(task)).count() as u64;
        if looping == 0 {
            return None;
        }
        #[expect(clippy::cast_precision_loss, reason = "a ratio of counts far below 2^52")]
        let ratio = looping as f64 / progress.wanted.max(1) as f64;
        let tolerated = defaults::update(self.service.spec().update.as_ref()).max_failure_ratio;
        if progress.running == 0 || ratio > tolerated {
            return Some(Verdict::Failed(Problem::CrashLoop));
        }
        (progress.running + looping >= progress.wanted).then_some(Verdict::Incomplete(Problem::CrashLoop))
    }

    /// Whether the slot of a task is in a crash loop that has gone on after the change. A restart policy with more
    /// attempts gets them first, and the last attempt may still prove to be healthy. So may the one after a failover.
    fn keeps_failing(self, task: &Task) -> bool {
        let has_used_attempts = u64::from(task.history().failures) > self.service.spec().task().restart().max_attempts;
        let is_being_tried = self.change.affects_service && task.counts_as_running();
        crash_loop::is_looping(task, self.now)
            && has_used_attempts
            && task.meta().created_at() >= self.change.made_at
            && !is_being_tried
            && !task.is_healthy()
            && self.failure_cause(task.meta().created_at()) == FailureCause::Own
    }

    fn failure_cause(self, failed_at: UnixTime) -> FailureCause {
        let has_reported = |id: &NodeId| {
            self.change.reported_until >= failed_at && self.state.node(id).is_some_and(|node| is_reachable(&node))
        };
        outage::failure_cause(self.state, self.service, failed_at, self.now, has_reported)
    }

    /// For a service in which all tasks that have a node are verified, or have ended for good.
    fn when_settled(self, progress: &ServiceProgress) -> Verdict<Problem<'a>> {
        let ServiceProgress { converged, running, completed, wanted, .. } = *progress;
        if running > completed && self.is_being_applied() {
            let until = self.applied_at().max(self.now + HEARTBEAT_POLL_INTERVAL);
            return Verdict::Pending { stage: StartStage::Ready, until };
        }
        if let Some(task) = self.live_tasks().find(|task| task.is_ready() && task.has_failed_check()) {
            return self.with_failed_check(task);
        }
        if converged {
            return Verdict::Succeeded { has_ended: completed > 0 && completed == wanted };
        }
        // A global service that has never had a task may be meant for nodes that join later.
        if running == 0 && self.tasks().next().is_some() {
            Verdict::Failed(Problem::Unscheduled)
        } else {
            Verdict::Incomplete(Problem::Unscheduled)
        }
    }

    fn with_failed_check(self, task: &'a Task) -> Verdict<Problem<'a>> {
        // A task from before the change does not start slowly: the port is wrong.
        let has_wrong_port = self.has_other_ports() && task.meta().created_at() < self.changed_at();
        let until = verification::failed_check_deadline(task, self.change.timeout);
        if self.change.affects_service && !has_wrong_port && self.now < until {
            Verdict::Pending { stage: StartStage::Ready, until }
        } else if self.has_other_ports() {
            Verdict::Failed(Problem::FailedCheck(task))
        } else {
            Verdict::Unconfirmed(Problem::FailedCheck(task))
        }
    }

    /// Tasks that a change keeps are verified already. So their nodes get some time to apply it, and to probe new
    /// ports.
    fn is_being_applied(self) -> bool {
        let confirmed_until = if self.has_other_ports() { self.change.reported_until } else { self.now };
        // A change in the future was made by a manager whose clock is ahead.
        self.change.affects_service && self.changed_at() <= self.now && confirmed_until < self.applied_at()
    }

    fn changed_at(self) -> UnixTime {
        UnixTime::from_ns(self.service.revision_ns)
    }

    fn applied_at(self) -> UnixTime {
        let monitor = rollout::config(self.service).monitor();
        self.changed_at() + if self.has_other_ports() { defaults::MONITOR } else { monitor.min(defaults::MONITOR) }
    }

    /// Whether the change has changed the ports of the containers at which requests arrive, or the protocol there.
    fn has_other_ports(self) -> bool {
        let spec = self.service.spec();
        let differs = |previous: &ServiceSpec| {
            container_ports(previous) != container_ports(spec) || uses_h2c(previous) != uses_h2c(spec)
        };
        self.change.affects_service && self.service.previous_spec.as_ref().is_some_and(differs)
    }

    /// Waits for the service, unless nothing has happened for too long.
    fn while_converging(self, progress: &ServiceProgress) -> Verdict<Problem<'a>> {
        let (stage, until) = (self.stage(progress), self.stall_deadline(self.tasks()));
        // Without a change there is no start time for the timeout, so monitored tasks are not reported as stalled.
        let is_only_monitored = stage == StartStage::Ready && self.change.made_at == UnixTime::EPOCH;
        if self.now < until || is_only_monitored {
            return Verdict::Pending { stage, until };
        }
        let is_behind = |task: &&Task| !(task.counts_as_running() || task.is_between_runs()) || self.service.is_job();
        let task = self.live_tasks().find(is_behind).or_else(|| self.unreported_task());
        Verdict::Failed(Problem::Stalled { timeout: self.stall_timeout(), task })
    }

    fn stage(self, progress: &ServiceProgress) -> StartStage {
        let has_run = |task: &Task| {
            task.spec_version == self.service.spec_version
                && matches!(task.observed(), TaskState::Running | TaskState::Complete | TaskState::Failed)
        };
        if progress.monitoring && self.unreported_task().is_none() {
            StartStage::Ready
        } else if progress.running > 0 || self.tasks().any(has_run) {
            StartStage::Started
        } else {
            StartStage::Preparing
        }
    }

    /// A task that can't be verified, because its node does not report.
    fn unreported_task(self) -> Option<&'a Task> {
        let is_on_silent_node = |task: &Task| self.state.node_of(task).is_some_and(|node| is_silent(&node));
        self.live_tasks().find(|task| !task.is_verified() && is_on_silent_node(task))
    }

    /// When these tasks have made no progress for too long.
    fn stall_deadline(self, tasks: impl Iterator<Item = &'a Task>) -> UnixTime {
        let start = self.change.made_at.max(self.change.waits_from).max(self.service.meta().created_at());
        // A policy may allow any number of restarts, so only the first ones are progress.
        let is_early_attempt = |task: &&Task| task.history().restarts < crash_loop::FAILURES.into();
        // Each restart of an old task gets another successor, also if none of them finds a node.
        let was_futile = |task: &Task| task.withdrawn && task.node_id().is_none();
        let progressing = tasks.filter(is_early_attempt).filter(|task| !was_futile(task));
        progressing.map(last_event).fold(start, UnixTime::max) + self.stall_timeout() + self.configured_waits()
    }

    fn stall_timeout(self) -> Duration {
        let default = if self.service.is_job() && self.live_tasks().any(Task::counts_as_running) {
            JOB_TIMEOUT
        } else if self.change.affects_service {
            STALL_TIMEOUT
        } else {
            UNCHANGED_STALL_TIMEOUT
        };
        self.change.timeout.unwrap_or(default)
    }

    /// The time without progress that the specification itself asks for.
    fn configured_waits(self) -> Duration {
        let spec = self.service.spec();
        let [update, rollback] = [&spec.update, &spec.rollback].map(|config| {
            let config = defaults::update(config.as_ref());
            config.delay() + config.monitor()
        });
        let first_health_check = match &spec.task().container().healthcheck {
            Some(check) => duration(check.start_period_ns) + duration(check.interval_ns),
            None => Duration::ZERO,
        };
        update.max(rollback) + first_health_check + defaults::stop_grace(self.service)
    }
}

/// The last step of a task. Not the changes of a running one: its node could report them for ever.
fn last_event(task: &Task) -> UnixTime {
    let start = task.meta().created_at().max(task.not_before());
    let ready = task.serving_since().min(start + STALL_TIMEOUT);
    let ended = if task.observed().is_terminal() { task.meta().updated_at() } else { UnixTime::EPOCH };
    start.max(ready).max(task.deregistered_at()).max(ended)
}

/// The ports at which requests arrive, each with its protocol.
fn container_ports(spec: &ServiceSpec) -> BTreeSet<(u32, i32)> {
    let routed = spec.task_http_port().map(|port| (port, Protocol::Tcp.into()));
    spec.endpoint().ports.iter().map(|port| (port.target_port, port.protocol)).chain(routed).collect()
}

fn uses_h2c(spec: &ServiceSpec) -> bool {
    spec.http().is_some_and(|http| http.h2c)
}
