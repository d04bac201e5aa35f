//! The clients of host names, and the routers that verify tasks with their requests. Models `router/src/tasks/`, and
//! runs the real [`Verifier`]. All routers with clients see the same, so they share one for each service.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use skep_domain::routing::stack_check;
use skep_lifecycle::Answer;
use skep_plan::assignment::network_items;
use skep_proto::id::NetworkId;
use skep_proto::time::UnixTime;
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{ReplayReport, RequestFault, Task, TrafficState};
use skep_replay::{HttpOutcome, HttpRoute, ReplaySubject, Report, Role, Sample, Verifier};

use super::TaskProcess;
use crate::managers::{INGRESS, Log};
use crate::script::Behaviour;

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// How often clients send requests while something may change, and how often while a comparison runs.
const TICK: Duration = Duration::from_secs(1);
const COMPARISON_TICK: Duration = Duration::from_millis(300);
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
    /// By the id of their service.
    verifiers: BTreeMap<String, Verifier<()>>,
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
            self.configure(log, processes);
        }
        let mut verifiers = std::mem::take(&mut self.verifiers);
        for (service_id, verifier) in &mut verifiers {
            self.serve(service_id, verifier, processes, now);
        }
        self.verifiers = verifiers;
        let is_young = |process: &TaskProcess| now.since(process.started) < Duration::from_secs(20);
        let changes = |process: &TaskProcess| {
            process.runs()
                && is_young(process)
                && (process.workload.is_routed() || process.workload.program == Behaviour::Leaks)
        };
        if self.verifiers.values().flat_map(Verifier::reports).any(|report| report.is_running) {
            self.next_tick = now + COMPARISON_TICK;
        } else if now >= self.next_tick && processes.iter().any(changes) {
            self.next_tick = now + TICK;
        }
    }

    /// As in `worker/src/router/config.rs`.
    fn configure(&mut self, log: &Log, processes: &[TaskProcess]) {
        let mut known = std::mem::take(&mut self.verifiers);
        for service in log.state.routed_services().filter(|service| !service.removing) {
            let mut roles = BTreeMap::new();
            for (pid, traffic_state) in &self.targets {
                let role = match traffic_state {
                    TrafficState::Regular => Role::Regular,
                    TrafficState::Canary => Role::Canary,
                    TrafficState::LastResort => continue,
                };
                let task = processes[*pid].task();
                roles.extend((task.service_id == service.id).then(|| (task.id.clone(), role)));
            }
            let mut verifier = known.remove(&service.id).unwrap_or_default();
            verifier.configure(roles, stack_check::of_service(&log.state, service).map(Into::into));
            self.verifiers.insert(service.id.clone(), verifier);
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

    fn outcome(&self, process: Option<&TaskProcess>, now: UnixTime) -> HttpOutcome {
        match process.filter(|process| process.runs()) {
            Some(process) if self.failing_for(process, now).is_some() => HttpOutcome::Status(500),
            Some(_) => HttpOutcome::Status(200),
            None => HttpOutcome::NoResponse,
        }
    }

    /// Lets clients send their requests, and the verifier its replays.
    fn serve(&self, service_id: &str, verifier: &mut Verifier<()>, processes: &[TaskProcess], now: UnixTime) {
        let (time, route) = (now.since(UnixTime::EPOCH), HttpRoute::new("GET", "/"));
        let targets: Vec<_> = self.targets_of(service_id, processes).collect();
        let rank = |(process, state): &(&TaskProcess, TrafficState)| (*state, verifier.is_ejected(&process.task().id));
        let best = targets.iter().map(rank).min();
        let serving = targets.iter().filter(|target| Some(rank(target)) == best);
        let (failing, working): (Vec<_>, Vec<_>) =
            serving.map(|(process, _)| *process).partition(|process| self.failing_for(process, now).is_some());
        for process in failing {
            for _ in 0..RequestFault::ENOUGH_FAILURES {
                verifier.record_failure(&route, CLIENT, HttpOutcome::Status(500), time);
            }
            verifier.suspect(&process.task().id, &route, time);
        }
        if !working.is_empty() {
            let sample = Sample { request: (), client: CLIENT, is_page: true, is_plain: true, latency: Duration::ZERO };
            verifier.record_success(route, CLIENT, || Some(sample), time);
        }
        verifier.expire(time);
        let process_of = |id: &String| targets.iter().map(|(process, _)| *process).find(|one| one.task().id == *id);
        for replay in verifier.next_replays(time) {
            let reference = replay.reference.as_ref().map(|id| self.outcome(process_of(id), now));
            verifier.record_replay(&replay, self.outcome(process_of(&replay.task), now), reference, time);
        }
    }

    /// What the router of a node reports. Those without clients have no samples, and only confirm the checks of stacks.
    pub(super) fn facts(&self, node: &str, now: UnixTime) -> (Vec<ReplayReport>, Vec<RequestFault>) {
        let has_clients = self.entry.as_ref().is_none_or(|entry| entry == node);
        let (mut reports, mut faults) = (Vec::new(), Vec::new());
        for (service_id, verifier) in &self.verifiers {
            for report in verifier.reports() {
                if has_clients {
                    reports.push(report.to_message(service_id));
                } else if matches!(report.subject, ReplaySubject::Service(_)) {
                    let empty = Report { routes: 0, is_running: false, regression: None, ..report };
                    reports.push(empty.to_message(service_id));
                }
            }
            let failing = verifier.failing_routes(now.since(UnixTime::EPOCH));
            faults.extend(failing.iter().filter(|_| has_clients).map(|route| route.to_message(service_id)));
        }
        (reports, faults)
    }
}
