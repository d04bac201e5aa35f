//! The clients of host names, and what routers report about their requests. Models `router/src/tasks/`.

use std::time::Duration;

use skep_lifecycle::Answer;
use skep_plan::assignment::network_items;
use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{RequestFault, Task, TrafficState};

use super::TaskProcess;
use crate::managers::{INGRESS, Log};
use crate::script::Behaviour;

/// How long a router needs for its verdict about a task, and about a service.
const TASK_VERDICT_TIME: Duration = Duration::from_secs(2);
const SERVICE_VERDICT_TIME: Duration = Duration::from_secs(7);
/// The default of `skep.http.drain-timeout`.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Routers {
    /// The only node at which clients arrive. `None`: they arrive at all.
    pub(crate) entry: Option<String>,
    /// How long each request takes.
    pub(super) request_time: Duration,
    /// Since when the database is down that all services with a host name use.
    pub(crate) outage: Option<UnixTime>,
    /// The processes of the ready tasks, as the assignments of this log index have them.
    pub(crate) targets: Vec<(usize, TrafficState)>,
    generation: u64,
    has_routes: bool,
    pub(super) next_tick: UnixTime,
}

impl Routers {
    pub(super) fn follow(&mut self, log: &Log, processes: &[TaskProcess], now: UnixTime) {
        if std::mem::replace(&mut self.generation, log.index) != log.index {
            self.has_routes = log.state.tasks().any(|task| task.http_port.is_some());
            let items = if self.has_routes { network_items(&log.state, NetworkId::new(INGRESS)) } else { Vec::new() };
            let targets = items.into_iter().filter_map(|item| match item.kind? {
                Kind::Endpoint(endpoint) if endpoint.ready && endpoint.http_port.is_some() => Some((
                    processes.iter().rposition(|process| process.task().id == endpoint.task_id)?,
                    endpoint.traffic_state(),
                )),
                _ => None,
            });
            self.targets = targets.collect();
        }
        let is_young = |process: &TaskProcess| now.since(process.started) < Duration::from_secs(20);
        let changes = |process: &TaskProcess| {
            process.runs()
                && is_young(process)
                && (process.workload.is_routed() || process.workload.program == Behaviour::Leaks)
        };
        if now >= self.next_tick && processes.iter().any(changes) {
            self.next_tick = now + Duration::from_secs(1);
        }
    }

    /// How long the requests through the router of a node take. Zero: it has none.
    pub(super) fn request_time_at(&self, node: &str) -> Duration {
        if self.entry.as_ref().is_none_or(|entry| entry == node) { self.request_time } else { Duration::ZERO }
    }

    /// How long open requests delay a stop signal.
    pub(crate) fn drain_time(&self) -> Duration {
        self.request_time.min(DRAIN_TIMEOUT)
    }

    /// Whether the assignments have tasks of a service with a host name.
    pub(super) fn has_routes(&self) -> bool {
        self.has_routes
    }

    /// The running processes of a service that routers know.
    pub(crate) fn targets_of<'a>(
        &'a self,
        service_id: &'a str,
        processes: &'a [TaskProcess],
    ) -> impl Iterator<Item = (&'a TaskProcess, TrafficState)> {
        let targets = self.targets.iter().map(|(pid, traffic_state)| (&processes[*pid], *traffic_state));
        targets.filter(move |(process, _)| process.runs() && process.task().service_id == service_id)
    }

    pub(super) fn answer_of_siblings(&self, task: &Task, processes: &[TaskProcess], now: UnixTime) -> Option<Answer> {
        let regular = self
            .targets_of(&task.service_id, processes)
            .filter(|(process, traffic_state)| *traffic_state == TrafficState::Regular && process.task().id != task.id);
        regular.map(|(process, _)| process.answer(self.outage.is_some(), now)).max_by_key(|answer| answer.quality())
    }

    /// For how long a process has answered clients with errors. `None`: it does not.
    pub(crate) fn failing_for(&self, process: &TaskProcess, now: UnixTime) -> Option<Duration> {
        match process.workload.program {
            Behaviour::Errors | Behaviour::BrokenPage => Some(now.since(process.started)),
            _ => self.outage.map(|since| now.since(since)),
        }
    }

    pub(super) fn faults(&self, node: &str, processes: &[TaskProcess], now: UnixTime) -> Vec<RequestFault> {
        let mut faults = Vec::new();
        for &(pid, traffic_state) in
            self.targets.iter().filter(|_| self.entry.as_ref().is_none_or(|entry| entry == node))
        {
            let Task { id, service_id, .. } = processes[pid].task();
            let Some(time) = self.failing_for(&processes[pid], now).filter(|_| processes[pid].runs()) else { continue };
            let mut siblings = self.targets_of(service_id, processes);
            let is_worse = siblings.any(|(process, traffic_state)| {
                traffic_state == TrafficState::Regular && self.failing_for(process, now).is_none()
            });
            let was_compared = |old: &TaskProcess| {
                old.task().service_id == *service_id
                    && old.workload.program.is_healthy()
                    && old.has_ended_after(processes[pid].started + TASK_VERDICT_TIME)
            };
            let was_worse =
                traffic_state == TrafficState::Canary && self.outage.is_none() && processes.iter().any(was_compared);
            let of_task =
                ((is_worse || was_worse) && time >= TASK_VERDICT_TIME && traffic_state != TrafficState::LastResort)
                    .then(|| id.clone());
            let of_service = (!is_worse && time >= SERVICE_VERDICT_TIME).then(String::new);
            for task_id in of_service.into_iter().chain(of_task) {
                let unnoticed_seconds = if task_id.is_empty() { SERVICE_VERDICT_TIME.as_secs() as u32 } else { 0 };
                let service_id = service_id.clone();
                let fault = RequestFault { service_id, task_id, status: 500, unnoticed_seconds, only_writes: false };
                if !faults.contains(&fault) {
                    faults.push(fault);
                }
            }
        }
        faults
    }
}
