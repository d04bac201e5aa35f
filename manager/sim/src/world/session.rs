//! What a daemon and the managers tell each other. Models `worker/src/session.rs`.

use std::collections::VecDeque;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use skep_lifecycle::Desired;
use skep_plan::assignment;
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    AssignmentKind, DiskFault, DiskState, ImageAnswer, LimitFault, NodeFacts, NodeFault, PortAnswer, RelayRequest,
    TaskAssignment, TaskStatusReport, node_fault,
};
use skep_state::State;

use super::container::TaskRunner;
use super::routers::Routers;
use super::{NodeMachine, TaskProcess, Workload, floating, moves, tunnel};
use crate::managers::{Managers, Proposer};

#[derive(Default)]
pub(super) struct Session {
    /// See [`crate::managers::Log::losses`].
    losses: u64,
    /// The log index of the last assignments that the managers have sent.
    sent_generation: u64,
    /// The assignments that are on their way, the oldest first.
    deliveries: VecDeque<Delivery>,
    /// The log index of the assignments that the daemon has applied.
    generation: u64,
    /// Whether a container was being removed then. After a restore, its task may be assigned again.
    had_removals: bool,
    /// `None`: nothing was sent yet.
    sent_facts: Option<NodeFacts>,
    /// The report that is on its way. It also carries the heartbeat.
    report: Option<Report>,
    /// The last generation whose acknowledgement the leader has recorded.
    acknowledged: u64,
}

struct Delivery {
    arrival: UnixTime,
    generation: u64,
    state: State,
}

struct Report {
    arrival: UnixTime,
    batch: RelayRequest,
    is_first: bool,
    generation: u64,
    /// The processes that ran when it was sent.
    pids: Vec<usize>,
}

impl Session {
    pub(super) fn timers(&self) -> impl Iterator<Item = UnixTime> {
        let delivery = self.deliveries.front().map(|delivery| delivery.arrival);
        delivery.into_iter().chain(self.report.as_ref().map(|report| report.arrival))
    }

    /// The newest state whose assignments have arrived since the last call.
    fn take_arrived(&mut self, now: UnixTime) -> Option<State> {
        let arrived = std::iter::from_fn(|| self.deliveries.pop_front_if(|delivery| delivery.arrival <= now));
        let Delivery { generation, state, .. } = arrived.last()?;
        self.generation = generation;
        Some(state)
    }
}

/// Opens or closes the session, and applies the assignments that have arrived. `request_time`: see [`Balancer::apply`].
///
/// [`Balancer::apply`]: super::balancer::Balancer::apply
pub(super) fn receive(machine: &mut NodeMachine, managers: &mut Managers, request_time: Duration, now: UnixTime) {
    let node_id = NodeId::new(&machine.name);
    if !machine.is_connected() {
        (machine.session, machine.connected_since) = (None, None);
        return managers.leader.record_silence(node_id, machine.port_answer(), now);
    }
    machine.connected_since.get_or_insert(now);
    let log = &managers.log;
    machine.session.take_if(|session| session.losses != log.losses);
    let session = machine.session.get_or_insert_with(|| Session { losses: log.losses, ..Session::default() });
    match session.report {
        None => managers.leader.record_heartbeat(node_id, now),
        Some(_) => managers.leader.record_silence(node_id, PortAnswer::Accepted, now),
    }
    if std::mem::replace(&mut session.sent_generation, log.index) != log.index {
        let arrival = now + machine.latency;
        session.deliveries.push_back(Delivery { arrival, generation: log.index, state: log.state.clone() });
    }
    match session.take_arrived(now) {
        Some(state) => machine.balancer.apply(state, request_time, now),
        None if session.had_removals => {}
        None => return,
    }
    session.had_removals =
        machine.containers.values().any(|container| container.lifecycle.goal.desired == Desired::Gone);
    apply_assignments(machine, now);
}

fn apply_assignments(machine: &mut NodeMachine, now: UnixTime) {
    (machine.is_confirmed, machine.has_just_booted) = (true, false);
    let assignments = assignment::for_node(&machine.balancer.applied, NodeId::new(&machine.name));
    for assignment in assignments.values() {
        match &assignment.kind {
            Some(Kind::Node(node)) => machine.assignment.clone_from(node),
            Some(Kind::Task(task)) => assign(machine, task, now),
            _ => {}
        }
    }
    for (id, container) in &mut machine.containers {
        if !assignments.contains_key(&(AssignmentKind::Task, id.clone())) {
            container.set_desired(Desired::Gone);
        }
    }
    moves::apply_orders(machine);
    tunnel::configure(machine);
}

fn assign(machine: &mut NodeMachine, assignment: &TaskAssignment, now: UnixTime) {
    let Some(task) = &assignment.task else { return };
    let workload = || Workload::new(task, assignment);
    let container = machine.containers.entry(task.id.clone()).or_insert_with(|| TaskRunner::new(workload(), now));
    if container.workload.task.networks != task.networks {
        container.workload = Rc::new(workload());
    }
    container.set_desired(Desired::from_state(task.desired_state()));
}

/// Sends what has changed, one batch at a time. Acknowledges the assignments when the managers have stored all of it.
pub(super) fn report(
    machine: &mut NodeMachine,
    processes: &mut [TaskProcess],
    routers: &Routers,
    managers: &mut Managers,
    now: UnixTime,
) {
    deliver_report(machine, processes, managers, now);
    let can_send = machine.session.as_ref().is_some_and(|session| session.report.is_none() && session.generation != 0);
    if can_send && !managers.log.has_proposal_of(&Proposer::Node(machine.name.clone())) {
        let facts = facts(machine, processes, routers, now);
        send_report(machine, facts, processes, now);
        deliver_report(machine, processes, managers, now);
    }
}

/// Sends nothing if the managers know everything.
fn send_report(machine: &mut NodeMachine, facts: NodeFacts, processes: &[TaskProcess], now: UnixTime) {
    let pids: Vec<usize> = machine.pids().filter(|pid| !processes[*pid].is_reported).collect();
    let Some(session) = &mut machine.session else { return };
    let (mut batch, is_first) = (RelayRequest::default(), session.sent_facts.is_none());
    if session.sent_facts.as_ref() != Some(&facts) {
        batch.facts.push(session.sent_facts.insert(facts).clone());
    }
    for (id, container) in &mut machine.containers {
        if (std::mem::take(&mut container.has_news) || is_first) && container.lifecycle.goal.desired != Desired::Gone {
            let mut status = container.status(now);
            status.at_ns = machine.clock.wall(UnixTime::from_ns(status.at_ns)).as_ns();
            let (node_id, task_id, status) = (machine.name.clone(), id.clone(), Some(status));
            batch.reports.push(TaskStatusReport { node_id, task_id, status, ..TaskStatusReport::default() });
        }
    }
    if batch != RelayRequest::default() || session.acknowledged != session.generation || !pids.is_empty() {
        let (arrival, generation) = (now + machine.latency, session.generation);
        session.report = Some(Report { arrival, batch, is_first, generation, pids });
    }
}

fn deliver_report(machine: &mut NodeMachine, processes: &mut [TaskProcess], managers: &mut Managers, now: UnixTime) {
    let Some(session) = &mut machine.session else { return };
    let Some(mut report) = session.report.take_if(|report| report.arrival <= now) else { return };
    let (node_id, proposer) = (NodeId::new(&machine.name), Proposer::Node(machine.name.clone()));
    managers.leader.record_heartbeat(node_id, now);
    if report.is_first {
        report.batch.registrations.extend(managers.registration(&machine.name, now));
    }
    managers.receive(proposer.clone(), report.batch, now);
    if !managers.log.has_proposal_of(&proposer) {
        managers.leader.record_acknowledgement(node_id, report.generation, now);
        session.acknowledged = report.generation;
        report.pids.into_iter().for_each(|pid| processes[pid].is_reported = true);
    }
}

fn facts(machine: &mut NodeMachine, processes: &[TaskProcess], routers: &Routers, now: UnixTime) -> NodeFacts {
    let disk_state = if machine.disk.has_failed { DiskState::Failed } else { DiskState::Full };
    let of_disk = node_fault::Kind::Disk(DiskFault { state: disk_state.into(), ..DiskFault::default() });
    let leaked = machine.pids().map(|pid| &processes[pid]).filter(|process| process.has_leaked(now));
    let kills = leaked.map(|process| {
        node_fault::Kind::Limit(LimitFault { task_id: process.task().id.clone(), ..LimitFault::default() })
    });
    let (replays, failing_routes) = routers.facts(&machine.name, now);
    let requests = failing_routes.into_iter().map(node_fault::Kind::Requests);
    let faults = (!machine.disk.is_writable()).then_some(of_disk).into_iter().chain(kills).chain(requests);
    let runs = |id: &&String| processes.iter().any(|process| process.runs() && process.task().id == **id);
    NodeFacts {
        id: machine.name.clone(),
        volumes: Some(machine.disk.inventory()),
        moves: moves::facts(machine),
        standby: super::standby::facts(machine, now),
        faults: faults.map(|kind| NodeFault { since_ns: 0, kind: Some(kind) }).collect(),
        busy_task_ids: machine.balancer.busy_tasks(now).filter(runs).cloned().collect(),
        replays,
        floating: floating::report(machine),
        blocked_node_ids: machine.tunnel.blocked_nodes(),
        images: answer_image_requests(machine, now),
        ..NodeFacts::default()
    }
}

fn answer_image_requests(machine: &mut NodeMachine, now: UnixTime) -> Vec<ImageAnswer> {
    let answers = machine.assignment.image_requests.iter().filter_map(|request| {
        let Poll::Ready(result) = machine.disk.fetch(&request.images.first()?.image, now) else { return None };
        let error = result.err().map(|error| error.to_string()).unwrap_or_default();
        Some(ImageAnswer { request_id: request.id.clone(), error })
    });
    answers.collect()
}
