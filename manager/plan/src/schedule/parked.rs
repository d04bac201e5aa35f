//! Parks the pending tasks that wait for one certain node or for their data. The scheduler skips such a task until its trigger occurs.
//!
//! This only saves time: a new scheduler parks the same tasks before it places any.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId};
use skep_proto::v1::Task;
use skep_state::{Difference, State};

use super::group::Group;
use super::{Candidates, data, explain, is_refused};
use crate::volumes::{self, Mounters, Site};

/// The parked tasks of all services.
#[derive(Debug, Default)]
pub(super) struct ParkedTasks {
    services: BTreeMap<OwnedServiceId, PendingTasks>,
    by_trigger: BTreeMap<Trigger, BTreeSet<(OwnedServiceId, OwnedTaskId)>>,
}

/// The pending tasks of a service that has at least one parked task.
#[derive(Debug)]
struct PendingTasks {
    parked: BTreeMap<OwnedTaskId, Trigger>,
    unparked: BTreeSet<OwnedTaskId>,
}

/// The change that may let a task start, or give it another message. A change of its service and a move of a volume always count.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    /// This node changes, or its facts, tasks or volumes.
    Node(OwnedNodeId),
    /// An object changes from which [`Site`] is computed.
    Data,
}

impl ParkedTasks {
    /// Whether a task of the service is parked.
    pub(super) fn has(&self, service_id: &ServiceId) -> bool {
        self.services.contains_key(service_id)
    }

    /// The pending tasks of a service that are not parked, by id.
    pub(super) fn unparked<'a>(&self, view: &'a State, service_id: &'a ServiceId) -> Vec<&'a Arc<Task>> {
        match self.services.get(service_id) {
            Some(tasks) => tasks.unparked.iter().filter_map(|id| view.pending_task(service_id, id)).collect(),
            None => view.pending_tasks_of(service_id).collect(),
        }
    }

    /// Moves the tasks that still wait for the reason in their message from a group to the parked tasks. `nodes` must not contain
    /// decisions of this round, because the managers' log may refuse them.
    pub(super) fn park(
        &mut self,
        view: &State,
        mounters: &Mounters<'_>,
        nodes: &mut Candidates,
        group: &mut Group<'_>,
    ) {
        if group.bound.is_empty() && !group.has_data {
            return;
        }
        let (mut bound, mut unbound) = (std::mem::take(&mut group.bound), std::mem::take(&mut group.unbound));
        let mut try_park = |task: &Task| {
            nodes.trigger(view, mounters, group, task).map(|trigger| self.insert(view, task, trigger)).is_some()
        };
        bound.retain(|(task, _)| !try_park(task));
        unbound.retain(|task| !try_park(task));
        (group.bound, group.unbound) = (bound, unbound);
    }

    /// Unparks the tasks that a difference concerns, and returns their services.
    pub(super) fn wake(&mut self, view: &State, difference: &Difference) -> BTreeSet<OwnedServiceId> {
        if self.services.is_empty() {
            return BTreeSet::new();
        }
        let triggers = match versions(&difference.volumes).any(|volume| volume.moving.is_some()) {
            true => self.by_trigger.keys().cloned().collect(),
            false => triggers(view, difference),
        };
        let mut woken: Vec<_> = triggers.iter().filter_map(|it| self.by_trigger.remove(it)).flatten().collect();
        for (id, tasks) in versions(&difference.services).filter_map(|it| self.services.get_key_value(it.id())) {
            woken.extend(tasks.parked.keys().map(|task_id| (id.clone(), task_id.clone())));
        }
        for id in difference.services_of_pending().filter(|id| self.has(id)) {
            let changed = difference.tasks_of(id).filter_map(|(old, new)| new.or(old));
            woken.extend(changed.map(|task| (id.to_owned(), task.id().to_owned())));
        }
        woken.iter().for_each(|ids| self.unpark(view, ids));
        woken.into_iter().map(|(service_id, _)| service_id).collect()
    }

    fn insert(&mut self, view: &State, task: &Task, trigger: Trigger) {
        let service_id = task.service_id();
        let tasks = self.services.entry(service_id.to_owned()).or_insert_with(|| PendingTasks {
            parked: BTreeMap::new(),
            unparked: view.pending_tasks_of(service_id).map(|task| task.id().to_owned()).collect(),
        });
        let was_unparked = tasks.unparked.remove(task.id());
        debug_assert!(was_unparked, "task {} is parked twice", task.id);
        tasks.parked.insert(task.id().to_owned(), trigger.clone());
        self.by_trigger.entry(trigger).or_default().insert((service_id.to_owned(), task.id().to_owned()));
    }

    /// Also for a task that is new, or not pending any more.
    fn unpark(&mut self, view: &State, ids: &(OwnedServiceId, OwnedTaskId)) {
        let (service_id, task_id) = ids;
        let Some(tasks) = self.services.get_mut(service_id) else { return };
        match view.pending_task(service_id, task_id) {
            Some(_) => tasks.unparked.insert(task_id.clone()),
            None => tasks.unparked.remove(task_id),
        };
        let Some(trigger) = tasks.parked.remove(task_id) else { return };
        if tasks.parked.is_empty() {
            self.services.remove(service_id);
        }
        if self.by_trigger.get_mut(&trigger).is_some_and(|all| all.remove(ids) && all.is_empty()) {
            self.by_trigger.remove(&trigger);
        }
    }
}

impl Candidates {
    /// What a task of the group waits for. `None`: it may start, needs another message, or depends on several nodes.
    fn trigger(
        &mut self,
        view: &State,
        mounters: &Mounters<'_>,
        group: &mut Group<'_>,
        task: &Task,
    ) -> Option<Trigger> {
        if !is_refused(task) {
            return None;
        }
        let is_shown = |why: &str| task.status().message == explain::no_suitable_node(why);
        let site = data::site(view, mounters, group, task);
        if let Some(why) = data::obstacle(&site) {
            return is_shown(&why).then_some(Trigger::Data);
        }
        let node = match (task.node_id(), site) {
            (Some(node), _) => node.to_owned(),
            (None, Site::Node(node, name)) => {
                group.ties.insert(task.slot, name);
                node
            }
            (None, _) => return None,
        };
        self.table.select_service(view, group.service_id);
        // A full network does not count as a reason, because any node can free an address.
        if self.index_if_suitable(view, group, &[], task, &node).is_some() {
            return None;
        }
        let why = self.why_unsuitable(view, group, &[], task, &node);
        let is_local = !group.has_data || volumes::depends_only_on(view, task, &node);
        (is_local && is_shown(&why)).then_some(Trigger::Node(node))
    }
}

/// The triggers that have occurred.
fn triggers(view: &State, difference: &Difference) -> Vec<Trigger> {
    let mut nodes: BTreeSet<&NodeId> = versions(&difference.nodes).map(|node| node.id()).collect();
    nodes.extend(versions(&difference.node_facts).map(|facts| NodeId::new(&facts.id)));
    nodes.extend(versions(&difference.volumes).map(|volume| volume.node_id()));
    nodes.extend(difference.tasks().filter_map(|(old, new)| new.or(old)?.node_id()));
    // Tasks decide whether a volume without data is in use.
    let of_data = difference.has_placement_objects() || (difference.has_tasks() && view.has_volume_without_data());
    nodes.into_iter().map(|id| Trigger::Node(id.to_owned())).chain(of_data.then_some(Trigger::Data)).collect()
}

fn versions<T>(pairs: &[(Option<T>, Option<T>)]) -> impl Iterator<Item = &T> {
    pairs.iter().flat_map(|(old, new)| old.iter().chain(new))
}
