//! Remembers the services for whose tasks no node is suitable, so that these tasks cost nothing while they wait.
//!
//! This only saves time: a scheduler that tries all pending tasks in each round comes to the same result. Only a message may come
//! one round later, if the tasks that a round places change the reason for which others wait.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::{NetworkId, OwnedServiceId, ServiceId};
use skep_state::{Baseline, State};

use super::explain::MAX_TASKS_WITH_COUNTS;
use super::group::{Group, Needs};
use super::parked::ParkedTasks;
use crate::round::dirty::since;

/// The services that have pending tasks.
#[derive(Debug, Default)]
pub(crate) struct WaitingServices {
    pub(crate) last: Option<Baseline>,
    services: BTreeMap<OwnedServiceId, Wait>,
    /// The same services, so that a round reads only those that are due.
    by_wait: BTreeMap<Wait, BTreeSet<OwnedServiceId>>,
    /// A [`Wait`] is about the other tasks of its service.
    pub(super) parked: ParkedTasks,
}

/// What may change the result of the last attempt to place the tasks of a service. Each variant includes those before it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait {
    /// A node meets the needs that all tasks of the service have, or their message changes. One service stands for all that wait so.
    Node { needs: Box<Needs>, message: String, counts_nodes: bool },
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
    /// All that are not parked.
    All,
}

impl WaitingServices {
    /// The services to try in this round. The caller has to call [`WaitingServices::set`] for each that has unparked tasks.
    /// `retry` returns what a service still waits for, if its last result holds.
    pub(super) fn take(
        &mut self,
        view: &State,
        mut retry: impl FnMut(&ServiceId) -> Option<Wait>,
    ) -> BTreeMap<OwnedServiceId, Attempt> {
        if view.pending_tasks().next().is_none() {
            *self = Self::default();
            return BTreeMap::new();
        }
        let mut due = BTreeMap::new();
        let mut try_all = |id: &ServiceId| _ = due.insert(id.to_owned(), Attempt::All);
        let Some(difference) = since(&mut self.last, view) else {
            (self.services, self.by_wait, self.parked) = Default::default();
            view.pending_tasks().for_each(|task| try_all(task.service_id()));
            return due;
        };
        self.parked.wake(view, &difference).iter().for_each(|id| try_all(id));
        difference.services_of_pending().for_each(&mut try_all);
        difference.services.iter().flat_map(|(old, new)| old.iter().chain(new)).for_each(|it| try_all(it.id()));
        due.keys().for_each(|id| _ = self.remove(id));
        let has_changes = difference.affects_placement();
        let is_due = |wait: &Wait, ids: &mut BTreeSet<OwnedServiceId>| match wait {
            Wait::Node { .. } => has_changes && ids.first().and_then(|id| retry(id)).as_ref() != Some(wait),
            Wait::Anything => has_changes,
            Wait::NextRound => true,
        };
        for (wait, ids) in self.by_wait.extract_if(.., is_due) {
            for id in ids {
                self.services.remove(&id);
                // Two tasks in a slot count differently for the limits of a node.
                let are_alike = wait < Wait::Anything && view.crowded_slots(&id).next().is_none();
                due.insert(id, if are_alike { Attempt::First } else { Attempt::All });
            }
        }
        due
    }

    /// Records the result for a group of tasks.
    pub(super) fn set(&mut self, service_id: &ServiceId, mut wait: Wait) {
        if let Some(of_other_group) = self.remove(service_id) {
            wait = wait.max(of_other_group).max(Wait::Anything);
        }
        if self.parked.has(service_id) {
            wait = wait.max(Wait::Anything);
        }
        self.services.insert(service_id.to_owned(), wait.clone());
        self.by_wait.entry(wait).or_default().insert(service_id.to_owned());
    }

    /// The needs for which services wait.
    pub(super) fn needs(&self) -> BTreeSet<&Needs> {
        self.by_wait
            .keys()
            .filter_map(|wait| if let Wait::Node { needs, .. } = wait { Some(&**needs) } else { None })
            .collect()
    }

    fn remove(&mut self, service_id: &ServiceId) -> Option<Wait> {
        let wait = self.services.remove(service_id)?;
        if self.by_wait.get_mut(&wait).is_some_and(|ids| ids.remove(service_id) && ids.is_empty()) {
            self.by_wait.remove(&wait);
        }
        Some(wait)
    }
}

impl Wait {
    /// What a group waits for if an attempt decides nothing.
    pub(super) fn of(view: &State, group: &Group<'_>, full: &[&NetworkId]) -> Self {
        let is_plain = view.service(group.service_id).is_some_and(|service| service.preparation.is_none())
            && view.crowded_slots(group.service_id).next().is_none()
            && group.bound.is_empty()
            && !group.has_data;
        group.unbound.first().filter(|_| is_plain).map_or(Self::Anything, |task| Self::Node {
            needs: Box::new(group.needs(full)),
            message: task.status().message.clone(),
            counts_nodes: view.pending_tasks_of(group.service_id).nth(MAX_TASKS_WITH_COUNTS).is_none(),
        })
    }
}
