//! Events whose cost must not grow with the cluster. Each is counted with the plans, the changes of the state and the
//! assignments that follow from it. It may read the tasks of its own service, so the cluster grows by other services.

use anyhow::{Context, Result, ensure};
use skep_admission::validate;
use skep_domain::rollout::Rollout;
use skep_domain::round::inputs::Heartbeat;
use skep_proto::id::{NetworkId, NodeFactsId, NodeId, ServiceId, VolumeId};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{self, Action, ServiceSpec, TaskState};

use crate::id;
use crate::swarm::{GIB, GROUP, SERVICE, Swarm, report};

/// The numbers of nodes that are compared.
pub(crate) const SIZES: [u64; 2] = [GROUP, 10 * GROUP];
/// The events that are counted together.
pub(crate) const REPETITIONS: u64 = 20;
/// The events before these. They may build indexes.
const FIRST_EVENTS: u64 = 5;
const OTHER_SERVICE: &ServiceId = ServiceId::new("other");
const VOLUME_OF_SLOT: &str = "{{.Service.Name}}-{{.Task.Slot}}";
const HOUR_NS: i64 = 3_600_000_000_000;

/// Creates the services.
type Setup = fn(&mut Swarm) -> Result<()>;
/// Gets another number each time.
type Event = fn(&mut Swarm, u64) -> Result<()>;

pub(crate) const EVENTS: [(&str, Setup, Event); 35] = [
    ("a task fails", |swarm| swarm.start(|_| {}), fail),
    (
        "a task with preferences fails",
        |swarm| swarm.start(|spec| placement(spec).spread = vec!["node.labels.zone".into()]),
        fail,
    ),
    ("a task with a limit for each node fails", |swarm| swarm.start(|spec| placement(spec).max_replicas = 2), fail),
    ("a task fails while others wait for memory", waiting, fail),
    (
        "a task fails while an update waits for memory",
        |swarm| beside_other(swarm).and_then(|()| block_update(swarm)),
        fail,
    ),
    ("a task fails while most nodes are full", mostly_full, fail_any),
    ("a task fails while global tasks wait for memory", waiting_global, fail),
    ("a task on a small network fails", small_network, fail_any),
    ("a task fails while others wait for addresses", full_network, fail),
    ("a node joins, and gets a global task", |swarm| on_first_group(swarm, global), join),
    ("a node joins while tasks wait", waiting, join),
    ("a node is lost", |swarm| swarm.start(|_| {}), lose),
    ("a node is drained", |swarm| swarm.start(|_| {}), drain),
    ("a step of an update", |swarm| swarm.start(|_| {}).and_then(|()| swarm.update()), step),
    ("a step of a start-first update", |swarm| swarm.start(start_first).and_then(|()| swarm.update()), step),
    ("a step of a global update", |swarm| on_first_group(swarm, global).and_then(|()| swarm.update()), step),
    ("a task of a job completes", job, complete),
    (
        "a task of a global job completes",
        |swarm| on_first_group(swarm, |spec| spec.mode = Some(Mode::GlobalJob(v1::GlobalJob {}))),
        complete,
    ),
    ("a node acknowledges that a published task stops", published, acknowledge),
    ("a task with a volume fails", |swarm| with_volume(swarm, VOLUME_OF_SLOT), fail),
    ("a node reports the volume of a slot", |swarm| with_volume(swarm, VOLUME_OF_SLOT), report_volumes),
    ("a node reports a volume that many nodes have", |swarm| with_volume(swarm, "{{.Service.Name}}"), report_volumes),
    ("a task fails while others wait for their data", stranded, fail),
    ("a task fails while the volumes of others are missing", missing_volumes, fail),
    ("a new service gets a new volume", |swarm| with_volume(swarm, VOLUME_OF_SLOT), add_database),
    ("a new service gets a new volume beside many with volumes", databases, add_database),
    ("a node reports volumes while those of others are missing", missing_volumes, report_volumes),
    ("a task fails while most of its service wait for memory", |swarm| on_first_group(swarm, oversized), fail),
    ("a task fails while others with new volumes wait for memory", waiting_with_volumes, fail),
    ("a node joins while tasks with new volumes wait", waiting_with_volumes, join),
    ("a task fails while the readers of a directory wait", waiting_readers, fail),
    ("a task fails while others with volumes wait to restart", delayed, fail),
    (
        "a task fails while an update with volumes waits for memory",
        |swarm| beside_volumes(swarm, |_| {}).and_then(|()| block_update(swarm)),
        fail,
    ),
    ("a task fails while others take long to stop", stopping, fail),
    ("a task fails while jobs wait for their schedules", scheduled, fail),
];

/// Returns the events to count.
pub(crate) fn prepare(name: &str, nodes: u64) -> Result<impl FnOnce() -> Result<()>> {
    let (_, setup, event) = EVENTS.into_iter().find(|(known, ..)| *known == name).context("no such event")?;
    let mut swarm = Swarm::new(nodes);
    setup(&mut swarm)?;
    (0..FIRST_EVENTS).try_for_each(|number| event(&mut swarm, number))?;
    Ok(move || {
        (FIRST_EVENTS..FIRST_EVENTS + REPETITIONS).try_for_each(|number| event(&mut swarm, number))?;
        std::mem::forget(swarm);
        Ok(())
    })
}

fn placement(spec: &mut ServiceSpec) -> &mut v1::Placement {
    spec.task.get_or_insert_default().placement.get_or_insert_default()
}

fn global(spec: &mut ServiceSpec) {
    spec.mode = Some(Mode::Global(v1::Global {}));
}

/// For a service whose number of running tasks would otherwise grow with the cluster.
fn on_first_group(swarm: &mut Swarm, change: fn(&mut ServiceSpec)) -> Result<()> {
    let limited = |spec: &mut ServiceSpec| {
        change(spec);
        placement(spec).constraints.push("node.labels.group==0".into());
    };
    swarm.start_beside(limited, |_| {})
}

fn start_first(spec: &mut ServiceSpec) {
    spec.update =
        Some(v1::UpdateConfig { parallelism: 1, order: v1::UpdateOrder::StartFirst.into(), ..Default::default() });
}

fn reserve(spec: &mut ServiceSpec, memory_bytes: i64) {
    let resources = spec.task.get_or_insert_default().resources.get_or_insert_default();
    resources.reservations.get_or_insert_default().memory_bytes = memory_bytes;
}

fn beside_other(swarm: &mut Swarm) -> Result<()> {
    swarm.create(OTHER_SERVICE, swarm.nodes, |_| {})?;
    swarm.start(|_| {})
}

/// No node has the memory for a new task of [`OTHER_SERVICE`].
fn block_update(swarm: &mut Swarm) -> Result<()> {
    swarm.change(OTHER_SERVICE, |spec| reserve(spec, 2 * GIB))?;
    let service = swarm.state.service(OTHER_SERVICE).context("no service")?;
    ensure!(Rollout::of(&service) == Rollout::Blocked, "the update is in another state");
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
    swarm.create(SERVICE, GROUP / 20, |spec| reserve(spec, GIB / 8)).map(|()| swarm.settle())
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
    swarm.ensure_pending()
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
    let job = v1::ReplicatedJob { max_concurrent: GROUP, total_completions: 2 * GROUP };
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
    swarm.settle();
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
    report_all(swarm);
    swarm.start(|spec| mount(spec, name))?;
    report_all(swarm);
    swarm.settle();
    let ready: u64 = swarm.state.services().map(|service| swarm.state.task_totals(service.id()).ready).sum();
    ensure!(swarm.state.volumes().filter(|volume| volume.has_data).count() as u64 == ready, "volumes are missing");
    Ok(())
}

/// A tenth of the nodes with volumes are drained.
fn stranded(swarm: &mut Swarm) -> Result<()> {
    with_volume(swarm, VOLUME_OF_SLOT)?;
    let drain = |number| Action::new(v1::NodeChange { id: id(number), drain: true, ..Default::default() });
    swarm.commit((swarm.nodes * 9 / 10..swarm.nodes).map(drain).collect());
    swarm.settle();
    swarm.ensure_pending()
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

/// A tenth of the tasks fit.
fn oversized(spec: &mut ServiceSpec) {
    if let Some(Mode::Replicated(replicated)) = &mut spec.mode {
        replicated.replicas *= 9;
    }
    reserve(spec, GIB);
}

/// Starts a service with one replica for every tenth node.
fn many_services(swarm: &mut Swarm, change: impl Fn(&mut ServiceSpec)) -> Result<()> {
    (0..swarm.nodes / 10).try_for_each(|number| swarm.create(ServiceId::new(&format!("small{number}")), 1, &change))?;
    swarm.start(|_| {})
}

fn databases(swarm: &mut Swarm) -> Result<()> {
    report_all(swarm);
    many_services(swarm, |spec| mount(spec, "{{.Service.Name}}-data"))
}

fn scheduled(swarm: &mut Swarm) -> Result<()> {
    many_services(swarm, |spec| {
        spec.mode = Some(Mode::ReplicatedJob(v1::ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
        spec.annotations.get_or_insert_default().labels.insert("skep.schedule".into(), "0 3 * * *".into());
    })?;
    swarm.state.services().find(|service| service.runs.is_some()).map(drop).context("no job waits")
}

/// Starts [`SERVICE`], and [`OTHER_SERVICE`] with a volume for each slot.
fn beside_volumes(swarm: &mut Swarm, change: impl FnOnce(&mut ServiceSpec)) -> Result<()> {
    report_all(swarm);
    swarm.create(OTHER_SERVICE, swarm.nodes, |spec| {
        mount(spec, VOLUME_OF_SLOT);
        change(spec);
    })?;
    swarm.start(|_| {})?;
    report_all(swarm);
    swarm.settle();
    Ok(())
}

fn waiting_with_volumes(swarm: &mut Swarm) -> Result<()> {
    beside_volumes(swarm, |spec| reserve(spec, 2 * GIB))?;
    swarm.ensure_pending()
}

/// The writer of the directory waits too, so it has no node yet.
fn waiting_readers(swarm: &mut Swarm) -> Result<()> {
    for (id, replicas, read_only) in [(ServiceId::new("writer"), 1, false), (OTHER_SERVICE, 5, true)] {
        swarm.create(id, replicas, |spec| {
            let (r#type, source, target) = (v1::MountType::Bind.into(), "/srv/shop".into(), "/data".into());
            let bind = v1::Mount { r#type, source, target, read_only, create_source: true, ..Default::default() };
            spec.task.get_or_insert_default().container.get_or_insert_default().mounts.push(bind);
            spec.annotations.get_or_insert_default().set_stack("shop");
            reserve(spec, 2 * GIB);
        })?;
    }
    swarm.start(|_| {})?;
    swarm.ensure_pending()
}

/// Each of the tasks holds memory on its node.
fn delayed(swarm: &mut Swarm) -> Result<()> {
    beside_volumes(swarm, |spec| {
        reserve(spec, GIB / 2);
        spec.task.get_or_insert_default().restart.get_or_insert_default().delay_ns = Some(HOUR_NS);
    })?;
    swarm.commit(swarm.state.tasks_of_service(OTHER_SERVICE).map(|task| report(task, TaskState::Failed)).collect());
    swarm.settle();
    swarm.ensure_pending()
}

/// The nodes do not report the end of these tasks.
fn stopping(swarm: &mut Swarm) -> Result<()> {
    beside_other(swarm)?;
    swarm.change(OTHER_SERVICE, |spec| spec.mode = Some(Mode::Replicated(v1::Replicated { replicas: 0 })))?;
    std::mem::take(&mut swarm.reports).pop_front().map(drop).context("no task stops")
}

/// The volumes have grown since the last one.
fn volume_report(swarm: &Swarm, node: u64) -> Action {
    let (id, facts) = (id(node), v1::VolumeFacts { size_bytes: Some(swarm.index), ..Default::default() });
    let present =
        swarm.state.volumes_of_node(NodeId::new(&id)).map(|volume| (volume.name().to_owned(), facts.clone())).collect();
    let meta = swarm.state.record_meta(v1::ObjectKind::NodeFacts, &id);
    Action::put(v1::NodeFacts {
        id,
        meta,
        volumes: Some(v1::NodeVolumes { present, ..Default::default() }),
        ..Default::default()
    })
}

fn report_all(swarm: &mut Swarm) {
    swarm.commit((0..swarm.nodes).map(|node| volume_report(swarm, node)).collect());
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
    swarm.state.deregistered_tasks().next().map(drop).context("no task waits")
}

fn fail(swarm: &mut Swarm, _: u64) -> Result<()> {
    swarm.replacing(|swarm| swarm.end_task(TaskState::Failed))
}

fn fail_any(swarm: &mut Swarm, number: u64) -> Result<()> {
    let task = swarm.state.tasks_of_slot(SERVICE, 1 + number % swarm.ready()).find(|task| task.is_ready());
    let failure = report(task.context("the slot has no task")?, TaskState::Failed);
    swarm.replacing(|swarm| {
        swarm.commit(vec![failure]);
        Ok(())
    })
}

fn complete(swarm: &mut Swarm, _: u64) -> Result<()> {
    swarm.end_task(TaskState::Complete).map(|()| swarm.settle())
}

fn join(swarm: &mut Swarm, number: u64) -> Result<()> {
    swarm.add_nodes(swarm.nodes + number..swarm.nodes + number + 1);
    swarm.settle();
    Ok(())
}

fn lose(swarm: &mut Swarm, _: u64) -> Result<()> {
    let node = swarm.next_task()?.node_id.clone();
    swarm.inputs.heartbeats.insert(node.into(), Heartbeat { left: true, ..Heartbeat::default() });
    swarm.replacing(|_| Ok(()))
}

fn drain(swarm: &mut Swarm, _: u64) -> Result<()> {
    let node = swarm.next_task()?.node_id.clone();
    swarm.commit(vec![Action::new(v1::NodeChange { id: node, drain: true, ..Default::default() })]);
    swarm.replacing(|_| Ok(()))
}

/// One report: an old task has ended, or a new one is prepared or runs.
fn step(swarm: &mut Swarm, _: u64) -> Result<()> {
    let report = swarm.reports.pop_front().context("the update has stopped")?;
    swarm.commit(vec![report]);
    swarm.plan();
    Ok(())
}
