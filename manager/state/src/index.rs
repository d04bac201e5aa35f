//! Inserts and removes objects in the tables and updates the indexes. Only this module writes to the tables. It does
//! not validate objects: `apply` does.

use std::sync::Arc;

use skep_common::labels::{Rebalance, ServiceSettings};
use skep_proto::PublishedPort;
use skep_proto::id::{Id, NetworkId, NodeId, OwnedId, OwnedNodeId, OwnedServiceId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Config, Network, Node, NodeState, PortConfig, PublishMode, Secret, Service, Task, TaskSpec};

use crate::subnet::parse_address;
use crate::tables::{ChangeMark, Names, NetworkAddress, NodeKey, Owner, SharedSpec, State};
use crate::workload::{TaskTotals, count_down, count_up, serves};

impl State {
    pub(crate) fn insert_node(&mut self, node: Arc<Node>) {
        let id = node.id().to_owned();
        debug_assert!(!self.removed.contains(&id), "node {id} was removed, and can't be added again");
        let old = self.nodes.insert(id.clone(), Arc::clone(&node));
        if let Some(old) = &old {
            self.release_node(&id, old);
        }
        self.recount_tasks_of(&id, old.is_some_and(|old| is_up(&old)), is_up(&node));
        self.index_volume_report(&id);
        self.index.node_keys.extend(node_keys(&node).map(|key| (key, id.clone())));
        if matches!(node.status().state(), NodeState::Down | NodeState::Disconnected) {
            self.index.absent.insert(id.clone(), Arc::clone(&node));
        }
        self.index.node_states.extend(known_state_since(&node).map(|since| (since, id.clone())));
        for key in node_addresses(&node) {
            count_up(&mut self.index.attached_nodes, &key.network);
            self.set_owner(key, Owner::Node(id.clone()));
        }
        if node.manager.is_some() {
            self.index.managers.insert(id, node);
        } else {
            self.index.managers.remove(&id);
        }
    }

    pub(crate) fn remove_node(&mut self, id: &NodeId) {
        if let Some((id, old)) = self.nodes.remove_with_key(id) {
            self.index.managers.remove(&id);
            self.release_node(&id, &old);
            self.index_volume_report(&id);
            debug_assert!(self.tasks_of_node(&id).next().is_none(), "node {id} is removed, and has tasks");
        }
    }

    /// A task keeps its last reported state while its node is down, and does not count as ready then.
    fn recount_tasks_of(&mut self, node_id: &NodeId, was_up: bool, is_up: bool) {
        if was_up == is_up {
            return;
        }
        for task in self.tasks_of_node(node_id).cloned().collect::<Vec<_>>() {
            self.index.workload.recount(&task, TaskTotals::of(&task, was_up), TaskTotals::of(&task, is_up));
        }
    }

    fn release_node(&mut self, id: &OwnedNodeId, old: &Node) {
        self.index.absent.remove(id);
        if let Some(since) = known_state_since(old) {
            self.index.node_states.remove(&(since, id.clone()));
        }
        for key in node_keys(old) {
            self.index.node_keys.remove(&(key, id.clone()));
        }
        for key in node_addresses(old) {
            count_down(&mut self.index.attached_nodes, &key.network);
            self.release(&key, &Owner::Node(id.clone()));
        }
    }

    pub(crate) fn insert_task(&mut self, task: Arc<Task>) {
        let id = task.id().to_owned();
        let old = self.tasks.insert(id.clone(), Arc::clone(&task));
        debug_assert!(
            old.as_ref().is_none_or(|old| follows(old, &task)),
            "task {id} went back to an earlier state, or moved to another node"
        );
        let service = task.service_id().to_owned();
        match &old {
            Some(old) => self.release_task(&id, old),
            None => {
                if let Some(shared) = self.specs.get_mut(&(service.clone(), task.spec_version)) {
                    shared.tasks += 1;
                }
            }
        }
        if !task.observed().is_terminal() {
            for key in task_addresses(&task) {
                self.set_owner(key, Owner::Task(id.clone()));
            }
        }
        self.index.by_service.insert(service, (task.slot, id.clone()), Arc::clone(&task));
        self.update_workload(&id, old.as_deref(), Some(&task));
        if let Some(node_id) = task.node_id() {
            self.index.by_node.insert(node_id.to_owned(), id, task);
        }
    }

    pub(crate) fn remove_task(&mut self, id: &TaskId) {
        let Some((id, old)) = self.tasks.remove_with_key(id) else { return };
        self.release_task(&id, &old);
        let service = old.service_id().to_owned();
        self.index.by_service.remove(service.clone(), &(old.slot, id.clone()));
        self.update_workload(&id, Some(&old), None);
        if let Some(node_id) = old.node_id() {
            self.index.by_node.remove(node_id.to_owned(), &id);
        }
        if let Some(shared) = self.specs.get_mut(&(service.clone(), old.spec_version)) {
            debug_assert!(shared.tasks > 0, "task {} was not counted as a user of its specification", old.id);
            shared.tasks = shared.tasks.saturating_sub(1);
        }
        self.remove_unused_spec(&service, old.spec_version);
    }

    /// Updates the indexes after a change of a task in the tables.
    fn update_workload(&mut self, id: &OwnedTaskId, old: Option<&Task>, new: Option<&Arc<Task>>) {
        let Some(task) = new.map(AsRef::as_ref).or(old) else { return };
        let spec = || self.specs.get(&(task.service_id().to_owned(), task.spec_version));
        let reserved = || spec().and_then(|shared| shared.spec.resources.as_ref()?.reservations).unwrap_or_default();
        self.index.workload.replace(id, old, new, reserved);
        self.index.containers.replace(old, new.map(AsRef::as_ref));
        // A node with tasks can't be removed.
        let is_node_up = self.absent_node_of(task).is_none_or(|node| is_up(node));
        let share = |task: Option<&Task>| task.map(|task| TaskTotals::of(task, is_node_up)).unwrap_or_default();
        self.index.workload.recount(task, share(old), share(new.map(AsRef::as_ref)));
        // Tasks of a global service have no slot.
        if task.slot != 0 && old.is_some_and(serves) != new.is_some_and(|new| serves(new)) {
            let key = (task.service_id().to_owned(), task.slot);
            if self.tasks_of_slot(&key.0, key.1).filter(|task| serves(task)).take(2).count() > 1 {
                self.index.workload.crowded.insert(key);
            } else if !self.index.workload.crowded.is_empty() {
                self.index.workload.crowded.remove(&key);
            }
        }
    }

    /// The indexes, computed from the tables.
    #[cfg(test)]
    pub(crate) fn computed_workload(&self) -> crate::workload::Workload {
        let mut state = Self { specs: self.specs.clone(), ..Self::default() };
        self.nodes().for_each(|node| state.insert_node(Arc::clone(node)));
        for (id, task) in &self.tasks {
            state.index.by_service.insert(task.service_id().to_owned(), (task.slot, id.clone()), Arc::clone(task));
            state.update_workload(id, None, Some(task));
        }
        state.index.workload
    }

    fn release_task(&mut self, id: &OwnedTaskId, old: &Task) {
        for key in task_addresses(old) {
            self.release(&key, &Owner::Task(id.clone()));
        }
    }

    /// Sets the owner of an address.
    fn set_owner(&mut self, key: NetworkAddress, owner: Owner) {
        let network = key.network.clone();
        let previous = self.index.addresses.insert(key, owner.clone());
        debug_assert!(
            previous.as_ref().is_none_or(|previous| *previous == owner),
            "{previous:?} and {owner:?} own the same address"
        );
        if previous.is_none() {
            *self.index.used_addresses.entry(network).or_default() += 1;
        }
    }

    /// Releases an address if `owner` still owns it.
    fn release(&mut self, key: &NetworkAddress, owner: &Owner) {
        if self.index.addresses.get(key) == Some(owner) {
            self.index.addresses.remove(key);
            count_down(&mut self.index.used_addresses, &key.network);
        }
    }

    /// Stores a specification for tasks.
    pub(crate) fn insert_spec(&mut self, service: &ServiceId, version: u64, spec: Arc<TaskSpec>) {
        let key = (service.to_owned(), version);
        let tasks = self.specs.get(&key).map_or(0, |shared| shared.tasks);
        self.specs.insert(key, SharedSpec { spec, tasks });
    }

    /// Removes a specification that neither a task nor its service uses.
    fn remove_unused_spec(&mut self, service: &ServiceId, version: u64) {
        let named = self
            .services
            .get(service)
            .is_some_and(|service| service.spec_version == version || service.previous_spec_version == version);
        let key = (service.to_owned(), version);
        if !named && self.specs.get(&key).is_some_and(|shared| shared.tasks == 0) {
            self.specs.remove(&key);
        }
    }

    pub(crate) fn insert_service(&mut self, service: Arc<Service>) {
        let id = service.id().to_owned();
        if self.services.get(&id).is_none_or(|old| old.labels() != service.labels()) {
            let mut settings = ServiceSettings::read(service.labels());
            // Versions without schedules accepted the label for all services.
            settings.schedule = settings.schedule.filter(|_| service.is_job());
            self.index.settings.insert(id.clone(), Arc::new(settings));
        }
        if let Some(old) = self.services.insert(id.clone(), Arc::clone(&service)) {
            self.release_service(&id, &old);
            self.remove_unused_spec(&id, old.spec_version);
            self.remove_unused_spec(&id, old.previous_spec_version);
        }
        self.index_mounts(&service, |group| drop(group.insert(id.clone(), Arc::clone(&service))));
        if self.settings(&service).http.is_some() {
            self.index.routed.insert(id.clone(), Arc::clone(&service));
        }
        if !service.removing && self.settings(&service).image_delay.is_some() {
            self.index.following.insert(id.clone(), Arc::clone(&service));
        }
        let is_automatic = self.settings(&service).rebalance == Rebalance::Auto;
        if !service.removing && (service.rebalancing || !service.relocating.is_empty() || is_automatic) {
            self.index.spreading.insert(id.clone(), Arc::clone(&service));
        }
        if service.is_global() {
            self.index.global.insert(id.clone(), Arc::clone(&service));
        }
        if let Some(node_id) = service.attached_node() {
            self.index.attachments.insert(node_id.to_owned(), id.clone(), Arc::clone(&service));
        }
        // Another service can use the name and the ports of a service that is being removed.
        if !service.removing {
            self.index.service_names.insert(service.name().into(), id.clone());
            for key in ingress_ports(&service) {
                let other = self.index.ports.insert(key, id.clone());
                debug_assert!(other.is_none_or(|other| other == id), "two services publish port {}", key.number);
            }
        }
        for key in service_addresses(&service) {
            self.set_owner(key, Owner::Service(id.clone()));
        }
    }

    pub(crate) fn remove_service(&mut self, id: &ServiceId) {
        let Some((id, old)) = self.services.remove_with_key(id) else { return };
        self.index.settings.remove(&id);
        self.release_service(&id, &old);
        self.remove_unused_spec(&id, old.spec_version);
        self.remove_unused_spec(&id, old.previous_spec_version);
    }

    fn release_service(&mut self, id: &OwnedServiceId, old: &Service) {
        release_name(&mut self.index.service_names, old.name(), id);
        self.index_mounts(old, |group| drop(group.remove(id)));
        self.index.routed.remove(id);
        self.index.following.remove(id);
        self.index.spreading.remove(id);
        self.index.global.remove(id);
        if let Some(node_id) = old.attached_node() {
            self.index.attachments.remove(node_id.to_owned(), id);
        }
        for key in ingress_ports(old) {
            if self.index.ports.get(&key) == Some(id) {
                self.index.ports.remove(&key);
            }
        }
        for key in service_addresses(old) {
            self.release(&key, &Owner::Service(id.clone()));
        }
    }

    fn update_ingress(&mut self) {
        let is_ingress = |network: &Network| !network.removing && network.spec().ingress;
        let ingress = self.networks.iter().find(|(_, network)| is_ingress(network));
        self.index.ingress = ingress.map(|(id, _)| id.clone());
    }
}

pub(crate) fn node_keys(node: &Node) -> [NodeKey; 4] {
    let description = node.description();
    [
        NodeKey::address(&node.call_address()),
        NodeKey::Indirect(node.is_indirect()),
        NodeKey::Hostname(description.hostname.to_ascii_lowercase()),
        NodeKey::Tunnel(description.tunnel_key.to_vec()),
    ]
}

fn known_state_since(node: &Node) -> Option<UnixTime> {
    (node.status().state() != NodeState::Unknown).then(|| node.state_since())
}

fn is_up(node: &Node) -> bool {
    node.status().state() != NodeState::Down
}

/// Releases a name if the object `id` still has it.
fn release_name<T>(names: &mut Names<T>, name: &str, id: &OwnedId<T>) {
    if names.get(name) == Some(id) {
        names.remove(name);
    }
}

/// Tables with an index by name, and perhaps one of their former versions.
macro_rules! named_tables {
    ($($object:ident: $table:ident, $names:ident, $insert:ident, $remove:ident, $has_name:expr $(, $note:ident)? $(=> $former:ident, $replaced:ident)?;)*) => {
        impl State {
            $(
                pub(crate) fn $insert(&mut self, object: Arc<$object>) {
                    let id = object.id().to_owned();
                    let name = Arc::from(object.name());
                    let has_name: fn(&$object) -> bool = $has_name;
                    let has_name = has_name(&object);
                    $(match object.spec().annotations().is_former_version() {
                        true => self.index.$former.insert(id.clone(), Arc::clone(&object)),
                        false => self.index.$former.remove(&id),
                    };)?
                    if let Some(old) = self.$table.insert(id.clone(), object) {
                        release_name(&mut self.index.$names, old.name(), &id);
                        $(self.index.$replaced = ChangeMark::default();)?
                    }
                    if has_name {
                        self.index.$names.insert(name, id);
                    }
                    $(self.$note();)?
                }

                pub(crate) fn $remove(&mut self, id: &Id<$object>) {
                    $(self.index.$former.remove(id);)?
                    $(self.index.$replaced = ChangeMark::default();)?
                    if let Some((id, old)) = self.$table.remove_with_key(id) {
                        release_name(&mut self.index.$names, old.name(), &id);
                    }
                    $(self.$note();)?
                }
            )*
        }
    };
}

named_tables! {
    // Another network can use the name of a network that is being removed.
    Network: networks, network_names, insert_network, remove_network, |network| !network.removing, update_ingress;
    Secret: secrets, secret_names, insert_secret, remove_secret, |_| true => former_secrets, replaced_files;
    Config: configs, config_names, insert_config, remove_config, |_| true => former_configs, replaced_files;
}

/// Whether a change of a task is valid: its states only move forward, and it stays on its node.
fn follows(old: &Task, new: &Task) -> bool {
    new.observed() >= old.observed()
        && new.desired_state >= old.desired_state
        && (old.node_id.is_empty() || old.node_id == new.node_id)
}

/// The ingress ports of a service: those in its specification, and allocated ones.
pub(crate) fn ingress_ports(service: &Service) -> impl Iterator<Item = PublishedPort> {
    let (requested, allocated) = (&service.spec().endpoint().ports, &service.endpoint().ports);
    let mesh = |port: &&PortConfig| port.mode() == PublishMode::Ingress;
    requested.iter().chain(allocated).filter(mesh).filter_map(PortConfig::published)
}

fn key(network: &NetworkId, address: &str) -> Option<NetworkAddress> {
    Some(NetworkAddress { network: network.to_owned(), address: parse_address(address)? })
}

pub(crate) fn task_addresses(task: &Task) -> impl Iterator<Item = NetworkAddress> {
    task.networks
        .iter()
        .filter(|network| !network.inherited)
        .flat_map(|network| {
            [&network.address, &network.paired_address].map(|address| key(network.network_id(), address))
        })
        .flatten()
}

pub(crate) fn node_addresses(node: &Node) -> impl Iterator<Item = NetworkAddress> {
    node.attachments.iter().filter_map(|attachment| key(attachment.network_id(), &attachment.address))
}

pub(crate) fn service_addresses(service: &Service) -> impl Iterator<Item = NetworkAddress> {
    service.endpoint().virtual_ips.iter().filter_map(|virtual_ip| key(virtual_ip.network_id(), &virtual_ip.address))
}
