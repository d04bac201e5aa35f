//! Remembers the services for whose tasks no node is suitable, so that these tasks cost nothing while they wait.
//!
//! This only saves time: a scheduler that tries all pending tasks in each round comes to the same result.

use std::collections::BTreeMap;

use skep_proto::id::{OwnedServiceId, ServiceId};
use skep_proto::v1::Resources;
use skep_state::State;

use super::group::Group;
use crate::defaults::TASKS_PER_NODE;
use crate::round::dirty::since;

/// The services that have pending tasks.
#[derive(Debug, Default)]
pub(crate) struct WaitingServices {
    last: Option<State>,
    services: BTreeMap<OwnedServiceId, Wait>,
}

/// What may change the result of the last attempt to place the tasks of a service.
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
        let Some((_, difference)) = since(&mut self.last, view) else {
            self.services.clear();
            view.pending_tasks().for_each(|task| try_all(task.service_id()));
            return due;
        };
        difference.services_of_pending().for_each(&mut try_all);
        difference.services.iter().flat_map(|(old, new)| old.iter().chain(new)).for_each(|it| try_all(it.id()));
        let of_anything = difference.affects_placement();
        let of_nodes = !difference.nodes.is_empty()
            || !difference.node_facts.is_empty()
            || difference.crosses_load(TASKS_PER_NODE);
        self.services.retain(|id, wait| {
            let attempt = match wait {
                Wait::Nodes => of_nodes.then_some(Attempt::First),
                Wait::Capacity => of_anything.then_some(Attempt::First),
                Wait::Anything => of_anything.then_some(Attempt::All),
                Wait::NextRound => Some(Attempt::All),
            };
            // Two tasks in a slot count differently for the limits of a node.
            let is_crowded = || view.crowded_slots(id).next().is_some();
            if let Some(attempt) = attempt {
                due.entry(id.clone()).or_insert_with(|| if is_crowded() { Attempt::All } else { attempt });
            }
            !due.contains_key(id)
        });
        due
    }

    /// Records the result for a group of tasks.
    pub(super) fn set(&mut self, service_id: &ServiceId, wait: Wait) {
        let several = |earlier: &mut Wait| *earlier = wait.max(*earlier).max(Wait::Anything);
        self.services.entry(service_id.to_owned()).and_modify(several).or_insert(wait);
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
