//! The decisions of one round: a copy of the state to which they are already applied, so that each step sees the decisions of
//! earlier steps, and the resulting list of actions.
//!
//! Several decisions on one object become one action. Actions that the state would refuse are left out.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::{
    ConfigId, Id, NetworkId, NodeId, OwnedConfigId, OwnedId, OwnedNetworkId, OwnedNodeId, OwnedSecretId,
    OwnedServiceId, OwnedTaskId, SecretId, ServiceId, Stored, TaskId,
};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, Cluster, Network, NodeChange, Object, Service, Task, TaskChange, TaskState, action, object,
};
use skep_state::State;

/// Placeholder for the log index of this round's command, which is not known yet. Greater than all known indexes.
pub(crate) const PROVISIONAL: u64 = u64::MAX;

/// The result of one round.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// Actions to propose in this order, best effort. The next round replaces actions that the state refused.
    pub actions: Vec<Action>,
    /// When to plan again if nothing changes before.
    pub next_wake: Option<UnixTime>,
}

/// The state with the decisions of one round.
pub(crate) struct Draft<'a> {
    base: &'a State,
    /// The state after the decisions so far.
    pub(crate) state: State,
    pub(crate) now: UnixTime,
    changes_cluster: bool,
    networks: BTreeSet<OwnedNetworkId>,
    services: BTreeSet<OwnedServiceId>,
    nodes: BTreeMap<OwnedNodeId, NodeChange>,
    /// Renamed secrets and configs, in the order in which their names become free.
    renamed: Vec<object::Kind>,
    created: Vec<OwnedTaskId>,
    tasks: BTreeMap<OwnedTaskId, TaskChange>,
    removed: Removed,
    wake: Option<UnixTime>,
    activity: u64,
}

/// Ids of removed objects.
#[derive(Default)]
struct Removed {
    tasks: BTreeSet<OwnedTaskId>,
    services: BTreeSet<OwnedServiceId>,
    networks: BTreeSet<OwnedNetworkId>,
    secrets: BTreeSet<OwnedSecretId>,
    configs: BTreeSet<OwnedConfigId>,
    nodes: BTreeSet<OwnedNodeId>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(base: &'a State, now: UnixTime) -> Self {
        Self {
            base,
            state: base.clone(),
            now,
            changes_cluster: false,
            networks: BTreeSet::new(),
            services: BTreeSet::new(),
            nodes: BTreeMap::new(),
            renamed: Vec::new(),
            created: Vec::new(),
            tasks: BTreeMap::new(),
            removed: Removed::default(),
            wake: None,
            activity: 0,
        }
    }

    /// Counts decisions, also refused ones, and requested wake-ups. A step during which the count did not change has nothing
    /// left to do.
    pub(crate) fn activity(&self) -> u64 {
        self.activity
    }

    /// Requests another round at this time.
    pub(crate) fn wake_at(&mut self, at: UnixTime) {
        if at > self.now {
            self.activity += 1;
            self.wake = Some(self.wake.map_or(at, |earlier| earlier.min(at)));
        }
    }

    /// Replaces the cluster object that was read from this draft.
    pub(crate) fn put_cluster(&mut self, cluster: Cluster) {
        self.changes_cluster |= self.put(object::Kind::Cluster(cluster));
    }

    /// Replaces a network that was read from this draft.
    pub(crate) fn put_network(&mut self, network: Network) {
        let id = network.id().to_owned();
        if self.put(object::Kind::Network(network)) {
            self.networks.insert(id);
        }
    }

    /// Replaces a service that was read from this draft.
    pub(crate) fn put_service(&mut self, service: Service) -> bool {
        let id = service.id().to_owned();
        let accepted = self.put(object::Kind::Service(service));
        if accepted {
            self.services.insert(id);
        }
        accepted
    }

    /// Replaces a secret or config that this draft has not changed.
    pub(crate) fn rename(&mut self, renamed: object::Kind) {
        if self.put(renamed.clone()) {
            self.renamed.push(renamed);
        }
    }

    /// Creates a task.
    pub(crate) fn create_task(&mut self, task: Task) {
        let id = task.id().to_owned();
        if self.put(object::Kind::Task(task)) {
            self.created.push(id);
        }
    }

    fn put(&mut self, kind: object::Kind) -> bool {
        self.apply(action::Kind::Put(Object { kind: Some(kind) }))
    }

    /// Changes fields of a task.
    pub(crate) fn change_task(&mut self, change: TaskChange) {
        if !self.apply(action::Kind::Task(change.clone())) {
            return;
        }
        debug_assert!(
            self.state.task(change.id()).is_some_and(|task| is_drained_before_stop(&task, &change)),
            "task {} is told to stop, but was not taken out of the balancers",
            change.id
        );
        let Some(earlier) = self.tasks.get_mut(change.id()) else {
            self.tasks.insert(change.id().to_owned(), change);
            return;
        };
        earlier.node_id = change.node_id.or(earlier.node_id.take());
        earlier.desired_state = earlier.desired_state.max(change.desired_state);
        earlier.status = change.status.or(earlier.status.take());
        if !change.networks.is_empty() {
            earlier.networks = change.networks;
        }
        earlier.drain |= change.drain;
    }

    /// Changes fields of a node.
    pub(crate) fn change_node(&mut self, change: NodeChange) {
        if !self.apply(action::Kind::Node(change.clone())) {
            return;
        }
        let Some(earlier) = self.nodes.get_mut(change.id()) else {
            self.nodes.insert(change.id().to_owned(), change);
            return;
        };
        earlier.status = change.status.or(earlier.status.take());
        earlier.attachments.extend(change.attachments);
        earlier.detach_network_ids.extend(change.detach_network_ids);
    }

    pub(crate) fn remove_task(&mut self, id: &TaskId) {
        let has_ended = self.state.task(id).is_none_or(|task| task.observed().is_terminal());
        debug_assert!(has_ended, "task {id} is removed, but may still run: its addresses would get a second owner");
        if self.remove(id) {
            self.removed.tasks.insert(id.to_owned());
        }
    }

    pub(crate) fn remove_service(&mut self, id: &ServiceId) {
        if self.remove(id) {
            self.removed.services.insert(id.to_owned());
        }
    }

    pub(crate) fn remove_network(&mut self, id: &NetworkId) {
        if self.remove(id) {
            self.removed.networks.insert(id.to_owned());
        }
    }

    pub(crate) fn remove_secret(&mut self, id: &SecretId) {
        if self.remove(id) {
            self.removed.secrets.insert(id.to_owned());
        }
    }

    pub(crate) fn remove_config(&mut self, id: &ConfigId) {
        if self.remove(id) {
            self.removed.configs.insert(id.to_owned());
        }
    }

    /// Removes a node that this draft has not changed.
    pub(crate) fn remove_node(&mut self, id: &NodeId) {
        if self.remove(id) {
            self.removed.nodes.insert(id.to_owned());
        }
    }

    fn remove<T: Stored>(&mut self, id: &Id<T>) -> bool {
        self.apply(action::Kind::Remove(id.at_version(0)))
    }

    /// Applies an action to the state. Returns whether it was accepted and changed the state.
    fn apply(&mut self, kind: action::Kind) -> bool {
        let outcome = self.state.apply_action(PROVISIONAL, self.now, &Action { kind: Some(kind) });
        self.activity += u64::from(!matches!(outcome, Ok(None)));
        matches!(outcome, Ok(Some(_)))
    }

    /// Orders the actions so that each one refers to existing objects only.
    pub(crate) fn finish(self) -> Plan {
        let Self {
            base,
            state,
            changes_cluster,
            networks,
            services,
            nodes,
            renamed,
            created,
            tasks,
            removed,
            wake,
            ..
        } = self;
        let put = |kind| action::Kind::Put(Object { kind: Some(kind) });
        let mut actions = Vec::new();
        if let (true, Some(cluster), Some(old)) = (changes_cluster, state.cluster(), base.cluster()) {
            actions.push(put(object::Kind::Cluster(Cluster { meta: old.meta, ..cluster.as_ref().clone() })));
        }
        for id in networks {
            if let (Some(network), Some(old)) = (state.network(&id), base.network(&id)) {
                let network = Network { meta: old.meta, ..network.as_ref().clone() };
                actions.push(put(object::Kind::Network(network)));
            }
        }
        for id in services {
            if let (Some(service), Some(old)) = (state.service(&id), base.service(&id)) {
                let service = Service { meta: old.meta, ..service.as_ref().clone() };
                actions.push(put(object::Kind::Service(service)));
            }
        }
        actions.extend(renamed.into_iter().map(put));
        actions.extend(nodes.into_values().map(action::Kind::Node));
        for id in &created {
            if let Some(task) = state.task(id) {
                let task = Task { meta: None, ..task.as_ref().clone() };
                actions.push(put(object::Kind::Task(task)));
            }
        }
        let created: BTreeSet<OwnedTaskId> = created.into_iter().collect();
        let changed = tasks.into_iter().filter(|(id, _)| !created.contains(id) && !removed.tasks.contains(id));
        actions.extend(changed.map(|(_, change)| action::Kind::Task(change)));

        actions.extend(removed.tasks.into_iter().filter(|id| !created.contains(id)).map(removal));
        actions.extend(removed.services.into_iter().map(removal));
        actions.extend(removed.networks.into_iter().map(removal));
        actions.extend(removed.secrets.into_iter().map(removal));
        actions.extend(removed.configs.into_iter().map(removal));
        // The removal checks the version, because the node may connect at the same time: then it must not be removed.
        actions.extend(removed.nodes.into_iter().map(|id| {
            let version = base.node(&id).map_or(0, |node| node.meta().version);
            action::Kind::Remove(id.at_version(version))
        }));
        let actions = actions.into_iter().map(|kind| Action { kind: Some(kind) }).collect();
        Plan { actions, next_wake: wake }
    }
}

/// Whether a change that tells a task to stop comes after its removal from the balancers, or after its end.
fn is_drained_before_stop(task: &Task, change: &TaskChange) -> bool {
    change.desired_state() <= TaskState::Running || task.drain_version != 0 || task.observed().is_terminal()
}

/// Removes any version of an object.
fn removal<T: Stored>(id: OwnedId<T>) -> action::Kind {
    action::Kind::Remove(id.at_version(0))
}
