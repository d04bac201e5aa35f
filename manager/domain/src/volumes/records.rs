//! The planner's step for volumes: stores the nodes of data, and dismisses tasks that run apart from theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId, OwnedVolumeId, ServiceId, VolumeId};
use skep_proto::v1::{Mount, MountType, MovePhase, NodeFacts, Service, Task, Volume, VolumeKind};
use skep_state::{Difference, State};

use super::binding::{Binding, Consumer, Reach, own_id, slot_id};
use super::mounters::{Mounters, name_prefixes, numbers};
use super::reports::{copy_on, is_lost};
use super::{mismatch, upkeep};
use crate::round::dirty::{Dirty, DirtyObjects, DirtyServices, add_slot, changed_in, nodes_of_tasks, versions};
use crate::round::draft::Draft;
use crate::round::slot_key::SlotKey;

/// The most directories and copies of removed services that are remembered for one node. Nobody removes these objects,
/// so a cluster that runs tests in services with new names would collect them for ever.
const MAX_UNUSED: usize = 1000;

/// The objects that the step has to look at.
#[derive(Debug, Default)]
pub struct DirtyVolumes {
    volumes: DirtyObjects<Volume>,
    services: DirtyServices,
}

/// A slot that uses data of a node.
struct DataUse {
    slot: u64,
    binding: Binding,
    node_id: OwnedNodeId,
}

/// Brings the objects in line with the services, their tasks and the reports of nodes.
pub fn run(draft: &mut Draft<'_>, dirty: &mut DirtyVolumes) {
    let view = draft.state.clone();
    let mounters = Mounters::new(&view);
    let all = || view.volumes().map(|volume| volume.id().to_owned()).collect();
    for id in dirty.volumes.take(&view, |difference| changed_volumes(&view, difference), all) {
        let Some(volume) = view.volume(&id) else { continue };
        match upkeep::refreshed(&view, &mounters, &volume) {
            Some(next) if next == *volume => continue,
            Some(next) => _ = draft.put_record(next),
            None => draft.remove(&id),
        }
        dirty.volumes.keep(id);
    }
    let view = draft.state.clone();
    let changed = |difference: &Difference, dirty: &mut _| add_changed_services(&view, &mounters, difference, dirty);
    for (id, part) in dirty.services.take_with(&view, changed) {
        let Some(service) = view.service(&id).filter(|service| has_data(service)) else { continue };
        // The tasks of a single replica share their data, and `volume_nodes` covers all slots. Other slots are
        // independent.
        let is_whole = Consumer::of(&service).is_single() || !service.volume_nodes.is_empty();
        let (part, before) = (if is_whole { Dirty::Service } else { part }, draft.activity());
        adopt(draft, &mounters, &view, &service, &part);
        dismiss_misplaced_tasks(draft, &view, &service, &part);
        if draft.activity() != before {
            dirty.services.keep(id, part);
        }
    }
}

fn has_data(service: &Service) -> bool {
    !service.volume_nodes.is_empty() || service.spec().task().container().exclusive_mounts().next().is_some()
}

/// Both versions of the services with data whose specifications have changed.
pub(super) fn changed_specs(difference: &Difference) -> impl Iterator<Item = &Arc<Service>> {
    changed_in(&difference.services, |service| {
        (&service.spec, service.spec_ns, service.removing, &service.volume_nodes)
    })
    .filter(|service| has_data(service))
}

/// Both versions of the facts of nodes that report other volumes.
pub(super) fn changed_reports(difference: &Difference) -> impl Iterator<Item = &Arc<NodeFacts>> {
    changed_in(&difference.node_facts, |facts| &facts.volumes)
}

fn changed_volumes(view: &State, difference: &Difference) -> BTreeSet<OwnedVolumeId> {
    // The managers may have been upgraded, and can store more.
    if difference.cluster {
        return view.volumes().map(|volume| volume.id().to_owned()).collect();
    }
    let mut nodes: BTreeSet<&NodeId> =
        changed_in(&difference.nodes, |node| node.name()).map(|node| node.id()).collect();
    nodes.extend(changed_reports(difference).map(|facts| NodeId::new(&facts.id)));
    let mut dirty: Vec<&Arc<Volume>> = nodes.into_iter().flat_map(|node| view.volumes_of_node(node)).collect();

    if difference.has_tasks() && view.has_volume_without_data() {
        let nodes = nodes_of_tasks(difference);
        dirty.extend(nodes.into_iter().flat_map(|node| view.volumes_of_node(node)).filter(|volume| !volume.has_data));
    }

    let starts: BTreeSet<String> = changed_specs(difference).flat_map(|service| name_prefixes(service)).collect();
    dirty.extend(starts.iter().flat_map(|start| view.volumes_with_prefix(start)));
    for (old, new) in &difference.volumes {
        dirty.extend(new);
        // The copies of services end when the name gets an object.
        if let Some(new) = new.as_ref().filter(|new| old.is_none() && new.kind() == VolumeKind::Named) {
            dirty.extend(view.volumes_with_prefix(new.name()).take_while(|other| other.name() == new.name()));
        }
    }
    dirty.into_iter().map(|volume| volume.id().to_owned()).collect()
}

fn add_changed_services(
    view: &State,
    mounters: &Mounters<'_>,
    difference: &Difference,
    dirty: &mut BTreeMap<OwnedServiceId, Dirty>,
) {
    let is_single = |id: &&ServiceId| view.service(id).is_some_and(|service| Consumer::of(&service).is_single());
    let whole =
        changed_specs(difference).map(|service| service.id()).chain(difference.services_of_tasks().filter(is_single));
    dirty.extend(whole.map(|id| (id.to_owned(), Dirty::Service)));

    // A volume concerns the tasks on its node, and the slot whose number is in its id.
    let mut places = BTreeSet::new();
    let mut add = |name: &str, volume_id: &str, owner: Option<&str>, node_id| {
        // During an update, only the old tasks of the owner may still mount the volume.
        let owner = owner.and_then(|owner| view.service_named(owner)).map(|service| service.id());
        for service_id in mounters.of(name).into_iter().map(|user| ServiceId::new(user.consumer.id)).chain(owner) {
            dirty.entry(service_id.to_owned()).or_insert(Dirty::NOTHING);
            numbers(volume_id).into_iter().for_each(|slot| add_slot(dirty, service_id, SlotKey::Number(slot)));
            if places.insert((service_id, node_id)) {
                let tasks = view.tasks_of_node(node_id).filter(|task| task.service_id() == service_id);
                tasks.for_each(|task| add_slot(dirty, service_id, SlotKey::of(task)));
            }
        }
    };
    for volume in versions(&difference.volumes) {
        add(volume.name(), &volume.id, volume.service(), volume.node_id());
    }
    for facts in changed_reports(difference) {
        reported_names(facts).for_each(|name| add(name, name, None, NodeId::new(&facts.id)));
    }
}

fn reported_names(facts: &Arc<NodeFacts>) -> impl Iterator<Item = &String> {
    facts.volumes.iter().flat_map(|report| report.present.keys())
}

/// Stores the nodes of data that a service has used without an object: in Docker Swarm, or with another number of
/// replicas.
fn adopt(draft: &mut Draft<'_>, mounters: &Mounters<'_>, view: &State, service: &Service, part: &Dirty) {
    for used in uses(view, service, part) {
        record(draft, mounters, Consumer::of(service), &used);
    }
    if !service.volume_nodes.is_empty() {
        draft.put_service(Service { volume_nodes: Default::default(), ..service.clone() });
    }
}

/// The tasks that tell where the data of a service is, prepared ones last. There are none while a service is scaled
/// down to one of several.
fn placed_tasks<'a>(state: &'a State, service: &Service, part: &Dirty) -> Vec<&'a Arc<Task>> {
    let mut tasks = part.tasks(state, service);
    tasks.retain(|task| task.in_service() && task.occupies_node());
    tasks.sort_by_key(|task| task.is_prepared());
    let has_several_slots = tasks.windows(2).any(|pair| pair[0].slot != pair[1].slot);
    if has_several_slots && Consumer::of(service).is_single() { Vec::new() } else { tasks }
}

/// The data that the tasks of a service use, and then what a migration has stored in the service.
fn uses(state: &State, service: &Service, part: &Dirty) -> Vec<DataUse> {
    let consumer = Consumer::of(service);
    let mut found: Vec<DataUse> =
        placed_tasks(state, service, part).into_iter().flat_map(|task| uses_of_task(state, consumer, task)).collect();
    let stored = service.volume_nodes.iter().filter_map(|(key, node_id)| {
        let (slot, source) = key.split_once('/')?;
        let former = Mount { r#type: MountType::Volume.into(), source: source.to_owned(), ..Mount::default() };
        let mount = consumer.container().mounts.iter().find(|mount| mount.source == source).unwrap_or(&former);
        let (slot, node) = (slot.parse().ok()?, state.node(NodeId::new(node_id))?);
        let binding = consumer.binding(mount, slot).filter(|_| mount.is_of_node())?;
        Some(DataUse { slot, binding, node_id: node.id().to_owned() })
    });
    let mut stored: Vec<DataUse> = stored.collect();
    stored.sort_by_key(|used| (!state.tasks_of_slot(service.id(), used.slot).any(|task| task.in_service()), used.slot));
    found.extend(stored);
    let mut seen = BTreeSet::new();
    found.retain(|used| {
        seen.insert((used.slot, service.is_global().then(|| used.node_id.clone()), used.binding.source.clone()))
    });
    found
}

fn uses_of_task(state: &State, consumer: Consumer<'_>, task: &Task) -> Vec<DataUse> {
    let (Some(spec), Some(node_id)) = (state.spec_of(task), task.node_id()) else { return Vec::new() };
    let bindings = consumer.bindings(spec.container(), task.slot).into_iter();
    bindings.map(|binding| DataUse { slot: task.slot, binding, node_id: node_id.to_owned() }).collect()
}

/// Stores the node of the data of a task that was just assigned.
pub fn record_task(draft: &mut Draft<'_>, mounters: &Mounters<'_>, task: &Task) {
    let Some(service) = draft.state.service(task.service_id()) else { return };
    let (consumer, Some(node_id)) = (Consumer::of(&service), task.node_id()) else { return };
    // These services may not have a task yet.
    for other in mounters.companions(&draft.state, consumer, task.slot) {
        let used = DataUse { slot: other.slot, binding: other.binding, node_id: node_id.to_owned() };
        record(draft, mounters, other.consumer, &used);
    }
    for used in uses_of_task(&draft.state, consumer, task) {
        record(draft, mounters, consumer, &used);
    }
}

/// Creates the object for some data, unless it has one.
fn record(draft: &mut Draft<'_>, mounters: &Mounters<'_>, consumer: Consumer<'_>, used: &DataUse) {
    let (state, source) = (&draft.state, &used.binding.source);
    let known = consumer.volume(state, &used.binding, used.slot);
    let (kind, id) = match (used.binding.reach, known) {
        (Reach::Node, _) => match consumer.global_id(&used.binding, &used.node_id) {
            Some(id) if state.volume(VolumeId::new(&id)).is_none() => (VolumeKind::Slot, id),
            _ => return,
        },
        (Reach::Slot, Some(known)) if used.node_id == known.node_id() => return,
        (Reach::Slot, _) => (VolumeKind::Slot, slot_id(consumer.name(), used.slot, source)),
        (Reach::Cluster, Some(known)) if known.kind() == VolumeKind::Named && used.node_id == known.node_id() => {
            release_slots(draft, consumer, used.slot, &known);
            // The object keeps the slot on this node after a scale-up. Slot 1 follows the named volume without one.
            let id = slot_id(consumer.name(), used.slot, source);
            match draft.state.volume(VolumeId::new(&id)) {
                Some(own) if own.node_id == known.node_id => return,
                None if used.slot == 1 || used.binding.by_slot || consumer.spec.is_job() => return,
                _ => (VolumeKind::Slot, id),
            }
        }
        (_, Some(known)) if known.kind() != VolumeKind::Slot => return,
        (Reach::Directory, _) => (VolumeKind::Directory, own_id(consumer.name(), source)),
        // Each service keeps its own data until the user chooses one of the copies.
        (Reach::Cluster, _) if is_used_elsewhere(state, mounters, consumer, used) => {
            (VolumeKind::Copy, own_id(consumer.name(), source))
        }
        (Reach::Cluster, _) => (VolumeKind::Named, source.clone()),
    };
    let (state, replaced) = (&draft.state, draft.state.volume(VolumeId::new(&id)));
    if replaced.as_ref().is_some_and(|replaced| replaced.moving.is_some()) {
        return;
    }
    let volume = Volume {
        meta: replaced.and_then(|replaced| replaced.meta),
        id,
        kind: kind.into(),
        node_id: used.node_id.to_string(),
        ..Volume::default()
    };
    let Some(volume) = upkeep::refreshed(state, mounters, &volume) else { return };
    draft.put_record(volume);
    if kind != VolumeKind::Named {
        forget_oldest(draft, &used.node_id);
    }
}

/// An adopted copy belongs to the slot that uses it now. The other slots that had it do not return to it.
fn release_slots(draft: &mut Draft<'_>, consumer: Consumer<'_>, slot: u64, volume: &Volume) {
    let last = volume.last_move.as_ref().filter(|record| record.phase() == MovePhase::Done);
    let Some(adoption) = last.filter(|record| record.adopt && !record.is_restore) else { return };
    let (view, own) = (draft.state.clone(), slot_id(consumer.name(), slot, volume.name()));
    for other in view.volumes_with_prefix(volume.name()).take_while(|other| other.name() == volume.name()) {
        let is_earlier = other.service() == Some(consumer.name()) && other.meta().created_ns < adoption.started_ns;
        if is_earlier && other.id != own && other.node_id == volume.node_id {
            draft.remove(other.id());
        }
    }
}

/// Whether another service that mounts the name has its data on another node, or has a copy of its own.
fn is_used_elsewhere(state: &State, mounters: &Mounters<'_>, consumer: Consumer<'_>, used: &DataUse) -> bool {
    let name = &used.binding.source;
    mounters.followers(name).iter().filter(|other| other.consumer.name() != consumer.name()).any(|other| {
        let service = state.service(ServiceId::new(other.consumer.id));
        let last = service.and_then(|service| {
            uses(state, &service, &Dirty::Service).into_iter().find(|used| used.binding.source == *name)
        });
        state.volume(VolumeId::new(&own_id(other.consumer.name(), name))).is_some()
            || last.is_some_and(|last| last.node_id != used.node_id)
    })
}

fn forget_oldest(draft: &mut Draft<'_>, node_id: &NodeId) {
    let is_unused = |volume: &&Arc<Volume>| volume.kind() != VolumeKind::Named && volume.services.is_empty();
    let unused: Vec<Arc<Volume>> = draft.state.volumes_of_node(node_id).filter(is_unused).cloned().collect();
    if let Some(oldest) = unused.iter().min_by_key(|volume| volume.meta().updated_ns)
        && unused.len() > MAX_UNUSED
    {
        draft.remove(oldest.id());
    }
}

/// Dismisses tasks whose data is on another node: the user has chosen another copy, or the service has one replica now.
fn dismiss_misplaced_tasks(draft: &mut Draft<'_>, view: &State, service: &Service, part: &Dirty) {
    let consumer = Consumer::of(service);
    for task in placed_tasks(view, service, part) {
        let is_elsewhere = |used: &DataUse| {
            consumer.volume(view, &used.binding, used.slot).is_some_and(|volume| {
                // A prepared task has nothing to lose. Its successor waits without a node, and says why.
                if task.is_prepared() && volume.kind() != VolumeKind::Slot {
                    return volume.moving.is_none()
                        && (volume.node_id != task.node_id || mismatch(view, &volume).is_some());
                }
                if task.is_prepared() {
                    return volume.node_id == task.node_id && is_lost(view, &volume);
                }
                // A task that works is not stopped for data that its successor would not find.
                let exists = match volume.kind() {
                    VolumeKind::Slot => false,
                    VolumeKind::Directory => volume.has_data,
                    VolumeKind::Named | VolumeKind::Copy => copy_on(view, &volume.node_id, volume.name()).is_some(),
                };
                volume.node_id != task.node_id && exists && view.node(volume.node_id()).is_some()
            })
        };
        if uses_of_task(view, consumer, task).iter().any(is_elsewhere) {
            draft.dismiss(task, "its data is on another node");
        }
    }
}
