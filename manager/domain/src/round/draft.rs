//! The decisions of one round: a copy of the state to which they are already applied, so that each step sees the
//! decisions of earlier steps, and the resulting list of actions.
//!
//! Several decisions on one object become one action. Actions that the state would refuse are left out. The copy lacks
//! one kind of decision; see [`Draft::assign_last`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{Id, NodeId, OwnedNetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId, Stored, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, Cluster, Network, NodeChange, ObjectKind, ObjectRef, Service, Task, TaskChange, TaskState, TaskStatus,
    Wait, action, object,
};
use skep_state::{PlainRecord, State};

use super::inputs::Inputs;

/// Placeholder for the log index of this round's command, which is not known yet. Greater than all known indexes.
pub const PROVISIONAL: u64 = u64::MAX;

/// The result of one round.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Actions to propose in this order, best effort. The next round replaces actions that the state refused.
    pub actions: Vec<Action>,
    /// When to plan again if nothing changes before.
    pub next_wake: Option<UnixTime>,
    /// Why the actions create or stop tasks. The state does not store this; it is for the leader's log.
    pub reasons: BTreeMap<OwnedTaskId, Reason>,
}

/// Why a task is created or stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// A clause about the task, such as "its node is down".
    pub text: &'static str,
    /// For a new task: the task before it in its slot.
    pub predecessor: Option<OwnedTaskId>,
}

/// The node of a new task that is still pending in the draft's state.
struct DeferredAssignment {
    task: Arc<Task>,
    node_id: OwnedNodeId,
    status: Arc<TaskStatus>,
}

/// The state with the decisions of one round.
pub struct Draft<'a> {
    base: &'a State,
    /// The state after the decisions so far.
    pub state: State,
    /// The time of the round.
    pub now: UnixTime,
    /// What the leader knows in addition to the state.
    pub inputs: Inputs,
    /// This round places no task. It has stopped one that may have booked capacity, and the next round creates the
    /// successor.
    pub postpones_placement: bool,
    /// The tasks that the orchestrator has to stop in this round, with the reasons.
    pub dismissed: BTreeMap<OwnedTaskId, &'static str>,
    changes_cluster: bool,
    networks: BTreeSet<OwnedNetworkId>,
    services: BTreeSet<OwnedServiceId>,
    nodes: BTreeMap<OwnedNodeId, NodeChange>,
    /// Renamed secrets and configs, in the order in which their names become free.
    renamed: Vec<Action>,
    /// The last put of each record.
    records: BTreeMap<(ObjectKind, String), Action>,
    created: Vec<OwnedTaskId>,
    deferred: BTreeMap<OwnedTaskId, DeferredAssignment>,
    /// The number of created tasks of each service.
    growth: BTreeMap<OwnedServiceId, u64>,
    tasks: BTreeMap<OwnedTaskId, TaskChange>,
    /// The ids of removed objects.
    removed: BTreeMap<ObjectKind, BTreeSet<String>>,
    reasons: BTreeMap<OwnedTaskId, Reason>,
    wake: Option<UnixTime>,
    decisions: u64,
    wake_requests: u64,
}

/// What a part of a round has done.
#[derive(Debug, Clone, Copy)]
pub enum StepResult {
    /// It has to run in the next round, too.
    Decided,
    /// It has nothing to do before its inputs change, or before this time.
    Waits(Option<UnixTime>),
}

/// The order of removals: an object is removed after those that refer to it.
const REMOVAL_ORDER: [ObjectKind; 14] = [
    ObjectKind::Task,
    ObjectKind::Service,
    ObjectKind::Network,
    ObjectKind::Secret,
    ObjectKind::Config,
    ObjectKind::StackRevision,
    ObjectKind::Stack,
    ObjectKind::Volume,
    ObjectKind::ImageName,
    ObjectKind::Routing,
    ObjectKind::HostCertificate,
    ObjectKind::NodeFacts,
    ObjectKind::ServiceFailures,
    ObjectKind::Node,
];

impl<'a> Draft<'a> {
    /// Starts a round on a copy of `base`.
    pub fn new(base: &'a State, now: UnixTime) -> Self {
        Self {
            base,
            state: base.clone(),
            now,
            inputs: Inputs::default(),
            postpones_placement: false,
            dismissed: BTreeMap::new(),
            changes_cluster: false,
            networks: BTreeSet::new(),
            services: BTreeSet::new(),
            nodes: BTreeMap::new(),
            renamed: Vec::new(),
            records: BTreeMap::new(),
            created: Vec::new(),
            deferred: BTreeMap::new(),
            growth: BTreeMap::new(),
            tasks: BTreeMap::new(),
            removed: BTreeMap::new(),
            reasons: BTreeMap::new(),
            wake: None,
            decisions: 0,
            wake_requests: 0,
        }
    }

    /// Counts decisions, also refused ones, and requested wake-ups. A step during which the count did not change has
    /// nothing left to do.
    pub fn activity(&self) -> u64 {
        self.decisions + self.wake_requests
    }

    /// Runs a part of a round, and tells what it has done.
    pub fn observe(&mut self, step: impl FnOnce(&mut Self)) -> StepResult {
        let (decisions, earlier) = (self.decisions, self.wake.take());
        step(self);
        let result = if self.decisions == decisions { StepResult::Waits(self.wake) } else { StepResult::Decided };
        self.wake = self.wake.into_iter().chain(earlier).min();
        result
    }

    /// Lets the current step look at its object again in the next round, whatever causes that round.
    pub fn revisit(&mut self) {
        self.decisions += 1;
    }

    /// Asks the orchestrator to stop a task without waiting for a successor. Only for the steps before it.
    pub fn dismiss(&mut self, task: &Task, reason: &'static str) {
        if task.in_service() {
            self.dismissed.entry(task.id().to_owned()).or_insert(reason);
            self.revisit();
        }
    }

    /// Requests another round at this time.
    pub fn wake_at(&mut self, at: UnixTime) {
        if at > self.now {
            self.wake_requests += 1;
            self.wake = Some(self.wake.map_or(at, |earlier| earlier.min(at)));
        }
    }

    /// Replaces the cluster object that was read from this draft.
    pub fn put_cluster(&mut self, cluster: Cluster) {
        self.changes_cluster |= self.apply(&Action::put(cluster));
    }

    /// Replaces a network that was read from this draft.
    pub(crate) fn put_network(&mut self, network: Network) {
        let id = network.id().to_owned();
        if self.apply(&Action::put(network)) {
            self.networks.insert(id);
        }
    }

    /// Replaces a service that was read from this draft.
    pub fn put_service(&mut self, service: Service) -> bool {
        let id = service.id().to_owned();
        let accepted = self.apply(&Action::put(service));
        if accepted {
            self.services.insert(id);
        }
        accepted
    }

    /// Replaces a secret or config that this draft has not changed.
    pub fn rename(&mut self, renamed: impl Into<object::Kind>) {
        let action = Action::put(renamed);
        if self.apply(&action) {
            self.renamed.push(action);
        }
    }

    /// Creates a record, or replaces one that was read from this draft. Returns whether the state accepts it.
    pub fn put_record<T: PlainRecord>(&mut self, record: T) -> bool {
        let id = record.key().to_string();
        let accepted = self.apply(&Action::put(record.clone()));
        if accepted {
            self.removed.entry(T::KIND).or_default().remove(&id);
            let action = Action::put(record.with_meta(self.base.record_meta(T::KIND, &id)));
            self.records.insert((T::KIND, id), action);
        }
        accepted
    }

    /// Creates a task.
    pub fn create_task(&mut self, task: Task) {
        let (id, service_id) = (task.id().to_owned(), task.service_id().to_owned());
        if self.apply(&Action::put(task)) {
            self.created.push(id);
            *self.growth.entry(service_id).or_default() += 1;
        }
    }

    /// The number of tasks that this round has created.
    pub fn created_tasks(&self) -> usize {
        self.created.len()
    }

    /// The services that have got most of their tasks in this round.
    pub fn grown_services(&self) -> impl Iterator<Item = &OwnedServiceId> {
        self.growth.iter().filter(|(id, created)| **created > self.base.task_totals(id).in_service).map(|(id, _)| id)
    }

    /// The number of tasks that earlier rounds have assigned, and about which their nodes have not reported yet.
    pub fn unreported_tasks(&self) -> u64 {
        self.base.unreported_tasks()
    }

    /// Records why this round creates or stops a task. The first reason counts.
    pub fn explain(&mut self, id: &TaskId, reason: Reason) {
        self.reasons.entry(id.to_owned()).or_insert(reason);
    }

    /// The status of a task that reaches a state in this round.
    pub fn status(&self, state: TaskState, message: &str) -> TaskStatus {
        TaskStatus {
            at_ns: self.now.as_ns(),
            state: state.into(),
            message: message.to_owned(),
            ..TaskStatus::default()
        }
    }

    /// Stores why a task gets no node. `docker service ps` shows the message in the column of errors.
    pub fn block(&mut self, task: &Task, wait: Wait, message: &str) {
        if task.wait() != wait || task.status().message != message {
            let status = Some(TaskStatus { error: message.to_owned(), ..self.status(task.observed(), message) });
            self.change_task(TaskChange { id: task.id.clone(), status, wait: wait.into(), ..TaskChange::default() });
        }
    }

    /// Assigns a pending task to a node.
    pub fn assign(&mut self, task: &Task, node_id: &NodeId, status: &TaskStatus) {
        debug_assert!(task.node_id().is_none_or(|own| own == node_id), "task {} would run on a second node", task.id);
        let (id, node_id, status) = (task.id.clone(), Some(node_id.to_string()), Some(status.clone()));
        self.change_task(TaskChange { id, node_id, status, ..TaskChange::default() });
    }

    /// Like [`Self::assign`], as the last decision about a task without data.
    ///
    /// The later steps only need to know which nodes are on a network. If that stays the same, a new task gets its node
    /// in [`Self::finish`] and not in the state. This saves a third of the time of a large plan.
    pub fn assign_last(&mut self, task: &Arc<Task>, node_id: &NodeId, status: &Arc<TaskStatus>) {
        let joins_network = task.networks.iter().any(|network| !self.state.is_host(network.network_id(), node_id));
        if joins_network || self.base.task(task.id()).is_some() {
            return self.assign(task, node_id, status);
        }
        let assignment =
            DeferredAssignment { task: Arc::clone(task), node_id: node_id.to_owned(), status: Arc::clone(status) };
        self.deferred.insert(task.id().to_owned(), assignment);
        self.decisions += 1;
    }

    /// Changes fields of a task.
    pub fn change_task(&mut self, change: TaskChange) {
        let action = Action::new(change);
        let (true, Some(action::Kind::Task(change))) = (self.apply(&action), action.kind) else { return };
        debug_assert!(
            self.state.task(change.id()).is_some_and(|task| is_deregistered_before_stop(&task, &change)),
            "task {} is told to stop, but was not taken out of the balancers",
            change.id
        );
        // A new task is proposed as it is at the end of the round.
        if self.base.task(change.id()).is_none() {
            return;
        }
        let Some(earlier) = self.tasks.get_mut(change.id()) else {
            self.tasks.insert(change.id().to_owned(), change);
            return;
        };
        earlier.node_id = change.node_id.or(earlier.node_id.take());
        earlier.desired_state = earlier.desired_state.max(change.desired_state);
        if change.status.is_some() {
            (earlier.status, earlier.wait) = (change.status, change.wait);
        }
        if !change.networks.is_empty() {
            earlier.networks = change.networks;
        }
        earlier.deregister |= change.deregister;
        earlier.withdraw |= change.withdraw;
        earlier.verified |= change.verified;
        earlier.health = change.health.or(earlier.health);
        earlier.failure_reason = change.failure_reason.or(earlier.failure_reason.take());
    }

    /// Changes fields of a node.
    pub fn change_node(&mut self, change: NodeChange) {
        if !self.apply(&Action::new(change.clone())) {
            return;
        }
        let Some(earlier) = self.nodes.get_mut(change.id()) else {
            self.nodes.insert(change.id().to_owned(), change);
            return;
        };
        earlier.status = change.status.or(earlier.status.take());
        earlier.attachments.extend(change.attachments);
        earlier.detach_network_ids.extend(change.detach_network_ids);
        earlier.tunnel_number = change.tunnel_number.or(earlier.tunnel_number);
        earlier.relays.extend(change.relays);
        earlier.drain |= change.drain;
        earlier.drain_start_first |= change.drain_start_first;
    }

    /// Removes an object. If it is a node, this draft must not have changed it.
    pub fn remove<T: Stored>(&mut self, id: &Id<T>) {
        debug_assert!(
            T::KIND != ObjectKind::Task
                || self.state.task(Id::new(id.as_str())).is_none_or(|task| task.observed().is_terminal()),
            "task {id} is removed, but may still run: its addresses would get a second owner"
        );
        if self.apply(&Action::remove(id, 0)) {
            self.records.remove(&(T::KIND, id.to_string()));
            self.removed.entry(T::KIND).or_default().insert(id.to_string());
        }
    }

    /// Applies an action to the state. Returns whether it was accepted and changed the state.
    fn apply(&mut self, action: &Action) -> bool {
        let outcome = self.state.apply_action(PROVISIONAL, self.now, action);
        self.decisions += u64::from(!matches!(outcome, Ok(None)));
        matches!(outcome, Ok(Some(_)))
    }

    /// Orders the actions so that each one refers to existing objects only, and so that the plan may end after any of
    /// them: a large one is several commands, between which the leader may fail.
    pub fn finish(mut self) -> Plan {
        let (base, state) = (self.base, &self.state);
        let mut actions = Vec::with_capacity(self.created.len() + self.tasks.len());
        if let (true, Some(cluster), Some(old)) = (self.changes_cluster, state.cluster(), base.cluster()) {
            actions.push(Action::put(Cluster { meta: old.meta, ..cluster.as_ref().clone() }));
        }
        for id in self.networks {
            if let (Some(network), Some(old)) = (state.network(&id), base.network(&id)) {
                actions.push(Action::put(Network { meta: old.meta, ..network.as_ref().clone() }));
            }
        }
        // Services, nodes and new tasks may have got the addresses of the tasks that end.
        let frees_addresses = |id: &OwnedTaskId, change: &mut TaskChange| {
            change.status.as_ref().is_some_and(|status| status.state().is_terminal())
                && base.task(id).is_some_and(|task| !task.networks.is_empty())
        };
        actions.extend(self.tasks.extract_if(.., frees_addresses).map(|(_, change)| Action::new(change)));
        for id in self.services {
            if let (Some(service), Some(old)) = (state.service(&id), base.service(&id)) {
                actions.push(Action::put(Service { meta: old.meta, ..service.as_ref().clone() }));
            }
        }
        actions.extend(self.renamed);
        actions.extend(self.records.into_values());
        actions.extend(self.nodes.into_values().map(Action::new));
        // A task leaves its slot before another one enters it. Otherwise both might start.
        self.tasks.retain(|id, _| state.task(id).is_some());
        actions.extend(self.tasks.extract_if(.., |_, change| change.deregister).map(|(_, change)| Action::new(change)));
        actions.extend(new_tasks(state, &self.created, &self.deferred).map(Action::put));
        actions.extend(self.tasks.into_values().map(Action::new));
        let is_stored = |id: &TaskId| base.task(id).is_some();
        for kind in REMOVAL_ORDER {
            for id in self.removed.remove(&kind).unwrap_or_default() {
                let version = match kind {
                    ObjectKind::Task if !is_stored(Id::new(&id)) => continue,
                    // The node may connect at the same time: then it must not be removed.
                    ObjectKind::Node => base.node(Id::new(&id)).map_or(0, |node| node.meta().version),
                    // A record that a user has changed meanwhile stays.
                    _ => base.record_meta(kind, &id).map_or(0, |meta| meta.version),
                };
                actions.push(Action::new(ObjectRef { kind: kind.into(), id, version }));
            }
        }
        Plan { actions, next_wake: self.wake, reasons: self.reasons }
    }
}

/// The created tasks as they are proposed, by node. A large plan is split into several commands, and each node should
/// get its tasks in one message and report them in one.
fn new_tasks(
    state: &State,
    created: &[OwnedTaskId],
    deferred: &BTreeMap<OwnedTaskId, DeferredAssignment>,
) -> impl Iterator<Item = Task> {
    debug_assert!(
        deferred.iter().all(|(id, assignment)| state.task(id).as_ref() == Some(&assignment.task)),
        "a task was changed after the last decision about it"
    );
    let find = |id: &OwnedTaskId| match deferred.get(id) {
        Some(assignment) => Some((Arc::clone(&assignment.task), Some(assignment))),
        None => Some((state.task(id)?, None)),
    };
    let mut tasks: Vec<_> = created.iter().filter_map(find).collect();
    tasks.sort_by_cached_key(|(task, assignment)| {
        assignment.map(|assignment| &*assignment.node_id).or(task.node_id()).map(NodeId::to_owned)
    });
    tasks.into_iter().map(|(task, assignment)| {
        let mut task = Task { meta: None, ..task.as_ref().clone() };
        if let Some(DeferredAssignment { node_id, status, .. }) = assignment {
            (task.node_id, task.status) = (node_id.as_str().to_owned(), Some(status.as_ref().clone()));
        }
        task
    })
}

/// Whether a change that tells a task to stop comes after its removal from the balancers, or after its end.
fn is_deregistered_before_stop(task: &Task, change: &TaskChange) -> bool {
    change.desired_state() <= TaskState::Running || task.deregistered_version != 0 || task.observed().is_terminal()
}
