//! Inserts and removes objects in the tables and updates the indexes. Only this module writes to the tables. It does not validate
//! objects: `apply` does.

use std::sync::Arc;

use skep_common::labels::ServiceSettings;
use skep_proto::v1::{Config, Network, Node, PortConfig, PublishMode, Secret, Service, Task, TaskSpec};

use crate::subnet::parse_address;
use crate::tables::{Id, Named, Owner, SharedSpec, State};

impl State {
    pub(crate) fn insert_node(&mut self, node: Arc<Node>) {
        let id = Id::from(node.id.as_str());
        debug_assert!(!self.removed.contains(&id), "node {id} was removed, and can't be added again");
        if let Some(old) = self.nodes.insert(Arc::clone(&id), Arc::clone(&node)) {
            self.release_node(&id, &old);
        }
        for key in node_addresses(&node) {
            self.set_owner(key, Owner::Node(Arc::clone(&id)));
        }
        if node.manager.is_some() {
            self.index.managers.insert(id, node);
        } else {
            self.index.managers.remove(&id);
        }
    }

    pub(crate) fn remove_node(&mut self, id: &str) {
        if let Some((id, old)) = self.nodes.remove_with_key(id) {
            self.index.managers.remove(&id);
            self.release_node(&id, &old);
        }
    }

    fn release_node(&mut self, id: &Id, old: &Node) {
        for key in node_addresses(old) {
            self.release(&key, &Owner::Node(Arc::clone(id)));
        }
    }

    pub(crate) fn insert_task(&mut self, task: Arc<Task>) {
        let id = Id::from(task.id.as_str());
        let old = self.tasks.insert(Arc::clone(&id), Arc::clone(&task));
        debug_assert!(
            old.as_ref().is_none_or(|old| follows(old, &task)),
            "task {id} went back to an earlier state, or moved to another node"
        );
        let service = Id::from(task.service_id.as_str());
        match &old {
            Some(old) => self.release_task(&id, old),
            None => {
                if let Some(shared) = self.specs.get_mut(&(Arc::clone(&service), task.spec_version)) {
                    shared.tasks += 1;
                }
            }
        }
        if !task.observed().is_terminal() {
            for key in task_addresses(&task) {
                self.set_owner(key, Owner::Task(Arc::clone(&id)));
            }
        }
        self.index.by_service.insert((service, task.slot, Arc::clone(&id)), Arc::clone(&task));
        self.update_workload(&id, old.as_deref(), Some(&task));
        if !task.node_id.is_empty() {
            self.index.by_node.insert((Id::from(task.node_id.as_str()), id), task);
        }
    }

    pub(crate) fn remove_task(&mut self, id: &str) {
        let Some((id, old)) = self.tasks.remove_with_key(id) else { return };
        self.release_task(&id, &old);
        let service = Id::from(old.service_id.as_str());
        self.index.by_service.remove(&(Arc::clone(&service), old.slot, Arc::clone(&id)));
        self.update_workload(&id, Some(&old), None);
        if !old.node_id.is_empty() {
            self.index.by_node.remove(&(Id::from(old.node_id.as_str()), id));
        }
        if let Some(shared) = self.specs.get_mut(&(Arc::clone(&service), old.spec_version)) {
            debug_assert!(shared.tasks > 0, "task {} was not counted as a user of its specification", old.id);
            shared.tasks = shared.tasks.saturating_sub(1);
        }
        self.remove_unused_spec(&service, old.spec_version);
    }

    fn release_task(&mut self, id: &Id, old: &Task) {
        for key in task_addresses(old) {
            self.release(&key, &Owner::Task(Arc::clone(id)));
        }
    }

    /// Sets the owner of an address.
    fn set_owner(&mut self, key: (Id, u32), owner: Owner) {
        let network = Arc::clone(&key.0);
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
    fn release(&mut self, key: &(Id, u32), owner: &Owner) {
        if self.index.addresses.get(key) == Some(owner) {
            self.index.addresses.remove(key);
            match self.index.used_addresses.get_mut(&key.0) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.index.used_addresses.remove(&key.0)),
            }
        }
    }

    /// Stores a specification for tasks.
    pub(crate) fn insert_spec(&mut self, service: &Id, version: u64, spec: Arc<TaskSpec>) {
        let key = (Arc::clone(service), version);
        let tasks = self.specs.get(&key).map_or(0, |shared| shared.tasks);
        self.specs.insert(key, SharedSpec { spec, tasks });
    }

    /// Removes a specification that neither a task nor its service uses.
    fn remove_unused_spec(&mut self, service: &Id, version: u64) {
        let named =
            self.services.get(service).is_some_and(|s| s.spec_version == version || s.previous_spec_version == version);
        let key = (Arc::clone(service), version);
        if !named && self.specs.get(&key).is_some_and(|shared| shared.tasks == 0) {
            self.specs.remove(&key);
        }
    }

    pub(crate) fn insert_service(&mut self, service: Arc<Service>) {
        let id = Id::from(service.id.as_str());
        if self.services.get(&id).is_none_or(|old| old.labels() != service.labels()) {
            let mut settings = ServiceSettings::read(service.labels());
            // Versions without schedules accepted the label for all services.
            settings.schedule = settings.schedule.filter(|_| service.is_job());
            self.index.settings.insert(id.clone(), Arc::new(settings));
        }
        if let Some(old) = self.services.insert(Arc::clone(&id), Arc::clone(&service)) {
            self.release_service(&id, &old);
            self.remove_unused_spec(&id, old.spec_version);
            self.remove_unused_spec(&id, old.previous_spec_version);
        }
        // Another service can use the name and the ports of a service that is being removed.
        if !service.removing {
            self.index.names.insert((Named::Service, Id::from(service.name())), Arc::clone(&id));
            for key in ingress_ports(&service) {
                let other = self.index.ports.insert(key, Arc::clone(&id));
                debug_assert!(other.is_none_or(|other| other == id), "two services publish port {}", key.0);
            }
        }
        for key in service_addresses(&service) {
            self.set_owner(key, Owner::Service(Arc::clone(&id)));
        }
    }

    pub(crate) fn remove_service(&mut self, id: &str) {
        let Some((id, old)) = self.services.remove_with_key(id) else { return };
        self.index.settings.remove(&id);
        self.release_service(&id, &old);
        self.remove_unused_spec(&id, old.spec_version);
        self.remove_unused_spec(&id, old.previous_spec_version);
    }

    fn release_service(&mut self, id: &Id, old: &Service) {
        self.release_name(Named::Service, old.name(), id);
        for key in ingress_ports(old) {
            if self.index.ports.get(&key) == Some(id) {
                self.index.ports.remove(&key);
            }
        }
        for key in service_addresses(old) {
            self.release(&key, &Owner::Service(Arc::clone(id)));
        }
    }

    fn update_ingress(&mut self) {
        let is_ingress = |n: &Network| !n.removing && n.spec().ingress;
        let ingress = self.networks.iter().find(|(_, n)| is_ingress(n));
        self.index.ingress = ingress.map(|(id, _)| Arc::clone(id));
    }

    fn release_name(&mut self, kind: Named, name: &str, id: &Id) {
        let key = (kind, Id::from(name));
        if self.index.names.get(&key) == Some(id) {
            self.index.names.remove(&key);
        }
    }
}

/// Tables whose only index is by name.
macro_rules! named_tables {
    ($($object:ident: $table:ident, $insert:ident, $remove:ident, $has_name:expr $(, $note:ident)?;)*) => {
        impl State {
            $(
                pub(crate) fn $insert(&mut self, object: Arc<$object>) {
                    let id = Id::from(object.id.as_str());
                    let name = Id::from(object.name());
                    let has_name: fn(&$object) -> bool = $has_name;
                    let has_name = has_name(&object);
                    if let Some(old) = self.$table.insert(Arc::clone(&id), object) {
                        self.release_name(Named::$object, old.name(), &id);
                    }
                    if has_name {
                        self.index.names.insert((Named::$object, name), id);
                    }
                    $(self.$note();)?
                }

                pub(crate) fn $remove(&mut self, id: &str) {
                    if let Some((id, old)) = self.$table.remove_with_key(id) {
                        self.release_name(Named::$object, old.name(), &id);
                    }
                    $(self.$note();)?
                }
            )*
        }
    };
}

named_tables! {
    // Another network can use the name of a network that is being removed.
    Network: networks, insert_network, remove_network, |network| !network.removing, update_ingress;
    Secret: secrets, insert_secret, remove_secret, |_| true;
    Config: configs, insert_config, remove_config, |_| true;
}

/// Whether a change of a task is valid: its states only move forward, and it stays on its node.
fn follows(old: &Task, new: &Task) -> bool {
    new.observed() >= old.observed()
        && new.desired_state >= old.desired_state
        && (old.node_id.is_empty() || old.node_id == new.node_id)
}

/// The ingress ports of a service: those in its specification, and allocated ones.
pub(crate) fn ingress_ports(service: &Service) -> impl Iterator<Item = (u32, i32)> {
    let (requested, allocated) = (&service.spec().endpoint().ports, &service.endpoint().ports);
    let mesh = |p: &&PortConfig| p.mode() == PublishMode::Ingress && p.published_port != 0;
    requested.iter().chain(allocated).filter(mesh).map(|p| (p.published_port, p.protocol))
}

fn key(network: &str, address: &str) -> Option<(Id, u32)> {
    Some((Id::from(network), parse_address(address)?))
}

pub(crate) fn task_addresses(task: &Task) -> impl Iterator<Item = (Id, u32)> {
    task.networks
        .iter()
        .flat_map(|n| [&n.address, &n.held_address].map(|address| key(&n.network_id, address)))
        .flatten()
}

pub(crate) fn node_addresses(node: &Node) -> impl Iterator<Item = (Id, u32)> {
    node.attachments.iter().filter_map(|a| key(&a.network_id, &a.address))
}

pub(crate) fn service_addresses(service: &Service) -> impl Iterator<Item = (Id, u32)> {
    service.endpoint().virtual_ips.iter().filter_map(|v| key(&v.network_id, &v.address))
}
