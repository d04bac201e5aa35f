//! A recovery continues with the newest copy: no other one that it could reach has all of its data, and also that of a
//! later task.

use skep_proto::id::VolumeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{Volume, VolumeMove};

use super::failover::SYNC_TIME;
use super::history::{Disturbances, is_fault_free};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::world::VolumeCopy;

/// Checks a recovery that the managers have just accepted.
pub(super) fn check_choice(id: &str, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let Some(volume) = view.state.volume(VolumeId::new(id)) else { return };
    let Some(chosen) = volume.moving.as_ref().and_then(|record| chosen_copy(&volume, record, view)) else { return };
    let since = view.now - SYNC_TIME - history.slack(view.now);
    let machines =
        view.world.machines.values().filter(|machine| is_fault_free(machine, since) && !machine.disk.has_failed);
    let on_machines = machines.flat_map(|machine| machine.disk.copies_of(volume.name()));
    let snapshots = view.world.repository.snapshots_of(id).map(|(_, snapshot)| snapshot);
    let newer = on_machines.chain(snapshots).find(|other| is_newer(other, chosen, view));
    let is_restored = matches!(source(&volume), Some(Source::Snapshot(_)));
    findings.mark(if is_restored { Mark::RecoveryFromBackup } else { Mark::RecoveryFromNode });
    findings
        .check(Violation::OutdatedRecovery)
        .exempt_for(history.restore(UnixTime::from_ns(1)))
        .exempt_if(history.was_reset(volume.name(), UnixTime::EPOCH), Exemption::DataFault)
        .require(newer.is_none(), format_args!("{id} continues with {:?}, and not {newer:?}", chosen.content));
}

fn source(volume: &Volume) -> Option<&Source> {
    volume.recovery.as_ref()?.copy.as_ref()
}

fn chosen_copy<'a>(volume: &Volume, record: &VolumeMove, view: ClusterView<'a>) -> Option<&'a VolumeCopy> {
    let disk = &view.world.machines[&record.target_node_id].disk;
    match source(volume) {
        Some(Source::Snapshot(snapshot)) => view.world.repository.find(&snapshot.id),
        Some(Source::Volume(name)) => disk.volumes.get(name),
        Some(Source::Retained(_)) => disk.retained.get(volume.name()),
        Some(Source::Empty(_)) => None,
        Some(Source::Standby(_)) | None => disk.standby_copy(&record.standby_id, volume.name()),
    }
}

/// Versions rise with each start, and not with each write. A task that started before the chosen copy was made, and
/// that is missing there, was given up by a failover or by the user.
fn is_newer(other: &VolumeCopy, chosen: &VolumeCopy, view: ClusterView<'_>) -> bool {
    let has_all = chosen.content.iter().all(|(pid, writes)| other.content.get(pid) >= Some(writes));
    let is_later = |pid: &usize| {
        let process = &view.world.processes[*pid];
        process.is_reported && process.started > chosen.current_at && !chosen.content.contains_key(pid)
    };
    !chosen.content.is_empty() && has_all && other.content.keys().any(is_later)
}
