//! Each lasting fault has a condition, and each condition has a fault.

use std::cell::LazyCell;
use std::fmt::Display;
use std::time::Duration;

use itertools::Itertools as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Condition, ConditionKind as Kind, RequestFault, RestartCondition, Service, Task};

use super::history::{Disturbances, is_fault_free, machine_fault};
use super::view::image_of;
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::managers;
use crate::world::{End, NodeMachine, TaskProcess};

/// What has not changed for this time is lasting.
const LASTING: Duration = Duration::from_secs(15);

pub(super) fn check(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let since = view.now - LASTING;
    let conditions = LazyCell::new(|| managers::status(view.state, view.now));
    let kinds_of = |name: &str| -> Vec<Kind> {
        conditions.iter().filter(|condition| condition.subject().name == name).map(Condition::kind).collect()
    };
    for machine in view.world.machines.values().filter(|machine| machine.last_event < since) {
        let comparison = Comparison { exemption: history.election(since), findings };
        check_machine(machine, &kinds_of(&machine.name), comparison);
    }
    for service in view.services().filter(|service| !service.is_job() && is_steady(service, since, view)) {
        let is_routed = service.spec().task_http_port().is_some() || view.world.processes_of(service).any(is_routed);
        let exemption = history
            .election(since)
            .or_else(|| machine_fault(service, since, view))
            .or_else(|| history.node_update(service, since, view))
            .or((is_routed && history.have_clients_changed(since)).then_some(Exemption::Recent));
        check_service(service, &kinds_of(service.name()), history, view, Comparison { exemption, findings });
    }
}

/// Compares the faults of one subject with its conditions.
struct Comparison<'a> {
    exemption: Option<Exemption>,
    findings: &'a mut CheckResults,
}

impl Comparison<'_> {
    /// For a fault that is real.
    fn require_shown(&mut self, is_shown: bool, fault: impl Display) {
        self.findings.check(Violation::MissingCondition).exempt_for(self.exemption).require(is_shown, fault);
    }

    /// For a fault that is not.
    fn require_absent(&mut self, is_shown: bool, truth: impl Display) {
        self.findings.check(Violation::FalseCondition).exempt_for(self.exemption).require(!is_shown, truth);
    }
}

fn is_routed(process: &TaskProcess) -> bool {
    process.runs() && process.workload.is_routed()
}

/// Whether neither a service nor its processes have changed since this moment.
fn is_steady(service: &Service, since: UnixTime, view: ClusterView<'_>) -> bool {
    let drain_start = since - view.world.routers.drain_time();
    let has_just_left = |process: &TaskProcess| {
        view.state.task(process.task().id()).is_some_and(|task| process.runs() && task.deregistered_at() > drain_start)
    };
    let has_changed =
        |process: &TaskProcess| process.started >= since || process.has_ended_after(since) || has_just_left(process);
    service.meta().updated_at() < since && !view.world.processes_of(service).any(has_changed)
}

fn check_machine(machine: &NodeMachine, kinds: &[Kind], mut comparison: Comparison<'_>) {
    let mut compare = |fault: &str, is_real, is_shown| match is_real {
        true => comparison.require_shown(is_shown, format_args!("{} is {fault}", machine.name)),
        false => comparison.require_absent(is_shown, format_args!("{} is not {fault}", machine.name)),
    };
    compare(
        "absent",
        !machine.is_connected(),
        kinds.iter().any(|kind| matches!(kind, Kind::Down | Kind::Disconnected | Kind::Slow)),
    );
    if machine.is_connected() {
        compare("full", machine.disk.is_full, kinds.contains(&Kind::DiskFull));
    }
}

fn check_service(
    service: &Service,
    kinds: &[Kind],
    history: &Disturbances,
    view: ClusterView<'_>,
    mut comparison: Comparison<'_>,
) {
    let (name, wanted) = (service.name(), view.wanted(service));
    check_requests(service, kinds.contains(&Kind::RequestsFail), view, &mut comparison);
    let serves = |process: &&TaskProcess| process.serves(view.now) && view.is_in_service(process);
    let current = view.current_processes(service).filter(serves).count();
    if wanted > 0 && current >= wanted {
        let has_shortage = kinds.iter().any(|kind| matches!(kind, Kind::Failed | Kind::Degraded | Kind::Starting));
        // A new task that fails its probe for lack of its database is kept out of the balancers.
        let fails_probe = |process: &&TaskProcess| {
            view.state.task(process.task().id()).is_some_and(|task| !task.is_ready() && task.has_failed_check())
        };
        let mut failing = view.current_processes(service).filter(serves).filter(fails_probe);
        let is_only_starting = !kinds.iter().any(|kind| matches!(kind, Kind::Failed | Kind::Degraded));
        let outage = failing.find_map(|process| history.outage(process, view.now)).filter(|_| is_only_starting);
        comparison.exemption = comparison.exemption.or(outage);
        comparison.require_absent(has_shortage, format_args!("{name} is {kinds:?}, but all its tasks serve"));
    }
    let serving = view.world.processes_of(service).filter(|process| process.serves(view.now)).count();
    // A slot is not missing while it waits for the next run of a program that exits by design.
    let may_finish = service.spec().task().restart().condition() != RestartCondition::Any;
    let has_finished =
        |process: &&TaskProcess| process.has_ended_as(End::Succeeded) && (may_finish || !process.workload.has_port());
    // A restore brings back the tasks from before these.
    let is_forgotten = |process: &&TaskProcess| {
        !process.has_ended_as(End::Succeeded) && view.state.task(process.task().id()).is_none()
    };
    // The slot has kept its old task, and the service no longer has this version.
    let is_abandoned = |process: &&TaskProcess| {
        let was_withdrawn = view.state.task(process.task().id()).is_some_and(|task| task.withdrawn);
        was_withdrawn && process.workload.image() != image_of(service)
    };
    let known = view.world.processes_of(service).filter(|process| !is_forgotten(process) && !is_abandoned(process));
    // A node without managers may restart an old task after its successor has run elsewhere.
    let newest =
        known.sorted_by_key(|process| process.task().meta().created_ns).rev().unique_by(|process| process.slot());
    let finished = newest.filter(has_finished);
    if serving + finished.count() < wanted {
        // Without clients, only the comparison with the former version could have shown errors.
        let masked = history.masked_errors(service, view).filter(|_| !has_clients(view));
        comparison.exemption = comparison.exemption.or(masked);
        comparison.require_shown(!kinds.is_empty(), format_args!("{serving} of {wanted} tasks of {name} serve"));
    }
}

fn check_requests(service: &Service, is_shown: bool, view: ClusterView<'_>, comparison: &mut Comparison<'_>) {
    let (name, routers) = (service.name(), &view.world.routers);
    let failing: Vec<bool> = routers
        .targets_of(&service.id, &view.world.processes)
        .map(|(process, _)| routers.failing_for(process, view.now).is_some())
        .collect();
    if failing.contains(&true) {
        // After a rollback, the service may have lost the host name that its task was created for.
        let has_route = service.labels().contains_key("skep.http");
        if has_route && has_clients(view) && !failing.contains(&false) {
            // Routers report a route only after it has failed for some time.
            let is_recent = |task: &Task| task.meta().updated_at() + 2 * RequestFault::DELAY > view.now;
            let targets = routers.targets_of(&service.id, &view.world.processes);
            let mut tasks = targets.filter_map(|(process, _)| view.state.task(process.task().id()));
            let has_changed = tasks.all(|task| is_recent(&task));
            let exemption = comparison.exemption.or(has_changed.then_some(Exemption::Recent));
            let mut comparison = Comparison { exemption, findings: comparison.findings };
            comparison.require_shown(is_shown, format_args!("all requests of {name} fail"));
        }
    } else if view.world.processes_of(service).any(|process| process.runs() && process.workload.has_port()) {
        // A machine whose daemon is away takes requests, and may send them to former tasks.
        let is_outdated = |machine: &NodeMachine| !is_fault_free(machine, view.now - LASTING);
        let exemption = view.world.machines.values().any(is_outdated).then_some(Exemption::MachineFault);
        let mut comparison =
            Comparison { exemption: comparison.exemption.or(exemption), findings: comparison.findings };
        comparison.require_absent(is_shown, format_args!("no request of {name} fails"));
    }
}

/// Whether requests arrive at a router that can report them.
fn has_clients(view: ClusterView<'_>) -> bool {
    view.world.routers.entry.as_ref().is_none_or(|entry| {
        view.world.machines.get(entry).is_some_and(|machine| is_fault_free(machine, view.now - LASTING))
    })
}
