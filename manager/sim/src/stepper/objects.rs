//! Creates, changes and reads the objects of the state.

use std::sync::Arc;

use skep_admission::validate;
use skep_proto::formats::WIRE;
use skep_proto::id::{NetworkId, NodeFactsId, NodeId, ServiceId};
use skep_proto::time::NS_PER_SECOND;
use skep_proto::v1::{
    Action, Annotations, Cluster, ClusterSpec, Ipam, IpamConfig, NetworkSpec, Node, NodeDescription, NodeFacts,
    NodeSpec, NodeState, NodeStatus, NodeVolumes, Platform, Resources, Service, ServiceSpec, Task,
};

use super::Stepper;

impl Stepper {
    /// A cluster with the nodes `node0`, `node1` and so on. Its tasks get the ids `t000001`, `t000002` and so on.
    pub fn new(nodes: usize) -> Self {
        let mut stepper = Self { now: 1_000_000 * NS_PER_SECOND, ..Self::default() };
        stepper.managers.ids.are_ordered = true;
        let cluster = Cluster {
            id: "cluster".into(),
            spec: Some(ClusterSpec { heartbeat_ns: NS_PER_SECOND, ..ClusterSpec::default() }),
            wire_version: WIRE,
            ..Cluster::default()
        };
        stepper.must(vec![Action::put(cluster)]);
        let ingress =
            validate::network(&stepper.state, validate::default_ingress(), NetworkId::new("ingress-id")).unwrap();
        stepper.must(vec![Action::put(ingress)]);
        for n in 0..nodes {
            stepper.add_node(&format!("node{n}"));
        }
        stepper
    }

    /// Adds a ready node with four CPUs and 8 GiB.
    pub fn add_node(&mut self, id: &str) {
        let node = Node {
            id: id.into(),
            spec: Some(NodeSpec::default()),
            description: Some(NodeDescription {
                hostname: format!("host-{id}"),
                platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
                resources: Some(Resources { nano_cpus: 4_000_000_000, memory_bytes: 8 << 30 }),
                data_path_address: format!("192.0.2.{}", self.world.machines.len() + 1),
                wire_version: WIRE,
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() }),
            ..Node::default()
        };
        // These machines do not list the volumes of their tasks, so their reports are partial.
        let volumes = Some(NodeVolumes { partial: true, ..NodeVolumes::default() });
        let facts = NodeFacts { id: id.into(), volumes, ..NodeFacts::default() };
        self.must(vec![Action::put(node), Action::put(facts)]);
        self.add_machine(id);
    }

    /// The node has not reported its facts yet.
    pub fn remove_facts(&mut self, id: &str) {
        self.must(vec![Action::remove(NodeFactsId::new(id), 0)]);
    }

    /// Creates a service.
    ///
    /// # Errors
    /// The specification is not valid.
    pub fn create(&mut self, id: &str, spec: ServiceSpec) -> Result<(), validate::Error> {
        let spec = validate::service(&self.state, spec, None)?;
        self.must(vec![Action::put(spec.into_service(ServiceId::new(id), ""))]);
        Ok(())
    }

    /// Creates a service, and runs rounds until its tasks run.
    pub fn start(&mut self, id: &str, spec: ServiceSpec) {
        self.create(id, spec).unwrap();
        self.rest(3);
    }

    /// The service with this id.
    pub fn service(&self, id: &str) -> Arc<Service> {
        self.state.service(ServiceId::new(id)).unwrap()
    }

    /// What the managers believe about a node.
    pub fn status(&self, node: &str) -> NodeStatus {
        self.state.node(NodeId::new(node)).unwrap().status.clone().unwrap()
    }

    /// Changes the cluster without validation.
    pub fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = self.state.cluster().unwrap().as_ref().clone();
        change(&mut cluster);
        self.must(vec![Action::put(cluster)]);
    }

    /// The managers choose the subnet if it is empty.
    pub fn create_network(&mut self, id: &str, name: &str, subnet: &str) {
        let ipam =
            Ipam { configs: vec![IpamConfig { subnet: subnet.into(), ..IpamConfig::default() }], ..Ipam::default() };
        let spec =
            NetworkSpec { annotations: Some(Annotations::named(name)), ipam: Some(ipam), ..NetworkSpec::default() };
        let network = validate::network(&self.state, spec, NetworkId::new(id)).unwrap();
        self.must(vec![Action::put(network)]);
    }

    /// Changes a service's spec as the API does. The change has to be valid.
    pub fn update(&mut self, id: &str, change: impl FnOnce(&mut ServiceSpec)) {
        self.try_update(id, change).unwrap();
    }

    /// For random changes, which the API may refuse while a volume is being moved.
    pub fn update_unless_moving(&mut self, id: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let result = self.try_update(id, change);
        assert!(result.is_ok() || self.state.moving_volumes().next().is_some(), "{result:?}");
    }

    fn try_update(&mut self, id: &str, change: impl FnOnce(&mut ServiceSpec)) -> Result<(), validate::Error> {
        let Some(service) = self.state.service(ServiceId::new(id)).filter(|service| !service.removing) else {
            return Ok(());
        };
        let mut spec = service.spec.clone().unwrap();
        change(&mut spec);
        let spec = validate::service(&self.state, spec, Some(&service))?;
        self.must(vec![Action::put(spec.update(&service, ""))]);
        Ok(())
    }

    /// Removes a service, if it exists.
    pub fn remove(&mut self, id: &str) {
        let Some(service) = self.state.service(ServiceId::new(id)).filter(|service| !service.removing) else { return };
        self.must(vec![Action::put(Service { removing: true, ..service.as_ref().clone() })]);
    }

    /// Changes the specification of a node, if it exists.
    pub fn node(&mut self, id: &str, change: impl FnOnce(&mut NodeSpec)) {
        let Some(node) = self.state.node(NodeId::new(id)) else { return };
        let mut next = node.as_ref().clone();
        change(next.spec.as_mut().unwrap());
        self.must(vec![Action::put(next)]);
    }

    /// Sets the version of Skep that a node runs.
    pub fn set_engine_version(&mut self, node: &str, version: &str) {
        let mut changed = self.state.node(NodeId::new(node)).unwrap().as_ref().clone();
        version.clone_into(&mut changed.description.get_or_insert_default().engine_version);
        self.must(vec![Action::put(changed)]);
    }

    /// The tasks of the service with this id.
    pub fn tasks(&self, service: &str) -> Vec<Task> {
        self.state.tasks_of_service(ServiceId::new(service)).map(|task| task.as_ref().clone()).collect()
    }

    /// Without `verified`, so that the results of two calls are equal if the same tasks serve.
    pub fn ready(&self, service: &str) -> Vec<Task> {
        self.tasks(service)
            .into_iter()
            .filter(Task::is_ready)
            .map(|task| Task { health: 0, health_ns: 0, ..task })
            .collect()
    }
}
