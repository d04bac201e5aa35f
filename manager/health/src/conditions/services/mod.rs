//! Conditions of services: their tasks, their updates and runs, and the nodes that endanger tasks which still run.

mod examined;
mod tasks;

use std::collections::BTreeSet;
use std::time::Duration;

use skep_domain::nodes::is_lost;
use skep_domain::services::counts::count_tasks;
use skep_domain::services::listed_services;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, Service};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::subjects::{self, node_name};
use super::volumes::VolumeCauses;
use examined::ExaminedService;

/// Deregistration and the default grace period take less.
const USUAL_STOP: Duration = Duration::from_secs(20);

pub(super) fn derive(
    state: &State,
    now: UnixTime,
    nodes: &NodeCauses,
    volumes: &VolumeCauses,
    findings: &mut Findings,
) {
    let on_endangered_nodes = nodes.endangered().flat_map(|node| state.tasks_of_node(node));
    let endangered: BTreeSet<_> = on_endangered_nodes.map(|task| task.service_id()).collect();
    for service in listed_services(state) {
        let examined = ExaminedService {
            state,
            now,
            nodes,
            volumes,
            service,
            subject: subjects::service(service),
            counts: count_tasks(state, service),
        };
        let of_tasks = examined.yielding().or_else(|| tasks::derive(&examined)).map(|finding| findings.add(finding));
        for finding in
            [examined.update(of_tasks), examined.last_run(), examined.serving_with_error(), examined.without_data()]
                .into_iter()
                .flatten()
                .chain(examined.overdue_run())
                .chain(endangered.contains(service.id()).then(|| examined.dangers()).into_iter().flatten())
        {
            findings.add(finding);
        }
    }
    for service in state.services().filter(|service| service.removing && !service.is_hidden()) {
        slow_removal(state, now, service).into_iter().for_each(|finding| _ = findings.add(finding));
    }
}

/// A removed service is in no list, so only this shows that its tasks still run.
fn slow_removal(state: &State, now: UnixTime, service: &Service) -> Option<Finding> {
    let mut tasks =
        state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal() && !is_lost(state, task));
    let task = tasks.find(|task| task.deregistered_version != 0 && now.since(task.deregistered_at()) > USUAL_STOP)?;
    let message = format!("{} was removed, but a task is still running on {}", service.name(), node_name(state, task));
    let found =
        Finding::new(&subjects::service(service), ConditionKind::Removing, message).since(task.deregistered_at());
    Some(found.hint(format!("wait for its stop grace period, or as an administrator: skep kill {}", task.name)))
}
