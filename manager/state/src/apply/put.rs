//! Creates and replaces objects. Checks their versions, names and references.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_common::phrases::OUT_OF_SEQUENCE;
use skep_common::{Hinted, Subnet};
use skep_proto::HOST_NETWORK;
use skep_proto::id::{Id, NodeId, ServiceId};
use skep_proto::v1::{
    Cluster, Config, Meta, Network, Node, Object, ObjectKind, Refusal, RefusalReason, Role, Secret, Service, Task,
    TaskSpec, object,
};

use super::{CommandContext, in_use, invalid, not_found, refuse};
use crate::change::{Change, Value};
use crate::health;
use crate::index::{ingress_ports, node_addresses, service_addresses, task_addresses};
use crate::subnet::subnets_of;
use crate::tables::records::Tabled;
use crate::tables::{Names, NetworkAddress, Owner, State};

/// Maximum number of network attachments of the containers of one node.
const MAX_ATTACHMENTS: usize = 1000;

/// Whether the node should be a manager.
fn is_manager(node: &Node) -> bool {
    node.spec().role() == Role::Manager
}

/// Limits the size of a service whose placement changes again and again in unfinished rollouts.
const MAX_FORMER_PLACEMENTS: usize = 4;

impl State {
    pub(super) fn put(&mut self, now: CommandContext, object: &Object) -> Result<Change, Refusal> {
        match &object.kind {
            Some(object::Kind::Cluster(cluster)) => self.put_cluster(now, cluster),
            Some(object::Kind::Node(node)) => self.put_node(now, node),
            Some(object::Kind::Service(service)) => self.put_service(now, service),
            Some(object::Kind::Task(task)) => self.put_task(now, task),
            Some(object::Kind::Network(network)) => self.put_network(now, network),
            Some(object::Kind::Secret(secret)) => self.put_secret(now, secret),
            Some(object::Kind::Config(config)) => self.put_config(now, config),
            Some(object::Kind::Stack(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::StackRevision(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::Volume(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::ImageName(record)) => self.put_record(now, record, record.meta()),
            // Facts end with their node, also those that were on their way when it was removed.
            Some(object::Kind::NodeFacts(record)) if self.node(NodeId::new(&record.id)).is_none() => {
                Err(not_found(ObjectKind::Node, &record.id))
            }
            Some(object::Kind::Routing(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::HostCertificate(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::AccessToken(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::StackGrants(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::AuditEntry(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::NotificationTarget(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::StackSource(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::NodeFacts(record)) => self.put_record(now, record, record.meta()),
            Some(object::Kind::ServiceFailures(record)) => self.put_record(now, record, record.meta()),
            None => Err(invalid(
                ObjectKind::Cluster,
                "",
                "unknown object type; check that all managers run the same version of Skep",
            )),
        }
    }

    fn put_cluster(&mut self, now: CommandContext, cluster: &Cluster) -> Result<Change, Refusal> {
        let old = self.cluster.clone();
        if let Some(old) = &old
            && old.id != cluster.id
        {
            let message = format!("a swarm already exists, with id {}", old.id);
            return Err(refuse(RefusalReason::Exists, ObjectKind::Cluster, &cluster.id, message));
        }
        let meta = check(now, ObjectKind::Cluster, &cluster.id, cluster.meta(), old.as_deref().map(Cluster::meta))?;
        let new = Arc::new(Cluster { meta, ..cluster.clone() });
        self.removed.update_settings(&new);
        self.cluster = Some(Arc::clone(&new));
        Ok(change(ObjectKind::Cluster, &cluster.id, old.map(Value::Cluster), Value::Cluster(new)))
    }

    fn put_node(&mut self, now: CommandContext, node: &Node) -> Result<Change, Refusal> {
        let old = self.node(node.id());
        let meta = check(now, ObjectKind::Node, &node.id, node.meta(), old.as_deref().map(Node::meta))?;
        if self.removed.contains(node.id()) {
            let message = format!("node {} was removed; it has to join again, under a new id", node.id);
            return Err(invalid(ObjectKind::Node, &node.id, message));
        }
        let owner = Owner::Node(node.id().to_owned());
        self.check_addresses(ObjectKind::Node, &node.id, node_addresses(node), &owner)?;
        if old.as_deref().is_some_and(is_manager)
            && !is_manager(node)
            && !self.nodes().any(|other| other.id != node.id && is_manager(other))
        {
            let message = "this node is the last manager: promote another node first".to_owned();
            return Err(in_use(ObjectKind::Node, &node.id, message));
        }
        let meta = with_spec(now, meta, old.as_ref().is_some_and(|old| old.spec == node.spec));
        let new = Arc::new(Node { meta, ..node.clone() });
        self.insert_node(Arc::clone(&new));
        Ok(change(ObjectKind::Node, &node.id, old.map(Value::Node), Value::Node(new)))
    }

    fn put_service(&mut self, now: CommandContext, service: &Service) -> Result<Change, Refusal> {
        const KIND: ObjectKind = ObjectKind::Service;
        let old = self.service(service.id());
        let meta = check(now, KIND, &service.id, service.meta(), old.as_deref().map(Service::meta))?;
        let id = service.id().to_owned();
        let spec = service.spec.as_ref().ok_or_else(|| invalid(KIND, &service.id, "the service has no spec"))?;
        let task = spec.task.as_ref().ok_or_else(|| invalid(KIND, &service.id, "the service's spec has no task"))?;
        if !service.removing {
            check_name(KIND, &self.index.service_names, service.name(), service.id())?;
            self.check_ports(service)?;
            if old.as_ref().is_none_or(|old| old.spec() != spec) {
                self.check_references(service.id(), task)?;
                self.check_routes(service, old.as_deref())?;
            }
            if let Some(node_id) = spec.attached_node().filter(|_| old.is_none()) {
                self.check_attachment(service.id(), node_id)?;
            }
        }
        self.check_addresses(KIND, &service.id, service_addresses(service), &Owner::Service(id.clone()))?;
        let meta = with_spec(now, meta, old.as_ref().is_some_and(|old| old.spec == service.spec));
        let mut new = Service { meta, ..service.clone() };
        // A step of autoscaling changes the specification within its revision.
        let same_revision =
            old.as_ref().filter(|old| old.spec == service.spec || old.scaling_steps != service.scaling_steps);
        new.revision_ns = same_revision.map_or(now.at.as_ns(), |old| old.revision_ns);
        let same_task = old.as_ref().filter(|old| old.spec().task() == task);
        (new.spec_version, new.spec_ns) =
            same_task.map_or((now.index, now.at.as_ns()), |old| (old.spec_version, old.spec_ns));
        let former =
            old.as_ref().map(|old| old.spec().task().placement()).filter(|placement| *placement != task.placement());
        if let Some(former) = former.filter(|_| !new.is_job() && !new.is_global()) {
            new.former_placements.truncate(MAX_FORMER_PLACEMENTS - 1);
            new.former_placements.push(former.clone());
        }
        // A rollback needs the stored specification.
        if !self.specs.contains_key(&(id.clone(), new.previous_spec_version)) {
            new.previous_spec_version = 0;
        }
        if same_task.is_none() {
            self.insert_spec(&id, new.spec_version, Arc::new(task.clone()));
        }
        let new = Arc::new(new);
        self.insert_service(Arc::clone(&new));
        Ok(change(KIND, &service.id, old.map(Value::Service), Value::Service(new)))
    }

    /// Checks that no other service publishes the same ingress port.
    fn check_ports(&self, service: &Service) -> Result<(), Refusal> {
        for port in ingress_ports(service) {
            if let Some(other) = self.port_owner(port).filter(|other| *other != service.id()) {
                let (number, name) = (port.number, self.services.get(other).map_or("", |service| service.name()));
                let text = format!("port {number} is already in use by service '{name}' ({other}) as an ingress port");
                return Err(in_use(ObjectKind::Service, &service.id, Hinted::new(text, "publish another port")));
            }
        }
        Ok(())
    }

    /// Refuses the second of two requests that were validated at the same time, and claim the same address. A rollback
    /// is never refused, and within a stack an address may be on its way to another service.
    fn check_routes(&self, service: &Service, old: Option<&Service>) -> Result<(), Refusal> {
        let Some(http) = service.spec().http() else { return Ok(()) };
        let mut wanted: BTreeSet<_> = http.addresses().collect();
        let earlier = old.into_iter().flat_map(|old| old.spec.iter().chain(&old.previous_spec));
        for existing in earlier.filter_map(|spec| spec.http()) {
            wanted = &wanted - &existing.addresses().collect();
        }
        let stack = service.spec().annotations().stack();
        let is_rival =
            |other: &&Arc<Service>| !other.removing && (stack.is_none() || other.spec().annotations().stack() != stack);
        for other in self.routed_services().filter(is_rival) {
            let settings = self.settings(other);
            if let Some(address) =
                settings.http.iter().flat_map(|http| http.addresses()).find(|address| wanted.contains(address))
            {
                let text = format!("{address} is already routed to service {}", other.name());
                return Err(in_use(ObjectKind::Service, &service.id, Hinted::new(text, "choose another name or path")));
            }
        }
        Ok(())
    }

    /// Checks that the node of an attachment exists and does not have too many of them.
    fn check_attachment(&self, id: &ServiceId, node_id: &NodeId) -> Result<(), Refusal> {
        if !self.nodes.contains_key(node_id) {
            return Err(not_found(ObjectKind::Node, node_id.as_str()));
        }
        if self.attachments_of_node(node_id).count() >= MAX_ATTACHMENTS {
            let message = format!(
                "the containers of node {node_id} already have {MAX_ATTACHMENTS} network attachments, the maximum"
            );
            return Err(invalid(ObjectKind::Service, id.as_str(), message));
        }
        Ok(())
    }

    /// Checks that the networks, secrets and configs of a service exist.
    ///
    /// # Errors
    /// One of them does not exist.
    pub fn check_references(&self, id: &ServiceId, task: &TaskSpec) -> Result<(), Refusal> {
        let missing = |kind: ObjectKind, reference: &str| {
            let message = format!("the service refers to {} {reference}, which does not exist", kind.word());
            refuse(RefusalReason::NotFound, ObjectKind::Service, id.as_str(), message)
        };
        for network in task.networks.iter().filter(|network| network.target != HOST_NETWORK) {
            if self.networks.get(network.target()).is_none_or(|network| network.removing) {
                return Err(missing(ObjectKind::Network, &network.target));
            }
        }
        for secret in &task.container().secrets {
            if !self.secrets.contains_key(secret.secret_id()) {
                return Err(missing(ObjectKind::Secret, &secret.secret_id));
            }
        }
        for config in &task.container().configs {
            if !self.configs.contains_key(config.config_id()) {
                return Err(missing(ObjectKind::Config, &config.config_id));
            }
        }
        Ok(())
    }

    fn put_task(&mut self, now: CommandContext, task: &Task) -> Result<Change, Refusal> {
        const KIND: ObjectKind = ObjectKind::Task;
        let old = self.task(task.id());
        let meta = check(now, KIND, &task.id, task.meta(), old.as_deref().map(Task::meta))?;
        let spec = (task.service_id().to_owned(), task.spec_version);
        if let Some(old) = &old {
            let moved = !old.node_id.is_empty() && old.node_id != task.node_id;
            let other =
                (&old.service_id, old.spec_version, old.slot) != (&task.service_id, task.spec_version, task.slot);
            let back = old.observed() > task.observed() || old.desired_state > task.desired_state;
            if moved || other || back || old.observed().is_terminal() {
                let message = "invalid task update: the task has ended, or the update reverts its state or changes its service, \
                     slot, spec or node";
                return Err(invalid(KIND, &task.id, message));
            }
        } else if !self.specs.contains_key(&spec) {
            let message = format!(
                "the task refers to a version of service {} that does not exist (version {})",
                task.service_id, task.spec_version
            );
            return Err(refuse(RefusalReason::NotFound, KIND, &task.id, message));
        }
        if task.node_id().is_some_and(|node_id| !self.nodes.contains_key(node_id)) {
            return Err(not_found(ObjectKind::Node, &task.node_id));
        }
        if !task.observed().is_terminal() {
            self.check_addresses(KIND, &task.id, task_addresses(task), &Owner::Task(task.id().to_owned()))?;
        }
        self.check_writer(old.as_deref(), task)?;
        let mut new = Task { meta, ..task.clone() };
        health::initialize(&mut new);
        let new = Arc::new(new);
        self.insert_task(Arc::clone(&new));
        Ok(change(KIND, &task.id, old.map(Value::Task), Value::Task(new)))
    }

    /// Checks that no other object owns one of the addresses.
    pub(super) fn check_addresses(
        &self,
        kind: ObjectKind,
        id: &str,
        addresses: impl Iterator<Item = NetworkAddress>,
        owner: &Owner,
    ) -> Result<(), Refusal> {
        for key in addresses {
            if self.index.addresses.get(&key).is_some_and(|holder| holder != owner) {
                let address = crate::subnet::format_address(key.address);
                return Err(in_use(kind, id, format!("address {address} of network {} is in use", key.network)));
            }
        }
        Ok(())
    }

    fn put_network(&mut self, now: CommandContext, network: &Network) -> Result<Change, Refusal> {
        const KIND: ObjectKind = ObjectKind::Network;
        let old = self.network(network.id());
        let meta = check(now, KIND, &network.id, network.meta(), old.as_deref().map(Network::meta))?;
        if !network.removing {
            check_name(KIND, &self.index.network_names, network.name(), network.id())?;
        }
        for other in self.networks.values().filter(|other| other.id != network.id) {
            let overlap = subnets_of(network).any(|own| subnets_of(other).any(|other| own.overlaps(&other)));
            if overlap || (network.vni != 0 && network.vni == other.vni) {
                let message = format!(
                    "subnet {} or VNI {} overlaps with network {} ({}, VNI {}); try again or choose another subnet",
                    network.subnet, network.vni, other.id, other.subnet, other.vni
                );
                return Err(in_use(KIND, &network.id, message));
            }
            let ingress = |network: &Network| !network.removing && network.spec().ingress;
            if ingress(network) && ingress(other) {
                let message = format!("there is an ingress network already ({}); remove it first", other.id);
                return Err(refuse(RefusalReason::Exists, KIND, &network.id, message));
            }
        }
        let new = Arc::new(Network { meta, ..network.clone() });
        self.insert_network(Arc::clone(&new));
        Ok(change(KIND, &network.id, old.map(Value::Network), Value::Network(new)))
    }

    fn put_secret(&mut self, now: CommandContext, secret: &Secret) -> Result<Change, Refusal> {
        let old = self.secret(secret.id());
        let meta = check(now, ObjectKind::Secret, &secret.id, secret.meta(), old.as_deref().map(Secret::meta))?;
        check_name(ObjectKind::Secret, &self.index.secret_names, secret.name(), secret.id())?;
        let new = Arc::new(Secret { meta, ..secret.clone() });
        self.insert_secret(Arc::clone(&new));
        Ok(change(ObjectKind::Secret, &secret.id, old.map(Value::Secret), Value::Secret(new)))
    }

    fn put_record<T: Tabled>(&mut self, now: CommandContext, record: &T, given: &Meta) -> Result<Change, Refusal> {
        let id = record.key().as_str();
        let meta = check(now, T::KIND, id, given, self.record_meta(T::KIND, id).as_ref())?;
        let new = Arc::new(record.clone().with_meta(meta));
        let old = self.insert_record(Arc::clone(&new));
        Ok(change(T::KIND, id, old.map(T::value), T::value(new)))
    }

    fn put_config(&mut self, now: CommandContext, config: &Config) -> Result<Change, Refusal> {
        let old = self.config(config.id());
        let meta = check(now, ObjectKind::Config, &config.id, config.meta(), old.as_deref().map(Config::meta))?;
        check_name(ObjectKind::Config, &self.index.config_names, config.name(), config.id())?;
        let new = Arc::new(Config { meta, ..config.clone() });
        self.insert_config(Arc::clone(&new));
        Ok(change(ObjectKind::Config, &config.id, old.map(Value::Config), Value::Config(new)))
    }
}

/// Checks the version of an object: 0 creates it, any other value has to be its current version. Returns the new
/// metadata.
fn check(
    now: CommandContext,
    kind: ObjectKind,
    id: &str,
    given: &Meta,
    old: Option<&Meta>,
) -> Result<Option<Meta>, Refusal> {
    if id.is_empty() {
        return Err(invalid(kind, id, format!("a {} needs an id", kind.word())));
    }
    let given = given.version;
    match old {
        None if given == 0 => Ok(now.meta(None)),
        None => Err(not_found(kind, id)),
        Some(_) if given == 0 => {
            Err(refuse(RefusalReason::Exists, kind, id, format!("{} {id} exists already", kind.word())))
        }
        Some(meta) if meta.version == given => Ok(now.meta(Some(meta))),
        Some(meta) => {
            let message = format!(
                "{OUT_OF_SEQUENCE}: {} {id} is at version {}, not {given}; read it again and repeat the change",
                kind.word(),
                meta.version
            );
            Err(refuse(RefusalReason::StaleVersion, kind, id, message))
        }
    }
}

/// Checks that an object has a name, and that no other object of its kind has the same one.
fn check_name<T>(kind: ObjectKind, names: &Names<T>, name: &str, id: &Id<T>) -> Result<(), Refusal> {
    if name.is_empty() {
        return Err(invalid(kind, id.as_str(), format!("a {} needs a name", kind.word())));
    }
    match names.get(name) {
        Some(other) if *other != id => {
            let message = format!("the name {name} is taken by {} {other}; choose another", kind.word());
            Err(refuse(RefusalReason::NameInUse, kind, id.as_str(), message))
        }
        _ => Ok(()),
    }
}

/// Sets the version for clients, unless the specification is unchanged.
fn with_spec(now: CommandContext, meta: Option<Meta>, same: bool) -> Option<Meta> {
    if same { meta } else { meta.map(|meta| Meta { spec_index: now.index, ..meta }) }
}

pub(super) fn change(kind: ObjectKind, id: &str, old: Option<Value>, new: Value) -> Change {
    Change { kind, id: id.to_owned(), old, new: Some(new) }
}
