//! A bad release gets no request of a client, if it starts beside a version that works.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_proto::v1::{Service, TrafficState};

use super::history::{Disturbances, machine_fault};
use super::view::tolerates_failures;
use super::{CheckResults, ClusterView, Exemption, Violation};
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
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        let routers = &view.world.routers;
        for (pid, _) in routers.targets.iter().filter(|(_, traffic_state)| *traffic_state == TrafficState::Regular) {
            let process = &view.world.processes[*pid];
            if !self.admitted.contains(process.workload.image()) {
                self.admitted.insert(process.workload.image().to_owned());
                check_admission(process, history, view, findings);
            }
        }
    }
}

fn check_admission(new: &TaskProcess, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    let Some(service) = view.service_of(new).filter(|service| could_be_compared(new, service, view)) else { return };
    let is_seen = new.workload.program == Behaviour::BrokenPage && view.world.routers.entry.is_none();
    let is_bad = is_seen || new.workload.is_broken() || new.workload.program == Behaviour::Leaks;
    let since = new.task().meta().created_at() - OVERLAP;
    findings
        .check(Violation::BadRelease)
        .exempt_if(tolerates_failures(service), Exemption::Policy)
        .exempt_for(history.outage(new, since))
        .exempt_for(machine_fault(service, since, view))
        .require(!is_bad, new);
}

fn could_be_compared(new: &TaskProcess, service: &Service, view: ClusterView<'_>) -> bool {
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
}
