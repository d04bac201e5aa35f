//! Prepares a state from a backup. Until its next report, a node may have volumes that this state does not know.

use std::sync::Arc;

use skep_proto::id::NodeFactsId;
use skep_proto::v1::{Action, MovePhase, Standby, TaskChange, TaskState, Volume, VolumeKind, VolumeMove};
use skep_state::State;

use super::moves::with_record;

/// The actions that make new volumes wait for these reports. A task that was about to create one is placed again.
pub fn after_restore(state: &State) -> Vec<Action> {
    let reports = state.nodes().filter_map(|node| {
        let mut facts = Arc::unwrap_or_clone(state.node_facts(NodeFactsId::new(&node.id))?);
        facts.volumes.as_mut()?.restored = true;
        Some(Action::put(facts))
    });
    let unused = state.volumes().filter(|volume| volume.kind() == VolumeKind::Named && !volume.has_data);
    let starting =
        unused.flat_map(|volume| super::users(state, volume)).filter(|task| task.observed() < TaskState::Running);
    let stops = starting.filter(|task| task.in_service()).map(|task| {
        let desired_state = Some(TaskState::Shutdown.into());
        Action::new(TaskChange { id: task.id.clone(), deregister: true, desired_state, ..TaskChange::default() })
    });
    let standbys = state.volumes_with_standby().filter(|volume| volume.standby.is_some());
    let standbys = standbys.map(|volume| Action::put(without_fence(volume)));
    reports.chain(standbys).chain(stops).collect()
}

/// An epoch may have ended since the backup, so no primary counts as fenced. A failover that relies on the fence ends.
fn without_fence(volume: &Volume) -> Volume {
    let failover = volume.moving.as_ref().filter(|record| record.is_failover && record.phase() != MovePhase::Switched);
    let volume = match failover {
        Some(record) => with_record(volume, &VolumeMove { phase: MovePhase::Cancelled.into(), ..record.clone() }),
        None => volume.clone(),
    };
    let standby = volume.standby.clone().map(|standby| Standby { epoch: 0, is_fenced: false, ..standby });
    Volume { standby, ..volume }
}
