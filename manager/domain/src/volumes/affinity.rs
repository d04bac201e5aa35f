//! Decides where a task has to run because of its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::Hinted;
use skep_proto::id::{OwnedNodeId, StackId, VolumeId};
use skep_proto::v1::{
    Availability, ContainerSpec, MovePhase, Node, NodeState, Resources, Service, Task, Volume, VolumeKind, VolumeMove,
};
use skep_state::State;

use super::binding::{Binding, Consumer, Reach, own_id, slot_id};
use super::explain::{self, Holders};
use super::mounters::{Mounter, Mounters};
use super::reports::{copies, is_absent, is_lost, read_report, retaining_nodes};
use super::{AffinityInput, mismatch};
use crate::constraint::Class;
use crate::defaults::MAX_PREFERENCES;
use crate::nodes::{has_left, node_state};

/// Where a task may run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeAffinity {
    /// On any node that suits its service.
    Anywhere,
    /// On the node that has this volume or directory. The name is the one that commands take.
    Node(OwnedNodeId, String),
    /// Its data has no node yet, and some nodes suit it better than others.
    First(FirstPlacement),
    /// Nowhere, until the move of this volume has ended.
    Moving(String),
    /// Nowhere, until the user decides.
    Blocked(Hinted),
}

/// The choice of a node for data that has none yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirstPlacement {
    /// The nodes that satisfy the constraints of all these services. Not empty.
    pub nodes: Vec<OwnedNodeId>,
    /// The node that is most likely to have the files.
    pub preferred: Option<OwnedNodeId>,
    /// The placement preferences of all these services, those of the task first.
    pub spread: Vec<String>,
    /// What one task of each service reserves.
    pub reserved: Resources,
}

impl VolumeAffinity {
    /// The volume affinity of a task that has no node yet, or is one of a global service. Adds to `inputs` what the
    /// result depends on.
    pub fn of_task(state: &State, mounters: &Mounters<'_>, task: &Task, inputs: &mut BTreeSet<AffinityInput>) -> Self {
        let (Some(service), Some(spec)) = (state.service(task.service_id()), state.spec_of(task)) else {
            return Self::Anywhere;
        };
        if service.one_off().is_some() {
            return Self::of_one_off(state, &service, inputs);
        }
        let consumer = Consumer::of(&service);
        for binding in consumer.bindings(spec.container(), task.slot) {
            let Some(id) = task.node_id().and_then(|node_id| consumer.global_id(&binding, node_id)) else { continue };
            let volume = state.volume(VolumeId::new(&id));
            inputs.extend([AffinityInput::Volume(id), AffinityInput::Copies(binding.source)]);
            if let Some(volume) = volume.as_ref().filter(|volume| volume.blocks_tasks()) {
                return Self::Moving(volume.id.clone());
            }
            if let Some(volume) = volume.filter(|volume| is_lost(state, volume) || mismatch(state, volume).is_some()) {
                return Self::Blocked(explain::missing(state, &volume, &Holders::new()));
            }
        }
        Self::search(state, mounters, consumer, spec.container(), task.slot, inputs)
    }

    /// A constraint sends a one-off task to the node that had its data when it was requested. It must not start there
    /// after the data has left.
    fn of_one_off(state: &State, job: &Service, inputs: &mut BTreeSet<AffinityInput>) -> Self {
        let is_later_move = |record: &VolumeMove| record.checked_at() >= job.meta().created_at();
        let class = Class::of(job.spec().task().placement());
        for mount in job.spec().task().container().exclusive_mounts() {
            let name = &mount.source;
            inputs.insert(AffinityInput::Volume(name.clone()));
            let Some(volume) = state.volume(VolumeId::new(name)) else { continue };
            if volume.moving.is_some() {
                return Self::Moving(name.clone());
            }
            // Only the last move is stored. If that has failed, an earlier one may have taken the volume away.
            let is_elsewhere = state.node(volume.node_id()).is_none_or(|node| class.check(&node).is_err());
            let later_move = volume.last_move.as_ref().filter(|record| is_later_move(record));
            if later_move.is_some_and(|record| record.phase() == MovePhase::Done || is_elsewhere) {
                return Self::Blocked(Hinted::new(format!("volume {name} was moved"), "run the command again"));
            }
        }
        Self::Anywhere
    }

    /// The volume affinity of a task in a slot. `container`: that of the task.
    pub(crate) fn of<'a>(
        state: &'a State,
        mounters: &'a Mounters<'_>,
        consumer: Consumer<'a>,
        container: &ContainerSpec,
        slot: u64,
    ) -> Self {
        Self::search(state, mounters, consumer, container, slot, &mut BTreeSet::new())
    }

    fn search<'a>(
        state: &'a State,
        mounters: &'a Mounters<'_>,
        consumer: Consumer<'a>,
        container: &ContainerSpec,
        slot: u64,
        inputs: &'a mut BTreeSet<AffinityInput>,
    ) -> Self {
        let bindings = consumer.bindings(container, slot);
        inputs.extend(bindings.iter().map(|binding| AffinityInput::Volume(binding.source.clone())));
        // After the switch, the new node has yet to report the volume.
        let is_moving =
            |volume: &Arc<Volume>| volume.blocks_tasks() || volume.moving.is_some() && is_lost(state, volume);
        let objects =
            |binding: &Binding| [state.volume(VolumeId::new(&binding.source)), consumer.volume(state, binding, slot)];
        if let Some(volume) = bindings.iter().flat_map(objects).flatten().find(is_moving) {
            inputs.insert(AffinityInput::Volume(volume.id.clone()));
            return Self::Moving(volume.id.clone());
        }
        let has_own_volume = bindings
            .iter()
            .any(|binding| binding.reach == Reach::Slot && consumer.volume(state, binding, slot).is_some());
        let mut search = AffinitySearch {
            state,
            mounters,
            inputs,
            members: vec![(consumer, slot, bindings)],
            anchors: BTreeMap::new(),
            former: None,
            preferred: None,
            wishes: Vec::new(),
            retaining_nodes: BTreeSet::new(),
            shared: None,
            first: None,
        };
        // The companions of a slot follow from the current mounts of its service.
        if container != consumer.container() {
            consumer
                .bindings(consumer.container(), slot)
                .iter()
                .for_each(|binding| drop(search.volume(consumer, binding, slot)));
        }
        // Companions follow from the current mounts, and must not pull a task of an earlier version from its volume.
        if !has_own_volume {
            for other in mounters.companions(state, consumer, slot) {
                search.join(&other);
            }
        }
        match search.run() {
            Ok(()) => search.finish(),
            Err(obstacle) => Self::Blocked(obstacle),
        }
    }
}

/// Collects the data of a task, and that of the services with which it shares a volume that has no node yet.
struct AffinitySearch<'a, 'm> {
    state: &'a State,
    mounters: &'a Mounters<'m>,
    /// What the search has read.
    inputs: &'a mut BTreeSet<AffinityInput>,
    /// The services that have to run on one node, each with its slot and bindings. The first one is that of the task.
    members: Vec<(Consumer<'a>, u64, Vec<Binding>)>,
    /// The nodes that have data of the members, each with one name or path.
    anchors: BTreeMap<OwnedNodeId, String>,
    /// The node on which the task's slot has used a volume of which each node has its own.
    former: Option<(OwnedNodeId, String)>,
    /// See [`FirstPlacement::preferred`].
    preferred: Option<OwnedNodeId>,
    /// The constraints of other services that want to run with the data. They count if some node satisfies them all.
    wishes: Vec<Class>,
    /// The nodes on which a new volume would hide a copy from before a move, which may be the last data of its name.
    retaining_nodes: BTreeSet<OwnedNodeId>,
    /// The nodes on which the shared volumes of the members were created.
    shared: Option<BTreeSet<OwnedNodeId>>,
    /// A volume that restricts the choice of the node.
    first: Option<String>,
}

impl<'a> AffinitySearch<'a, '_> {
    /// Adds a service that has to run on the same node, unless it is a member already.
    fn join(&mut self, other: &Mounter<'a>) {
        let is_known = |(member, slot, _): &(Consumer<'_>, u64, Vec<Binding>)| {
            member.name() == other.consumer.name() && (*slot == other.slot || !other.binding.by_slot)
        };
        if !self.members.iter().any(is_known) {
            let bindings = other.consumer.bindings(other.consumer.container(), other.slot);
            self.members.push((other.consumer, other.slot, bindings));
            self.first.get_or_insert_with(|| other.binding.source.clone());
        }
    }

    /// Like [`Consumer::volume`], and records the inputs. Without an object, the mounts of other services matter.
    fn volume(&mut self, consumer: Consumer<'_>, binding: &Binding, slot: u64) -> Option<Arc<Volume>> {
        let (source, found) = (&binding.source, consumer.volume(self.state, binding, slot));
        self.inputs.insert(AffinityInput::Volume(source.clone()));
        if binding.reach != Reach::Node && found.as_ref().is_none_or(|volume| volume.id != *source) {
            self.inputs.extend(
                [own_id(consumer.name(), source), slot_id(consumer.name(), slot, source)].map(AffinityInput::Volume),
            );
            self.inputs.extend(found.is_none().then(|| AffinityInput::Mounts(source.clone())));
        }
        found
    }

    fn depend_on_stack(&mut self, consumer: Consumer<'_>) {
        self.inputs.extend(consumer.stack().map(|stack| AffinityInput::Stack(stack.to_owned())));
    }

    fn run(&mut self) -> Result<(), Hinted> {
        let mut next = 0;
        while let Some((consumer, slot, bindings)) = self.members.get(next).cloned() {
            if consumer.read_paths().next().is_some() {
                self.depend_on_stack(consumer);
            }
            for binding in bindings {
                match (self.volume(consumer, &binding, slot), binding.reach) {
                    (Some(volume), Reach::Slot) if next == 0 => self.return_to(&volume)?,
                    // The service had one replica before.
                    (None, Reach::Slot) if next == 0 && slot == 1 => {
                        match self.state.volume(VolumeId::new(&binding.source)) {
                            Some(named) if named.has_data => self.return_to(&named)?,
                            Some(named) => self.preferred = Some(named.node_id().to_owned()),
                            None => {}
                        }
                    }
                    (_, Reach::Slot | Reach::Node) => {}
                    (Some(volume), _) => self.follow(&volume)?,
                    (None, Reach::Cluster) => self.find_copies(binding.source)?,
                    (None, Reach::Directory) => match self.left_directory(consumer, &binding.source) {
                        Some(directory) => self.follow(directory)?,
                        None => self.find_directory(consumer, &binding.source),
                    },
                }
            }
            if self.preferred.is_none() && consumer.read_paths().any(|mount| !mount.create_source) {
                self.preferred = home(self.state, consumer);
            }
            next += 1;
        }
        Ok(())
    }

    /// Fails if the node of a volume lacks the data that tasks have last used.
    fn require_data(&mut self, volume: &Volume) -> Result<(), Hinted> {
        self.inputs.insert(AffinityInput::Volume(volume.id.clone()));
        self.inputs.extend(volume.data_version.map(|_| AffinityInput::Copies(volume.name().to_owned())));
        // No task has used the volume on its node. Another node may have reported the data only after the placement.
        let is_unused = || is_absent(self.state, volume) && super::users(self.state, volume).is_empty();
        let is_lost = is_lost(self.state, volume) || mismatch(self.state, volume).is_some();
        if is_lost || volume.kind() == VolumeKind::Named && is_unused() {
            self.inputs.insert(AffinityInput::Copies(volume.name().to_owned()));
            let others: Holders = reported(self.state, volume.name()).collect();
            if is_lost || !others.is_empty() {
                return Err(explain::missing(self.state, volume, &others));
            }
        }
        Ok(())
    }

    /// Keeps the task on the node of the volume that its slot has used.
    fn return_to(&mut self, volume: &Volume) -> Result<(), Hinted> {
        self.require_data(volume)?;
        self.former = Some((volume.node_id().to_owned(), volume.id.clone()));
        Ok(())
    }

    fn follow(&mut self, volume: &Volume) -> Result<(), Hinted> {
        self.require_data(volume)?;
        let name = if volume.kind() == VolumeKind::Copy { volume.name() } else { &volume.id };
        self.anchors.entry(volume.node_id().to_owned()).or_insert_with(|| name.to_owned());
        Ok(())
    }

    /// Looks for a name that has no object.
    fn find_copies(&mut self, name: String) -> Result<(), Hinted> {
        self.inputs.insert(AffinityInput::Copies(name.clone()));
        let holders = holders(self.state, self.mounters, &name);
        if holders.is_empty() {
            self.inputs.insert(AffinityInput::Unreported);
            let is_away = |node: &Node| {
                // In a backup, a node may be ready.
                let is_restored = read_report(self.state, &node.id, |report| report.restored) == Some(true);
                (is_restored || matches!(node_state(node), NodeState::Down | NodeState::Disconnected))
                    && !has_left(node)
            };
            if let Some(node) = self.state.nodes_without_volume_report().find(|node| is_away(node)) {
                return Err(explain::unreported(&name, node.name()));
            }
            for other in self.mounters.of(&name) {
                match other.binding.reach {
                    Reach::Cluster => self.join(&other),
                    Reach::Slot => self.wishes.push(other.consumer.class()),
                    Reach::Directory | Reach::Node => {}
                }
            }
            self.retaining_nodes.extend(retaining_nodes(self.state, &name).map(|(node, _)| node.id().to_owned()));
        } else if is_shared(&holders) {
            // Another node would create a local volume with this name.
            let nodes = holders.into_keys().filter(|node| self.shared.as_ref().is_none_or(|all| all.contains(node)));
            self.shared = Some(nodes.collect());
            self.first.get_or_insert(name);
        } else if holders.len() > 1 {
            return Err(explain::ambiguous(self.state, &name, &holders));
        } else {
            self.anchors.extend(holders.into_keys().map(|node| (node, name.clone())));
        }
        Ok(())
    }

    /// The directory with this path that a former service of the stack has used, usually the same one under another
    /// name. `None` also if a present service of the stack has its directory with that path.
    fn left_directory(&mut self, consumer: Consumer<'_>, path: &str) -> Option<&'a Volume> {
        let (state, stack) = (self.state, consumer.stack()?);
        self.inputs.extend([AffinityInput::Copies(path.to_owned()), AffinityInput::Nodes]);
        let has_it = |other: &Mounter<'_>| {
            other.consumer.stack() == Some(stack) && other.consumer.volume(state, &other.binding, other.slot).is_some()
        };
        if self.mounters.of(path).iter().any(has_it) {
            return None;
        }
        let suits =
            |left: &Volume| state.node(left.node_id()).is_some_and(|node| consumer.class().check(&node).is_ok());
        let left = state.volumes_with_prefix(path).map(|volume| &**volume).filter(|volume| {
            volume.kind() == VolumeKind::Directory && volume.has_data && volume.stack == stack && volume.name() == path
        });
        left.max_by_key(|left| (suits(left), left.meta().created_ns))
    }

    /// Looks for a directory that has no object. Services of a stack that write to the same path usually mean the same
    /// files. That is no rule, because two databases on two nodes may use the same path, too.
    fn find_directory(&mut self, consumer: Consumer<'_>, path: &str) {
        self.depend_on_stack(consumer);
        let writers = self.mounters.writers(consumer, path);
        let others = writers.iter().map(|other| other.consumer).chain(self.mounters.readers(consumer, path));
        self.wishes.extend(others.map(Consumer::class));
        let known = writers.iter().find_map(|other| self.volume(other.consumer, &other.binding, other.slot));
        let known = known.map(|directory| directory.node_id().to_owned());
        self.preferred = known.or(self.preferred.take()).or_else(|| home(self.state, consumer));
    }

    fn finish(mut self) -> VolumeAffinity {
        if self.anchors.len() > 1 {
            return VolumeAffinity::Blocked(explain::apart(self.state, &self.anchors));
        }
        if let Some((node, source)) = self.anchors.pop_first().or(self.former) {
            return VolumeAffinity::Node(node, source);
        }
        let is_free = self.first.is_none()
            && self.preferred.is_none()
            && self.wishes.is_empty()
            && self.retaining_nodes.is_empty();
        // A node that joins may be the home of a stack.
        if !is_free || self.members.iter().any(|(member, ..)| member.read_paths().next().is_some()) {
            self.inputs.insert(AffinityInput::Nodes);
        }
        if is_free {
            return VolumeAffinity::Anywhere;
        }
        // Other services without replicas only have wishes.
        let idle = self.members.extract_if(1.., |(member, ..)| member.is_idle());
        self.wishes.extend(idle.map(|(member, ..)| member.class()));
        let classes: Vec<_> = self.members.iter().map(|(member, ..)| member.class()).collect();
        let suits = |node: &Node| {
            self.shared.as_ref().is_none_or(|nodes| nodes.contains(node.id()))
                && classes.iter().all(|class| class.check(node).is_ok())
        };
        let mut nodes: Vec<&Node> = self.state.nodes().map(|node| &**node).filter(|node| suits(node)).collect();
        let is_wished = |node: &&Node| self.wishes.iter().all(|class| class.check(node).is_ok());
        if nodes.iter().any(is_wished) {
            nodes.retain(is_wished);
        }
        if !self.retaining_nodes.is_empty() && self.preferred.is_none() {
            let is_active = |node: &Node| {
                node_state(node) == NodeState::Ready && node.spec().availability() == Availability::Active
            };
            let other = nodes.iter().find(|node| is_active(node) && !self.retaining_nodes.contains(node.id()));
            self.preferred = other.map(|node| node.id().to_owned());
        }
        let nodes: Vec<OwnedNodeId> = nodes.into_iter().map(|node| node.id().to_owned()).collect();
        match (nodes.is_empty(), &self.first) {
            (true, None) => VolumeAffinity::Anywhere,
            (true, Some(volume)) => VolumeAffinity::Blocked(explain::no_common_node(
                volume,
                self.members.iter().map(|(member, ..)| member.name()),
            )),
            (false, _) => {
                let mut reserved = Resources::default();
                for one in
                    self.members.iter().filter_map(|(member, ..)| member.spec.task().resources.as_ref()?.reservations)
                {
                    reserved.nano_cpus = reserved.nano_cpus.saturating_add(one.nano_cpus);
                    reserved.memory_bytes = reserved.memory_bytes.saturating_add(one.memory_bytes);
                }
                let placements = self.members.iter().map(|(member, ..)| member.spec.task().placement());
                let spread =
                    placements.flat_map(|placement| &placement.spread).take(MAX_PREFERENCES).cloned().collect();
                VolumeAffinity::First(FirstPlacement { nodes, preferred: self.preferred, spread, reserved })
            }
        }
    }
}

/// The node on which a user has last deployed the stack of a service. For Compose, the sources of bind mounts are on
/// that machine.
fn home(state: &State, consumer: Consumer<'_>) -> Option<OwnedNodeId> {
    let stack = state.stack(StackId::new(consumer.stack()?))?;
    let of_files = stack.deployments.iter().find(|deployment| deployment.restores == 0)?;
    let (_, hostname) = of_files.author.rsplit_once('@')?;
    let node = state.find_node(hostname).ok().filter(|node| node.description().hostname == hostname)?;
    Some(node.id().to_owned())
}

fn reported(state: &State, name: &str) -> impl Iterator<Item = (OwnedNodeId, Option<skep_proto::v1::VolumeFacts>)> {
    copies(state, name).into_iter().map(|(node, facts)| (node.id().to_owned(), Some(facts)))
}

/// The nodes that have a volume with this name: those that report one, and those on which a service has a copy of its
/// own.
pub(super) fn holders(state: &State, mounters: &Mounters<'_>, name: &str) -> Holders {
    let mut holders: Holders = reported(state, name).collect();
    for other in mounters.followers(name) {
        let copy = state.volume(VolumeId::new(&own_id(other.consumer.name(), name)));
        if let Some(copy) = copy.filter(|copy| !is_lost(state, copy)) {
            holders.entry(copy.node_id().to_owned()).or_default();
        }
    }
    holders
}

/// Whether all these nodes have the same data under the name, such as a directory of an NFS server.
pub(super) fn is_shared(holders: &Holders) -> bool {
    holders.values().all(|facts| facts.as_ref().is_some_and(|facts| facts.shared))
}

/// Whether a task would get a new volume, while a node that may have its data is about to report its volumes.
pub fn awaits_reports(state: &State, task: &Task) -> bool {
    any_binding(state, task, |binding, volume| {
        binding.reach == Reach::Cluster && volume.is_none_or(|volume| !volume.has_data)
    }) && state.nodes_without_volume_report().any(|node| node_state(node) == NodeState::Ready)
}

/// Whether some data of a task is on a node that the class excludes.
pub fn has_data_outside(state: &State, task: &Task, class: &Class) -> bool {
    let node = |volume: Option<&Volume>| state.node(volume?.node_id());
    any_binding(state, task, |_, volume| node(volume).is_some_and(|node| class.check(&node).is_err()))
}

/// Whether the data of a task keeps its successor on the same node.
pub fn is_tied(state: &State, task: &Task) -> bool {
    any_binding(state, task, |_, volume| volume.is_some_and(|volume| volume.node_id == task.node_id))
}

/// Whether a standby is taking over the data of a task. That begins in the round in which its node is found down.
pub fn awaits_failover(state: &State, task: &Task) -> bool {
    any_binding(state, task, |_, volume| volume.is_some_and(super::outage::is_failing_over))
}

fn any_binding(state: &State, task: &Task, test: impl Fn(&Binding, Option<&Volume>) -> bool) -> bool {
    let (Some(service), Some(spec)) = (state.service(task.service_id()), state.spec_of(task)) else { return false };
    let consumer = Consumer::of(&service);
    let bindings = consumer.bindings(spec.container(), task.slot);
    bindings.iter().any(|binding| test(binding, consumer.volume(state, binding, task.slot).as_deref()))
}
