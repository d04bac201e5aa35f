//! A process starts only where its specification allows it.

use itertools::Itertools as _;
use skep_proto::v1::Service;

use super::history::{Disturbances, REACTION_TIME, is_under_control};
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::world::TaskProcess;

pub(super) fn check_start(
    new: &TaskProcess,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    let (spec, node) = (&new.workload.spec, new.node());
    // The managers give a one-off task constraints of their own.
    if spec.one_off.is_some() {
        return;
    }
    let since = view.now - REACTION_TIME.max(history.slack(view.now));
    // A machine without managers restarts its containers as it was last told.
    let exemption = (!is_under_control(&view.world.machines[node], since))
        .then_some(Exemption::MachineFault)
        .or(history.restore(since));
    // A version that a rollout has not replaced gets the present constraints, and follows its volume.
    let allows_old_version = |service: &Service| match new.workload.volume {
        Some(_) => view.allows_process(new, service),
        None => view.allows(service.spec().task(), node),
    };
    let is_allowed = view.allows(spec, node) || view.service_of(new).is_some_and(allows_old_version);
    findings
        .check(Violation::Constraints)
        .exempt_for(exemption)
        .exempt_if(history.was_node_updated(node, since), Exemption::NodeUpdate)
        .require(is_allowed, new);

    let limit = spec.placement().max_replicas as usize;
    if limit != 0 {
        let counts = |other: &&TaskProcess| {
            other.task().service_id == new.task().service_id
                && other.node() == node
                && other.workload.spec.placement().max_replicas == spec.placement().max_replicas
                && view.is_in_service(other)
        };
        let replicas = view.world.running().filter(counts).collect_vec();
        findings
            .check(Violation::MaxReplicas)
            .exempt_for(exemption)
            .require(replicas.len() <= limit, replicas.iter().format(", "));
    }
}
