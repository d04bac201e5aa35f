//! Parks the pending tasks that can't start, so that they cost nothing while they wait. The scheduler skips such a task
//! until one of its triggers occurs. `waiting` decides which triggers a task gets.
//!
//! This only saves time: a new scheduler parks the same tasks before it places any.
//!
//! Cost: tasks with the same requirements form a queue. A change reads the first task of each queue, and as many more
//! as the nodes can take. A new reason rewrites all messages of its queue. The message of a task whose data has no node
//! yet counts nodes, so all nodes are read again when one changes or gets another reason to refuse it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use skep_domain::round::dirty::{changed_nodes, versions};
use skep_domain::volumes::{AffinityInput, changed_inputs};
use skep_proto::id::{OwnedNetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::Task;
use skep_state::{Difference, State};

use super::explain::MAX_TASKS_WITH_COUNTS;
use super::group::{Needs, Precedence};
use super::table::{Booking, Bookings};

/// The pending tasks of all services. Each is either parked or *due*.
#[derive(Debug, Default)]
pub(super) struct ParkedTasks {
    /// The services that may have due tasks.
    due: BTreeSet<OwnedServiceId>,
    services: BTreeMap<OwnedServiceId, PendingTasks>,
    by_trigger: BTreeMap<Trigger, BTreeSet<TaskRef>>,
    bookings: Bookings,
}

/// The pending tasks of a service that has at least one parked task.
#[derive(Debug)]
struct PendingTasks {
    parked: BTreeMap<TaskRef, Arc<Parking>>,
    due: BTreeSet<OwnedTaskId>,
}

/// What a parked task waits for.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Parking {
    pub(super) triggers: Vec<Trigger>,
    /// The capacity that other tasks must leave free for it.
    pub(super) bookings: Vec<(OwnedNodeId, Booking)>,
}

/// A change that may let a task start, or give it another message. A change of the task or of its service always
/// counts.
///
/// The order matters: the scheduler polls the variants before `NextRound`, and `Time` follows it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trigger {
    /// A node has capacity for the task and for those before it in the queue, or their message changes.
    Queue(Arc<Queue>),
    /// The refusals for these needs get another revision: the result for some node has changed.
    Refusals(Arc<Needs>, u64),
    /// This network, which is full, gets a free address.
    FreeAddress(OwnedNetworkId),
    NextRound,
    Time(UnixTime),
    /// This network becomes full.
    FullNetwork(OwnedNetworkId),
    /// This node changes, or its facts, tasks or bookings.
    Node(OwnedNodeId),
    Affinity(AffinityInput),
}

/// The key of a queue. Its tasks need the same capacity on any node, and get it in the order of their services and ids.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Queue {
    pub(super) needs: Needs,
    pub(super) precedence: Precedence,
    pub(super) message: String,
    /// See [`MAX_TASKS_WITH_COUNTS`].
    pub(super) counts_nodes: bool,
}

/// Compares tasks by service and id. It is much smaller than these ids, and shares the task with the state.
#[derive(Debug, Clone)]
struct TaskRef(Arc<Task>);

impl ParkedTasks {
    /// No task is parked, and those of these services are due.
    pub(super) fn with_due<'a>(services: impl Iterator<Item = &'a ServiceId>) -> Self {
        Self { due: services.map(ServiceId::to_owned).collect(), ..Self::default() }
    }

    /// The due tasks by service and id.
    pub(super) fn due_tasks<'a>(&mut self, view: &'a State) -> Vec<&'a Arc<Task>> {
        let mut found = Vec::new();
        self.due.retain(|service_id| {
            let before = found.len();
            match self.services.get(service_id) {
                Some(tasks) => found.extend(tasks.due.iter().filter_map(|id| view.pending_task(service_id, id))),
                None => found.extend(view.pending_tasks_of(service_id)),
            }
            found.len() > before
        });
        found
    }

    pub(super) fn bookings(&self) -> &Bookings {
        &self.bookings
    }

    /// The triggers that no difference shows, each with its first task and the number of its tasks.
    pub(super) fn polled(&self) -> Vec<(Trigger, Arc<Task>, usize)> {
        let polled = self.by_trigger.range(..Trigger::NextRound);
        polled
            .filter_map(|(trigger, tasks)| Some((trigger.clone(), Arc::clone(&tasks.first()?.0), tasks.len())))
            .collect()
    }

    pub(super) fn awaits(&self, trigger: &Trigger) -> bool {
        self.by_trigger.contains_key(trigger)
    }

    /// The earliest time that is a trigger, from `now` on.
    pub(super) fn next_time(&self, now: UnixTime) -> Option<UnixTime> {
        let (first, _) = self.by_trigger.range(Trigger::Time(now)..).next()?;
        if let Trigger::Time(at) = first { Some(*at) } else { None }
    }

    /// Parks a due task.
    pub(super) fn park(&mut self, view: &State, task: &Arc<Task>, wait: Parking) {
        let tasks = self.services.entry(task.service_id().to_owned()).or_insert_with(|| PendingTasks {
            parked: BTreeMap::new(),
            due: view.pending_tasks_of(task.service_id()).map(|task| task.id().to_owned()).collect(),
        });
        let was_due = tasks.due.remove(task.id());
        debug_assert!(was_due, "task {} is parked twice", task.id);
        for trigger in &wait.triggers {
            self.by_trigger.entry(trigger.clone()).or_default().insert(TaskRef(Arc::clone(task)));
        }
        for (node_id, booking) in &wait.bookings {
            self.bookings.insert((node_id.clone(), task.id().to_owned()), booking.clone());
        }
        // Most tasks of a service have equal triggers, so sharing them saves memory.
        let equal = tasks.parked.values().next_back().filter(|other| ***other == wait).cloned();
        tasks.parked.insert(TaskRef(Arc::clone(task)), equal.unwrap_or_else(|| Arc::new(wait)));
    }

    /// Makes the tasks due that a difference concerns.
    pub(super) fn wake_changed(&mut self, view: &State, difference: &Difference) {
        for service_id in difference.services_of_pending() {
            if self.services.contains_key(service_id) {
                difference
                    .tasks_of(service_id)
                    .filter_map(|(old, new)| new.or(old))
                    .for_each(|task| self.unpark(view, task));
            }
            // The service may have crossed the limit up to which its messages count nodes.
            if self.services.get(service_id).is_none_or(|tasks| tasks.parked.len() <= MAX_TASKS_WITH_COUNTS) {
                self.wake_service(service_id);
            }
        }
        versions(&difference.services).for_each(|service| self.wake_service(service.id()));
        if self
            .by_trigger
            .keys()
            .next_back()
            .is_some_and(|last| matches!(last, Trigger::Node(_) | Trigger::Affinity(_)))
        {
            changed_nodes(difference).into_iter().for_each(|id| self.wake(view, &Trigger::Node(id.to_owned())));
            for (first, last) in changed_inputs(view, difference).into_iter().map(RangeInclusive::into_inner) {
                self.wake_range(view, Trigger::Affinity(first)..=Trigger::Affinity(last));
            }
        }
    }

    pub(super) fn wake(&mut self, view: &State, trigger: &Trigger) {
        self.wake_first(view, trigger, usize::MAX);
    }

    /// Makes at most `count` tasks with a trigger due.
    pub(super) fn wake_first(&mut self, view: &State, trigger: &Trigger, count: usize) {
        let tasks: Vec<_> = self.by_trigger.get(trigger).into_iter().flatten().take(count).cloned().collect();
        tasks.iter().for_each(|task| self.unpark(view, &task.0));
    }

    pub(super) fn wake_range(&mut self, view: &State, triggers: RangeInclusive<Trigger>) {
        let tasks: Vec<_> = self.by_trigger.range(triggers).flat_map(|(_, tasks)| tasks).cloned().collect();
        tasks.iter().for_each(|task| self.unpark(view, &task.0));
    }

    pub(super) fn wake_service(&mut self, service_id: &ServiceId) {
        self.due.insert(service_id.to_owned());
        for (task, wait) in self.services.remove(service_id).into_iter().flat_map(|tasks| tasks.parked) {
            self.end_wait(&task, &wait);
        }
    }

    /// Also for a task that is new, or not pending any more.
    fn unpark(&mut self, view: &State, task: &Arc<Task>) {
        let (service_id, key) = (task.service_id(), TaskRef(Arc::clone(task)));
        self.due.insert(service_id.to_owned());
        let Some(tasks) = self.services.get_mut(service_id) else { return };
        match view.pending_task(service_id, task.id()) {
            Some(_) => tasks.due.insert(task.id().to_owned()),
            None => tasks.due.remove(task.id()),
        };
        let Some(wait) = tasks.parked.remove(&key) else { return };
        if tasks.parked.is_empty() {
            self.services.remove(service_id);
        }
        self.end_wait(&key, &wait);
    }

    fn end_wait(&mut self, task: &TaskRef, wait: &Parking) {
        for trigger in &wait.triggers {
            if self.by_trigger.get_mut(trigger).is_some_and(|all| all.remove(task) && all.is_empty()) {
                self.by_trigger.remove(trigger);
            }
        }
        for (node_id, _) in &wait.bookings {
            self.bookings.remove(&(node_id.clone(), task.0.id().to_owned()));
        }
    }
}

impl Ord for TaskRef {
    fn cmp(&self, other: &Self) -> Ordering {
        (&self.0.service_id, &self.0.id).cmp(&(&other.0.service_id, &other.0.id))
    }
}

impl PartialOrd for TaskRef {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for TaskRef {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for TaskRef {}
