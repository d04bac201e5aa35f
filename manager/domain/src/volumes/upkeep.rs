//! Derives the fields of a volume from the services that mount it and from the reports of its node, and decides when it
//! ends.

use skep_common::labels::{BackupPlan, VOLUME_SIZE, VOLUME_STANDBY, VOLUME_STANDBY_MAX_LAG};
use skep_proto::id::{ServiceId, VolumeId};
use skep_proto::v1::{NodeVolumes, Task, TaskState, Volume, VolumeFacts, VolumeKind};
use skep_state::State;

use super::binding::is_of_global;
use super::mounters::{Mounter, Mounters};
use super::reports::{copy_on, is_absent, is_lost, read_report, retained_on};
use super::{backups, catalogue, data_versions, has_catalogue, tasks_with};

/// The volume as it should be stored. `None`: it has ended.
pub(super) fn refreshed(state: &State, mounters: &Mounters<'_>, volume: &Volume) -> Option<Volume> {
    let copy = copy_on(state, &volume.node_id, volume.name());
    if volume.moving.is_none() && has_ended(state, volume, copy.as_ref()) {
        return None;
    }
    let (mut next, users) = (volume.clone(), mounters.of_volume(volume));
    // No task would wait for this data, or it has moved away while its service had one replica.
    let has_moved = || {
        retained_on(state, &volume.node_id, volume.name()).is_some()
            && users.iter().all(|user| user.consumer.is_single())
    };
    let is_lost_slot = volume.kind() == VolumeKind::Slot && volume.moving.is_none() && is_lost(state, volume);
    if is_lost_slot && (!volume.has_data || has_moved()) {
        return None;
    }
    let reported_version = copy.as_ref().and_then(|copy| copy.data_version);
    next.data_version = data_versions::followed(volume, reported_version);
    next.services = users.iter().map(|user| user.consumer.name().to_owned()).collect();
    next.services.sort();
    if let Some(stack) = users.iter().find_map(|user| user.consumer.stack()) {
        stack.clone_into(&mut next.stack);
    }
    if let Some(node) = state.node(volume.node_id()) {
        node.name().clone_into(&mut next.hostname);
    }
    next.has_data =
        volume.has_data || copy.is_some() || volume.kind() == VolumeKind::Directory && has_run(state, volume);
    next.has_data = next.has_data || awaits_lost_copy(state, volume);
    if volume.kind() == VolumeKind::Named {
        let has_same_users = next.services == volume.services;
        take_labels(state, &mut next, &users, has_same_users);
        backups::follow(state, &mut next, copy.as_ref());
        if has_catalogue(state) {
            catalogue::record_holders(&mut next, reported_version);
            copy.iter().for_each(|copy| backups::record_backup(&mut next, copy));
        }
    }
    Some(next)
}

/// Whether a prepared task is to share the volume of another slot, which its node has lost. The node would refuse to
/// start it, and by then its predecessor would have stopped.
fn awaits_lost_copy(state: &State, volume: &Volume) -> bool {
    volume.kind() == VolumeKind::Slot
        && super::users(state, volume).iter().any(|task| task.is_prepared())
        && state
            .volumes_of_node(volume.node_id())
            .any(|other| other.name() == volume.name() && other.has_data && is_lost(state, other))
}

fn has_ended(state: &State, volume: &Volume, copy: Option<&VolumeFacts>) -> bool {
    let was_removed = || {
        let names = |report: &NodeVolumes| report.removed.iter().any(|name| name == volume.name());
        volume.has_data && copy.is_none() && read_report(state, &volume.node_id, names) == Some(true)
    };
    // For example, the node lacks the image or the directory. The next task may try another node.
    let was_never_used = || {
        let tasks = tasks_with(state, volume);
        // A prepared task can be stopped before it has created its volume.
        let was_withdrawn = |task: &Task| {
            volume.kind() != VolumeKind::Directory
                && task.observed() == TaskState::Shutdown
                && task.status().container.is_none()
                && !task.status().lost
        };
        !tasks.is_empty() && tasks.iter().all(|task| task.observed() == TaskState::Rejected || was_withdrawn(task))
    };
    if copy.is_some_and(|copy| copy.shared) || is_of_global(volume) && state.node(volume.node_id()).is_none() {
        return true;
    }
    let is_unused = || !volume.has_data && is_absent(state, volume) && was_never_used();
    match volume.kind() {
        VolumeKind::Named | VolumeKind::Slot => was_removed() || is_unused(),
        // The user has chosen one of the copies.
        VolumeKind::Copy => was_removed() || state.volume(VolumeId::new(volume.name())).is_some(),
        VolumeKind::Directory => !volume.has_data && was_never_used(),
    }
}

/// Whether a task has got a container with a directory, which therefore exists. Tasks that ended before the object was
/// stored say nothing about the present directory.
fn has_run(state: &State, volume: &Volume) -> bool {
    tasks_with(state, volume).into_iter().any(|task| {
        let is_recent = volume.meta.is_some_and(|meta| task.meta().updated_ns >= meta.created_ns);
        let had_container = task.observed() == TaskState::Complete || task.status().container.is_some();
        task.observed() == TaskState::Running || is_recent && had_container
    })
}

/// Takes the labels from the mounts of services. A change of those about backups replaces the volume's plan.
fn take_labels(state: &State, volume: &mut Volume, users: &[Mounter<'_>], has_same_users: bool) {
    let labelled = users.iter().map(|user| {
        let labels = user.mount.volume.as_ref().map(|options| options.labels.clone()).unwrap_or_default();
        let changed_ns = state.service(ServiceId::new(user.consumer.id)).map(|service| service.spec_ns);
        ((!BackupPlan::labels(&labels).is_empty(), !labels.is_empty(), changed_ns), labels)
    });
    // During a deployment, services disagree.
    let Some((_, labels)) = labelled.max_by_key(|(rank, _)| *rank) else { return };
    let plan = BackupPlan::labels(&labels);
    // A service that only names the volume ends no plan by coming, or by staying when the others go.
    let has_changed = plan != BackupPlan::labels(&volume.labels) && (has_same_users || !labels.is_empty());
    if has_changed && !BackupPlan::outlives_mount_labels(&volume.backup_labels, &volume.labels, &plan) {
        volume.backup_labels = plan;
        (volume.backup_pending, volume.backup_unconfirmed) = (true, false);
    }
    volume.labels = labels;
    // One service that asks for a standby is enough.
    if let Some(failover) = users.iter().filter_map(|user| user.mount.wanted_failover()).max() {
        VOLUME_STANDBY.set(&mut volume.labels, failover);
    }
    let max_lags = users.iter().filter_map(|user| VOLUME_STANDBY_MAX_LAG.read(&user.mount.volume.as_ref()?.labels));
    if let Some(strictest) = max_lags.min_by_key(|max_lag| max_lag.0) {
        VOLUME_STANDBY_MAX_LAG.set(&mut volume.labels, strictest);
    }
    let sizes = users.iter().filter_map(|user| VOLUME_SIZE.read(&user.mount.volume.as_ref()?.labels));
    if let Some(largest) = sizes.max_by_key(|size| size.0) {
        VOLUME_SIZE.set(&mut volume.labels, largest.0);
    }
}
