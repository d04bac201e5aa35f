//! The state of a service's rollout: the replacement of its tasks after an update or a rollback.
//!
//! `Service.update_status` stores each state twice, for updates and for rollbacks, as Docker's API does. [`Rollout`] is
//! the state without that difference. Its transitions are in `manager/plan/src/orchestrate/rollout.rs`.

use skep_common::labels::HTTP;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    FailureAction, PublishMode, Service, ServiceRevision, ServiceSpec, UpdateConfig, UpdateOrder, UpdateState,
    UpdateStatus,
};
use skep_state::State;

use crate::defaults;

/// The author of what the managers do without a request.
pub const MANAGERS: &str = "managers";

/// How far a rollout is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rollout {
    /// It replaces tasks.
    Running,
    /// The remaining successors have no node or no address. It continues by itself.
    Blocked,
    /// New tasks have failed. It waits for the user.
    Paused,
    /// It has ended, or there was none.
    Done,
}

impl Rollout {
    /// The state of the rollout of a service.
    pub fn of(service: &Service) -> Self {
        Self::read(service.update_status())
    }

    /// The state that a status stores.
    pub fn read(status: &UpdateStatus) -> Self {
        match status.state() {
            UpdateState::Updating | UpdateState::RollbackStarted => Self::Running,
            UpdateState::Blocked | UpdateState::RollbackBlocked => Self::Blocked,
            // See `in_wire_6`.
            UpdateState::Paused | UpdateState::RollbackPaused if status.completed_ns != 0 => Self::Blocked,
            UpdateState::Paused | UpdateState::RollbackPaused => Self::Paused,
            UpdateState::Unknown | UpdateState::Completed | UpdateState::RollbackCompleted => Self::Done,
        }
    }

    /// Whether outdated tasks get successors.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Blocked)
    }

    /// The status of a service whose rollout enters this state. `details` continue "update paused".
    pub fn status(self, service: &Service, details: &str, now: UnixTime) -> UpdateStatus {
        let (of_update, of_rollback, words) = match self {
            Self::Running => (UpdateState::Updating, UpdateState::RollbackStarted, "in progress"),
            Self::Blocked => (UpdateState::Blocked, UpdateState::RollbackBlocked, "paused"),
            Self::Paused => (UpdateState::Paused, UpdateState::RollbackPaused, "paused"),
            Self::Done => (UpdateState::Completed, UpdateState::RollbackCompleted, "completed"),
        };
        let (state, what) = if is_rollback(service) { (of_rollback, "rollback") } else { (of_update, "update") };
        // After a block, the earlier failures and delays still count.
        let begins = self == Self::Running && Self::of(service) != Self::Blocked;
        UpdateStatus {
            state: state.into(),
            started_ns: if begins { now.as_ns() } else { service.update_status().started_ns },
            completed_ns: if self == Self::Done { now.as_ns() } else { 0 },
            message: format!("{what} {words}{details}"),
        }
    }
}

/// The status for managers before [`BLOCKED_ROLLOUTS`](skep_proto::formats::BLOCKED_ROLLOUTS). To them, a blocked
/// rollout is a pause with a time of completion.
pub fn in_wire_6(status: UpdateStatus, now: UnixTime) -> UpdateStatus {
    match Rollout::read(&status) {
        Rollout::Blocked => {
            UpdateStatus { state: status.state().for_clients().into(), completed_ns: now.as_ns(), ..status }
        }
        Rollout::Running | Rollout::Paused | Rollout::Done => status,
    }
}

/// Whether an unfinished rollout returns to the previous specification.
pub fn is_rollback(service: &Service) -> bool {
    matches!(
        service.update_status().state(),
        UpdateState::RollbackStarted | UpdateState::RollbackBlocked | UpdateState::RollbackPaused
    )
}

/// Whether a rollout of the present specification has begun. It may have ended.
pub fn has_begun(service: &Service) -> bool {
    service.update_status().state() != UpdateState::Unknown
}

/// Whether a rollout has ended, and was no rollback.
pub fn is_completed_update(status: &UpdateStatus) -> bool {
    status.state() == UpdateState::Completed
}

/// The status of a rollback that begins now.
pub fn new_rollback(message: String, now: UnixTime) -> UpdateStatus {
    UpdateStatus { state: UpdateState::RollbackStarted.into(), started_ns: now.as_ns(), completed_ns: 0, message }
}

/// The status of an update that takes the place of an unfinished rollout. The planner sets its start time.
pub fn new_update() -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Updating.into(),
        message: "update in progress".into(),
        ..UpdateStatus::default()
    }
}

/// The status of a rollout that begins again, so that earlier failures no longer count. The planner sets its start
/// time.
pub fn resumed(service: &Service) -> UpdateStatus {
    UpdateStatus { started_ns: 0, ..Rollout::Running.status(service, "", UnixTime::EPOCH) }
}

/// Whether a rollout was [`resumed`] or is a [`new_update`], and has no start time yet.
pub fn awaits_start(service: &Service) -> bool {
    Rollout::of(service) == Rollout::Running && service.update_status().started_at() == UnixTime::EPOCH
}

/// Whether new tasks have failed in the rollout of a revision, so that it was paused or rolled back.
pub fn has_failed(service: &Service, revision: &ServiceRevision) -> bool {
    revision.result.as_ref().is_some_and(|status| match status.state() {
        // A rollback that has created the revision began before it.
        UpdateState::RollbackStarted => revision.revision < service.revision && status.started_ns > revision.at_ns,
        _ => Rollout::read(status) == Rollout::Paused,
    })
}

/// Whether tasks with an earlier specification have not worked, or their last rollout has not ended.
pub fn has_failed_before(service: &Service, spec: &ServiceSpec) -> bool {
    service.history.iter().find(|revision| has_tasks_of(revision, spec)).is_some_and(has_not_worked)
}

/// Whether the service returns to a specification whose tasks have worked, after it has had other ones.
pub fn has_worked_before(service: &Service) -> bool {
    let is_alike = |revision: &&ServiceRevision| has_tasks_of(revision, service.spec());
    let Some(revision) = service.history.iter().skip_while(is_alike).find(is_alike) else { return false };
    let was_tested = revision.spec.as_ref().is_some_and(|spec| {
        spec.replicas() != Some(0) && defaults::update(spec.update.as_ref()).failure_action() != FailureAction::Continue
    });
    was_tested && !has_not_worked(revision)
}

fn has_tasks_of(revision: &ServiceRevision, spec: &ServiceSpec) -> bool {
    revision.spec.as_ref().is_some_and(|own| own.task == spec.task && own.endpoint == spec.endpoint)
}

fn has_not_worked(revision: &ServiceRevision) -> bool {
    revision.was_down || revision.result.as_ref().is_some_and(|end| Rollout::read(end) != Rollout::Done)
}

/// The settings with which the tasks of a service are replaced now, for any cause.
pub fn config(service: &Service) -> UpdateConfig {
    let spec = service.spec();
    let given = if is_rollback(service) { spec.rollback.as_ref() } else { spec.update.as_ref() };
    let mut config = match given {
        None if has_managed_updates(spec) => managed_config(spec, is_rollback(service)),
        given => defaults::update(given),
    };
    if service.undoes_failure && !is_rollback(service) && Rollout::of(service) != Rollout::Done {
        config.set_failure_action(FailureAction::Rollback);
    }
    config
}

/// Whether a service has a host name and no update settings. It then gets those that protect its clients, whichever
/// client deploys it.
pub fn has_managed_updates(spec: &ServiceSpec) -> bool {
    spec.update.is_none() && HTTP.text(&spec.annotations().labels).is_some()
}

fn managed_config(spec: &ServiceSpec, is_rollback: bool) -> UpdateConfig {
    let mut config = if can_start_first(spec) { start_first_config(spec) } else { defaults::update(None) };
    if !is_rollback {
        config.set_failure_action(FailureAction::Rollback);
    }
    config
}

/// The default for a service whose canary routers verify. A quarter at a time needs little more memory, and ends in
/// four steps.
pub fn start_first_config(spec: &ServiceSpec) -> UpdateConfig {
    let parallelism = spec.replicas().unwrap_or_default().div_ceil(4).max(1);
    UpdateConfig { parallelism, order: UpdateOrder::StartFirst.into(), ..defaults::update(None) }
}

/// Whether the mode, the data and the ports of a service allow two tasks for one replica.
pub fn can_start_first(spec: &ServiceSpec) -> bool {
    spec.replicas().is_some()
        && spec.task().container().exclusive_mounts().next().is_none()
        && spec.endpoint().ports.iter().all(|port| port.mode() == PublishMode::Ingress)
}

/// Whether an update begins with one task, and stops first where there is no room.
pub fn is_automatic(state: &State, service: &Service) -> bool {
    let spec = service.spec();
    state.settings(service).has_automatic_updates || (has_managed_updates(spec) && can_start_first(spec))
}
