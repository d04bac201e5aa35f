//! Measures the cost of one restarted task of a large service: the bytes that each node is sent, and the planning of
//! the leader. The managers' code is the real one (planner, state, assignments); nodes are sessions without a socket
//! whose tasks do what they are told. Run with `cargo run --release -p skep-plan --example restart`; the numbers of
//! restarts, nodes and endpoints may follow.
#![allow(clippy::print_stdout, clippy::unwrap_used, missing_docs)]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use prost::Message as _;
use skep_plan::assignment::{Delta, NodeAssignments, encoded_network};
use skep_plan::{Heartbeat, Inputs, LeaderTime, Planner};
use skep_proto::id;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;
use skep_state::State;

/// The default parameters of the measurement.
const RESTARTS: usize = 50;
const ENDPOINTS: u64 = 10_000;
const SECOND: i64 = 1_000_000_000;
/// Length prefix and flag of a gRPC message.
const FRAME: usize = 5;

struct Cluster {
    endpoints: u64,
    state: State,
    index: u64,
    now: i64,
    planner: Planner,
    inputs: Inputs,
    /// The duration of each round, for the leader's incremental planner and for a new planner.
    planned: Vec<(Duration, Duration)>,
}

struct Session {
    part: NodeAssignments,
    bytes: usize,
}

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations::named(name))
}

fn network(name: &str, vni: u32, subnet: &str, ingress: bool) -> Network {
    let spec = NetworkSpec { annotations: annotations(name), ingress, ..NetworkSpec::default() };
    Network { id: id::new(), spec: Some(spec), vni, subnet: subnet.to_owned(), ..Network::default() }
}

impl Cluster {
    fn new(nodes: usize, endpoints: u64, published: bool) -> Self {
        let mut cluster = Self {
            endpoints,
            state: State::default(),
            index: 0,
            now: 1_000_000 * SECOND,
            planner: Planner::default(),
            inputs: Inputs::default(),
            planned: Vec::new(),
        };
        let backend = network("backend", 4097, "10.64.0.0/12", false);
        let attachment = NetworkAttachmentConfig { target: backend.id.clone(), ..NetworkAttachmentConfig::default() };
        let container = ContainerSpec { image: "shop/web:1.4".to_owned(), ..ContainerSpec::default() };
        let task = TaskSpec { container: Some(container), networks: vec![attachment], ..TaskSpec::default() };
        let port = PortConfig { target_port: 80, published_port: 8080, ..PortConfig::default() };
        let ports = if published { vec![port] } else { Vec::new() };
        let spec = ServiceSpec {
            annotations: annotations("shop_web"),
            task: Some(task),
            mode: Some(service_spec::Mode::Replicated(Replicated { replicas: endpoints })),
            endpoint: Some(EndpointSpec { ports, ..EndpointSpec::default() }),
            ..ServiceSpec::default()
        };
        let node = |n: usize| Node {
            id: id::new(),
            status: Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() }),
            description: Some(NodeDescription {
                data_path_address: format!("192.168.{}.{}", n / 250, n % 250 + 1),
                ..NodeDescription::default()
            }),
            ..Node::default()
        };
        let mut actions = vec![
            Action::put(skep_proto::v1::Cluster { id: id::new(), ..Default::default() }),
            Action::put(network("ingress", 4096, "10.0.0.0/12", true)),
            Action::put(backend),
        ];
        actions.extend((0..nodes).map(|n| Action::put(node(n))));
        cluster.apply(actions);
        cluster.apply(vec![Action::put(Service { id: id::new(), spec: Some(spec), ..Service::default() })]);
        while !cluster.is_whole() {
            while cluster.plan() {}
            cluster.work();
        }
        while cluster.plan() {}
        cluster
    }

    fn is_whole(&self) -> bool {
        self.state.tasks().filter(|t| t.is_ready()).count() as u64 == self.endpoints
    }

    fn apply(&mut self, actions: Vec<Action>) {
        self.index += 1;
        let command = Command { at_ns: self.now, actions, best_effort: true, ..Command::default() };
        let (reply, _) = self.state.apply(self.index, &command);
        assert_eq!(reply.left_out, []);
    }

    /// One round of the leader. Each node has sent a heartbeat and applied the latest state.
    fn plan(&mut self) -> bool {
        let now = LeaderTime(skep_proto::time::duration(self.now));
        let heartbeat = Heartbeat { at: now, acknowledged: self.index, left: false };
        let heartbeats = self.state.nodes().map(|node| (node.id().to_owned(), heartbeat)).collect();
        self.inputs = Inputs { heartbeats, now, ..Inputs::default() };
        let begun = Instant::now();
        let plan = self.planner.plan(&self.state, UnixTime::from_ns(self.now), &self.inputs, &mut || id::new().into());
        let took = begun.elapsed();
        let begun = Instant::now();
        let fresh = skep_plan::plan(&self.state, UnixTime::from_ns(self.now), &self.inputs, &mut || id::new().into());
        self.planned.push((took, begun.elapsed()));
        assert_eq!(fresh.actions.len(), plan.actions.len());
        let decided = !plan.actions.is_empty();
        if decided {
            self.apply(plan.actions);
        }
        decided
    }

    /// Advances each assigned task by one state.
    fn work(&mut self) -> bool {
        use TaskState::{Accepted, Assigned, Preparing, Running, Starting};
        let on_their_way = self.state.tasks().filter(|t| (Assigned..Running).contains(&t.observed()));
        let reports = on_their_way.map(|task| {
            let next = match task.observed() {
                Assigned => Accepted,
                Accepted => Preparing,
                Preparing => Starting,
                _ => Running,
            };
            report(task, next, self.now)
        });
        let reports: Vec<Action> = reports.collect();
        let any = !reports.is_empty();
        if any {
            self.apply(reports);
        }
        any
    }
}

fn report(task: &Task, state: TaskState, now: i64) -> Action {
    let status = TaskStatus { at_ns: now, state: state.into(), ..TaskStatus::default() };
    let (id, reporter_node_id) = (task.id.clone(), task.node_id.clone());
    Action::new(TaskChange { id, status: Some(status), reporter_node_id, ..Default::default() })
}

/// Sends every node what has changed. Returns how long the manager took for all of them.
fn tell(cluster: &Cluster, last: &mut State, sessions: &mut BTreeMap<String, Session>) -> Duration {
    let begun = Instant::now();
    let state = &cluster.state;
    let step = Delta::between(last, state);
    for session in sessions.values_mut() {
        if let Some(change) = session.part.update(state, &step, |id, scope| encoded_network(state, id, scope)) {
            let change = AssignmentChange { generation: cluster.index, ..change };
            let message = SessionMessage { kind: Some(session_message::Kind::Assignment(change)) };
            session.bytes += message.encode_to_vec().len() + FRAME;
        }
    }
    *last = state.clone();
    begun.elapsed()
}

fn median<T: Ord + Copy>(values: &mut [T]) -> T {
    values.sort_unstable();
    values[values.len() / 2]
}

fn measure(nodes: usize, endpoints: u64, published: bool, restarts: usize) {
    let mut cluster = Cluster::new(nodes, endpoints, published);
    let mut last = cluster.state.clone();
    let session = |node: &std::sync::Arc<Node>| {
        let mut part = NodeAssignments::new(node.id());
        part.complete(&last, |_, _| Vec::new());
        (node.id.clone(), Session { part, bytes: 0 })
    };
    let mut sessions: BTreeMap<String, Session> = last.nodes().map(session).collect();
    let (mut others, mut own, mut told) = (Vec::new(), Vec::new(), Vec::new());
    cluster.planned.clear();
    for round in 0..restarts {
        let running: Vec<_> = cluster.state.tasks().filter(|t| t.is_ready()).cloned().collect();
        let task = &running[round * 7919 % running.len()];
        cluster.apply(vec![report(task, TaskState::Failed, cluster.now)]);
        let mut took = tell(&cluster, &mut last, &mut sessions);
        let known: Vec<String> = cluster.state.tasks().map(|t| t.id.clone()).collect();
        loop {
            while cluster.plan() {
                took += tell(&cluster, &mut last, &mut sessions);
            }
            if cluster.work() {
                took += tell(&cluster, &mut last, &mut sessions);
            } else if cluster.is_whole() {
                break;
            } else {
                // The delay of the restart policy passes.
                cluster.now += SECOND;
            }
        }
        let successor = cluster.state.tasks().find(|t| known.binary_search(&t.id).is_err()).unwrap();
        for (id, session) in &mut sessions {
            let bytes = std::mem::take(&mut session.bytes);
            if *id == task.node_id || *id == successor.node_id { own.push(bytes) } else { others.push(bytes) }
        }
        told.push(took);
    }
    let (mut remembered, mut fresh): (Vec<_>, Vec<_>) = cluster.planned.iter().copied().unzip();
    let rounds = remembered.len() / restarts;
    let (remembered, most) = (median(&mut remembered), remembered[remembered.len() * 99 / 100]);
    println!(
        "{nodes} nodes{}: each is sent {} bytes (most {}), the task's own nodes {}; {rounds} rounds of planning a restart, each \
         {remembered:.1?} (99 % under {most:.1?}), without memory {:.1?}; messages for all nodes made in {:.1?}",
        if published { ", port published" } else { "" },
        median(&mut others),
        others[others.len() - 1],
        median(&mut own),
        median(&mut fresh),
        median(&mut told),
    );
}

fn main() {
    let given: Vec<usize> = std::env::args().skip(1).map(|number| number.parse().unwrap()).collect();
    let restarts = given.first().copied().unwrap_or(RESTARTS);
    let endpoints = given.get(2).map_or(ENDPOINTS, |endpoints| *endpoints as u64);
    println!("one restarted task of a service with {endpoints} endpoints");
    match given.get(1) {
        Some(nodes) => [false, true].into_iter().for_each(|published| measure(*nodes, endpoints, published, restarts)),
        None => [(100, false), (100, true), (1000, false), (10_000, false)]
            .into_iter()
            .for_each(|(nodes, published)| measure(nodes, endpoints, published, restarts)),
    }
}
