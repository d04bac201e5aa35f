//! Decides which pending tasks wait, and for what. This happens before a round places any task, because the managers'
//! log may refuse what the round decides.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::allocate::Pools;
use skep_domain::round::draft::Draft;
use skep_domain::volumes::{Mounters, VolumeAffinity};
use skep_proto::id::{NetworkId, OwnedNodeId};
use skep_proto::v1::Task;
use skep_state::State;

use super::candidates::MAX_INDEXES;
use super::group::{Group, Precedence, group_of, groups};
use super::parked::{ParkedTasks, Parking, Queue, Trigger};
use super::table::Booking;
use super::vacancies::{bookings_of_moves, nodes_to_book};
use super::{Candidates, data, explain};

/// Separates the tasks that a round has to try from those that wait.
pub(super) struct Triage<'a, 'm> {
    pub(super) view: &'a State,
    pub(super) mounters: &'a Mounters<'m>,
    pub(super) parked: &'a mut ParkedTasks,
    pub(super) nodes: &'a mut Candidates,
    pub(super) pools: &'a mut Pools,
}

impl Triage<'_, '_> {
    /// Afterwards the table of nodes is current, and each due task may start or needs another message.
    pub(super) fn run(mut self, draft: &mut Draft<'_>) {
        let view = self.view;
        let has_moves = view.moving_volumes().next().is_some();
        let due = self.parked.due_tasks(view).into_iter();
        for group in groups(view, due.filter(|task| has_moves || task.not_before() > draft.now)) {
            group.tasks().for_each(|task| self.park_if_delayed(draft, &group, task));
        }
        self.nodes.table.refresh(view);
        let mut bookings = self.parked.bookings().clone();
        bookings.extend(bookings_of_moves(view, &[]));
        for node_id in self.nodes.table.set_bookings(view, &bookings) {
            self.parked.wake(view, &Trigger::Node(node_id));
        }
        self.wake_polled();
        for group in groups(view, self.parked.due_tasks(view).into_iter().filter(|task| task.is_blocked())) {
            self.park_refused(group);
        }
        self.serve_queues();
    }

    /// Parks a task that waits for its restart delay, or keeps capacity during a move.
    fn park_if_delayed(&mut self, draft: &mut Draft<'_>, group: &Group<'_>, task: &Arc<Task>) {
        let (booking, mut inputs) = (Booking::of(group).filter(|_| !task.is_prepared()), BTreeSet::new());
        let affinity = match booking {
            Some(_) => data::traced_affinity(self.view, self.mounters, group, task, &mut inputs),
            None => VolumeAffinity::Anywhere,
        };
        let mut triggers: Vec<Trigger> = inputs.into_iter().map(Trigger::Affinity).collect();
        if task.not_before() > draft.now {
            triggers.push(Trigger::Time(task.not_before()));
        } else if let (VolumeAffinity::Moving(_), Some((wait, why))) = (&affinity, data::obstacle(&affinity)) {
            triggers.extend((!shows(task, &why)).then_some(Trigger::NextRound));
            explain::block(draft, task, wait, &why);
        } else {
            return;
        }
        let bookings = nodes_to_book(self.view, task, affinity)
            .into_iter()
            .filter_map(|id| Some((id, booking.clone()?)))
            .collect();
        self.parked.park(self.view, task, Parking { triggers, bookings });
    }

    fn wake_polled(&mut self) {
        // Networks come first, because they change the needs of tasks.
        for (trigger, ..) in self.parked.polled() {
            if matches!(&trigger, Trigger::FreeAddress(id) if self.pools.has_free(self.view, id)) {
                self.parked.wake(self.view, &trigger);
            }
        }
        for (trigger, task, _) in self.parked.polled() {
            if let Trigger::Refusals(_, revision) = trigger
                && let Some((group, full)) = self.select(&task)
                && self.nodes.refusals(&group, &full).revision() != revision
            {
                self.parked.wake(self.view, &trigger);
            }
        }
    }

    /// Parks the tasks of a group that still wait for the reason in their message. Those that may run anywhere join a
    /// queue unchecked.
    fn park_refused(&mut self, mut group: Group<'_>) {
        let (view, full) = (self.view, group.full_networks(self.view, self.pools));
        self.nodes.table.select_replicas(view, group.service_id);
        let mut last_queue: Option<Arc<Queue>> = None;
        for task in group.tasks().collect::<Vec<_>>() {
            if self.nodes.table.yielding_room(view, task, &group, &full).is_some() {
                continue;
            }
            let mut inputs = BTreeSet::new();
            let affinity = data::traced_affinity(view, self.mounters, &group, task, &mut inputs);
            let triggers = match (data::obstacle(&affinity), task.node_id(), affinity) {
                (Some((_, why)), ..) => shows(task, &why).then(Vec::new),
                (None, Some(node_id), _) => self.await_node(&group, &full, task, node_id.to_owned()),
                (None, None, VolumeAffinity::Node(node_id, name)) => {
                    group.ties.insert(task.slot, name);
                    self.await_node(&group, &full, task, node_id)
                }
                (None, None, VolumeAffinity::First(first)) => self.await_one_of(&group, &full, task, &first.nodes),
                (None, None, _) => {
                    last_queue.take_if(|queue| {
                        queue.message != task.status().message || queue.precedence != Precedence::of(task)
                    });
                    let queue = last_queue.get_or_insert_with(|| Arc::new(queue_of(view, &group, &full, task)));
                    Some(vec![Trigger::Queue(Arc::clone(queue))])
                }
            };
            let Some(mut triggers) = triggers else { continue };
            // The room of its predecessor may come to suffice, also if that task has no node yet.
            let old = task.is_prepared().then(|| view.task(task.replaces().task_id())).flatten();
            triggers.extend(old.map(|old| old.node_id().map_or(Trigger::NextRound, |id| Trigger::Node(id.to_owned()))));
            triggers.extend(inputs.into_iter().map(Trigger::Affinity));
            triggers.extend(group.networks.iter().map(|&id| match full.contains(&id) {
                true => Trigger::FreeAddress(id.to_owned()),
                false => Trigger::FullNetwork(id.to_owned()),
            }));
            self.parked.park(view, task, Parking { triggers, bookings: Vec::new() });
        }
    }

    /// The triggers of a task that has to run on this node. `None`: it may start, or needs another message.
    fn await_node(&self, group: &Group<'_>, full: &[&NetworkId], task: &Task, id: OwnedNodeId) -> Option<Vec<Trigger>> {
        let waits = self.nodes.index_if_suitable(self.view, group, full, task, &id).is_none()
            && shows(task, &self.nodes.why_unsuitable(self.view, group, full, task, &id));
        waits.then(|| vec![Trigger::Node(id)])
    }

    /// Like [`Self::await_node`], for a task that has the choice of these nodes.
    fn await_one_of(
        &mut self,
        group: &Group<'_>,
        full: &[&NetworkId],
        task: &Task,
        ids: &[OwnedNodeId],
    ) -> Option<Vec<Trigger>> {
        let table = &self.nodes.table;
        let waits = ids.iter().filter_map(|id| table.index_of(id)).all(|at| table.refusal(at, group, full).is_some())
            && shows(task, &explain::among(table, ids, group, full));
        waits.then(|| vec![Trigger::Refusals(Arc::new(group.needs(full)), self.nodes.refusals(group, full).revision())])
    }

    /// Wakes as many tasks of each queue as the nodes can take, or all if they need another message.
    fn serve_queues(&mut self) {
        let polled = self.parked.polled();
        let mut awaited = BTreeSet::new();
        for (trigger, task, length) in &polled {
            if let Trigger::Refusals(needs, _) = trigger {
                awaited.insert(&**needs);
            } else if let Trigger::Queue(queue) = trigger
                && let Some((group, full)) = self.select(task)
            {
                debug_assert_eq!(
                    **queue,
                    queue_of(self.view, &group, &full, task),
                    "task {} is in the wrong queue",
                    task.id
                );
                awaited.insert(&queue.needs);
                let table = &self.nodes.table;
                let refusals =
                    self.nodes.refusals.entry(queue.needs.clone()).or_default().refresh(table, &group, &full);
                match refusals.capacity(table, &group, *length) {
                    0 if shows(task, &refusals.message(queue.counts_nodes)) => {}
                    0 => self.parked.wake(self.view, trigger),
                    capacity => self.parked.wake_first(self.view, trigger, capacity),
                }
            }
        }
        if self.nodes.refusals.len() > awaited.len() + MAX_INDEXES {
            self.nodes.refusals.retain(|needs, _| awaited.contains(needs));
        }
    }

    /// Prepares the table for questions about a task. Returns its group and its full networks.
    fn select<'t>(&mut self, task: &'t Task) -> Option<(Group<'t>, Vec<&'t NetworkId>)> {
        let group = group_of(self.view, task)?;
        self.nodes.table.select_replicas(self.view, group.service_id);
        let full = group.full_networks(self.view, self.pools);
        Some((group, full))
    }
}

fn queue_of(view: &State, group: &Group<'_>, full: &[&NetworkId], task: &Task) -> Queue {
    let counts_nodes = explain::counts_nodes(view, group.service_id, 0);
    Queue {
        needs: group.needs(full),
        precedence: Precedence::of(task),
        message: task.status().message.clone(),
        counts_nodes,
    }
}

fn shows(task: &Task, why: &str) -> bool {
    task.is_blocked() && task.status().message == explain::no_suitable_node(why)
}
