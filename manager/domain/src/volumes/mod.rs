//! Keeps tasks with their data: no task starts on an empty volume while its data is on another node.
//!
//! A [`Volume`] stores the node of some data, and outlives the services that use it. It is created when the first task
//! is placed. What nodes report counts only for a name without such an object, and for the question whether the node of
//! an object still has its data. So a node can't attract a task by reporting a volume that is on another node.
//!
//! The scheduler asks where a task has to run, and the planner's step keeps the objects up to date. [`check`] gives the
//! same answers for a plan, before anything changes.
//!
//! # Walk: a volume
//!
//! 1. Each node reports its named volumes (`worker/src/volumes/mod.rs`). The state indexes them by name
//!    (`manager/state/src/tables/volumes.rs`).
//! 2. The scheduler asks where a task's data is (`manager/domain/src/volumes/affinity.rs`): on the node of its `Volume`
//!    object; without one, on the only node that reports the name; else on a node that suits all services that mount
//!    it.
//! 3. The round that assigns the task stores the object (`manager/domain/src/volumes/records.rs`). From then on, only
//!    reports of that node count.
//! 4. The node gets a claim for the volume (`manager/domain/src/volumes/claims.rs`). It keeps the volume from prunes,
//!    applies its plan for backups, and creates no empty directory in the place of lost data
//!    (`worker/engine/src/volumes/swarm.rs`).
//! 5. The object ends when the node reports that a user has removed the volume
//!    (`manager/domain/src/volumes/upkeep.rs`). If it is gone without that, it is missing, and tasks wait. So they do
//!    if the data version of the node's copy shows other or older data (`manager/domain/src/volumes/data_versions.rs`).
//! 6. The catalogue lists its other copies, the newest first (`manager/domain/src/volumes/catalogue.rs`). A recovery
//!    makes one of them the primary (`manager/plan/src/moves/recovery/`).

mod affinity;
mod affinity_inputs;
mod backups;
mod binding;
pub mod catalogue;
mod check;
mod claims;
mod data_versions;
pub mod eligibility;
mod explain;
pub mod group;
mod mounters;
pub mod move_error;
pub mod moves;
pub mod outage;
pub mod pair;
pub mod primary;
mod records;
mod reports;
mod restore;
pub mod schedule;
pub mod swarm_backups;
mod upkeep;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::template;
use skep_proto::v1::{ContainerSpec, MountType, NodeState, Task, Volume, VolumeKind, VolumeState};
use skep_state::State;

pub use affinity::{FirstPlacement, VolumeAffinity, awaits_failover, awaits_reports, has_data_outside, is_tied};
pub use affinity_inputs::{AffinityInput, changed_inputs};
pub use backups::arguments_to_resume;
pub use backups::{confirmed_plan, note_plan};
pub use binding::{Binding, Consumer, Reach, follows_data, has_numbered_volumes, reads_node_files};
pub use binding::{global_id, is_of_global};
pub use check::{Finding, Findings, check};
pub use check::{data_nodes, stay_with_data};
pub use claims::{affected_nodes, claims, may_be_lost};
pub use data_versions::mismatch;
pub use explain::{size, utc, way_out};
pub use mounters::Mounters;
pub use records::{DirtyVolumes, record_task, run};
pub use reports::copies;
use reports::is_lost;
pub use reports::{copy_on, free_bytes, is_absent, retained_on, retaining_nodes};
pub use restore::after_restore;
pub use views::{RemovalError, VolumeProblem, list, problems, removal};
pub use views::{divided, left_behind};

/// The tasks that mount a volume on its node and have not ended, also prepared ones: a move has to replace these, too.
pub fn users<'a>(state: &'a State, volume: &Volume) -> Vec<&'a Arc<Task>> {
    let mut tasks = tasks_with(state, volume);
    tasks.retain(|task| task.occupies_node());
    tasks
}

/// The tasks of a volume's node that mount it, including ended ones.
fn tasks_with<'a>(state: &'a State, volume: &Volume) -> Vec<&'a Arc<Task>> {
    let Some(node) = state.node(volume.node_id()) else { return Vec::new() };
    let mounts = |task: &&Arc<Task>| {
        let Some(spec) = state.spec_of(task) else { return false };
        // A task that is still stopping can outlive its service. Its name starts with that of the service.
        let (service, no_labels) = (state.service(task.service_id()), BTreeMap::new());
        let (service_name, labels) = match &service {
            Some(service) => (service.name(), service.labels()),
            None => (task.name.split('.').next().unwrap_or_default(), &no_labels),
        };
        let value =
            |field: &template::Field| skep_proto::placeholder(field, task, (service_name, labels), node.description());
        let is_source = |source: &str| {
            source == volume.name() || template::expand(source, value).is_ok_and(|name| name == volume.name())
        };
        let kind = if volume.kind() == VolumeKind::Directory { MountType::Bind } else { MountType::Volume };
        volume.service().is_none_or(|name| name == service_name)
            && (volume.kind() != VolumeKind::Slot || binding::is_of_slot(volume, service_name, task))
            && spec.container().mounts.iter().any(|mount| mount.r#type() == kind && is_source(&mount.source))
    };
    state.tasks_of_node(volume.node_id()).filter(mounts).collect()
}

/// Whether a volume is missing, its disk has failed, or its node is down.
pub fn is_unavailable(state: &State, volume: &Volume) -> bool {
    state_of(state, volume) == VolumeState::Missing || has_failed_node(state, volume)
}

/// Whether the node of a volume has its data, and can serve that. A move makes no difference.
pub fn is_served(state: &State, volume: &Volume) -> bool {
    !is_missing(state, volume) && !has_failed_node(state, volume)
}

fn has_failed_node(state: &State, volume: &Volume) -> bool {
    crate::facts::has_failed_disk(state, volume.node_id(), volume.name())
        || state.node(volume.node_id()).is_none_or(|node| crate::nodes::node_state(&node) == NodeState::Down)
}

fn is_missing(state: &State, volume: &Volume) -> bool {
    is_lost(state, volume) || mismatch(state, volume).is_some()
}

/// Whether all managers can store the catalogue of copies, and recoveries.
pub fn has_catalogue(state: &State) -> bool {
    state.cluster().is_none_or(|cluster| cluster.wire_version >= skep_proto::formats::VOLUME_CATALOGUE)
}

/// Whether `skep volume recover` applies to a volume.
pub fn needs_recovery(state: &State, volume: &Volume) -> bool {
    volume.kind() != VolumeKind::Directory && (is_unavailable(state, volume) || reports::is_stuck(state, volume))
}

/// Whether a volume is ready, moving or missing.
pub fn state_of(state: &State, volume: &Volume) -> VolumeState {
    if volume.moving.is_some() {
        VolumeState::Moving
    } else if is_missing(state, volume) {
        VolumeState::Missing
    } else {
        VolumeState::Ready
    }
}

/// The volumes and directories of a node to which a container can write.
pub fn written(container: &ContainerSpec) -> impl Iterator<Item = &str> {
    container.exclusive_mounts().filter(|mount| !mount.read_only).map(|mount| mount.source.as_str())
}
