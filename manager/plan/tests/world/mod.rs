//! A simulated cluster: the state, the planner, and workers that may apply their assignments late or never.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, dead_code, unreachable_pub, missing_docs)]

pub mod random;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_plan::{Heartbeat, Inputs, LeaderTime, Plan, Planner, assignment, plan, validate};
use skep_proto::formats::WIRE;
use skep_proto::id::{NetworkId, NodeId, OwnedTaskId, ServiceId, TaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind as Assigned;
use skep_proto::v1::*;
use skep_state::State;

pub const MS: i64 = 1_000_000;
pub const SECOND: i64 = 1000 * MS;

/// The real state of a worker, which may differ from the managers' view.
#[derive(Debug, Default)]
pub struct Worker {
    pub connected: bool,
    /// The worker's balancers are slow, so it acknowledges no generation.
    pub slow: bool,
    pub last_beat: i64,
    /// The result of a probe of its machine while it sends no heartbeats.
    pub answer: PortAnswer,
    /// The worker has announced that it leaves.
    pub left: bool,
    pub acknowledged: u64,
    /// Tasks whose container exists, with their addresses.
    pub running: BTreeMap<String, Vec<(String, String)>>,
    /// Newest assignment that it has seen.
    pub tasks: BTreeMap<String, Task>,
    /// Names of the images that it got for a task or a request.
    pub images: BTreeSet<String>,
    /// It can store no further image.
    pub no_room_for_images: bool,
}

pub struct World {
    pub state: State,
    pub index: u64,
    pub now: i64,
    pub workers: BTreeMap<String, Worker>,
    /// Images whose tasks fail.
    pub failing_images: BTreeSet<String>,
    /// Images whose tasks run, but accept no connections.
    pub late_images: BTreeSet<String>,
    /// Images whose tasks run until their health check has failed.
    pub unhealthy_images: BTreeSet<String>,
    /// Images that no node can get.
    pub missing_images: BTreeSet<String>,
    /// Images whose transfer for a request does not end.
    pub endless_images: BTreeSet<String>,
    ids: u64,
    planner: Planner,
    /// Heartbeats before this moment were sent to another leader.
    pub elected_ns: i64,
}

pub fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations::named(name))
}

pub fn spec(name: &str, replicas: u64) -> ServiceSpec {
    let container = ContainerSpec { image: "image:1".into(), ..ContainerSpec::default() };
    ServiceSpec {
        annotations: annotations(name),
        task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
        mode: Some(service_spec::Mode::Replicated(Replicated { replicas })),
        ..ServiceSpec::default()
    }
}

pub fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

pub fn labelled(pairs: &[(&str, &str)]) -> Option<Annotations> {
    Some(Annotations { labels: map(pairs), ..Annotations::default() })
}

pub fn task(spec: &mut ServiceSpec) -> &mut TaskSpec {
    spec.task.as_mut().unwrap()
}

pub fn container(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    task(spec).container.as_mut().unwrap()
}

pub fn scale(spec: &mut ServiceSpec, replicas: u64) {
    spec.mode = Some(service_spec::Mode::Replicated(Replicated { replicas }));
}

pub fn attach(spec: &mut ServiceSpec, network: &str) {
    task(spec).networks.push(NetworkAttachmentConfig { target: network.into(), ..NetworkAttachmentConfig::default() });
}

pub fn constrain(spec: &mut ServiceSpec, constraint: &str) {
    task(spec).placement = Some(Placement { constraints: vec![constraint.to_owned()], ..Placement::default() });
}

/// Publishes the container's port 80. `port`: 0 lets the cluster choose.
pub fn published(port: u32, mode: PublishMode) -> Option<EndpointSpec> {
    let port = PortConfig { target_port: 80, published_port: port, mode: mode.into(), ..PortConfig::default() };
    Some(EndpointSpec { ports: vec![port], ..EndpointSpec::default() })
}

/// A volume that is on one node only.
pub fn volume(name: &str) -> Mount {
    Mount { r#type: MountType::Volume.into(), source: name.into(), target: "/data".into(), ..Mount::default() }
}

impl World {
    pub fn new(nodes: usize) -> Self {
        let mut world = Self {
            state: State::default(),
            index: 0,
            now: 1_000_000 * SECOND,
            workers: BTreeMap::new(),
            failing_images: BTreeSet::new(),
            late_images: BTreeSet::new(),
            unhealthy_images: BTreeSet::new(),
            missing_images: BTreeSet::new(),
            endless_images: BTreeSet::new(),
            ids: 0,
            planner: Planner::default(),
            elected_ns: 0,
        };
        let cluster = Cluster {
            id: "cluster".into(),
            spec: Some(ClusterSpec { heartbeat_ns: SECOND, ..ClusterSpec::default() }),
            wire_version: WIRE,
            ..Cluster::default()
        };
        world.must(vec![Action::put(cluster)]);
        let ingress =
            validate::network(&world.state, validate::default_ingress(), NetworkId::new("ingress-id")).unwrap();
        world.must(vec![Action::put(ingress)]);
        for n in 0..nodes {
            world.add_node(&format!("node{n}"));
        }
        world
    }

    pub fn add_node(&mut self, id: &str) {
        let node = Node {
            id: id.into(),
            spec: Some(NodeSpec::default()),
            description: Some(NodeDescription {
                hostname: format!("host-{id}"),
                platform: Some(Platform { architecture: "x86_64".into(), os: "linux".into() }),
                resources: Some(Resources { nano_cpus: 4_000_000_000, memory_bytes: 8 << 30 }),
                data_path_address: format!("192.0.2.{}", self.workers.len() + 1),
                wire_version: WIRE,
                ..NodeDescription::default()
            }),
            status: Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() }),
            ..Node::default()
        };
        // These workers do not list the volumes of their tasks, so their reports are partial.
        let volumes = Some(NodeVolumes { partial: true, ..NodeVolumes::default() });
        let facts = NodeFacts { id: id.into(), volumes, ..NodeFacts::default() };
        self.must(vec![Action::put(node), Action::put(facts)]);
        let worker = Worker { connected: true, last_beat: self.now, answer: PortAnswer::None, ..Worker::default() };
        self.workers.insert(id.into(), worker);
    }

    /// The node has not reported its facts yet.
    pub fn remove_facts(&mut self, id: &str) {
        self.must(vec![Action::remove(skep_proto::id::NodeFactsId::new(id), 0)]);
    }

    /// Applies a change that the state must accept.
    pub fn must(&mut self, actions: Vec<Action>) {
        let reply = self.apply(actions, false);
        assert_eq!(reply.refusal, None);
    }

    pub fn apply(&mut self, actions: Vec<Action>, best_effort: bool) -> CommandReply {
        self.index += 1;
        self.state.apply(self.index, &Command { at_ns: self.now, actions, best_effort, ..Command::default() }).0
    }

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

    pub fn service(&self, id: &str) -> Arc<Service> {
        self.state.service(ServiceId::new(id)).unwrap()
    }

    pub fn status(&self, node: &str) -> NodeStatus {
        self.state.node(NodeId::new(node)).unwrap().status.clone().unwrap()
    }

    pub fn worker(&mut self, node: &str) -> &mut Worker {
        self.workers.get_mut(node).unwrap()
    }

    pub fn change_cluster(&mut self, change: impl FnOnce(&mut Cluster)) {
        let mut cluster = self.state.cluster().unwrap().as_ref().clone();
        change(&mut cluster);
        self.must(vec![Action::put(cluster)]);
    }

    pub fn create_network(&mut self, id: &str, name: &str, subnet: &str) {
        let ipam =
            Ipam { configs: vec![IpamConfig { subnet: subnet.into(), ..IpamConfig::default() }], ..Ipam::default() };
        let spec = NetworkSpec { annotations: annotations(name), ipam: Some(ipam), ..NetworkSpec::default() };
        let network = validate::network(&self.state, spec, NetworkId::new(id)).unwrap();
        self.must(vec![Action::put(network)]);
    }

    /// Changes a service's spec as the API does.
    pub fn update(&mut self, id: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let Some(service) = self.state.service(ServiceId::new(id)).filter(|s| !s.removing) else { return };
        let mut spec = service.spec.clone().unwrap();
        change(&mut spec);
        let spec = validate::service(&self.state, spec, Some(&service)).unwrap();
        self.must(vec![Action::put(spec.update(&service, ""))]);
    }

    pub fn remove(&mut self, id: &str) {
        let Some(service) = self.state.service(ServiceId::new(id)).filter(|s| !s.removing) else { return };
        self.must(vec![Action::put(Service { removing: true, ..service.as_ref().clone() })]);
    }

    pub fn node(&mut self, id: &str, change: impl FnOnce(&mut NodeSpec)) {
        let Some(node) = self.state.node(NodeId::new(id)) else { return };
        let mut next = node.as_ref().clone();
        change(next.spec.as_mut().unwrap());
        self.must(vec![Action::put(next)]);
    }

    /// Sets the version that the managers have agreed on, and that of the program of `node0`.
    pub fn set_wire_versions(&mut self, cluster: u32, node: u32) {
        let cluster = Cluster { wire_version: cluster, ..self.state.cluster().unwrap().as_ref().clone() };
        let mut changed = self.state.node(NodeId::new("node0")).unwrap().as_ref().clone();
        let description = changed.description.get_or_insert_default();
        (description.wire_version, description.engine_version) = (node, "1".to_owned());
        self.must(vec![Action::put(cluster), Action::put(changed)]);
    }

    pub fn inputs(&self) -> Inputs {
        let at = |ns| LeaderTime(skep_proto::time::duration(ns));
        let heartbeat = |w: &Worker| Heartbeat { at: at(w.last_beat), acknowledged: w.acknowledged, left: w.left };
        let heard = self.workers.iter().filter(|(_, w)| w.last_beat >= self.elected_ns);
        let heartbeats = heard.map(|(id, w)| (NodeId::new(id).to_owned(), heartbeat(w))).collect();
        let disconnected = self.state.nodes().filter(|node| node.status().state() == NodeState::Disconnected);
        let disconnected = disconnected.map(|node| (node.id().to_owned(), at(node.meta().updated_ns))).collect();
        let silent = self.workers.iter().filter(|(_, w)| self.now - w.last_beat > 3 * SECOND / 2);
        let answers = silent.map(|(id, w)| (NodeId::new(id).to_owned(), w.answer)).collect();
        Inputs {
            heartbeats,
            answers,
            disconnected,
            elected_at: at(self.elected_ns),
            now: at(self.now),
            ..Inputs::default()
        }
    }

    /// Another leader plans from now on: it remembers nothing.
    pub fn change_leader(&mut self) {
        self.planner = Planner::default();
    }

    /// Plans incrementally. The result must equal that of a new planner.
    pub fn plan(&mut self) -> Plan {
        fn next(ids: &mut u64) -> OwnedTaskId {
            *ids += 1;
            format!("t{ids:06}").into()
        }
        let (now, inputs, mut ids) = (UnixTime::from_ns(self.now), self.inputs(), self.ids);
        let fresh = plan(&self.state, now, &inputs, &mut || next(&mut ids));
        let planned = self.planner.plan(&self.state, now, &inputs, &mut || next(&mut self.ids));
        assert_eq!(planned, fresh, "a new planner comes to other decisions");
        planned
    }

    /// Plans and applies until nothing is left to do at this moment. Everything planned has to be accepted.
    pub fn settle(&mut self) -> Plan {
        // An update or its rollback replaces tasks without a node in turns, too. Each takes two rounds, and needs no
        // report. The first round may create such tasks.
        let mut replaceable = 0;
        for round in 0.. {
            if round <= 1 {
                let services = self.state.pending_tasks().filter_map(|task| self.state.service(task.service_id()));
                let updated = services.filter(|it| it.previous_spec.is_some() || it.update_status.is_some());
                replaceable = updated.count().max(replaceable);
            }
            if round == 8 + 2 * replaceable {
                break;
            }
            let plan = self.plan();
            if plan.actions.is_empty() {
                return plan;
            }
            let before = self.state.clone();
            let reply = self.apply(plan.actions.clone(), true);
            assert_eq!(reply.left_out, [], "the plan does not fit the state that it was made from");
            self.check_stops(&before);
        }
        let plan = self.plan();
        assert!(plan.actions.is_empty(), "no fixpoint: {:#?}", plan.actions);
        plan
    }

    /// A worker's session: takes its assignment, acts, reports, acknowledges.
    pub fn work(&mut self, id: &str, steps: usize) {
        let set = assignment::for_node(&self.state, NodeId::new(id));
        let worker = self.workers.get_mut(id).unwrap();
        if !worker.connected {
            return;
        }
        worker.last_beat = self.now;
        if !worker.slow {
            worker.acknowledged = self.index;
        }
        let mut reports = Vec::new();
        let mut present = BTreeSet::new();
        for assigned in set.values() {
            let Some(Assigned::Task(assigned)) = &assigned.kind else { continue };
            let task = assigned.task.clone().unwrap();
            present.insert(task.id.clone());
            let image = assigned.spec.as_ref().unwrap().container.as_ref().unwrap().image.clone();
            let fails = self.failing_images.contains(&image);
            let lack = match self.missing_images.contains(&image) {
                true => Some(format!("No such image: {image}")),
                false => worker.no_room_for_images.then(|| "the node's disk is full".to_owned()),
            };
            let addresses: Vec<_> = task.networks.iter().map(|n| (n.network_id.clone(), n.address.clone())).collect();
            let (mut state, is_held) = (task.observed(), task.desired_state() == TaskState::Ready);
            if state == TaskState::Running && self.unhealthy_images.contains(&image) {
                state = TaskState::Failed;
            }
            for _ in 0..steps {
                let next = if state.is_terminal() {
                    state
                } else if task.desired_state() > TaskState::Running {
                    TaskState::Shutdown
                } else {
                    match state {
                        TaskState::Assigned => TaskState::Accepted,
                        TaskState::Accepted => TaskState::Preparing,
                        TaskState::Preparing if is_held && lack.is_some() => TaskState::Rejected,
                        TaskState::Preparing if is_held && self.endless_images.contains(&image) => TaskState::Preparing,
                        TaskState::Preparing | TaskState::Ready if is_held => TaskState::Ready,
                        TaskState::Preparing | TaskState::Ready => TaskState::Starting,
                        TaskState::Starting if fails => TaskState::Failed,
                        TaskState::Starting => TaskState::Running,
                        other => other,
                    }
                };
                state = next;
                if state == TaskState::Preparing {
                    worker.images.insert(image.clone());
                }
                if state >= TaskState::Preparing && !is_held {
                    worker.running.insert(task.id.clone(), addresses.clone());
                }
                if state.is_terminal() {
                    worker.running.remove(&task.id);
                }
            }
            let late = self.late_images.contains(&image) || self.unhealthy_images.contains(&image);
            let late = late && state == TaskState::Running;
            if state != task.observed() || (task.status().unready && !late) {
                reports.push(if late {
                    unready(&task.id, id, self.now)
                } else if let (TaskState::Rejected, Some(error)) = (state, lack) {
                    let status =
                        Some(TaskStatus { at_ns: self.now, state: state.into(), error, ..TaskStatus::default() });
                    Action::new(TaskChange { id: task.id.clone(), status, ..TaskChange::default() })
                } else {
                    report(&task.id, id, state, self.now)
                });
            }
        }
        // Tasks that are no longer assigned are removed.
        worker.running.retain(|task, _| present.contains(task));
        if !reports.is_empty() {
            let reply = self.apply(reports, true);
            assert_eq!(reply.left_out, []);
        }
        self.answer_image_requests(id, &set);
    }

    /// A worker gets the images that updates ask it for, and answers in its facts.
    fn answer_image_requests(&mut self, id: &str, set: &assignment::AssignmentSet) {
        let Some(Assigned::Node(node)) = set.values().next().and_then(|assigned| assigned.kind.as_ref()) else {
            return;
        };
        let (worker, mut images) = (self.workers.get_mut(id).unwrap(), Vec::new());
        for request in
            node.image_requests.iter().filter(|request| !self.endless_images.contains(&request.images[0].image))
        {
            let (image, mut answer) = (&request.images[0].image, ImageAnswer::default());
            if self.missing_images.contains(image) {
                answer.error = format!("No such image: {image}");
            } else if worker.no_room_for_images && !worker.images.contains(image) {
                answer.error = "the node's disk is full".into();
            } else {
                worker.images.insert(image.clone());
            }
            images.push(ImageAnswer { request_id: request.id.clone(), ..answer });
        }
        let stored = self.state.node_facts(skep_proto::id::NodeFactsId::new(id)).map(|facts| facts.as_ref().clone());
        let facts = stored.unwrap_or_else(|| NodeFacts { id: id.into(), ..NodeFacts::default() });
        if facts.images != images {
            self.must(vec![Action::put(NodeFacts { images, ..facts })]);
        }
    }

    /// Runs one round of the leader and of all workers.
    pub fn turn(&mut self, ms: i64, steps: usize) {
        self.now += ms * MS;
        self.settle();
        for id in self.workers.keys().cloned().collect::<Vec<_>>() {
            self.work(&id, steps);
            self.check_addresses();
            self.check_volumes();
        }
        self.settle();
    }

    /// Runs rounds until the state is stable for longer than any configured delay.
    pub fn rest(&mut self, turns: usize) {
        for _ in 0..turns {
            self.turn(500, 5);
        }
    }

    pub fn fail(&mut self, task: &str) {
        self.end(task, TaskState::Failed);
    }

    /// The task's program ends by itself.
    pub fn end(&mut self, task: &str, state: TaskState) {
        self.end_as(task, TaskStatus { state: state.into(), ..TaskStatus::default() });
    }

    /// The task's container was lost with its node, which is back already.
    pub fn lose(&mut self, task: &str) {
        self.end_as(task, TaskStatus { state: TaskState::Failed.into(), lost: true, ..TaskStatus::default() });
    }

    fn end_as(&mut self, task: &str, status: TaskStatus) {
        let Some(found) = self.state.task(TaskId::new(task)) else { return };
        let Some(worker) = self.workers.get_mut(&found.node_id).filter(|w| w.connected) else { return };
        worker.running.remove(task);
        let node = found.node_id.clone();
        let status = Some(TaskStatus { at_ns: self.now, ..status });
        let change = TaskChange { id: task.into(), status, reporter_node_id: node, ..TaskChange::default() };
        self.apply(vec![Action::new(change)], true);
    }

    /// Checks that no task was stopped while it could receive traffic: all live balancers had removed it, five seconds
    /// had passed, or its node is down.
    fn check_stops(&self, before: &State) {
        let up = |n: &Node| n.status.as_ref().is_some_and(|s| s.state() == NodeState::Ready);
        for task in self.state.tasks().filter(|t| t.desired_state() > TaskState::Running && !t.networks.is_empty()) {
            let Some(old) = before.task(task.id()).filter(|t| t.desired_state() <= TaskState::Running) else {
                continue;
            };
            let node = self.state.node_of(task);
            if task.observed() != TaskState::Running || !node.is_some_and(|n| up(&n)) {
                continue;
            }
            assert_ne!(old.drain_version, 0, "{} was stopped in the middle of service", task.id);
            let forgotten = self.state.nodes().filter(|n| up(n)).all(|n| {
                // A node without a task on a network sends nothing there. It gets its next task after the removal of
                // this one.
                let sends = |id| before.is_host(id, n.id()) || before.ingress().is_some_and(|it| it.id() == id);
                let mut common =
                    n.attachments.iter().filter(|a| task.networks.iter().any(|t| t.network_id == a.network_id));
                let shares = common.any(|a| sends(a.network_id()));
                !shares || self.workers[&n.id].acknowledged >= old.drain_version
            });
            assert!(forgotten || self.now - old.drain_ns >= 5 * SECOND, "{} was stopped too early", task.id);
        }
    }

    /// No two containers that really exist write to one volume.
    pub fn check_volumes(&self) {
        let mut seen = BTreeMap::new();
        for (node, worker) in &self.workers {
            for id in worker.running.keys() {
                let Some(task) = self.state.task(TaskId::new(id)) else { continue };
                let spec = self.state.spec_of(&task).unwrap();
                for mount in spec.container.iter().flat_map(|c| c.volumes_of_node()) {
                    let volume = (node, task.service_id.clone(), task.slot, mount.source.clone());
                    let other = seen.insert(volume, id);
                    assert_eq!(other, None, "{id} on {node} uses a volume that another task uses");
                }
            }
        }
    }

    /// No address has two containers that really exist.
    pub fn check_addresses(&self) {
        let mut seen = BTreeMap::new();
        for (node, worker) in &self.workers {
            for (task, addresses) in &worker.running {
                for address in addresses {
                    let other = seen.insert(address.clone(), (node, task));
                    assert_eq!(other, None, "address {address:?} doubled by {task} on {node}");
                }
            }
        }
    }

    pub fn tasks(&self, service: &str) -> Vec<Task> {
        self.state.tasks_of_service(ServiceId::new(service)).map(|t| t.as_ref().clone()).collect()
    }

    /// Without their proofs, so that the results of two calls are equal if the same tasks serve.
    pub fn ready(&self, service: &str) -> Vec<Task> {
        self.tasks(service).into_iter().filter(Task::is_ready).map(|task| Task { proven: false, ..task }).collect()
    }
}

pub fn report(task: &str, node: &str, state: TaskState, now: i64) -> Action {
    let status = TaskStatus { at_ns: now, state: state.into(), ..TaskStatus::default() };
    let change =
        TaskChange { id: task.into(), status: Some(status), reporter_node_id: node.into(), ..TaskChange::default() };
    Action::new(change)
}

/// The report of a task whose process runs but accepts no connections.
pub fn unready(task: &str, node: &str, now: i64) -> Action {
    let mut action = report(task, node, TaskState::Running, now);
    if let Some(action::Kind::Task(TaskChange { status: Some(status), .. })) = &mut action.kind {
        status.unready = true;
    }
    action
}
