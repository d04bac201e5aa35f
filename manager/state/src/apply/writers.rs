//! Decides whether a task may begin to write to its volumes. The planner has checked that, too, but a user's command or
//! the refusal of a part of its round can come between its decision and the log.
//!
//! Different slots and different services may share a volume: users do that on purpose.

use skep_common::template::{self, Field};
use skep_proto::id::VolumeId;
use skep_proto::v1::{ObjectKind, Refusal, Task, TaskState, VolumeKind, service_spec::Mode};

use super::in_use;
use crate::tables::State;

impl State {
    /// Checks a change that lets a task start: its assignment, or its release after it was prepared.
    pub(super) fn check_writer(&self, old: Option<&Task>, new: &Task) -> Result<(), Refusal> {
        let begins = new.observed() < TaskState::Starting && is_writer(new) && !old.is_some_and(is_writer);
        if !begins || !new.in_service() {
            return Ok(());
        }
        let data = self.data_of(new);
        if data.is_empty() {
            return Ok(());
        }
        let refuse = |message: String| Err(in_use(ObjectKind::Task, &new.id, message));
        let mode = self.service(new.service_id()).and_then(|service| service.spec().mode);
        let is_single = matches!(mode, Some(Mode::Replicated(replicated)) if replicated.replicas == 1);
        let volumes = data.iter().filter_map(|name| self.volume(VolumeId::new(name)));
        for volume in volumes.filter(|volume| volume.kind() == VolumeKind::Named) {
            if volume.blocks_tasks() {
                return refuse(format!("volume {} is being moved", volume.id));
            }
            if is_single && volume.node_id != new.node_id {
                return refuse(format!("volume {} is on node {}", volume.id, volume.node_id));
            }
        }
        // The runs of a job use the same slots, and wait for each other on their node.
        let Some(node_id) = new.node_id().filter(|_| !new.job) else { return Ok(()) };
        let is_rival = |other: &Task| {
            (other.slot, &other.service_id) == (new.slot, &new.service_id) && other.id != new.id && is_writer(other)
        };
        for other in self.tasks_of_node(node_id).filter(|other| is_rival(other)) {
            if let Some(name) = self.data_of(other).iter().find(|name| data.contains(name)) {
                return refuse(format!("task {} still writes to {name}", other.id));
            }
        }
        Ok(())
    }

    /// The names of the volumes and the paths of the directories that only one task of a slot may use.
    fn data_of(&self, task: &Task) -> Vec<String> {
        let Some(spec) = self.spec_of(task) else { return Vec::new() };
        let name = |source: &str| {
            let (service, node) = (self.service(task.service_id())?, self.node_of(task)?);
            let value = |field: &Field| {
                skep_proto::placeholder(field, task, (service.name(), service.labels()), node.description())
            };
            Some(template::expand(source, value).ok()?.into_owned())
        };
        let mounts = spec.container().exclusive_mounts().filter(|mount| !mount.is_in_memory());
        mounts.filter_map(|mount| name(&mount.source)).collect()
    }
}

/// Whether the process of a task runs, or its node is told to start it.
fn is_writer(task: &Task) -> bool {
    task.occupies_node() && (task.desired_state() == TaskState::Running || task.observed() >= TaskState::Starting)
}
