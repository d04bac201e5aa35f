//! Marks: the rare situations that the seeds have to reach. They are read from the state and the world, so the product
//! has no hooks for them. A checker that sees such a situation anyway sets its mark with [`CheckResults::mark`].

use skep_proto::v1::{DeploymentResult, MovePhase, ReplacementCause, ReplacementOrder, UpdateState, VolumeMove};

use super::{CheckResults, ClusterView};
use crate::world::TaskProcess;

/// A situation that some seed has to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Mark {
    UpdateCompleted,
    RollbackByPolicy,
    RollbackCompleted,
    RollbackPaused,
    /// A start-first update found no room for both tasks.
    OrderEither,
    /// Several slots of a service were stopped at a time.
    ParallelStops,
    /// An update completed although tasks failed, because they were few enough.
    FailureWithinRatio,
    ContinuedAfterFailure,
    /// A blocked rollout found room.
    RolloutResumed,
    BackOff,
    AttemptsUsedUp,
    /// A task was restarted more often than its limit, because earlier restarts had left the window.
    AttemptLeftWindow,
    SuccessNotRestarted,
    RunSkipped,
    RunReplaced,
    RunTimedOut,
    Eviction,
    Rebalancing,
    Canary,
    DeploymentFailed,
    MoveCompleted,
    MoveFailed,
    Adoption,
    RecoveryFromNode,
    RecoveryFromBackup,
    /// The primary of a volume with a manual failover was lost for long.
    ManualStandbyWaits,
    StandbyReplaced,
    /// A failover began because only the daemon of the primary was away.
    FailoverOfDaemon,
    FailoverCompleted,
    /// The primary came back before its standby took over.
    FailoverCancelled,
    FailoverWithWrongClock,
    /// A task was stopped because a balancer did not acknowledge in time.
    BalancerTimeout,
    /// A task was stopped because a request did not end in time.
    DrainTimeout,
    FloatingIpMoved,
    VotersChanged,
    Relayed,
    RelayReplaced,
}

impl Mark {
    /// Whether a few hundred seeds may miss it. That is so below about one seed in thirty.
    pub(super) fn is_rare(self) -> bool {
        matches!(
            self,
            Self::FailureWithinRatio
                | Self::OrderEither
                | Self::ContinuedAfterFailure
                | Self::AttemptLeftWindow
                | Self::SuccessNotRestarted
                | Self::Rebalancing
                | Self::RunSkipped
                | Self::RunReplaced
                | Self::RunTimedOut
                | Self::StandbyReplaced
                | Self::FailoverOfDaemon
                | Self::MoveFailed
                | Self::Adoption
                | Self::RecoveryFromNode
                | Self::RecoveryFromBackup
                | Self::ManualStandbyWaits
                | Self::FailoverCompleted
                | Self::FailoverCancelled
                | Self::FailoverWithWrongClock
                | Self::BalancerTimeout
                | Self::DrainTimeout
                | Self::RelayReplaced
        )
    }
}

/// Sets the marks that the state shows.
pub(super) fn observe(view: ClusterView<'_>, findings: &mut CheckResults) {
    for service in view.services() {
        match service.update_status().state() {
            UpdateState::Completed => findings.mark(Mark::UpdateCompleted),
            UpdateState::RollbackStarted => findings.mark_if(service.failed_revision != 0, Mark::RollbackByPolicy),
            UpdateState::RollbackCompleted => findings.mark(Mark::RollbackCompleted),
            UpdateState::RollbackPaused => findings.mark(Mark::RollbackPaused),
            UpdateState::Unknown
            | UpdateState::Updating
            | UpdateState::Paused
            | UpdateState::Blocked
            | UpdateState::RollbackBlocked => {}
        }
    }
    let mut deployments = view.state.stacks().flat_map(|stack| &stack.deployments);
    let has_failed = deployments.any(|deployment| deployment.result() == DeploymentResult::Failed);
    findings.mark_if(has_failed, Mark::DeploymentFailed);
    for record in view.state.volumes().filter_map(|volume| volume.last_move.as_ref()) {
        findings.mark(of_ended_move(record));
    }
}

/// Sets the marks of a task whose process has just started.
pub(super) fn observe_start(process: &TaskProcess, view: ClusterView<'_>, findings: &mut CheckResults) {
    let Some(task) = view.state.task(process.task().id()) else { return };
    findings.mark_if(task.replaces().order() == ReplacementOrder::Either, Mark::OrderEither);
    findings.mark_if(task.replaces().cause() == ReplacementCause::Eviction, Mark::Eviction);
    findings.mark_if(task.replaces().cause() == ReplacementCause::Rebalance, Mark::Rebalancing);
    findings.mark_if(task.is_canary && process.workload.is_routed(), Mark::Canary);
}

fn of_ended_move(record: &VolumeMove) -> Mark {
    match (record.phase() == MovePhase::Done, record.is_failover, record.adopt) {
        (true, true, _) => Mark::FailoverCompleted,
        (false, true, _) => Mark::FailoverCancelled,
        (true, false, true) => Mark::Adoption,
        (true, false, false) => Mark::MoveCompleted,
        (false, false, _) => Mark::MoveFailed,
    }
}
