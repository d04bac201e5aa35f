//! The assignments of this node, and how changes are applied to them. Pure.
//!
//! Every change has a generation. Older generations are refused, from any manager.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use prost::Message;
use skep_common::labels::TaskSettings;
use skep_proto::id::{ConfigId, NetworkId, NodeId, OwnedNetworkId, OwnedTaskId, SecretId, ServiceId, TaskId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    Assignment, AssignmentChange, AssignmentKind, Config, FloatingIp, MachineAssignment, NetworkAssignment,
    NetworkChange, NetworkPeer, NodeAssignment, RouterSettings, Secret, ServiceAssignment, Task, TaskAssignment,
};

/// Identifies an item.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    kind: AssignmentKind,
    /// Its type depends on `kind`.
    pub(crate) id: String,
    /// The network for which the item was sent; empty for items that only this node gets.
    pub(crate) network: OwnedNetworkId,
}

impl Key {
    /// The key without a network, which sorts before all others with this kind and id.
    fn new(kind: AssignmentKind, id: &str) -> Self {
        Self { kind, id: id.to_owned(), network: OwnedNetworkId::default() }
    }
}

/// Items by key. Successive sets share unchanged items.
pub(crate) type Items = OrdMap<Key, Arc<Assignment>>;

/// The assignments of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Assignments {
    /// Generation of the newest change.
    pub generation: u64,
    /// Whether a manager has sent the complete set to this daemon. Only then may tasks that are not in the set be
    /// removed.
    confirmed: bool,
    items: Items,
    /// What the labels of their services mean for the tasks.
    settings: OrdMap<OwnedTaskId, TaskSettings>,
}

/// The generation of assignments from before a reboot. Each manager's is newer, also after the restore of a backup.
pub(crate) const RESTORED: u64 = 1;

/// The most bytes of one change, in all its messages.
const MAX_CHANGE_BYTES: usize = 512 << 20;

/// Combines the messages of one change.
#[derive(Debug, Default)]
pub(crate) struct PartialChange {
    held: Option<AssignmentChange>,
    bytes: usize,
}

impl PartialChange {
    /// Adds a message. Returns the change if this was its last message.
    pub(crate) fn add(&mut self, next: AssignmentChange) -> Result<Option<AssignmentChange>, Refused> {
        let more = next.more;
        self.bytes = self.bytes.saturating_add(next.encoded_len());
        if self.bytes > MAX_CHANGE_BYTES {
            return Err(Refused::TooLarge);
        }
        let whole = match self.held.take() {
            None => next,
            Some(held) if held.generation != next.generation => {
                return Err(Refused::MixedGenerations(held.generation, next.generation));
            }
            Some(mut held) => {
                held.put.extend(next.put);
                held.remove.extend(next.remove);
                held.networks.extend(next.networks);
                held
            }
        };
        if more {
            self.held = Some(whole);
            return Ok(None);
        }
        self.bytes = 0;
        Ok(Some(AssignmentChange { more: false, ..whole }))
    }
}

/// Why a change was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// It is older than the current assignments.
    #[error("the manager sent outdated task assignments (revision {offered}; this node has revision {held})")]
    Older {
        /// Its generation.
        offered: u64,
        /// The current generation.
        held: u64,
    },
    /// Its messages have different generations.
    #[error("the task list mixes revisions {0} and {1}; update the managers and this node to the same version")]
    MixedGenerations(u64, u64),
    /// It exceeds the size limit.
    #[error(
        "the task list for this node exceeds {MAX_CHANGE_BYTES} bytes; use fewer large secrets and configs on this node"
    )]
    TooLarge,
    /// An item has no content.
    #[error("the task list (revision {0}) has an empty item; update the managers and this node to the same version")]
    Empty(u64),
    /// A network's part can't be decoded.
    #[error("the task list (revision {0}) can't be decoded; update the managers and this node to the same version")]
    Damaged(u64),
}

impl Assignments {
    /// The assignments of a node that leaves its swarm: empty, and with a generation that no change can exceed.
    pub(crate) fn after_leaving() -> Self {
        Self { generation: u64::MAX, confirmed: true, ..Self::default() }
    }

    /// Whether these are [`Self::after_leaving`].
    pub(crate) fn has_left(&self) -> bool {
        self.generation == u64::MAX
    }

    /// The version of the cluster's CA for which this node has to renew its certificate. 0: it has a current one.
    pub fn renew_certificate(&self) -> u64 {
        self.node().map_or(0, |node| node.renew_certificate)
    }

    /// The assignments after a change.
    pub fn take(&self, change: AssignmentChange) -> Result<Self, Refused> {
        if change.generation < self.generation {
            return Err(Refused::Older { offered: change.generation, held: self.generation });
        }
        let Self { mut items, mut settings, .. } = if change.complete { Self::default() } else { self.clone() };
        for removed in change.remove {
            if removed.kind() == AssignmentKind::Task {
                settings.remove(TaskId::new(&removed.id));
            }
            if removed.kind() == AssignmentKind::Network {
                remove_network(&mut items, NetworkId::new(&removed.id));
            } else {
                items.remove(&Key::new(removed.kind(), &removed.id));
            }
        }
        settings.extend(change.put.iter().filter_map(task_settings));
        insert(&mut items, &OwnedNetworkId::default(), change.put).ok_or(Refused::Empty(change.generation))?;
        for encoded in change.networks {
            let network = NetworkChange::decode(encoded).map_err(|_| Refused::Damaged(change.generation))?;
            let id = network.network_id().to_owned();
            if network.complete {
                remove_network(&mut items, &id);
            }
            for removed in network.remove {
                items.remove(&Key { kind: removed.kind(), id: removed.id, network: id.clone() });
            }
            insert(&mut items, &id, network.put).ok_or(Refused::Empty(change.generation))?;
        }
        Ok(Self { generation: change.generation, confirmed: true, items, settings })
    }

    /// Marks assignments as loaded from disk: they may lack the newest changes.
    pub(crate) fn unconfirmed(self) -> Self {
        Self { confirmed: false, ..self }
    }

    /// Whether a manager has sent the complete set, so that tasks that are not in it may be removed.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// Whether they are from before a reboot.
    pub(crate) fn is_restored(&self) -> bool {
        !self.confirmed && self.generation == RESTORED
    }

    /// The assignments with the items for which `edit` returns true. It may change them, except for their ids.
    pub(crate) fn edited(&self, edit: impl Fn(&mut Kind) -> bool) -> Self {
        let mut items = Items::new();
        for (key, item) in &self.items {
            let mut next = Assignment::clone(item);
            if next.kind.as_mut().is_some_and(&edit) {
                items.insert(key.clone(), if next == **item { Arc::clone(item) } else { Arc::new(next) });
            }
        }
        Self { items, ..self.clone() }
    }

    /// Another node on each of the networks that it shares with this one.
    pub(crate) fn peer(&self, node_id: &NodeId) -> Vec<(&NetworkId, &NetworkPeer)> {
        let all = self.items.range(Key::new(AssignmentKind::Peer, node_id.as_str())..);
        let of_node = all.map_while(|(key, item)| match &item.kind {
            Some(Kind::Peer(peer)) if key.id == node_id.as_str() => Some((&*key.network, peer)),
            _ => None,
        });
        of_node.collect()
    }

    /// Whether they contain the routes.
    pub(crate) fn has_sites(&self) -> bool {
        self.kinds().any(|kind| matches!(kind, Kind::Site(_)))
    }

    /// `None`: the swarm has no floating IP.
    pub(crate) fn floating(&self) -> Option<&FloatingIp> {
        self.node()?.floating.as_ref()
    }

    /// Whether the assignments contain all tasks with these sandboxes. If stored assignments don't, they are older than
    /// a task, and applying them would disconnect it.
    pub(crate) fn covers(&self, sandboxes: &[OwnedTaskId]) -> bool {
        self.confirmed || sandboxes.iter().all(|id| self.task(id).is_some())
    }

    /// All assignments as one complete change.
    pub fn to_change(&self) -> AssignmentChange {
        let mut change = AssignmentChange { generation: self.generation, complete: true, ..Default::default() };
        let mut networks: BTreeMap<&NetworkId, NetworkChange> = BTreeMap::new();
        for (Key { network, .. }, item) in &self.items {
            let item = Assignment::clone(item);
            if network.as_str().is_empty() {
                change.put.push(item);
            } else {
                networks.entry(network).or_default().put.push(item);
            }
        }
        let complete =
            |(id, of): (&NetworkId, NetworkChange)| NetworkChange { network_id: id.to_string(), complete: true, ..of };
        change.networks = networks.into_iter().map(complete).map(|network| network.encode_to_vec().into()).collect();
        change
    }

    /// All items.
    pub fn kinds(&self) -> impl Iterator<Item = &Kind> {
        self.items.values().filter_map(|item| item.kind.as_ref())
    }

    /// The assigned tasks.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = &TaskAssignment> {
        let all = self.items.range(Key::new(AssignmentKind::Task, "")..);
        all.map_while(|(_, item)| match &item.kind {
            Some(Kind::Task(assigned)) => Some(&**assigned),
            _ => None,
        })
    }

    /// The nodes of the swarm. Empty on a worker without a task of a restricted stack.
    pub(crate) fn machines(&self) -> impl Iterator<Item = &MachineAssignment> {
        self.items.range(Key::new(AssignmentKind::Machine, "")..).map_while(|(_, item)| match &item.kind {
            Some(Kind::Machine(machine)) => Some(machine),
            _ => None,
        })
    }

    /// The settings of an assigned task that its service gives as labels.
    pub(crate) fn settings(&self, task: &Task) -> Option<&TaskSettings> {
        self.settings.get(task.id())
    }

    /// All items by key.
    pub(crate) fn items(&self) -> &Items {
        &self.items
    }

    /// What the managers want of this node itself.
    pub fn node(&self) -> Option<&NodeAssignment> {
        if let Kind::Node(node) = self.get(AssignmentKind::Node, "")? { Some(node) } else { None }
    }

    /// `None`: this node runs no router.
    pub(crate) fn router(&self) -> Option<&RouterSettings> {
        self.node()?.router.as_ref()
    }

    /// The assignment of a task of this node.
    pub fn task(&self, id: &TaskId) -> Option<&TaskAssignment> {
        if let Kind::Task(task) = self.get(AssignmentKind::Task, id.as_str())? { Some(task) } else { None }
    }

    pub(crate) fn service(&self, id: &ServiceId) -> Option<&ServiceAssignment> {
        if let Kind::Service(service) = self.get(AssignmentKind::Service, id.as_str())? { Some(service) } else { None }
    }

    /// `None`: this node is not on the network.
    pub fn network(&self, id: &NetworkId) -> Option<&NetworkAssignment> {
        if let Kind::Network(network) = self.get(AssignmentKind::Network, id.as_str())? { Some(network) } else { None }
    }

    /// The networks that this node is on.
    pub fn networks(&self) -> impl Iterator<Item = &NetworkAssignment> {
        self.items.range(Key::new(AssignmentKind::Network, "")..).map_while(|(_, item)| match &item.kind {
            Some(Kind::Network(network)) => Some(network),
            _ => None,
        })
    }

    pub(crate) fn secret(&self, id: &SecretId) -> Option<&Secret> {
        if let Kind::Secret(secret) = self.get(AssignmentKind::Secret, id.as_str())? { Some(secret) } else { None }
    }

    pub(crate) fn config(&self, id: &ConfigId) -> Option<&Config> {
        if let Kind::Config(config) = self.get(AssignmentKind::Config, id.as_str())? { Some(config) } else { None }
    }

    /// An item. If several networks have it, that of the first network.
    fn get(&self, kind: AssignmentKind, id: &str) -> Option<&Kind> {
        self.item(kind, id).and_then(|item| item.kind.as_ref())
    }

    /// The same as a shared pointer.
    pub(crate) fn item(&self, kind: AssignmentKind, id: &str) -> Option<&Arc<Assignment>> {
        let (found, item) = self.items.range(Key::new(kind, id)..).next()?;
        (found.kind == kind && found.id == id).then_some(item)
    }
}

/// Returns `None` if an item has no content.
fn insert(items: &mut Items, network: &OwnedNetworkId, put: Vec<Assignment>) -> Option<()> {
    for item in put {
        items.insert(Key { network: network.clone(), ..key(&item)? }, Arc::new(item));
    }
    Some(())
}

/// The id and the settings of the task that an item assigns.
fn task_settings(item: &Assignment) -> Option<(OwnedTaskId, TaskSettings)> {
    let Some(Kind::Task(assigned)) = &item.kind else { return None };
    Some((assigned.task.as_ref()?.id().to_owned(), TaskSettings::read(&assigned.service_labels)))
}

/// Removes a network with all its items.
fn remove_network(items: &mut Items, id: &NetworkId) {
    if !items.contains_key(&Key { network: id.to_owned(), ..Key::new(AssignmentKind::Network, id.as_str()) }) {
        return;
    }
    let of: Vec<Key> = items.keys().filter(|key| key.network == id).cloned().collect();
    for key in of {
        items.remove(&key);
    }
}

fn key(item: &Assignment) -> Option<Key> {
    Some(match item.kind.as_ref()? {
        Kind::Node(_) => Key::new(AssignmentKind::Node, ""),
        Kind::Task(task) => Key::new(AssignmentKind::Task, &task.task.as_ref()?.id),
        Kind::Network(network) => Key::new(AssignmentKind::Network, &network.id),
        Kind::Service(service) => Key::new(AssignmentKind::Service, &service.id),
        Kind::Secret(secret) => Key::new(AssignmentKind::Secret, &secret.id),
        Kind::Config(config) => Key::new(AssignmentKind::Config, &config.id),
        Kind::Peer(peer) => Key::new(AssignmentKind::Peer, &peer.node_id),
        Kind::Endpoint(endpoint) => Key::new(AssignmentKind::Endpoint, &endpoint.task_id),
        Kind::Site(site) => Key::new(AssignmentKind::Site, &site.service_id),
        Kind::Host(host) => Key::new(AssignmentKind::Host, &host.host),
        Kind::Machine(machine) => Key::new(AssignmentKind::Machine, &machine.node_id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{AssignmentKey, Meta, ServiceEndpoint};

    fn config(id: &str, version: u64) -> Assignment {
        let meta = Some(Meta { version, ..Meta::default() });
        Assignment { kind: Some(Kind::Config(Config { id: id.into(), meta, ..Config::default() })) }
    }

    fn change(generation: u64, complete: bool, put: Vec<Assignment>, remove: &[&str]) -> AssignmentChange {
        let remove = remove
            .iter()
            .map(|id| AssignmentKey { kind: AssignmentKind::Config.into(), id: (*id).to_owned() })
            .collect();
        AssignmentChange { generation, complete, put, remove, ..AssignmentChange::default() }
    }

    #[test]
    fn stored_assignments_cover_known_tasks_only() -> Result<(), Refused> {
        let task = |id: &str| {
            let task = Task { id: id.into(), ..Default::default() };
            Assignment {
                kind: Some(Kind::Task(Box::new(skep_proto::v1::TaskAssignment {
                    task: Some(task),
                    ..Default::default()
                }))),
            }
        };
        let confirmed = Assignments::default().take(change(5, true, vec![task("a"), task("b")], &[]))?;
        let unconfirmed = confirmed.clone().unconfirmed();
        assert!(confirmed.is_confirmed() && !unconfirmed.is_confirmed());
        for (open, explained) in [(&["a"][..], true), (&["b", "a"], true), (&["a", "c"], false), (&[], true)] {
            let open: Vec<OwnedTaskId> = open.iter().map(|id| (*id).into()).collect();
            assert_eq!(unconfirmed.covers(&open), explained, "{open:?}");
            assert!(confirmed.covers(&open), "a manager's word is all there is");
        }
        assert!(unconfirmed.take(change(6, false, Vec::new(), &[]))?.is_confirmed());
        assert!(Assignments::after_leaving().covers(&["c".into()]));
        Ok(())
    }

    #[test]
    fn messages_of_a_change_are_combined() -> Result<(), Refused> {
        let piece = |change: AssignmentChange| AssignmentChange { more: true, ..change };
        let mut pieces = PartialChange::default();
        assert_eq!(pieces.add(piece(change(5, true, vec![config("a", 1)], &[])))?, None);
        assert_eq!(pieces.add(piece(change(5, false, vec![config("b", 2)], &["x"])))?, None);
        let whole = change(5, true, vec![config("a", 1), config("b", 2), config("c", 3)], &["x"]);
        assert_eq!(pieces.add(change(5, false, vec![config("c", 3)], &[]))?, Some(whole));
        let single = change(6, false, vec![config("a", 2)], &[]);
        assert_eq!(pieces.add(single.clone())?, Some(single));
        pieces.add(piece(change(7, false, Vec::new(), &[])))?;
        assert_eq!(pieces.add(change(8, false, Vec::new(), &[])), Err(Refused::MixedGenerations(7, 8)));
        let mut full = PartialChange { held: None, bytes: MAX_CHANGE_BYTES };
        assert_eq!(full.add(change(9, true, Vec::new(), &[])), Err(Refused::TooLarge));
        Ok(())
    }

    #[test]
    fn changes_are_applied_and_older_ones_refused() -> Result<(), Refused> {
        let held = Assignments::default().take(change(5, true, vec![config("a", 1), config("b", 2)], &[]))?;
        let held = held.take(change(6, false, vec![config("a", 9)], &["b"]))?;
        assert_eq!(held.kinds().count(), 1);
        assert!(
            matches!(held.get(AssignmentKind::Config, "a"), Some(Kind::Config(c)) if c.meta.is_some_and(|m| m.version == 9))
        );
        let older = held.take(change(4, true, vec![config("z", 1)], &[]));
        assert_eq!(older, Err(Refused::Older { offered: 4, held: 6 }));
        assert_eq!(held.take(change(7, false, vec![Assignment { kind: None }], &[])), Err(Refused::Empty(7)));
        // Encoded and decoded, the assignments are the same.
        assert_eq!(Assignments::default().take(held.to_change())?, held);
        Ok(())
    }

    #[test]
    fn a_network_is_removed_with_its_items() -> Result<(), Refused> {
        let item = |kind| Assignment { kind: Some(kind) };
        let network = |id: &str| item(Kind::Network(NetworkAssignment { id: id.into(), ..Default::default() }));
        let endpoint =
            |id: &str, ready| item(Kind::Endpoint(ServiceEndpoint { task_id: id.into(), ready, ..Default::default() }));
        let on = |network_id: &str, complete, put: Vec<Assignment>, gone: &[&str]| {
            let key = |id: &&str| AssignmentKey { kind: AssignmentKind::Endpoint.into(), id: (*id).to_owned() };
            let remove = gone.iter().map(key).collect();
            NetworkChange { network_id: network_id.into(), complete, put, remove }.encode_to_vec().into()
        };
        let change = |generation, networks| AssignmentChange { generation, networks, ..Default::default() };
        let keys = |held: &Assignments| {
            held.items.keys().map(|Key { id, network, .. }| format!("{id}@{network}")).collect::<Vec<_>>()
        };
        let first = vec![
            on("a", true, vec![network("a"), endpoint("1", false), endpoint("2", true)], &[]),
            on("b", true, vec![network("b"), endpoint("1", false)], &[]),
        ];
        let held = Assignments::default().take(change(1, first))?;
        assert_eq!(keys(&held), ["a@a", "b@b", "1@a", "1@b", "2@a"]);
        let held = held.take(change(2, vec![on("a", false, vec![endpoint("1", true)], &["2"])]))?;
        assert_eq!(keys(&held), ["a@a", "b@b", "1@a", "1@b"]);
        assert!(matches!(held.get(AssignmentKind::Endpoint, "1"), Some(Kind::Endpoint(e)) if e.ready));
        assert_eq!(Assignments::default().take(held.to_change())?, held, "saved and read back");
        let replaced = held.take(change(3, vec![on("a", true, vec![network("a"), endpoint("3", true)], &[])]))?;
        assert_eq!(keys(&replaced), ["a@a", "b@b", "1@b", "3@a"]);
        let remove = vec![AssignmentKey { kind: AssignmentKind::Network.into(), id: "a".into() }];
        let left = replaced.take(AssignmentChange { remove, ..change(4, Vec::new()) })?;
        assert_eq!(keys(&left), ["b@b", "1@b"]);
        assert_eq!(left.take(change(5, vec![vec![0xff].into()])), Err(Refused::Damaged(5)));
        Ok(())
    }
}
