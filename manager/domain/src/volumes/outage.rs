//! Decides whether the failover of a volume explains the failure of a task in the same stack. Many applications exit if
//! they can't reach their database, which says nothing about their version.
//!
//! Such a task fails before the managers have noticed the loss of the node. So its failure only counts when the
//! primaries of the stack have sent a heartbeat after it.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{MovePhase, Service, Volume, VolumeMove};
use skep_state::State;

/// How long a failure waits for a silent primary. Its failover begins within a minute, if it begins at all.
const MAX_SILENCE: Duration = Duration::from_secs(90);
/// For so long after a failover, the database may still be starting.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// The least time between two attempts while a database recovers.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What a failure means for a rollout or a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureCause {
    /// No failover explains it.
    Own,
    /// A failover runs, or may be about to begin.
    Undecided,
    /// A failover explains it, and has ended. The task deserves another attempt.
    Failover,
}

/// The cause of a failure that a task of a service had at this time. `has_reported`: whether a node has sent a
/// heartbeat after that.
pub fn failure_cause(
    state: &State,
    service: &Service,
    failed_at: UnixTime,
    now: UnixTime,
    has_reported: impl Fn(&NodeId) -> bool,
) -> FailureCause {
    let age = now.since(failed_at);
    if has_failover(state, service, failed_at) {
        let can_retry = age >= RETRY_INTERVAL && !protected_volumes(state, service).any(is_failing_over);
        return if can_retry { FailureCause::Failover } else { FailureCause::Undecided };
    }
    let may_be_lost = |volume: &Volume| {
        volume.standby.as_ref().is_some_and(|standby| standby.is_fenced) && !has_reported(volume.node_id())
    };
    if age < MAX_SILENCE && protected_volumes(state, service).any(may_be_lost) {
        FailureCause::Undecided
    } else {
        FailureCause::Own
    }
}

/// Whether a volume in the stack of a service is failing over, or has recovered from that only after this time.
fn has_failover(state: &State, service: &Service, since: UnixTime) -> bool {
    let is_recent = |record: &VolumeMove| {
        record.is_failover && record.phase() == MovePhase::Done && since < record.checked_at() + RECOVERY_TIME
    };
    protected_volumes(state, service)
        .any(|volume| is_failing_over(volume) || volume.last_move.as_ref().is_some_and(is_recent))
}

pub(super) fn is_failing_over(volume: &Volume) -> bool {
    volume.moving.as_ref().is_some_and(|record| record.is_failover)
}

fn protected_volumes<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Volume> {
    let volumes = state.volumes_with_standby().map(Arc::as_ref);
    volumes.filter(|volume| service.spec().annotations().stack() == Some(&volume.stack))
}
