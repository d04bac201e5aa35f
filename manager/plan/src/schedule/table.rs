//! The free resources and the tasks of each node, updated while tasks are placed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use skep_common::labels::Permission;
use skep_domain::defaults::TASKS_PER_NODE;
use skep_domain::facts::{Taint, taint};
use skep_domain::nodes::{host_reachable, node_state};
use skep_domain::services::slots::is_live;
use skep_proto::PublishedPort;
use skep_proto::id::{NetworkId, NodeId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Availability, Node, NodeState, PortConfig, Resources, Task};
use skep_state::{NodeBaseline, NodeCounts, State, changed_keys};

use super::group::{Group, reservation};

/// Number of failures of a service on a node within [`FAILURE_WINDOW`] after which the scheduler avoids the node.
pub(super) const FAILURES: usize = 5;
pub(super) const FAILURE_WINDOW: Duration = Duration::from_secs(300);

/// Why a node is not suitable, in the order of messages. The table knows nothing of classes, so only explanations have
/// `Constraint` and `Platform`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    NotReady,
    Tainted(Taint),
    Tasks,
    Resources,
    Plugin,
    Constraint,
    Platform,
    Permission(Permission),
    HostPort,
    MaxReplicas,
    Network,
}

#[derive(Debug, Clone, PartialEq)]
struct Row {
    /// A copy, so that a search reads the table only.
    id: OwnedNodeId,
    node: Arc<Node>,
    /// The node accepts new tasks.
    available: bool,
    taint: Option<Taint>,
    free: Resources,
    tasks: u32,
    host_ports: BTreeSet<PublishedPort>,
    /// Corrects the state's number of the current service's tasks in service. Tasks that are about to be replaced do
    /// not count.
    more_in_service: i32,
    /// Corrects the number of all its tasks. Those that stop count too, because they may still write to its volume.
    more_replicas: i32,
}

/// The resources and ports that a node keeps free for a task which can't start yet.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Booking {
    reserved: Resources,
    host_ports: Vec<PublishedPort>,
}

/// All bookings, by node and task.
pub(super) type Bookings = OrdMap<(OwnedNodeId, OwnedTaskId), Booking>;

/// The index of a node. Positions are ordered by the first bytes of the ids, so that a choice does not depend on the
/// order of joins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    prefix: u64,
    pub(super) at: usize,
}

/// How well a node suits another task of a service. The lowest rank is the best; the fields are in the order of their
/// weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    fails_repeatedly: bool,
    pub(super) tasks_of_service: u32,
    load: u32,
    pub(super) position: Position,
}

/// All nodes by index. In a new table, that is the order of their ids.
#[derive(Debug, Default)]
pub(super) struct NodeTable {
    /// The nodes that the rows were read from.
    shown: NodeBaseline,
    bookings: Bookings,
    rows: Vec<Row>,
    indexes: BTreeMap<OwnedNodeId, usize>,
    /// Nodes that can start tasks, and have a taint.
    impaired: BTreeSet<OwnedNodeId>,
    /// Rows with tasks that were added or taken away, which the state may never get.
    tentative: Vec<usize>,
    /// Rows that correct the numbers of the current service.
    touched: Vec<usize>,
    /// Id of the current service: the one whose tasks are placed.
    service: OwnedServiceId,
    /// The tasks that the current service has in the state.
    counts: NodeCounts,
    /// The indexes of the latest changes, the last one at the end. There are no more than rows, because all rows can be
    /// read instead.
    changes: VecDeque<usize>,
    /// The number of all changes.
    version: usize,
}

impl NodeTable {
    pub(super) fn of(view: &State) -> Self {
        let rows: Vec<Row> = view.nodes().map(|node| Row::of(view, node)).collect();
        Self {
            shown: NodeBaseline::of(view),
            indexes: rows.iter().enumerate().map(|(at, row)| (row.id.clone(), at)).collect(),
            impaired: rows.iter().filter(|row| row.is_impaired()).map(|row| row.id.clone()).collect(),
            version: rows.len(),
            rows,
            ..Self::default()
        }
    }

    /// Makes the table show this state, and reads only the nodes that differ. The removal of a node changes another
    /// one's index.
    pub(super) fn refresh(&mut self, view: &State) {
        if self.version == 0 {
            *self = Self::of(view);
        }
        self.forget_service();
        self.tentative.sort_unstable();
        self.tentative.dedup();
        let mut stale = self.shown.advance(view);
        stale.extend(self.tentative.drain(..).map(|at| self.rows[at].id.clone()));
        stale.sort();
        stale.dedup();
        for id in stale {
            let row = view.node(&id).map(|node| self.read_row(view, &node));
            match row.as_ref().is_some_and(Row::is_impaired) {
                true => self.impaired.insert(id.clone()),
                false => self.impaired.remove(&id),
            };
            self.set_row(id, row);
        }
        debug_assert!(
            self.indexes
                .values()
                .map(|at| self.rows[*at].clone())
                .eq(view.nodes().map(|node| self.read_row(view, node))),
            "the table of nodes has missed a change"
        );
    }

    /// Replaces the bookings of a table that shows `view`. Returns the nodes whose bookings differ.
    pub(super) fn set_bookings(&mut self, view: &State, bookings: &Bookings) -> BTreeSet<OwnedNodeId> {
        let old = std::mem::replace(&mut self.bookings, bookings.clone());
        let changed: BTreeSet<_> = changed_keys(&old, bookings).map(|(node_id, _)| node_id.clone()).collect();
        for node in changed.iter().filter_map(|id| view.node(id)) {
            self.set_row(node.id().to_owned(), Some(self.read_row(view, &node)));
        }
        changed
    }

    fn read_row(&self, view: &State, node: &Arc<Node>) -> Row {
        let mut row = Row::of(view, node);
        row.book(&self.bookings);
        row
    }

    fn set_row(&mut self, id: OwnedNodeId, row: Option<Row>) {
        match (self.index_of(&id), row) {
            (Some(at), Some(row)) if self.rows[at] != row => {
                self.rows[at] = row;
                self.record_change(at);
            }
            (None, Some(row)) => {
                self.indexes.insert(id, self.rows.len());
                self.rows.push(row);
                self.record_change(self.rows.len() - 1);
            }
            (Some(at), None) => {
                self.indexes.remove(&id);
                self.rows.swap_remove(at);
                self.indexes.extend(self.rows.get(at).map(|moved| (moved.id.clone(), at)));
                self.record_change(at);
                self.record_change(self.rows.len());
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    fn record_change(&mut self, at: usize) {
        self.changes.push_back(at);
        self.version += 1;
        if self.changes.len() > self.rows.len() {
            self.changes.pop_front();
        }
    }

    /// The number of changes so far.
    pub(super) fn version(&self) -> usize {
        self.version
    }

    /// The indexes that have changed since a version; some may have no row now. `None`: there are too many.
    pub(super) fn changed_since(&self, version: usize) -> Option<Vec<usize>> {
        let first = self.changes.len().checked_sub(self.version - version)?;
        Some(self.changes.range(first..).copied().collect())
    }

    fn forget_service(&mut self) {
        for at in std::mem::take(&mut self.touched) {
            (self.rows[at].more_in_service, self.rows[at].more_replicas) = (0, 0);
            self.record_change(at);
        }
        (self.service, self.counts) = Default::default();
    }

    /// The row for a change that the state does not have.
    fn touch(&mut self, at: usize) -> &mut Row {
        self.touched.push(at);
        self.tentative.push(at);
        self.record_change(at);
        &mut self.rows[at]
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn index_of(&self, node_id: &NodeId) -> Option<usize> {
        self.indexes.get(node_id).copied()
    }

    pub(super) fn position(&self, at: usize) -> Position {
        Position { prefix: prefix(&self.rows[at].id), at }
    }

    /// Whether the node accepts new tasks.
    pub(super) fn is_available(&self, at: usize) -> bool {
        self.rows[at].available
    }

    /// The index of the node of a task.
    pub(super) fn index_of_task(&self, task: &Task) -> Option<usize> {
        self.index_of(task.node_id()?)
    }

    pub(super) fn rank(&self, at: usize, fails_repeatedly: bool) -> Rank {
        Rank {
            fails_repeatedly,
            tasks_of_service: self.of_service(at),
            load: self.load(at),
            position: self.position(at),
        }
    }

    pub(super) fn id(&self, at: usize) -> &NodeId {
        &self.rows[at].id
    }

    pub(super) fn node(&self, at: usize) -> &Arc<Node> {
        &self.rows[at].node
    }

    pub(super) fn taint(&self, at: usize) -> Option<Taint> {
        self.rows[at].taint
    }

    /// The number of tasks on the node.
    pub(super) fn load(&self, at: usize) -> u32 {
        self.rows[at].tasks
    }

    /// The number of the current service's tasks on the node, without those that are about to be replaced.
    pub(super) fn of_service(&self, at: usize) -> u32 {
        self.counts.in_service(&self.rows[at].id).saturating_add_signed(self.rows[at].more_in_service)
    }

    /// The tasks that the current service has in the state.
    pub(super) fn counts(&self) -> &NodeCounts {
        &self.counts
    }

    /// Makes a service the current one.
    pub(super) fn select_service(&mut self, view: &State, id: &ServiceId) {
        if self.service == id {
            return;
        }
        self.forget_service();
        (self.service, self.counts) = (id.to_owned(), view.node_counts(id));
        for task in view.crowded_slots(id).flat_map(|slot| replaced(view, id, slot)) {
            if let Some(at) = self.index_of_task(task) {
                self.touch(at).more_in_service -= 1;
            }
        }
    }

    /// Like [`Self::select_service`], but sufficient only for refusals. Reads no task.
    pub(super) fn select_replicas(&mut self, view: &State, id: &ServiceId) {
        self.forget_service();
        self.counts = view.node_counts(id);
    }

    /// The nodes that are chosen last, in ascending order: the service fails there repeatedly, or they report a fault
    /// that may make it fail.
    pub(super) fn failing(&self, view: &State, service_id: &ServiceId, now: UnixTime) -> Vec<usize> {
        let mut failures: BTreeMap<usize, usize> = BTreeMap::new();
        // Tasks that were replaced or told to stop are not among them, even if their node reports a failure later.
        for task in view.failed_tasks(service_id).filter(|task| is_recent(task, now)) {
            if let Some(at) = self.index_of_task(task) {
                *failures.entry(at).or_default() += 1;
            }
        }
        failures.extend(self.impaired.iter().filter_map(|id| Some((self.index_of(id)?, FAILURES))));
        failures.into_iter().filter(|(_, count)| *count >= FAILURES).map(|(at, _)| at).collect()
    }

    /// Why the node is not suitable for another task of the group. `full`: networks without a free address.
    pub(super) fn refusal(&self, at: usize, group: &Group<'_>, full: &[&NetworkId]) -> Option<Refusal> {
        self.rows[at].refusal(&self.counts, group, full)
    }

    /// The predecessor of a task of the group, if the task may take its room and fits there.
    pub(super) fn yielding_room(
        &self,
        view: &State,
        task: &Task,
        group: &Group<'_>,
        full: &[&NetworkId],
    ) -> Option<Arc<Task>> {
        let old = view.yielding_predecessor(task)?;
        let mut row = self.rows[self.index_of_task(&old)?].clone();
        row.release(view, &old, group.service_id);
        (row.refusal(&self.counts, group, full).is_none() && group.class.check(&row.node).is_ok()).then_some(old)
    }

    /// Undoes [`Self::vacate`] for a task of the current service, after its successor was placed.
    pub(super) fn restore(&mut self, view: &State, old: &Task, successor: Option<&Task>) {
        let Some(at) = self.index_of_task(old) else { return };
        let row = self.touch(at);
        row.reserve(reserved_by(view, old));
        row.host_ports.extend(ports(&old.host_ports));
        row.tasks += 1;
        row.more_replicas += 1;
        successor.into_iter().for_each(|new| row.share(view, old, new));
    }

    /// Frees what a task uses on its node.
    pub(super) fn vacate(&mut self, view: &State, task: &Task) {
        if let Some(at) = self.index_of_task(task).filter(|_| task.occupies_node()) {
            let counted = self.service.clone();
            self.touch(at).release(view, task, &counted);
        }
    }

    /// How many more tasks of the group fit on a node that has no refusal for them.
    pub(super) fn capacity(&self, at: usize, group: &Group<'_>) -> usize {
        let row = &self.rows[at];
        let share = |free: i64, wanted: i64| (wanted > 0).then(|| (free / wanted).unsigned_abs());
        let limits = [
            share(row.free.nano_cpus, group.reserved.nano_cpus),
            share(row.free.memory_bytes, group.reserved.memory_bytes),
            ports(group.host_ports).next().map(|_| 1),
            (group.max_replicas != 0).then(|| group.max_replicas.saturating_sub(self.counts.present(&row.id).into())),
        ];
        let tasks = limits.into_iter().flatten().fold(TASKS_PER_NODE.saturating_sub(row.tasks).into(), u64::min);
        debug_assert!(tasks > 0, "node {} has no refusal and no capacity", row.id);
        usize::try_from(tasks).unwrap_or(usize::MAX)
    }

    /// Adds a task of the group to the node.
    pub(super) fn occupy(&mut self, at: usize, group: &Group<'_>) {
        let more = i32::from(self.service == group.service_id);
        let row = self.touch(at);
        row.take(group.reserved, group.host_ports);
        row.more_in_service += more;
        row.more_replicas += more;
    }
}

/// Whether a task of the group fits on a node once that answers, and the tasks have ended that `leaves` selects.
pub(super) fn fits_without(
    view: &State,
    node: &Arc<Node>,
    group: &Group<'_>,
    full: &[&NetworkId],
    bookings: &Bookings,
    leaves: impl Fn(&Task) -> bool,
) -> bool {
    // A node that does not answer within its timeout is down.
    let available = node.spec().availability() == Availability::Active && node_state(node) != NodeState::Down;
    let mut row = Row { available, ..Row::empty(view, node) };
    row.book(bookings);
    for task in view.tasks_of_node(node.id()).filter(|task| task.occupies_node() && !leaves(task)) {
        row.reserve(reserved_by(view, task));
        row.host_ports.extend(ports(&task.host_ports));
        row.tasks += 1;
        row.more_replicas += i32::from(task.service_id() == group.service_id);
    }
    row.refusal(&NodeCounts::default(), group, full).is_none()
}

fn reserved_by(view: &State, task: &Task) -> Resources {
    view.spec_of(task).map(|spec| reservation(&spec)).unwrap_or_default()
}

/// The first bytes of an id, as a number with the same order.
fn prefix(id: &NodeId) -> u64 {
    let mut bytes = [0; 8];
    bytes.iter_mut().zip(id.as_str().bytes()).for_each(|(byte, of_id)| *byte = of_id);
    u64::from_be_bytes(bytes)
}

impl Booking {
    /// `None`: a task of the group needs nothing that other tasks could take.
    pub(super) fn of(group: &Group<'_>) -> Option<Self> {
        let booking = Self { reserved: group.reserved, host_ports: ports(group.host_ports).collect() };
        (booking.reserved != Resources::default() || !booking.host_ports.is_empty()).then_some(booking)
    }
}

impl Row {
    fn empty(view: &State, node: &Arc<Node>) -> Self {
        let active = node.spec().availability() == Availability::Active;
        Self {
            id: node.id().to_owned(),
            node: Arc::clone(node),
            // A slow node may take long to start a task.
            available: active && node_state(node) == NodeState::Ready && !host_reachable(node),
            taint: taint(view, node.id()),
            free: *node.description().resources(),
            tasks: 0,
            host_ports: BTreeSet::new(),
            more_in_service: 0,
            more_replicas: 0,
        }
    }

    fn of(view: &State, node: &Arc<Node>) -> Self {
        let mut row = Self::empty(view, node);
        if let Some(usage) = view.usage(node.id()) {
            row.reserve(usage.reserved);
            row.tasks = usage.tasks;
            row.host_ports.extend(usage.host_ports.keys());
            for new in usage.prepared.iter().filter_map(|id| view.task(id)) {
                view.yielding_predecessor(&new).into_iter().for_each(|old| row.share(view, &old, &new));
            }
        }
        row
    }

    /// Lets a task and its successor count as the larger of the two if both are on this node. Only one runs at a time.
    fn share(&mut self, view: &State, old: &Task, new: &Task) {
        if new.occupies_node() && new.node_id == old.node_id {
            let (old, new) = (reserved_by(view, old), reserved_by(view, new));
            self.give_back(Resources {
                nano_cpus: old.nano_cpus.min(new.nano_cpus),
                memory_bytes: old.memory_bytes.min(new.memory_bytes),
            });
        }
    }

    /// Frees the resources of one task.
    fn give_back(&mut self, reserved: Resources) {
        self.free.nano_cpus = self.free.nano_cpus.saturating_add(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_add(reserved.memory_bytes.max(0));
        self.tasks = self.tasks.saturating_sub(1);
    }

    fn book(&mut self, bookings: &Bookings) {
        let id = self.id.clone();
        for (_, booking) in bookings.range((id.clone(), OwnedTaskId::default())..).take_while(|(key, _)| key.0 == id) {
            self.reserve(booking.reserved);
            self.host_ports.extend(&booking.host_ports);
        }
    }

    fn is_impaired(&self) -> bool {
        self.taint.is_some_and(|found| !found.prevents_starts())
    }

    fn refusal(&self, counts: &NodeCounts, group: &Group<'_>, full: &[&NetworkId]) -> Option<Refusal> {
        let replicas = || counts.present(&self.id).saturating_add_signed(self.more_replicas);
        let attached =
            |network: &&NetworkId| self.node.attachments.iter().any(|attachment| attachment.network_id() == *network);
        if !self.available {
            Some(Refusal::NotReady)
        } else if let Some(found) = self.taint.filter(|found| found.prevents_starts()) {
            Some(Refusal::Tainted(found))
        } else if self.tasks >= TASKS_PER_NODE {
            Some(Refusal::Tasks)
        } else if group.generic || !self.has(&group.reserved) {
            Some(Refusal::Resources)
        } else if group.missing_plugin {
            Some(Refusal::Plugin)
        } else if ports(group.host_ports).any(|port| self.host_ports.contains(&port)) {
            Some(Refusal::HostPort)
        } else if group.max_replicas != 0 && u64::from(replicas()) >= group.max_replicas {
            Some(Refusal::MaxReplicas)
        } else if !full.iter().all(attached) {
            Some(Refusal::Network)
        } else {
            None
        }
    }

    fn has(&self, wanted: &Resources) -> bool {
        (wanted.nano_cpus <= 0 || wanted.nano_cpus <= self.free.nano_cpus)
            && (wanted.memory_bytes <= 0 || wanted.memory_bytes <= self.free.memory_bytes)
    }

    fn take(&mut self, reserved: Resources, host_ports: &[PortConfig]) {
        debug_assert!(
            ports(host_ports).all(|port| !self.host_ports.contains(&port)),
            "two tasks would publish the same port of node {}",
            self.node.id
        );
        self.reserve(reserved);
        self.tasks += 1;
        self.host_ports.extend(ports(host_ports));
    }

    /// `counted`: the service whose replicas the row counts.
    fn release(&mut self, view: &State, task: &Task, counted: &ServiceId) {
        self.give_back(reserved_by(view, task));
        self.more_replicas -= i32::from(task.service_id() == counted);
        for port in ports(&task.host_ports) {
            self.host_ports.remove(&port);
        }
    }

    fn reserve(&mut self, reserved: Resources) {
        self.free.nano_cpus = self.free.nano_cpus.saturating_sub(reserved.nano_cpus.max(0));
        self.free.memory_bytes = self.free.memory_bytes.saturating_sub(reserved.memory_bytes.max(0));
    }
}

fn ports(host_ports: &[PortConfig]) -> impl Iterator<Item = PublishedPort> {
    host_ports.iter().filter_map(PortConfig::published)
}

/// The tasks of a slot that a newer task replaces and that still use resources of a node.
fn replaced<'v>(view: &'v State, service_id: &ServiceId, slot: u64) -> Vec<&'v Arc<Task>> {
    let mut tasks: Vec<_> = view.tasks_of_slot(service_id, slot).filter(|task| is_live(task)).collect();
    tasks.sort_by(|a, b| (a.meta().created_ns, &a.id).cmp(&(b.meta().created_ns, &b.id)));
    tasks.pop();
    tasks.retain(|task| task.occupies_node());
    tasks
}

fn is_recent(task: &Task, now: UnixTime) -> bool {
    task.status().at() > now - FAILURE_WINDOW
}
