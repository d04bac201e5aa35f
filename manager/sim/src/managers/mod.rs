//! The shell around the real decisions of the managers.

mod leader;
mod log;
mod requests;

use skep_admission::validate;
use skep_domain::autoscaling::{self, PeriodMetrics};
use skep_domain::facts;
use skep_health::conditions::{self, Observations, failures};
use skep_plan::reports;
use skep_proto::formats::WIRE;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, Annotations, Cluster, ClusterSpec, Command, Condition, Ipam, IpamConfig, NetworkSpec, Node, NodeChange,
    NodeDescription, NodeSpec, NodeState, NodeStatus, Platform, RelayRequest, Resources,
};
use skep_state::State;

use leader::Leader;
pub use log::Log;
pub(crate) use log::{Commit, Proposer};

use crate::script::MEMORY_BYTES;
use crate::script::{NETWORK, NODE_LABEL};

/// The id of the ingress network.
pub(crate) const INGRESS: &str = "ingress";

/// Why the managers refuse a request. It is only printed.
pub(crate) type Refusal = Box<dyn std::error::Error>;

#[derive(Default)]
pub(crate) struct Managers {
    pub(crate) log: Log,
    pub(crate) leader: Leader,
    pub(crate) ids: Ids,
    backup: Option<State>,
}

#[derive(Clone, Default)]
pub(crate) struct Ids {
    count: u32,
    /// Makes them `t000001`, `t000002` and so on.
    pub(crate) are_ordered: bool,
}

impl Managers {
    /// Adds a node, and returns its name. The first one creates the cluster.
    pub(crate) fn join(&mut self, now: UnixTime) -> Result<String, Refusal> {
        let number = self.log.state.node_count() + 1;
        if number == 1 {
            self.create_cluster(now)?;
        }
        let name = format!("n{number}");
        let description = NodeDescription {
            hostname: name.clone(),
            platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
            resources: Some(Resources { nano_cpus: skep_proto::ONE_CPU, memory_bytes: MEMORY_BYTES }),
            data_path_address: format!("192.0.2.{number}"),
            wire_version: WIRE,
            ..NodeDescription::default()
        };
        let mut spec = NodeSpec::default();
        spec.annotations.get_or_insert_default().labels.insert(NODE_LABEL.into(), "yes".into());
        let node = Node { id: name.clone(), spec: Some(spec), description: Some(description), ..Node::default() };
        self.write(vec![Action::put(node)], now)?;
        Ok(name)
    }

    fn create_cluster(&mut self, now: UnixTime) -> Result<(), Refusal> {
        let spec = Some(ClusterSpec::default());
        let cluster = Cluster { id: "cluster".into(), spec, wire_version: WIRE, ..Cluster::default() };
        self.write(vec![Action::put(cluster)], now)?;
        let configs = vec![IpamConfig { subnet: "10.9.0.0/28".into(), ..IpamConfig::default() }];
        let ipam = Some(Ipam { configs, ..Ipam::default() });
        let small = NetworkSpec { annotations: Some(Annotations::named(NETWORK)), ipam, ..NetworkSpec::default() };
        for (id, spec) in [(INGRESS, validate::default_ingress()), (NETWORK, small)] {
            let network = validate::network(&self.log.state, spec, NetworkId::new(id))?;
            self.write(vec![Action::put(network)], now)?;
        }
        self.elect(now);
        Ok(())
    }

    fn write(&mut self, actions: Vec<Action>, now: UnixTime) -> Result<(), Refusal> {
        let reply = self.log.apply(&Command { at_ns: self.log.wall(now).as_ns(), actions, ..Command::default() });
        reply.refusal.map_or(Ok(()), |refusal| Err(refusal.message.into()))
    }

    /// `compare`: also plans with a new planner.
    pub(crate) fn advance(&mut self, compare: bool, now: UnixTime) {
        self.leader.advance(&mut self.log, &mut self.ids, compare, now);
    }

    pub(crate) fn timers(&self) -> impl Iterator<Item = UnixTime> {
        self.log.next_commit().into_iter().chain([self.leader.next_round])
    }

    pub(crate) fn elect(&mut self, now: UnixTime) {
        self.log.lose_proposals();
        self.leader = Leader::elected(now);
    }

    pub(crate) fn back_up(&mut self) {
        self.backup = Some(self.log.state.clone());
    }

    pub(crate) fn restore(&mut self, now: UnixTime) -> Result<(), Refusal> {
        let backup = self.backup.clone().ok_or("there is no backup")?;
        if backup.node_count() < self.log.state.node_count() {
            // A real node has to join again then. The world has no machines outside of the swarm.
            return Err("the backup lacks a node".into());
        }
        self.log.state = backup;
        self.elect(now);
        let cluster = self.log.state.cluster().ok_or("there is no cluster")?;
        let mut cluster = Cluster { restored: true, ..Cluster::clone(&cluster) };
        cluster.raise_generations(now);
        self.write(skep_domain::volumes::after_restore(&self.log.state), now)?;
        self.write(vec![Action::put(cluster)], now)
    }

    /// What the dispatcher reports when a node opens a session.
    pub(crate) fn registration(&self, name: &str, now: UnixTime) -> Option<NodeChange> {
        let (node, now) = (self.log.state.node(NodeId::new(name))?, self.log.wall(now));
        let was_ready = node.status().state() == NodeState::Ready && !node.status().host_reachable;
        let since_ns = if was_ready { node.status().since_ns } else { now.as_ns() };
        Some(NodeChange {
            id: name.into(),
            description: node.description.clone(),
            status: Some(NodeStatus { state: NodeState::Ready.into(), since_ns, ..NodeStatus::default() }),
            certificate_role: Some(node.certificate_role),
            ..NodeChange::default()
        })
    }

    /// Handles the reports of a node, as `manager/src/nodes/reports.rs` does.
    pub(crate) fn receive(&mut self, node: Proposer, batch: RelayRequest, now: UnixTime) {
        let (state, wall) = (&self.log.state, self.log.wall(now));
        let mut actions: Vec<_> = batch.facts.iter().filter_map(|facts| facts::change(state, facts, wall)).collect();
        actions.extend(failures::record(state, &batch.reports, wall));
        let tasks = batch.reports.iter().map(|report| state.task(report.task_id())).collect();
        actions.extend(reports::changes(state, batch.reports, tasks, batch.registrations));
        self.log.propose(node, actions, now);
    }

    pub(crate) fn autoscale(&mut self, periods: &[PeriodMetrics], now: UnixTime) {
        for service in autoscaling::plan(&self.log.state, periods, now) {
            self.log.propose(Proposer::Autoscaler, vec![Action::put(service)], now);
        }
    }
}

impl Ids {
    /// Like real ids, these are not in the order of their creation by default.
    fn generate(&mut self) -> String {
        self.count += 1;
        if self.are_ordered {
            format!("t{:06}", self.count)
        } else {
            format!("{:08x}", self.count.wrapping_mul(0x9e37_79b1))
        }
    }
}

/// What `skep status` shows.
pub(crate) fn status(state: &State, now: UnixTime) -> Vec<Condition> {
    let listed_nodes = state.nodes().map(|node| (node.id().to_owned(), Node::clone(node))).collect();
    conditions::of_swarm(state, &Observations { now, listed_nodes, ..Observations::default() }).conditions
}
