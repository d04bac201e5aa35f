//! Tracks the objects that have changed since a step of the planner last ran, so that the step processes only these
//! objects.
//!
//! This only saves time: a step that looks at all objects comes to the same result. An object stays dirty for the next round
//! if the step decided something, because the managers' log may refuse the action, or if the step waits for a point in time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedId, OwnedServiceId, ServiceId};
use skep_proto::v1::{Node, Task};
use skep_state::{Baseline, Difference, State};

use crate::facts::prevents_starts;
use crate::round::slot_key::{OwnedSlotKey, SlotKey};

/// Tracks objects of one kind.
#[derive(Debug, Default)]
pub(crate) struct DirtyObjects<T> {
    pub(crate) last: Option<Baseline>,
    /// Objects to look at again in the next round.
    pending: BTreeSet<OwnedId<T>>,
}

impl<T> DirtyObjects<T> {
    /// Ids of the dirty objects. `changed` selects them from a difference; `all` is used if there is none.
    pub(crate) fn take(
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
    pub(crate) fn keep(&mut self, id: OwnedId<T>) {
        self.pending.insert(id);
    }
}

/// The part of a service that a step has to look at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Dirty {
    /// The whole service.
    Service,
    /// Some of its slots.
    Slots(BTreeSet<OwnedSlotKey>),
}

/// Tracks services with their tasks.
#[derive(Debug, Default)]
pub(crate) struct DirtyServices {
    pub(crate) last: Option<Baseline>,
    /// Services to look at again in the next round.
    pending: BTreeMap<OwnedServiceId, Dirty>,
    /// Services in which a change of one slot affects other slots.
    coupled: BTreeSet<OwnedServiceId>,
}

/// The result of a step for one service.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Outcome {
    /// The step decided something or waits for a point in time, so it has to look again.
    pub(crate) pending: bool,
    /// A change of one slot affects other slots.
    pub(crate) coupled: bool,
}

impl DirtyServices {
    /// The dirty services by id. Some may no longer exist. Changes of tasks may be left out if their service is not `wanted`.
    pub(crate) fn take(
        &mut self,
        view: &State,
        wanted: impl Fn(&ServiceId) -> bool,
    ) -> BTreeMap<OwnedServiceId, Dirty> {
        let mut dirty = std::mem::take(&mut self.pending);
        let Some(difference) = since(&mut self.last, view) else {
            self.coupled.clear();
            let all = view.services().map(|s| s.id()).chain(view.services_with_tasks());
            return all.map(|id| (id.to_owned(), Dirty::Service)).collect();
        };
        for (old, new) in &difference.services {
            dirty.extend(old.iter().chain(new).map(|service| (service.id().to_owned(), Dirty::Service)));
        }
        for (old, new) in difference.services_of_tasks().filter(|id| wanted(id)).flat_map(|id| difference.tasks_of(id))
        {
            // A task keeps its slot, but one of a global service may get its node later.
            let old = old.into_iter().filter(|old| new.is_none() || old.slot == 0);
            old.chain(new).for_each(|task| add(&mut dirty, task));
        }
        let changed = difference.nodes.iter().filter(|(old, new)| affects_tasks(old.as_ref(), new.as_ref()));
        for id in changed.filter_map(|(old, new)| Some(new.as_ref().or(old.as_ref())?.id())) {
            view.tasks_of_node(id).for_each(|task| add(&mut dirty, task));
            view.global_services().for_each(|service| add_slot(&mut dirty, service.id(), SlotKey::Node(id)));
        }
        for facts in
            difference.node_facts.iter().filter_map(|(_, new)| new.as_deref()).filter(|new| prevents_starts(new))
        {
            view.tasks_of_node(NodeId::new(&facts.id)).for_each(|task| add(&mut dirty, task));
        }
        dirty.iter_mut().filter(|(id, _)| self.coupled.contains(*id)).for_each(|(_, part)| *part = Dirty::Service);
        dirty
    }

    /// Marks the part of a service that a step has looked at as clean, unless the step has to look again.
    pub(crate) fn mark_clean(&mut self, id: OwnedServiceId, part: Dirty, outcome: Outcome) {
        if outcome.coupled {
            self.coupled.insert(id.clone());
        } else {
            self.coupled.remove(&id);
        }
        if outcome.pending {
            self.pending.insert(id, part);
        }
    }
}

/// Replaces the last state, and returns the difference from it. `None`: all objects may be affected.
pub(crate) fn since(last: &mut Option<Baseline>, view: &State) -> Option<Difference> {
    Some(last.replace(Baseline::of(view))?.until(view)).filter(|difference| !difference.cluster)
}

fn add(dirty: &mut BTreeMap<OwnedServiceId, Dirty>, task: &Arc<Task>) {
    add_slot(dirty, task.service_id(), SlotKey::of(task));
}

fn add_slot(dirty: &mut BTreeMap<OwnedServiceId, Dirty>, service_id: &ServiceId, slot: SlotKey<'_>) {
    let part = dirty.entry(service_id.to_owned()).or_insert_with(|| Dirty::Slots(BTreeSet::new()));
    if let Dirty::Slots(slots) = part {
        slots.insert(slot.into());
    }
}

/// Whether tasks may have to move because of a node's change. A change of its addresses on networks does not affect them.
fn affects_tasks(old: Option<&Arc<Node>>, new: Option<&Arc<Node>>) -> bool {
    let relevant = |node: &Arc<Node>| (node.spec.clone(), node.description.clone(), crate::nodes::node_state(node));
    old.map(relevant) != new.map(relevant)
}
