//! Prepares a state from a backup. Until its next report, a node may have volumes that this state does not know.

use std::sync::Arc;

use skep_proto::id::NodeFactsId;
use skep_proto::v1::{Action, Standby, TaskChange, TaskState, Volume, VolumeKind};
use skep_state::State;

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
    // An epoch may have ended since the backup, so no primary counts as fenced.
    let standbys = state.volumes_with_standby().filter(|volume| volume.standby.is_some());
    let standbys = standbys.map(|volume| {
        let standby = volume.standby.clone().map(|standby| Standby { epoch: 0, is_fenced: false, ..standby });
        Action::put(Volume { standby, ..Volume::clone(volume) })
    });
    reports.chain(standbys).chain(stops).collect()
}
