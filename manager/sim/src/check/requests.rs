//! A bad release gets only the requests that routers can repeat, if it starts beside a version that works.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::v1::{FailureAction, TrafficState};

use super::view::update_configs;
use super::{ClusterView, Findings, Violation};
use crate::script::Behaviour;
use crate::world::TaskProcess;

/// For so long a working process has to run before and after the start of a bad one.
const OVERLAP: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct RequestCheck {
    /// The images of which a process has got all kinds of requests.
    admitted: BTreeSet<String>,
}

impl RequestCheck {
    pub(super) fn check(&mut self, view: ClusterView<'_>, findings: &mut Findings) {
        let routers = &view.world.routers;
        for (pid, _) in routers.targets.iter().filter(|(_, traffic_state)| *traffic_state == TrafficState::Regular) {
            let process = &view.world.processes[*pid];
            let is_seen = process.workload.program == Behaviour::BrokenPage && routers.entry.is_none();
            let is_bad = is_seen || process.workload.is_broken() || process.workload.program == Behaviour::Leaks;
            if self.admitted.insert(process.workload.image().to_owned()) && is_bad && could_be_compared(process, view) {
                findings.add(Violation::BadRelease, process);
            }
        }
    }
}

fn could_be_compared(new: &TaskProcess, view: ClusterView<'_>) -> bool {
    let Some(service) = view.service_of(new) else { return false };
    let created = new.task().meta().created_at();
    let works = |(old, traffic_state): (&TaskProcess, TrafficState)| {
        traffic_state == TrafficState::Regular
            && old.workload.program.is_healthy()
            && old.serves_from().is_some_and(|from| from + 3 * OVERLAP < created)
    };
    let has_stayed = |old: &TaskProcess| {
        old.workload.is_routed() && old.has_ended_after(new.started + OVERLAP) && works((old, TrafficState::Regular))
    };
    (view.world.routers.targets_of(&service.id, &view.world.processes).any(works)
        || view.world.processes_of(service).any(has_stayed))
        && new.task().spec_version == service.spec_version
        && !view.world.routers.had_outage
        && view.world.is_fault_free_since(created - OVERLAP)
        && update_configs(service).all(|config| config.failure_action() != FailureAction::Continue)
}
