//! Tracks the objects that have changed since a step of the planner last ran, so that the step processes only these
//! objects.
//!
//! This only saves time: a step that looks at all objects comes to the same result. An object stays dirty for the next
//! round if the step decided something, because the managers' log may refuse the action, or if the step waits for a
//! point in time.
//!
//! These still read all nodes once: the stop of a task with a published port, a new network or published port, the
//! first placement of a directory or shared volume, a change of a global service, and each choice for `rebalance`. An
//! update that adds a network of fixed size reads all services, and all nodes if few addresses are free.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedId, OwnedNodeId, OwnedServiceId, ServiceId};
use skep_proto::v1::{Node, Service, Task, TaskState};
use skep_state::{Baseline, Difference, Pair, State};

use crate::facts::prevents_starts;
use crate::rollout;
use crate::round::slot_key::{OwnedSlotKey, SlotKey, tasks_in};

/// Tracks objects of one kind.
#[derive(Debug, Default)]
pub struct DirtyObjects<T> {
    /// The state that the step saw in its last run. `None`: everything is dirty.
    pub last: Option<Baseline>,
    /// Objects to look at again in the next round.
    pending: BTreeSet<OwnedId<T>>,
}

impl<T> DirtyObjects<T> {
    /// Ids of the dirty objects. `changed` selects them from a difference; `all` is used if there is none.
    pub fn take(
        &mut self,
        view: &State,
        changed: impl FnOnce(&Difference) -> BTreeSet<OwnedId<T>>,
        all: impl FnOnce() -> BTreeSet<OwnedId<T>>,
    ) -> BTreeSet<OwnedId<T>> {
        let mut dirty = std::mem::take(&mut self.pending);
        match since(&mut self.last, view) {
            Some(difference) => dirty.extend(changed(&difference)),
            None => dirty = all(),
        }
        dirty
    }

    /// Keeps an object dirty for the next round.
    pub fn keep(&mut self, id: OwnedId<T>) {
        self.pending.insert(id);
    }
}

/// The node for which a step has last waited, when it waits for many. While that node is behind, the others need not be
/// read.
#[derive(Debug, Default)]
pub struct Straggler(Option<OwnedNodeId>);

impl Straggler {
    /// Whether any of `nodes` is behind. `is_behind` has to be false for all other nodes.
    pub fn exists<'a>(
        &mut self,
        view: &State,
        mut nodes: impl Iterator<Item = &'a NodeId>,
        is_behind: impl Fn(&Node) -> bool,
    ) -> bool {
        let is_behind = |id: &NodeId| view.node(id).is_some_and(|node| is_behind(&node));
        self.0 =
            self.0.take().filter(|id| is_behind(id)).or_else(|| nodes.find(|id| is_behind(id)).map(NodeId::to_owned));
        self.0.is_some()
    }
}

/// The part of a service that a step has to look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Dirty {
    /// The whole service.
    Service,
    /// Some of its slots.
    Slots(BTreeSet<OwnedSlotKey>),
}

impl Dirty {
    /// No slot has changed.
    pub const NOTHING: Self = Self::Slots(BTreeSet::new());

    /// The tasks in this part of a service.
    pub fn tasks<'a>(&self, view: &'a State, service: &Service) -> Vec<&'a Arc<Task>> {
        match self {
            Self::Service => view.tasks_of_service(service.id()).collect(),
            Self::Slots(slots) => slots.iter().flat_map(|slot| tasks_in(view, service, slot)).collect(),
        }
    }
}

/// Tracks services with their tasks.
#[derive(Debug, Default)]
pub struct DirtyServices {
    /// The state that the step saw in its last run. `None`: everything is dirty.
    pub last: Option<Baseline>,
    /// Services to look at again in the next round.
    pending: BTreeMap<OwnedServiceId, Dirty>,
}

impl DirtyServices {
    /// The dirty services by id. Some may no longer exist. Changes of tasks may be left out if their service is not
    /// `wanted`.
    pub fn take(&mut self, view: &State, wanted: impl Fn(&ServiceId) -> bool) -> BTreeMap<OwnedServiceId, Dirty> {
        let mut dirty = std::mem::take(&mut self.pending);
        let Some(difference) = since(&mut self.last, view) else { return all_services(view) };
        dirty.extend(versions(&difference.services).map(|service| (service.id().to_owned(), Dirty::Service)));
        for id in difference.services_of_tasks().filter(|id| wanted(id)) {
            let Dirty::Slots(slots) = dirty.entry(id.to_owned()).or_insert(Dirty::NOTHING) else { continue };
            let service = view.service(id).filter(|service| !reacts_to_task_starts(service));
            for (old, new) in difference.tasks_of(id) {
                if let (Some(service), Some(old), Some(new)) = (&service, old, new)
                    && is_step_of_start(service, old, new)
                {
                    continue;
                }
                // A task keeps its slot, but one of a global service may get its node later.
                let old = old.into_iter().filter(|old| new.is_none() || old.slot == 0);
                slots.extend(old.chain(new).map(|task| SlotKey::of(task).into()));
            }
        }
        let changed = difference.nodes.iter().filter(|(old, new)| affects_tasks(old.as_ref(), new.as_ref()));
        for id in changed.filter_map(|(old, new)| Some(new.as_ref().or(old.as_ref())?.id())) {
            view.tasks_of_node(id).for_each(|task| add(&mut dirty, task));
            view.global_services().for_each(|service| add_slot(&mut dirty, service.id(), SlotKey::Node(id)));
        }
        // A task on a node that is down is replaced when its volume no longer ties it to that node.
        for (old, new) in &difference.volumes {
            if let Some(old) = old.as_ref().filter(|old| new.as_ref().is_none_or(|new| new.node_id != old.node_id)) {
                view.tasks_of_node(old.node_id()).for_each(|task| add(&mut dirty, task));
            }
        }
        for (old, new) in &difference.node_facts {
            let Some(facts) = new.as_deref() else { continue };
            // When a fault ends, a blocked update can use the room of the node's tasks again.
            let had_fault = old.as_deref().is_some_and(prevents_starts);
            if had_fault || prevents_starts(facts) || !facts.images.is_empty() {
                view.tasks_of_node(NodeId::new(&facts.id)).for_each(|task| add(&mut dirty, task));
            }
        }
        dirty
    }

    /// Like [`Self::take`], but `add_changed` decides which services and slots a difference makes dirty.
    pub(crate) fn take_with(
        &mut self,
        view: &State,
        add_changed: impl FnOnce(&Difference, &mut BTreeMap<OwnedServiceId, Dirty>),
    ) -> BTreeMap<OwnedServiceId, Dirty> {
        let mut dirty = std::mem::take(&mut self.pending);
        let Some(difference) = since(&mut self.last, view) else { return all_services(view) };
        add_changed(&difference, &mut dirty);
        dirty
    }

    /// Keeps a part of a service dirty for the next round: the step has decided something, or waits for a point in
    /// time.
    pub fn keep(&mut self, id: OwnedServiceId, part: Dirty) {
        self.pending.insert(id, part);
    }
}

fn all_services(view: &State) -> BTreeMap<OwnedServiceId, Dirty> {
    let all = view.services().map(|service| service.id()).chain(view.services_with_tasks());
    all.map(|id| (id.to_owned(), Dirty::Service)).collect()
}

/// Whether the start of a task may cause a decision, although its slot has no other task.
fn reacts_to_task_starts(service: &Service) -> bool {
    let has_update = service.update_status.as_ref().is_some_and(|status| !rollout::is_completed_update(status));
    has_update || service.is_job() || service.is_global()
}

/// Whether a task with the current specification has only come closer to running. Other slots may wait for that, so the
/// orchestrator looks at a service with open replacements in any case.
fn is_step_of_start(service: &Service, old: &Task, new: &Task) -> bool {
    let is_wanted =
        |task: &Task| task.in_service() && task.occupies_node() && task.desired_state() == TaskState::Running;
    is_wanted(old)
        && is_wanted(new)
        && (old.observed(), old.is_verified()) < (new.observed(), new.is_verified())
        && new.spec_version == service.spec_version
}

/// Replaces the last state, and returns the difference from it. `None`: all objects may be affected.
pub fn since(last: &mut Option<Baseline>, view: &State) -> Option<Difference> {
    Some(last.replace(Baseline::of(view))?.until(view)).filter(|difference| !difference.cluster)
}

/// The old and the new version of each object.
pub fn versions<T>(pairs: &[Pair<T>]) -> impl Iterator<Item = &Arc<T>> {
    pairs.iter().flat_map(|(old, new)| old.iter().chain(new))
}

/// Like [`versions`], for the objects that are new, are removed, or differ in a part.
pub(crate) fn changed_in<'a, T, P: PartialEq>(
    pairs: &'a [Pair<T>],
    part: impl Fn(&'a T) -> P,
) -> impl Iterator<Item = &'a Arc<T>> {
    let changed = pairs.iter().filter(move |&(old, new)| old.as_deref().map(&part) != new.as_deref().map(&part));
    changed.flat_map(|(old, new)| old.iter().chain(new))
}

/// The nodes of which a task differs.
pub(crate) fn nodes_of_tasks(difference: &Difference) -> BTreeSet<&NodeId> {
    difference.tasks().flat_map(|(old, new)| old.into_iter().chain(new)).filter_map(|task| task.node_id()).collect()
}

/// The nodes whose object, facts or tasks differ.
pub fn changed_nodes(difference: &Difference) -> BTreeSet<&NodeId> {
    let mut nodes = nodes_of_tasks(difference);
    nodes.extend(versions(&difference.nodes).map(|node| node.id()));
    nodes.extend(versions(&difference.node_facts).map(|facts| NodeId::new(&facts.id)));
    nodes
}

fn add(dirty: &mut BTreeMap<OwnedServiceId, Dirty>, task: &Arc<Task>) {
    add_slot(dirty, task.service_id(), SlotKey::of(task));
}

pub(crate) fn add_slot(dirty: &mut BTreeMap<OwnedServiceId, Dirty>, service_id: &ServiceId, slot: SlotKey<'_>) {
    let part = dirty.entry(service_id.to_owned()).or_insert(Dirty::NOTHING);
    if let Dirty::Slots(slots) = part {
        slots.insert(slot.into());
    }
}

/// Whether tasks may have to move because of a node's change. A change of its addresses on networks does not affect
/// them.
pub fn affects_tasks(old: Option<&Arc<Node>>, new: Option<&Arc<Node>>) -> bool {
    let relevant = |node: &Arc<Node>| {
        (node.spec.clone(), node.description.clone(), node.status().state, node.status().host_reachable)
    };
    old.map(relevant) != new.map(relevant)
}
