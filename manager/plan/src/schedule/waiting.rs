//! Remembers the services for whose tasks no node is suitable, so that these tasks cost nothing while they wait.
//!
//! This only saves time: a scheduler that tries all pending tasks in each round comes to the same result.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::{OwnedServiceId, ServiceId};
use skep_proto::v1::{Node, Resources};
use skep_state::{Baseline, Difference, State};

use super::group::Group;
use crate::defaults::TASKS_PER_NODE;
use crate::facts::worst;
use crate::round::dirty::since;

/// The services that have pending tasks.
#[derive(Debug, Default)]
pub(crate) struct WaitingServices {
    pub(crate) last: Option<Baseline>,
    services: BTreeMap<OwnedServiceId, Wait>,
    /// The same services, so that a round reads only those that are due.
    by_wait: BTreeSet<(Wait, OwnedServiceId)>,
}

/// What may change the result of the last attempt to place the tasks of a service. Each variant includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// A node changes. All tasks of the service have the same requirements, and wait for the same reason.
    Nodes,
    /// A node changes, or resources, ports or addresses become free.
    Capacity,
    /// Any object changes. The tasks may wait for different reasons.
    Anything,
    /// Nothing has to change: the attempt has decided something, or waits for a point in time.
    NextRound,
}

/// Which pending tasks of a service the scheduler tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    /// The first one, and the others only if its result has changed.
    First,
    All,
}

impl WaitingServices {
    /// The services to try in this round. The caller has to call [`WaitingServices::set`] for each that has pending tasks.
    pub(super) fn take(&mut self, view: &State) -> BTreeMap<OwnedServiceId, Attempt> {
        if view.pending_tasks().next().is_none() {
            *self = Self::default();
            return BTreeMap::new();
        }
        let mut due = BTreeMap::new();
        let mut try_all = |id: &ServiceId| _ = due.insert(id.to_owned(), Attempt::All);
        let Some(difference) = since(&mut self.last, view) else {
            (self.services, self.by_wait) = Default::default();
            view.pending_tasks().for_each(|task| try_all(task.service_id()));
            return due;
        };
        difference.services_of_pending().for_each(&mut try_all);
        difference.services.iter().flat_map(|(old, new)| old.iter().chain(new)).for_each(|it| try_all(it.id()));
        let first_due = if changes_nodes(&difference) {
            Wait::Nodes
        } else if difference.affects_placement() {
            Wait::Capacity
        } else {
            Wait::NextRound
        };
        for (wait, id) in self.by_wait.split_off(&(first_due, OwnedServiceId::default())) {
            // Two tasks in a slot count differently for the limits of a node.
            let are_alike = wait <= Wait::Capacity && view.crowded_slots(&id).next().is_none();
            due.entry(id).or_insert(if are_alike { Attempt::First } else { Attempt::All });
        }
        due.keys().for_each(|id| _ = self.remove(id));
        due
    }

    /// Records the result for a group of tasks.
    pub(super) fn set(&mut self, service_id: &ServiceId, wait: Wait) {
        let wait = self.remove(service_id).map_or(wait, |of_other_group| wait.max(of_other_group).max(Wait::Anything));
        self.services.insert(service_id.to_owned(), wait);
        self.by_wait.insert((wait, service_id.to_owned()));
    }

    fn remove(&mut self, service_id: &ServiceId) -> Option<Wait> {
        let (id, wait) = self.services.remove_entry(service_id)?;
        self.by_wait.remove(&(wait, id));
        Some(wait)
    }
}

impl Wait {
    /// What a group waits for if an attempt decides nothing. `has_full_network`: one of its networks has no free address.
    pub(super) fn of(view: &State, group: &Group<'_>, has_full_network: bool) -> Self {
        let is_plain = view.service(group.service_id).is_some_and(|service| service.preparation.is_none())
            && view.crowded_slots(group.service_id).next().is_none()
            && group.bound.is_empty()
            && !group.has_data;
        let needs_capacity =
            group.reserved != Resources::default() || !group.host_ports.is_empty() || group.max_replicas != 0;
        match is_plain {
            false => Self::Anything,
            true if needs_capacity || has_full_network => Self::Capacity,
            true => Self::Nodes,
        }
    }
}

/// Whether a node may suit other tasks now, apart from its free capacity. Its addresses on networks and most of its facts do not
/// count: each update changes them.
fn changes_nodes(difference: &Difference) -> bool {
    let relevant = |node: &Node| Node { meta: None, attachments: Vec::new(), ..node.clone() };
    difference.nodes.iter().any(|(old, new)| old.as_deref().map(relevant) != new.as_deref().map(relevant))
        || difference
            .node_facts
            .iter()
            .any(|(old, new)| old.as_deref().and_then(worst) != new.as_deref().and_then(worst))
        || difference.crosses_load(TASKS_PER_NODE)
}
