//! Each lasting fault has a condition, and each condition has a fault.

use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Condition, ConditionKind as Kind, Service};

use super::{ClusterView, Findings, Violation};
use crate::managers;
use crate::world::{NodeMachine, TaskProcess};

/// What has not changed for this time is lasting.
const LASTING: Duration = Duration::from_secs(15);
/// A standby takes over within this time, or a condition says why not.
const FAILOVER_TIME: Duration = Duration::from_secs(30);

pub(super) fn check(view: ClusterView<'_>, last_intervention: UnixTime, findings: &mut Findings) {
    let since = view.now - LASTING;
    if last_intervention > since {
        return;
    }
    let conditions = managers::status(view.state, view.now);
    let kinds_of = |name: &str| -> Vec<Kind> {
        conditions.iter().filter(|condition| condition.subject().name == name).map(Condition::kind).collect()
    };
    for machine in view.world.machines.values().filter(|machine| machine.last_event < since) {
        check_machine(machine, &kinds_of(&machine.name), findings);
    }
    let is_lost = |machine: &NodeMachine| machine.is_unreachable && !machine.reaches_peers();
    for volume in view.state.volumes_with_standby() {
        let is_excused = |kind: &Kind| matches!(kind, Kind::Unprotected | Kind::MoveFailed);
        if last_intervention <= view.now - FAILOVER_TIME
            && view.world.machines.get(&volume.node_id).is_some_and(is_lost)
            && volume.standby.as_ref().is_some_and(|standby| standby.is_fenced)
            && !volume.services.is_empty()
            && !kinds_of(&volume.id).iter().any(is_excused)
        {
            findings.add(Violation::NoFailover, format_args!("volume {}", volume.id));
        }
    }
    let drain_start = since - view.world.routers.drain_time();
    let has_just_left = |process: &TaskProcess| {
        view.state.task(process.task().id()).is_some_and(|task| process.runs() && task.deregistered_at() > drain_start)
    };
    let is_steady =
        |process: &TaskProcess| process.started < since && !process.has_ended_after(since) && !has_just_left(process);
    for service in view.services().filter(|service| !service.is_job() && service.meta().updated_at() < since) {
        if view.world.is_fault_free_since(since) && view.world.processes_of(service).all(is_steady) {
            check_service(service, &kinds_of(service.name()), view, findings);
        }
    }
}

fn check_machine(machine: &NodeMachine, kinds: &[Kind], findings: &mut Findings) {
    let mut compare = |fault: &str, is_real, is_shown| match (is_real, is_shown) {
        (true, false) => findings.add(Violation::MissingCondition, format_args!("{} is {fault}", machine.name)),
        (false, true) => findings.add(Violation::FalseCondition, format_args!("{} is not {fault}", machine.name)),
        _ => {}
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

fn check_service(service: &Service, kinds: &[Kind], view: ClusterView<'_>, findings: &mut Findings) {
    let (name, wanted) = (service.name(), view.wanted(service));
    let serving = view.world.processes_of(service).filter(|process| process.serves(view.now)).count();
    if serving < wanted && kinds.is_empty() {
        findings.add(Violation::MissingCondition, format_args!("{serving} of {wanted} tasks of {name} serve"));
    }
    let routers = &view.world.routers;
    let failing: Vec<bool> = routers
        .targets_of(&service.id, &view.world.processes)
        .map(|(process, _)| routers.failing_for(process, view.now).is_some())
        .collect();
    let is_visited = routers.entry.as_ref().is_none_or(|entry| view.world.machines.contains_key(entry));
    match kinds.contains(&Kind::RequestsFail) {
        false if is_visited && !failing.is_empty() && !failing.contains(&false) => {
            findings.add(Violation::MissingCondition, format_args!("all requests of {name} fail"))
        }
        true if !failing.contains(&true) => {
            findings.add(Violation::FalseCondition, format_args!("no request of {name} fails"))
        }
        _ => {}
    }
    let is_complete =
        wanted > 0 && view.current_processes(service).filter(|process| process.serves(view.now)).count() >= wanted;
    let shortage = kinds.iter().find(|kind| matches!(kind, Kind::Failed | Kind::Degraded | Kind::Starting));
    if let Some(kind) = shortage.filter(|_| is_complete) {
        findings.add(Violation::FalseCondition, format_args!("{name} is {kind:?}, but all its tasks serve"));
    }
}
