//! The objects of a new cluster that takes over another swarm. Pure, except for the checks of [`review`]: the caller
//! generates the ids.
//!
//! Each object is validated like a request of a client, with a state that has the objects before it.

use std::time::SystemTime;

use serde_json::Value;
use skep_admission::validate;
use skep_api::ApiError;
use skep_api::backends::{Import, ObjectKind, Refused};
use skep_manager::ca::RootCa;
use skep_proto::id::{NetworkId, ServiceId};
use skep_proto::v1::{
    Action, Availability, Command, Config, Network, Node, NodeDescription, NodeSpec, NodeState, NodeStatus, Role,
    Secret, Service, ServiceSpec, object,
};
use skep_state::State;

use crate::addresses;
use crate::data_dir::swarm_record;
use crate::new_cluster::{self, NewCluster, put};

/// A new cluster with the objects of another one.
pub(crate) struct Imported {
    pub(crate) cluster: NewCluster,
    pub(crate) root: RootCa,
    pub(crate) objects: Vec<Action>,
    pub(crate) refused: Vec<Refused>,
}

/// Message of nodes that are known from the other swarm.
const EXPECTED: &str = "known from the former swarm; it gets this id and its labels when it joins";

/// Checks the body of `POST /swarm/import` without a daemon. Returns the objects that Skep would refuse.
///
/// # Errors
/// The swarm can't be taken over at all.
pub fn review(body: Value) -> Result<Vec<Refused>, ApiError> {
    let import = skep_api::swarm::import::read(body)?;
    let description = NodeDescription { networks: addresses::subnets(), ..NodeDescription::default() };
    plan(import, description, "127.0.0.1:2377", &mut skep_proto::id::new).map(|imported| imported.refused)
}

/// Decides what the new cluster gets. `description` and `address`: of the first manager.
pub(crate) fn plan(
    import: Import,
    description: NodeDescription,
    address: &str,
    ids: &mut dyn FnMut() -> String,
) -> Result<Imported, ApiError> {
    let Import { init, node_id, cluster, nodes, .. } = import;
    let own = nodes.iter().find(|node| Some(node.id()) == node_id.as_deref());
    let own = own.map(|node| node.spec().clone()).unwrap_or_default();
    let availability = if init.availability == Availability::Active { own.availability() } else { init.availability };
    let root = match &cluster.root_ca {
        Some(root) if !root.key_pem.is_empty() => RootCa::import(&root.certificate_pem, &root.key_pem),
        // An external CA has the private key, so a new root CA is created. The join tokens change with it.
        _ => RootCa::create(SystemTime::now()),
    };
    let root = root.map_err(ApiError::bad_request)?;
    let keeps_tokens = cluster.root_ca.as_ref().is_some_and(|old| old.certificate_pem == root.certificate_pem());
    let auto_lock = cluster.spec().auto_lock;
    let settings = NewCluster {
        cluster_id: if cluster.id.is_empty() { ids() } else { cluster.id.clone() },
        node_id: node_id.unwrap_or_else(|| ids().into()),
        raft_id: swarm_record::new_raft_id(),
        address: address.to_owned(),
        description,
        data_path_port: cluster.data_path_port,
        pools: cluster.default_address_pools.clone(),
        subnet_size: cluster.subnet_size,
        availability,
        unlock_key: match cluster.unlock_key.to_vec() {
            key if key.is_empty() && auto_lock => rand::random::<[u8; 32]>().to_vec(),
            key => key,
        },
        tokens: cluster.join_tokens.clone().filter(|tokens| keeps_tokens && !tokens.worker.is_empty()),
        node_annotations: own.annotations.unwrap_or_default(),
        spec: cluster.spec().clone(),
    };
    let (objects, state) = new_cluster::cluster_and_node(&settings, &root)?;
    let mut draft = Draft { state, objects, refused: import.refused };
    for node in nodes.into_iter().filter(|node| settings.node_id != node.id()) {
        draft.add(ObjectKind::Node, expected(node));
    }
    let (ingress, others): (Vec<Network>, Vec<Network>) =
        import.networks.into_iter().partition(|network| network.spec().ingress);
    for Network { id, spec, .. } in ingress.into_iter().chain(others) {
        let spec = spec.unwrap_or_default();
        let name = spec.annotations().name.clone();
        let valid = validate::network(&draft.state, spec, NetworkId::new(&id));
        draft.add_valid(ObjectKind::Network, name, valid.map(object::Kind::Network));
    }
    if draft.state.ingress().is_none() {
        let ingress = validate::network(&draft.state, validate::default_ingress(), NetworkId::new(&ids()));
        draft.add_valid(ObjectKind::Network, "ingress".to_owned(), ingress.map(object::Kind::Network));
    }
    for Secret { id, spec, .. } in import.secrets {
        let spec = spec.unwrap_or_default();
        let name = spec.annotations.clone().unwrap_or_default().name;
        let valid = validate::secret(&draft.state, spec);
        let secret = |spec| object::Kind::Secret(Secret { id, spec: Some(spec), meta: None });
        draft.add_valid(ObjectKind::Secret, name, valid.map(secret));
    }
    for Config { id, spec, .. } in import.configs {
        let spec = spec.unwrap_or_default();
        let name = spec.annotations.clone().unwrap_or_default().name;
        let valid = validate::config(&draft.state, spec);
        let config = |spec| object::Kind::Config(Config { id, spec: Some(spec), meta: None });
        draft.add_valid(ObjectKind::Config, name, valid.map(config));
    }
    for Service { id, spec, endpoint, volume_nodes, .. } in import.services {
        let spec = spec.unwrap_or_default();
        let name = spec.annotations().name.clone();
        let valid = validate::service(&draft.state, spec, None);
        let service = |spec: validate::Valid<ServiceSpec>| {
            object::Kind::from(Service { endpoint, volume_nodes, ..spec.into_service(ServiceId::new(&id), "") })
        };
        draft.add_valid(ObjectKind::Service, name, valid.map(service));
    }
    let Draft { objects, refused, .. } = draft;
    Ok(Imported { cluster: settings, root, objects, refused })
}

/// A node of the former swarm. It is a worker until it joins, so that it is not counted as a manager before that.
fn expected(node: Node) -> object::Kind {
    let spec = NodeSpec { role: Role::Worker.into(), ..node.spec().clone() };
    let address = node.status().address.clone();
    let status =
        NodeStatus { state: NodeState::Down.into(), message: EXPECTED.to_owned(), address, ..NodeStatus::default() };
    object::Kind::Node(Node { spec: Some(spec), status: Some(status), expected: true, ..node })
}

/// The objects so far, and the state that has them.
struct Draft {
    state: State,
    objects: Vec<Action>,
    refused: Vec<Refused>,
}

impl Draft {
    fn add_valid(&mut self, kind: ObjectKind, name: String, valid: Result<object::Kind, validate::Error>) {
        match valid {
            Ok(object) => self.add(kind, object),
            Err(error) => self.refused.push(Refused { kind, name, reason: error.to_string() }),
        }
    }

    fn add(&mut self, kind: ObjectKind, object: object::Kind) {
        let name = name_of(&object);
        let action = put(object);
        let command = Command { actions: vec![action.clone()], ..Command::default() };
        // Index 1 has the cluster and the first node.
        let index = self.objects.len() as u64;
        match self.state.apply(index, &command).0.refusal {
            None => self.objects.push(action),
            Some(refusal) => self.refused.push(Refused { kind, name, reason: refusal.message }),
        }
    }
}

fn name_of(object: &object::Kind) -> String {
    match object {
        object::Kind::Node(node) => node.description().hostname.clone(),
        object::Kind::Network(network) => network.name().to_owned(),
        object::Kind::Service(service) => service.name().to_owned(),
        object::Kind::Secret(secret) => secret.name().to_owned(),
        object::Kind::Config(config) => config.name().to_owned(),
        object::Kind::Cluster(cluster) => cluster.id.clone(),
        object::Kind::Task(task) => task.id.clone(),
        object::Kind::Stack(record) => record.id.clone(),
        object::Kind::StackRevision(record) => record.id.clone(),
        object::Kind::Volume(record) => record.id.clone(),
        object::Kind::ImageName(record) => record.id.clone(),
        object::Kind::Routing(record) => record.id.clone(),
        object::Kind::HostCertificate(record) => record.id.clone(),
        object::Kind::AccessToken(record) => record.id.clone(),
        object::Kind::StackGrants(record) => record.id.clone(),
        object::Kind::AuditEntry(record) => record.id.clone(),
        object::Kind::NotificationTarget(record) => record.id.clone(),
        object::Kind::StackSource(record) => record.id.clone(),
        object::Kind::NodeFacts(record) => record.id.clone(),
        object::Kind::ServiceFailures(record) => record.id.clone(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use skep_proto::id::NodeId;

    use super::*;

    fn service(id: &str, name: &str, task: Value) -> Value {
        let container = json!({ "ContainerSpec": { "Image": "web:1" } });
        let mut task_template = container.as_object().unwrap().clone();
        task_template.extend(task.as_object().unwrap().clone());
        json!({ "ID": id, "Spec": { "Name": name, "TaskTemplate": task_template } })
    }

    fn body(root: &RootCa) -> Value {
        let stored = root.to_stored();
        let secret =
            |id: &str| json!([{ "SecretID": id, "SecretName": "password", "File": { "Name": "x", "Mode": 292 } }]);
        let with_secret = |id: &str| json!({ "ContainerSpec": { "Image": "web:1", "Secrets": secret(id) } });
        let mut web = service("s1", "web", with_secret("p1"));
        web["Ports"] =
            json!([{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 30_005, "PublishMode": "ingress" }]);
        web["Spec"]["EndpointSpec"] = json!({ "Ports": [{ "Protocol": "tcp", "TargetPort": 80 }] });
        web["VolumeNodes"] = json!({ "1/data": "n2" });
        json!({
            "NodeID": "n1",
            "Swarm": {
                "ID": "c1", "Spec": { "CAConfig": { "NodeCertExpiry": 7_776_000_000_000_000_u64 } },
                "RootCA": { "Certificate": stored.certificate_pem, "Key": stored.key_pem },
                "JoinTokens": { "Worker": "worker token", "Manager": "manager token" },
            },
            "Nodes": [
                { "ID": "n1", "Hostname": "a", "Spec": { "Role": "manager", "Availability": "active", "Labels": { "zone": "x" } } },
                { "ID": "n2", "Hostname": "b", "Spec": { "Role": "manager", "Availability": "drain" } },
            ],
            "Networks": [{ "ID": "net", "Spec": {
                "Name": "back", "Driver": "overlay", "Scope": "swarm", "IPAM": { "Config": [{ "Subnet": "10.0.7.0/24" }] },
            } }],
            "Secrets": [{ "ID": "p1", "Spec": { "Name": "password", "Data": "c2VjcmV0" } }],
            "Services": [
                web,
                service("s2", "plugin", json!({ "Runtime": "plugin" })),
                service("s3", "lost", with_secret("p2")),
                service("s4", "web", json!({})),
            ],
        })
    }

    #[test]
    fn objects_keep_their_ids_and_unsupported_ones_are_named() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let import = skep_api::swarm::import::read(body(&root)).unwrap();
        let imported = plan(import, NodeDescription::default(), "192.0.2.1:2377", &mut skep_proto::id::new).unwrap();
        let refused: Vec<&str> = imported.refused.iter().map(|refused| refused.name.as_str()).collect();
        assert_eq!(refused, ["plugin", "lost", "web"], "{:?}", imported.refused);
        assert!(imported.refused[1].reason.contains("not found"), "{:?}", imported.refused);

        let mut state = State::default();
        let reply = state.apply(1, &Command { actions: imported.objects, ..Command::default() }).0;
        assert_eq!(reply.refusal, None);
        let cluster = state.cluster().unwrap();
        assert_eq!((cluster.id.as_str(), cluster.join_tokens.clone().unwrap().worker.as_str()), ("c1", "worker token"));
        let (own, other) = (state.node(NodeId::new("n1")).unwrap(), state.node(NodeId::new("n2")).unwrap());
        assert_eq!((own.spec().annotations().labels["zone"].as_str(), own.expected), ("x", false));
        // The other node counts as a manager only after it has joined.
        assert_eq!(
            (other.spec().role(), other.spec().availability(), other.expected),
            (Role::Worker, Availability::Drain, true)
        );
        assert_eq!(state.network(NetworkId::new("net")).unwrap().subnet, "10.0.7.0/24");
        assert!(state.ingress().is_some());
        let web = state.service(ServiceId::new("s1")).unwrap();
        assert_eq!((web.endpoint().ports[0].published_port, web.volume_nodes["1/data"].as_str()), (30_005, "n2"));
    }

    #[test]
    fn errors_contain_no_secrets() {
        let root = RootCa::create(SystemTime::now()).unwrap();
        let mut body = body(&root);
        body["Secrets"][0]["Spec"]["Driver"] = json!({ "Name": "vault" });
        let import = skep_api::swarm::import::read(body.clone()).unwrap();
        assert_eq!((import.refused[0].name.as_str(), import.refused.len()), ("password", 2));
        assert!(!format!("{import:?}").contains("PRIVATE"));
        body["Swarm"]["RootCA"]["Key"] = json!(7);
        assert_eq!(
            skep_api::swarm::import::read(body).err().map(|error| error.to_string()).as_deref(),
            Some("the request's body has a field with a wrong type")
        );
    }
}
