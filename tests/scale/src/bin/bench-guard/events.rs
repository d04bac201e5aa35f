//! Events whose cost must not grow with the cluster. Each is counted with the plans, the changes of the state and the assignments that
//! follow from it. Its service grows with the cluster, too.

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_plan::assignment::Delta;
use skep_plan::orchestrate::update::waits_for_nodes;
use skep_plan::{Heartbeat, Inputs, Planner, validate};
use skep_proto::formats::WIRE;
use skep_proto::id::{NetworkId, NodeFactsId, NodeId, ServiceId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{self, Action, ServiceSpec, TaskState};
use skep_state::{State, Value};

use crate::{id, node};

/// The numbers of nodes that are compared.
pub(crate) const SIZES: [u64; 2] = [300, 3000];
/// The events that are counted together.
pub(crate) const REPETITIONS: u64 = 20;
/// The events before these. They may build indexes.
const FIRST_EVENTS: u64 = 5;
const SERVICE: &ServiceId = ServiceId::new("service");
const OTHER_SERVICE: &ServiceId = ServiceId::new("other");
const VOLUME_OF_SLOT: &str = "data-{{.Task.Slot}}";
const GIB: i64 = 1 << 30;

/// Creates the services.
type Setup = fn(&mut Swarm) -> Result<()>;
/// Gets another number each time.
type Event = fn(&mut Swarm, u64) -> Result<()>;

pub(crate) const EVENTS: [(&str, Setup, Event); 25] = [
    ("a task fails", |it| it.start(|_| {}), fail),
    (
        "a task with preferences fails",
        |it| it.start(|spec| placement(spec).spread = vec!["node.labels.zone".into()]),
        fail,
    ),
    ("a task with a limit for each node fails", |it| it.start(|spec| placement(spec).max_replicas = 2), fail),
    ("a task fails while others wait for memory", waiting, fail),
    ("a task fails while an update waits for memory", paused_update, fail),
    ("a task fails while most nodes are full", mostly_full, fail_any),
    ("a task fails while global tasks wait for memory", waiting_global, fail),
    ("a task on a small network fails", small_network, fail_any),
    ("a task fails while others wait for addresses", full_network, fail),
    ("a node joins, and gets a global task", |it| it.start(global), join),
    ("a node joins while tasks wait", waiting, join),
    ("a node is lost", |it| it.start(|_| {}), lose),
    ("a node is drained", |it| it.start(|_| {}), drain),
    ("a step of an update", |it| it.start(|_| {}).and_then(|()| it.update()), step),
    ("a step of a start-first update", |it| it.start(start_first).and_then(|()| it.update()), step),
    ("a step of a global update", |it| it.start(global).and_then(|()| it.update()), step),
    ("a task of a job completes", job, complete),
    (
        "a task of a global job completes",
        |it| it.start(|spec| spec.mode = Some(Mode::GlobalJob(v1::GlobalJob {}))),
        complete,
    ),
    ("a node acknowledges that a published task stops", published, acknowledge),
    ("a task with a volume fails", |it| with_volume(it, VOLUME_OF_SLOT), fail),
    ("a node reports the volume of a slot", |it| with_volume(it, VOLUME_OF_SLOT), report_volumes),
    ("a node reports a volume that each node has", |it| with_volume(it, "data"), report_volumes),
    ("a task fails while others wait for their data", stranded, fail),
    ("a task fails while the volumes of others are missing", missing_volumes, fail),
    ("a new service gets a new volume", |it| with_volume(it, VOLUME_OF_SLOT), add_database),
];

/// A leader, with nodes that do what they are told.
#[derive(Default)]
pub(crate) struct Swarm {
    nodes: u64,
    state: State,
    planner: Planner,
    inputs: Inputs,
    index: u64,
    ids: u64,
    /// What the nodes have not reported yet.
    reports: VecDeque<Action>,
}

/// Returns the events to count.
pub(crate) fn prepare(name: &str, nodes: u64) -> Result<impl FnOnce() -> Result<()>> {
    let (_, setup, event) = EVENTS.into_iter().find(|(known, ..)| *known == name).context("no such event")?;
    let mut swarm = Swarm { nodes, ..Swarm::default() };
    swarm.commit(vec![Action::put(v1::Cluster { id: id(0), wire_version: WIRE, ..Default::default() })]);
    swarm.add_nodes(0..nodes);
    setup(&mut swarm)?;
    (0..FIRST_EVENTS).try_for_each(|number| event(&mut swarm, number))?;
    Ok(move || {
        (FIRST_EVENTS..FIRST_EVENTS + REPETITIONS).try_for_each(|number| event(&mut swarm, number))?;
        std::mem::forget(swarm);
        Ok(())
    })
}

impl Swarm {
    fn now(&self) -> UnixTime {
        UnixTime::EPOCH + Duration::from_micros(self.index)
    }

    fn commit(&mut self, actions: Vec<Action>) {
        self.index += 1;
        let command = v1::Command { at_ns: self.now().as_ns(), actions, best_effort: true, ..Default::default() };
        let before = self.state.clone();
        for change in self.state.apply(self.index, &command).1 {
            if let Some(Value::Task(task)) = change.new
                && task.occupies_node()
                && task.observed() < task.desired_state()
            {
                self.reports.push_back(report(&task, task.desired_state()));
            }
        }
        black_box(Delta::between(&before, &self.state));
    }

    /// Plans until only the nodes have something to do.
    fn plan(&mut self) {
        loop {
            let now = self.now();
            let mut next_id = || {
                self.ids += 1;
                id(self.ids).into()
            };
            match self.planner.plan(&self.state, now, &self.inputs, &mut next_id).actions {
                actions if actions.is_empty() => return,
                actions => self.commit(actions),
            }
        }
    }

    /// Plans and reports until nothing is left to do.
    fn settle(&mut self) {
        self.plan();
        while !self.reports.is_empty() {
            let reports = self.reports.drain(..).collect();
            self.commit(reports);
            self.plan();
        }
    }

    fn add_nodes(&mut self, numbers: std::ops::Range<u64>) {
        let resources = Some(v1::Resources { memory_bytes: GIB, ..Default::default() });
        let description = Some(v1::NodeDescription { resources, ..Default::default() });
        let add = |number| {
            self.inputs.heartbeats.insert(id(number).into(), Heartbeat::default());
            let labels = [("zone".to_owned(), (number % 3).to_string())].into();
            let spec = v1::NodeSpec {
                annotations: Some(v1::Annotations { labels, ..Default::default() }),
                ..Default::default()
            };
            Action::put(v1::Node { spec: Some(spec), description: description.clone(), ..node(number) })
        };
        let actions = numbers.map(add).collect();
        self.commit(actions);
    }

    fn create(&mut self, id: &ServiceId, replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Result<()> {
        let container = Some(v1::ContainerSpec { image: "application".into(), ..Default::default() });
        let restart = Some(v1::RestartPolicy { delay_ns: Some(0), ..Default::default() });
        let mut spec = ServiceSpec {
            annotations: Some(v1::Annotations::named(id.as_str())),
            task: Some(v1::TaskSpec { container, restart, ..Default::default() }),
            mode: Some(Mode::Replicated(v1::Replicated { replicas })),
            ..Default::default()
        };
        change(&mut spec);
        self.commit(vec![Action::put(validate::service(&self.state, spec, None)?.into_service(id, ""))]);
        Ok(())
    }

    /// Starts [`SERVICE`], with more tasks than nodes.
    fn start(&mut self, change: impl FnOnce(&mut ServiceSpec)) -> Result<()> {
        self.create(SERVICE, self.nodes * 11 / 10, change)?;
        self.settle();
        ensure!(self.ready() > 0, "no task runs");
        Ok(())
    }

    fn update(&mut self) -> Result<()> {
        self.change(SERVICE, |spec| spec.task.get_or_insert_default().force_update += 1)
    }

    fn change(&mut self, id: &ServiceId, change: impl FnOnce(&mut ServiceSpec)) -> Result<()> {
        let service = self.state.service(id).context("no service")?;
        let mut spec = service.spec().clone();
        change(&mut spec);
        self.commit(vec![Action::put(validate::service(&self.state, spec, Some(&service))?.update(&service, ""))]);
        self.plan();
        Ok(())
    }

    fn ready(&self) -> u64 {
        self.state.task_totals(SERVICE).ready
    }

    /// Ends a task of a node.
    fn end_task(&mut self, node: u64, state: TaskState) -> Result<()> {
        let task = self
            .state
            .tasks_of_node(NodeId::new(&id(node)))
            .find(|task| task.is_ready() && task.service_id() == SERVICE)
            .cloned();
        self.commit(vec![report(&*task.context("the node has no task")?, state)]);
        Ok(())
    }

    /// Settles after `change`, which has to make the leader replace a task.
    fn replacing(&mut self, change: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let (ready, ids) = (self.ready(), self.ids);
        change(self)?;
        self.settle();
        ensure!(self.ready() == ready && self.ids > ids, "no task was replaced");
        Ok(())
    }
}

fn report(task: &v1::Task, state: TaskState) -> Action {
    let status = Some(v1::TaskStatus { state: state.into(), ..Default::default() });
    Action::new(v1::TaskChange { id: task.id.clone(), status, ..Default::default() })
}

fn placement(spec: &mut ServiceSpec) -> &mut v1::Placement {
    spec.task.get_or_insert_default().placement.get_or_insert_default()
}

fn global(spec: &mut ServiceSpec) {
    spec.mode = Some(Mode::Global(v1::Global {}));
}

fn start_first(spec: &mut ServiceSpec) {
    spec.update =
        Some(v1::UpdateConfig { parallelism: 1, order: v1::UpdateOrder::StartFirst.into(), ..Default::default() });
}

fn reserve(spec: &mut ServiceSpec, memory_bytes: i64) {
    let resources = spec.task.get_or_insert_default().resources.get_or_insert_default();
    resources.reservations.get_or_insert_default().memory_bytes = memory_bytes;
}

fn paused_update(swarm: &mut Swarm) -> Result<()> {
    swarm.create(OTHER_SERVICE, swarm.nodes, |_| {})?;
    swarm.start(|_| {})?;
    swarm.change(OTHER_SERVICE, |spec| {
        reserve(spec, 2 * GIB);
        // This policy has no monitoring period, which would not end here.
        spec.update.get_or_insert_default().set_failure_action(v1::FailureAction::Continue);
    })?;
    let service = swarm.state.service(OTHER_SERVICE).context("no service")?;
    ensure!(waits_for_nodes(service.update_status()), "the update is not paused");
    Ok(())
}

/// The full nodes have fewer tasks than the others.
fn mostly_full(swarm: &mut Swarm) -> Result<()> {
    let free = swarm.nodes / 10;
    for (id, replicas, memory) in
        [(OTHER_SERVICE, swarm.nodes - free, GIB), (ServiceId::new("small"), 2 * free, GIB / 8)]
    {
        swarm.create(id, replicas, |spec| reserve(spec, memory))?;
        swarm.settle();
    }
    swarm.create(SERVICE, free / 2, |spec| reserve(spec, GIB / 8)).map(|()| swarm.settle())
}

fn waiting(swarm: &mut Swarm) -> Result<()> {
    for number in 0..swarm.nodes / 20 {
        swarm.create(ServiceId::new(&id(number)), 11, |spec| reserve(spec, 2 * GIB))?;
    }
    swarm.start(|_| {})
}

fn waiting_global(swarm: &mut Swarm) -> Result<()> {
    swarm.create(OTHER_SERVICE, 0, |spec| {
        global(spec);
        reserve(spec, 2 * GIB);
    })?;
    swarm.start(|_| {})?;
    swarm.state.pending_tasks().next().map(drop).context("no task waits")
}

/// Starts a service on a new network.
fn on_network(swarm: &mut Swarm, subnet: &str, service: &ServiceId, replicas: u64) -> Result<()> {
    let configs = vec![v1::IpamConfig { subnet: subnet.into(), ..Default::default() }];
    let ipam = Some(v1::Ipam { configs, ..Default::default() });
    let spec = v1::NetworkSpec { annotations: Some(v1::Annotations::named("net")), ipam, ..Default::default() };
    swarm.commit(vec![Action::put(validate::network(&swarm.state, spec, NetworkId::new("net"))?)]);
    let attachment = v1::NetworkAttachmentConfig { target: "net".into(), ..Default::default() };
    swarm.create(service, replicas, |spec| spec.task.get_or_insert_default().networks.push(attachment))?;
    swarm.settle();
    Ok(())
}

/// The network has fewer addresses than the cluster has nodes.
fn small_network(swarm: &mut Swarm) -> Result<()> {
    on_network(swarm, "10.9.0.0/24", SERVICE, FIRST_EVENTS + REPETITIONS)
}

fn full_network(swarm: &mut Swarm) -> Result<()> {
    swarm.start(|_| {})?;
    on_network(swarm, "10.9.0.0/28", OTHER_SERVICE, swarm.nodes)?;
    swarm.state.address_queues().next().map(drop).context("no task waits")
}

fn job(swarm: &mut Swarm) -> Result<()> {
    let job = v1::ReplicatedJob { max_concurrent: swarm.nodes, total_completions: 2 * swarm.nodes };
    swarm.start(|spec| spec.mode = Some(Mode::ReplicatedJob(job)))
}

/// A task waits until the last half of the nodes have removed it from their balancers.
fn published(swarm: &mut Swarm) -> Result<()> {
    swarm.commit(vec![Action::put(validate::network(
        &swarm.state,
        validate::default_ingress(),
        NetworkId::new("ingress"),
    )?)]);
    swarm.start(|spec| {
        spec.mode = Some(Mode::Replicated(v1::Replicated { replicas: 1 }));
        spec.endpoint.get_or_insert_default().ports.push(v1::PortConfig { target_port: 80, ..Default::default() });
    })?;
    swarm.update()?;
    let first = swarm.state.node_ids().take(swarm.state.node_count() / 2);
    swarm
        .inputs
        .heartbeats
        .extend(first.map(|id| (id.to_owned(), Heartbeat { acknowledged: swarm.index, ..Heartbeat::default() })));
    Ok(())
}

fn mount(spec: &mut ServiceSpec, volume: &str) {
    let (r#type, source, target) = (v1::MountType::Volume.into(), volume.into(), "/data".into());
    let container = spec.task.get_or_insert_default().container.get_or_insert_default();
    container.mounts.push(v1::Mount { r#type, source, target, ..Default::default() });
}

fn with_volume(swarm: &mut Swarm, name: &str) -> Result<()> {
    let report_all =
        |swarm: &mut Swarm| swarm.commit((0..swarm.nodes).map(|node| volume_report(swarm, node)).collect());
    report_all(swarm);
    swarm.start(|spec| mount(spec, name))?;
    report_all(swarm);
    swarm.settle();
    ensure!(
        swarm.state.volumes().filter(|volume| volume.has_data).count() as u64 == swarm.ready(),
        "volumes are missing"
    );
    Ok(())
}

/// A tenth of the nodes with volumes are drained.
fn stranded(swarm: &mut Swarm) -> Result<()> {
    with_volume(swarm, VOLUME_OF_SLOT)?;
    let drain = |number| Action::new(v1::NodeChange { id: id(number), drain: true, ..Default::default() });
    swarm.commit((swarm.nodes * 9 / 10..swarm.nodes).map(drain).collect());
    swarm.settle();
    swarm.state.pending_tasks().next().map(drop).context("no task waits")
}

/// The drained nodes have lost their volumes.
fn missing_volumes(swarm: &mut Swarm) -> Result<()> {
    stranded(swarm)?;
    let facts =
        (swarm.nodes * 9 / 10..swarm.nodes).filter_map(|node| swarm.state.node_facts(NodeFactsId::new(&id(node))));
    let empty =
        facts.map(|facts| v1::NodeFacts { volumes: Some(v1::NodeVolumes::default()), ..facts.as_ref().clone() });
    swarm.commit(empty.map(Action::put).collect());
    swarm.settle();
    swarm
        .state
        .pending_tasks()
        .find(|task| task.status().error.contains("is missing"))
        .map(drop)
        .context("no task waits")
}

/// The volumes have grown since the last one.
fn volume_report(swarm: &Swarm, node: u64) -> Action {
    let (id, facts) = (id(node), v1::VolumeFacts { size_bytes: Some(swarm.index), ..Default::default() });
    let present =
        swarm.state.volumes_of_node(NodeId::new(&id)).map(|it| (it.name().to_owned(), facts.clone())).collect();
    let meta = swarm.state.record_meta(v1::ObjectKind::NodeFacts, &id);
    Action::put(v1::NodeFacts {
        id,
        meta,
        volumes: Some(v1::NodeVolumes { present, ..Default::default() }),
        ..Default::default()
    })
}

fn report_volumes(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.commit(vec![volume_report(swarm, number)]);
    swarm.settle();
    Ok(())
}

fn add_database(swarm: &mut Swarm, number: u64) -> Result<()> {
    let name = id(number);
    swarm.create(ServiceId::new(&name), 1, |spec| mount(spec, &name))?;
    swarm.settle();
    swarm.state.volume(VolumeId::new(&name)).map(drop).context("the volume has no node")
}

fn acknowledge(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.inputs.heartbeats.insert(id(number).into(), Heartbeat { acknowledged: swarm.index, ..Heartbeat::default() });
    swarm.plan();
    swarm.state.draining_tasks().next().map(drop).context("no task waits")
}

fn fail(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.replacing(|swarm| swarm.end_task(number, TaskState::Failed))
}

fn fail_any(swarm: &mut Swarm, number: u64) -> Result<()> {
    let task = swarm.state.tasks_of_slot(SERVICE, 1 + number % swarm.ready()).find(|task| task.is_ready());
    let failure = report(task.context("the slot has no task")?, TaskState::Failed);
    swarm.replacing(|swarm| {
        swarm.commit(vec![failure]);
        Ok(())
    })
}

fn complete(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.end_task(number, TaskState::Complete).map(|()| swarm.settle())
}

fn join(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.add_nodes(swarm.nodes + number..swarm.nodes + number + 1);
    swarm.settle();
    Ok(())
}

fn lose(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.inputs.heartbeats.insert(id(number).into(), Heartbeat { left: true, ..Heartbeat::default() });
    swarm.replacing(|_| Ok(()))
}

fn drain(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.commit(vec![Action::new(v1::NodeChange { id: id(number), drain: true, ..Default::default() })]);
    swarm.replacing(|_| Ok(()))
}

/// One report: an old task has ended, or a new one runs.
fn step(swarm: &mut Swarm, _: u64) -> Result<()> {
    let report = swarm.reports.pop_front().context("the update has stopped")?;
    swarm.commit(vec![report]);
    swarm.plan();
    Ok(())
}
