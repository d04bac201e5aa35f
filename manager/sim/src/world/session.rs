//! What a daemon and the managers tell each other. Models `worker/src/session.rs`.

use std::rc::Rc;
use std::task::Poll;

use skep_lifecycle::Desired;
use skep_plan::assignment;
use skep_proto::id::NodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    AssignmentKind, DiskFault, DiskState, ImageAnswer, LimitFault, NodeFacts, NodeFault, RelayRequest, TaskAssignment,
    TaskStatusReport, node_fault,
};

use super::container::TaskRunner;
use super::routers::Routers;
use super::{NodeMachine, TaskProcess, Workload, moves};
use crate::managers::{Managers, Proposer};

#[derive(Default)]
pub(super) struct Session {
    /// See [`crate::managers::Log::losses`].
    losses: u64,
    /// The log index of the assignments.
    generation: u64,
    /// Whether a container was being removed then. After a restore, its task may be assigned again.
    had_removals: bool,
    /// `None`: nothing was sent yet.
    sent_facts: Option<NodeFacts>,
}

/// Opens or closes the session, and applies new assignments.
pub(super) fn receive(machine: &mut NodeMachine, managers: &mut Managers, now: UnixTime) {
    let node_id = NodeId::new(&machine.name);
    if !machine.is_connected() {
        machine.session = None;
        return managers.leader.record_silence(node_id, machine.port_answer(), now);
    }
    managers.leader.record_heartbeat(node_id, now);
    let log = &managers.log;
    machine.session.take_if(|session| session.losses != log.losses);
    let session = machine.session.get_or_insert_with(|| Session { losses: log.losses, ..Session::default() });
    if std::mem::replace(&mut session.generation, log.index) == log.index && !session.had_removals {
        return;
    }
    session.had_removals =
        machine.containers.values().any(|container| container.lifecycle.goal.desired == Desired::Gone);
    let assignments = assignment::for_node(&log.state, node_id);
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
    let proposer = Proposer::Node(machine.name.clone());
    if machine.session.is_none() || managers.log.has_proposal_of(&proposer) {
        return;
    }
    let mut facts = facts(machine, now);
    let leaked = machine.pids().map(|pid| &processes[pid]).filter(|process| process.has_leaked(now));
    let kills = leaked.map(|process| {
        node_fault::Kind::Limit(LimitFault { task_id: process.task().id.clone(), ..LimitFault::default() })
    });
    let requests = routers.faults(&machine.name, processes, now).into_iter().map(node_fault::Kind::Requests);
    facts.faults.extend(kills.chain(requests).map(|kind| NodeFault { since_ns: 0, kind: Some(kind) }));
    let Some(session) = &mut machine.session else { return };
    let (mut batch, is_first) = (RelayRequest::default(), session.sent_facts.is_none());
    if is_first {
        batch.registrations.extend(managers.registration(&machine.name, now));
    }
    if session.sent_facts.as_ref() != Some(&facts) {
        batch.facts.push(session.sent_facts.insert(facts).clone());
    }
    for (id, container) in &mut machine.containers {
        if (std::mem::take(&mut container.has_news) || is_first) && container.lifecycle.goal.desired != Desired::Gone {
            let (node_id, task_id, status) = (machine.name.clone(), id.clone(), Some(container.status(now)));
            batch.reports.push(TaskStatusReport { node_id, task_id, status, ..TaskStatusReport::default() });
        }
    }
    managers.receive(proposer.clone(), batch, now);
    if !managers.log.has_proposal_of(&proposer) {
        managers.leader.record_acknowledgement(NodeId::new(&machine.name), session.generation, now);
        machine.pids().for_each(|pid| processes[pid].is_reported = true);
    }
}

fn facts(machine: &mut NodeMachine, now: UnixTime) -> NodeFacts {
    let full = node_fault::Kind::Disk(DiskFault { state: DiskState::Full.into(), ..DiskFault::default() });
    NodeFacts {
        id: machine.name.clone(),
        volumes: Some(machine.disk.inventory()),
        moves: moves::facts(machine),
        standby: super::standby::facts(machine, now),
        images: answer_image_requests(machine, now),
        faults: Vec::from_iter(machine.disk.is_full.then_some(NodeFault { since_ns: 0, kind: Some(full) })),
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
