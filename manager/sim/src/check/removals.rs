//! The managers stop a working process only for a reason. A scale-down stops the processes whose loss harms least, and
//! a drain does not take longer than its replacements.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools as _;
use skep_domain::rollout::Rollout;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{PublishMode, Service, Task, TaskState, UpdateOrder};

use super::history::{Disturbances, REACTION_TIME, machine_fault};
use super::view::{has_healthy_program, has_host_port, has_limits, is_withdrawn, update_config, volume_of};
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::managers::INGRESS;
use crate::world::TaskProcess;

/// The most that one replacement takes besides its download, its probe and open requests: a stop that waits for a
/// silent balancer, and a slow start.
const REPLACEMENT_TIME: Duration = Duration::from_secs(15);
const MAX_BACK_OFF: Duration = Duration::from_secs(30);

/// Checks the stop of a working process whose slot is still needed, and that is neither evicted nor moved.
pub(super) fn check_replacement(
    process: &TaskProcess,
    service: &Service,
    exemption: Option<Exemption>,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    let created = process.task().meta().created_at();
    // Its successor may have started before the node was activated again.
    let was_evicted = history.was_node_updated(process.node(), created);
    // The number of replicas decides which volume a slot has.
    let may_lack_data = process.workload.volume.is_some() && UnixTime::from_ns(service.revision_ns) > created;
    let has_reason = is_outdated(process, service) || history.rebalancing(service, created).is_some();
    findings
        .check(Violation::NeedlessStop)
        .exempt_for(exemption)
        .exempt_if(was_evicted, Exemption::NodeUpdate)
        .exempt_if(!has_reason && may_lack_data, Exemption::Request)
        .exempt_for(history.restore(created))
        .exempt_for(history.data_fault(service, created, view))
        .require(has_reason, process);
}

/// Checks the stop of a working process whose slot is no longer needed.
pub(super) fn check_scale_down(
    process: &TaskProcess,
    service: &Service,
    exemption: Option<Exemption>,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    let is_live = |task: &&Task| !is_withdrawn(task) && !task.observed().is_terminal();
    let kept = view.state.tasks_of_service(service.id()).map(AsRef::as_ref).filter(is_live).collect_vec();
    let is_replaced = kept.iter().any(|task| task.slot == process.task().slot);
    let is_scaled = view.now.since(UnixTime::from_ns(service.revision_ns)) < Duration::from_secs(1);
    if service.is_global() || kept.is_empty() || is_replaced || !is_scaled {
        return;
    }
    let is_right = match volume_of(service.spec().task()) {
        // The same replicas always have the same data.
        Some(name) if name.contains("{{") => kept.iter().all(|task| task.slot < process.task().slot),
        Some(_) => return,
        None => {
            let on_node = |node: &str| kept.iter().filter(|task| task.node_id == node).count();
            let is_spread = kept.iter().all(|task| on_node(&task.node_id) <= on_node(process.node()) + 1);
            is_spread && kept.iter().all(|task| task.observed() == TaskState::Running)
        }
    };
    let has_successors = !kept.iter().map(|task| task.slot).all_unique();
    let is_evicted =
        view.is_drained(process.node()) || !view.matches_constraints(service.spec().task(), process.node());
    findings
        .check(Violation::ScaleDown)
        .exempt_for(exemption)
        .exempt_if(is_evicted, Exemption::NodeUpdate)
        .exempt_if(has_successors || Rollout::of(service) != Rollout::Done, Exemption::Rollout)
        .exempt_if(kept.len() != view.wanted(service), Exemption::Policy)
        .require(
            is_right,
            format_args!("{process} is stopped, and not one of {}", kept.iter().map(|task| &task.name).format(", ")),
        );
}

/// The drains whose result was checked: the node, the time of the drain, and the id of a service.
#[derive(Default)]
pub(super) struct Drains(BTreeSet<(String, UnixTime, String)>);

impl Drains {
    /// Checks that drained nodes have lost the processes of services that nothing holds up.
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        let is_healthy = |service: &&Service| has_healthy_program(service) && !service.is_job();
        for node in view.world.machines.keys().filter(|node| view.is_drained(node)) {
            let since = history.last_update_of(node);
            for service in view.services().filter(is_healthy) {
                let processes = view.world.processes_of(service).filter(|process| process.node() == node);
                let evicted =
                    processes.filter(|process| process.runs() || process.has_ended_after(since)).collect_vec();
                let Some(first) = evicted.first() else { continue };
                let left = evicted.iter().find(|process| view.is_in_service(process));
                let is_due = view.now
                    > since + replacement_time(first, since, history, view) * view.wanted(service).max(1) as u32;
                if (left.is_none() || is_due) && self.0.insert((node.clone(), since, service.id.clone())) {
                    findings
                        .check(Violation::SlowDrain)
                        .exempt_for(obstacle_of_drain(service, since, history, view))
                        .require(left.is_none(), left.iter().format(""));
                }
            }
        }
    }
}

fn replacement_time(process: &TaskProcess, since: UnixTime, history: &Disturbances, view: ClusterView<'_>) -> Duration {
    let start_time = process.workload.program.download_time() + process.probe_time();
    REPLACEMENT_TIME + start_time + view.world.routers.drain_time() + history.slack(since)
}

fn obstacle_of_drain(
    service: &Service,
    since: UnixTime,
    history: &Disturbances,
    view: ClusterView<'_>,
) -> Option<Exemption> {
    // The slot of a failed task holds up the others for as long as its restart takes.
    let restart_time = MAX_BACK_OFF.max(duration(service.spec().task().restart().delay_ns.unwrap_or_default()));
    let failed_since = since - restart_time - history.slack(since);
    let has_failed = |process: &TaskProcess| process.has_ended_unasked() && process.has_ended_after(failed_since);
    // Managers that have forgotten their order to stop a task see it end by itself, at the time of the restore.
    let has_forgotten_stop = view.current_processes(service).any(|process| history.has_forgotten_stop(process));
    let is_changing = Rollout::of(service) != Rollout::Done || service.update_status().completed_ns > since.as_ns();
    let has_node = !has_limits(service) && view.allowed_nodes(service).any(|node| view.is_usable(node, since));
    machine_fault(service, since - REACTION_TIME, view)
        .or(is_changing.then_some(Exemption::Rollout))
        .or((UnixTime::from_ns(service.revision_ns) > since).then_some(Exemption::Request))
        .or_else(|| history.restore(if has_forgotten_stop { failed_since } else { since }))
        .or_else(|| history.start_failure(service, since, view))
        .or_else(|| view.world.processes_of(service).find_map(|process| history.outage(process, since)))
        .or(view.current_processes(service).any(has_failed).then_some(Exemption::Kill))
        .or((!has_node && update_config(service).order() == UpdateOrder::StartFirst).then_some(Exemption::NoRoom))
}

/// Whether a process differs from the specification of its service.
fn is_outdated(process: &TaskProcess, service: &Service) -> bool {
    let (task, spec) = (process.task(), service.spec());
    let is_routed = spec.task_http_port().is_some();
    let needs_ingress = is_routed || spec.endpoint().ports.iter().any(|port| port.mode() == PublishMode::Ingress);
    task.spec_version != service.spec_version
        || process.workload.is_routed() != is_routed
        || task.host_ports.is_empty() == has_host_port(service)
        || task.networks.iter().any(|attachment| attachment.network_id == INGRESS) != needs_ingress
}
