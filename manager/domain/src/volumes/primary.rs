//! Decides whether the primary of volumes can serve them. The start and the cancellation of a failover ask here, and so
//! does the scheduler, which keeps room on the standby.

use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::Volume;
use skep_state::State;

use super::data_versions::{Mismatch, mismatch};
use super::reports::is_lost;
use crate::facts::has_failed_disk;
use crate::nodes::{is_reachable, is_unreachable};

/// Why a primary can't serve its volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryFault {
    /// Its host is unreachable, or it was removed from the swarm.
    Unreachable,
    /// Its host is reachable, but its daemon has sent no heartbeats since this time.
    Silent(UnixTime),
    /// Its daemon runs, but its disk has failed, or a volume is missing or has older data.
    Storage,
}

/// The fault of the node that is the primary of these volumes. `None`: it is healthy.
pub fn fault<'a>(state: &State, node_id: &str, volumes: impl IntoIterator<Item = &'a Volume>) -> Option<PrimaryFault> {
    let Some(node) = state.node(NodeId::new(node_id)).filter(|node| !is_unreachable(node)) else {
        return Some(PrimaryFault::Unreachable);
    };
    if !is_reachable(&node) {
        return Some(PrimaryFault::Silent(node.state_since()));
    }
    volumes.into_iter().any(|volume| has_storage_fault(state, volume)).then_some(PrimaryFault::Storage)
}

fn has_storage_fault(state: &State, volume: &Volume) -> bool {
    has_failed_disk(state, volume.node_id(), volume.name())
        || is_lost(state, volume)
        || matches!(mismatch(state, volume), Some(Mismatch::Older | Mismatch::Replaced))
}
