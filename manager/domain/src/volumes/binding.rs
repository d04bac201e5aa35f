//! What the mounts of a service mean for the place of its tasks.

use std::cell::Cell;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use skep_common::labels::VOLUME_SHARED;
use skep_common::template::{self, Field};
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{ContainerSpec, Mount, MountType, Service, ServiceSpec, Task, Volume, VolumeKind};
use skep_state::State;

use super::reports;
use crate::constraint::Class;

/// Each node has these directories, so a task that only reads in them can run anywhere.
const ON_EACH_NODE: [&str; 6] = ["/dev", "/etc", "/proc", "/run", "/sys", "/var/run"];

/// A service, or the specification of one that is about to be created.
#[derive(Debug, Clone, Copy)]
pub struct Consumer<'a> {
    /// Empty: the service does not exist yet.
    pub(crate) id: &'a str,
    pub(crate) spec: &'a ServiceSpec,
}

/// What a mount ties a task to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The one volume with this name in the cluster.
    Cluster,
    /// A directory of the node on which the service has run.
    Directory,
    /// The volume of the node on which the slot has run. Other nodes have volumes of their own with this name.
    Slot,
    /// Nothing: the task uses the volume of any node that it gets.
    Node,
}

/// A mount with data that is on one node only.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binding {
    /// The name of the volume, or the path of the directory. A name that depends on the node or the task keeps its
    /// placeholders.
    pub(crate) source: String,
    pub(crate) reach: Reach,
    /// Each slot has another name.
    pub(crate) by_slot: bool,
}

impl<'a> Consumer<'a> {
    /// A stored service with its current specification.
    pub fn of(service: &'a Service) -> Self {
        Self { id: &service.id, spec: service.spec() }
    }

    /// `false`: a plan or a deployment has yet to create the service.
    pub(crate) fn exists(self) -> bool {
        !self.id.is_empty()
    }

    pub(crate) fn name(self) -> &'a str {
        &self.spec.annotations().name
    }

    pub(crate) fn stack(self) -> Option<&'a str> {
        self.spec.annotations().stack()
    }

    pub(crate) fn container(self) -> &'a ContainerSpec {
        self.spec.task().container()
    }

    /// The parsed placement of the service.
    pub fn class(self) -> Class {
        Class::of(self.spec.task().placement())
    }

    /// Whether the service runs one task at a time, or none.
    pub(crate) fn is_single(self) -> bool {
        match self.spec.mode {
            Some(Mode::Replicated(replicated)) => replicated.replicas <= 1,
            Some(Mode::ReplicatedJob(job)) => job.max_concurrent.min(job.total_completions) <= 1,
            Some(Mode::Global(_) | Mode::GlobalJob(_)) | None => false,
        }
    }

    /// Whether the service is scaled to 0.
    pub(super) fn is_idle(self) -> bool {
        matches!(self.spec.mode, Some(Mode::Replicated(replicated)) if replicated.replicas == 0)
    }

    /// The read-only bind mounts that influence the node of a stack's service: directories that another service has to
    /// fill, and, with one replica, files that may exist only beside the Compose file.
    pub(super) fn read_paths(self) -> impl Iterator<Item = &'a Mount> {
        let is_shared = VOLUME_SHARED.parse(&self.container().labels).unwrap_or(true);
        let applies = self.stack().is_some() && !self.spec.is_global() && !is_shared && self.spec.one_off().is_none();
        self.container().mounts.iter().filter(move |mount| {
            let is_read = applies && mount.r#type() == MountType::Bind && mount.read_only;
            is_read
                && (mount.create_source || self.is_single())
                && !ON_EACH_NODE.iter().any(|directory| Path::new(&mount.source).starts_with(directory))
        })
    }

    /// The bindings of a task in a slot. `container`: that of the task, which may be older than the service's.
    pub(crate) fn bindings(self, container: &ContainerSpec, slot: u64) -> Vec<Binding> {
        container.exclusive_mounts().filter_map(|mount| self.binding(mount, slot)).collect()
    }

    /// The binding for one of the container's exclusive mounts. `None`: it has no data to follow.
    pub(crate) fn binding(self, mount: &Mount, slot: u64) -> Option<Binding> {
        // A one-off task was sent to the data of its service, and leaves no record of its own.
        if self.spec.one_off().is_some() {
            return None;
        }
        if mount.r#type() == MountType::Bind {
            let directory = Binding { source: mount.source.clone(), reach: Reach::Directory, by_slot: false };
            return self.is_single().then_some(directory);
        }
        if mount.is_in_memory() {
            return None;
        }
        let (by_slot, by_node) = (Cell::new(false), Cell::new(false));
        let name = template::expand(&mount.source, |field| match field {
            Field::ServiceId => self.id.to_owned(),
            Field::ServiceName => self.name().to_owned(),
            Field::ServiceLabel(name) => self.spec.annotations().labels.get(name).cloned().unwrap_or_default(),
            Field::TaskSlot if !self.spec.is_global() => {
                by_slot.set(true);
                slot.to_string()
            }
            Field::TaskSlot
            | Field::TaskId
            | Field::TaskName
            | Field::NodeId
            | Field::NodeHostname
            | Field::NodeOs
            | Field::NodeArchitecture => {
                by_node.set(true);
                String::new()
            }
        });
        let per_node = if self.spec.is_global() || self.spec.is_job() { Reach::Node } else { Reach::Slot };
        Some(match name {
            Ok(name) if !by_node.get() => {
                let reach = if by_slot.get() || self.is_single() { Reach::Cluster } else { per_node };
                Binding { source: name.into_owned(), reach, by_slot: by_slot.get() }
            }
            _ => Binding { source: mount.source.clone(), reach: per_node, by_slot: false },
        })
    }

    /// The id of the object for the volume of a global service on a node. `None`: the binding has no such object.
    pub(super) fn global_id(self, binding: &Binding, node_id: &NodeId) -> Option<String> {
        let has_object = binding.reach == Reach::Node && !self.spec.is_job() && !binding.source.contains("{{");
        has_object.then(|| slot_id(self.name(), node_id, &binding.source))
    }

    /// The object that has the node of a binding.
    pub(crate) fn volume(self, state: &State, binding: &Binding, slot: u64) -> Option<Arc<Volume>> {
        let own = || state.volume(VolumeId::new(&own_id(self.name(), &binding.source)));
        let of_slot = || {
            let volume = state.volume(VolumeId::new(&slot_id(self.name(), slot, &binding.source)));
            volume.filter(|volume| volume.has_data || !reports::is_lost(state, volume))
        };
        match binding.reach {
            // The service may have had several replicas before.
            Reach::Cluster => state.volume(VolumeId::new(&binding.source)).or_else(own).or_else(of_slot),
            Reach::Directory => own(),
            Reach::Slot => of_slot(),
            Reach::Node => None,
        }
    }
}

/// Whether the successor of a task has to run on the same node.
pub fn follows_data(spec: &ServiceSpec) -> bool {
    let consumer = Consumer { id: "", spec };
    let container = consumer.container();
    container.stays_on_node() || consumer.is_single() && container.exclusive_mounts().next().is_some()
}

/// Whether the name of a volume of the service contains the slot.
pub fn has_numbered_volumes(service: &Service) -> bool {
    let consumer = Consumer::of(service);
    consumer.bindings(consumer.container(), 1).iter().any(|binding| binding.by_slot)
}

/// Whether a service reads files that only some nodes may have.
pub fn reads_node_files(spec: &ServiceSpec) -> bool {
    Consumer { id: "", spec }.read_paths().next().is_some()
}

/// Whether a volume is that of a global service on one node. It keeps no task from another node.
pub fn is_of_global(volume: &Volume) -> bool {
    volume.service().is_some_and(|service| volume.id == slot_id(service, &volume.node_id, volume.name()))
}

/// The id that the volume of a global service has on another node. `None`: it is no such volume.
pub fn global_id(volume: &Volume, node_id: &NodeId) -> Option<String> {
    let service = volume.service().filter(|_| is_of_global(volume))?;
    Some(slot_id(service, node_id, volume.name()))
}

/// The slot that follows a volume which is for one service only. `None`: it is for all, or for a global service.
pub(super) fn owning_slot(volume: &Volume) -> Option<u64> {
    let (owner, _) = volume.id.split_once(':')?;
    match volume.kind() {
        VolumeKind::Slot => owner.rsplit_once('.')?.1.parse().ok().filter(|_| !is_of_global(volume)),
        VolumeKind::Copy | VolumeKind::Directory | VolumeKind::Named => Some(1),
    }
}

/// Whether a volume is that of the slot of a task. `service`: the name of the task's service.
pub(super) fn is_of_slot(volume: &Volume, service: &str, task: &Task) -> bool {
    match task.slot {
        0 => volume.id == slot_id(service, &task.node_id, volume.name()),
        slot => volume.id == slot_id(service, slot, volume.name()),
    }
}

/// The id of a service's directory, or of its own copy of a volume. No name of a volume has a colon.
pub(super) fn own_id(service: &str, source: &str) -> String {
    format!("{service}:{source}")
}

/// The id of the volume of one slot: a number, or for a global service the id of a node.
pub(super) fn slot_id(service: &str, slot: impl Display, source: &str) -> String {
    format!("{service}.{slot}:{source}")
}
