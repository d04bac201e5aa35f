//! A job that has succeeded does not run again unasked. A success counts once the managers have stored it: until
//! then, they can't tell it from a lost task. No more of its tasks run at a time than the user allows.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Service, TaskState};

use super::history::{Disturbances, REACTION_TIME, machine_fault};
use super::view::{is_scheduled, is_withdrawn, overlap_of};
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::script::{Overlap, ScriptStep, UserRequest};
use crate::world::{End, TaskProcess};

#[derive(Default)]
pub(super) struct Jobs {
    /// When the user has last asked for a run, by the name of the job.
    requests: BTreeMap<String, UnixTime>,
    /// The ids of the tasks whose success the managers have stored before they gave them up.
    successes: BTreeSet<String>,
}

impl Jobs {
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        let names = match step {
            ScriptStep::Request(UserRequest::Update(job)) => vec![job.name.clone()],
            ScriptStep::Request(UserRequest::Rollback(name)) => vec![name.clone()],
            ScriptStep::Request(UserRequest::Deploy(services)) => {
                services.iter().map(|service| service.name.clone()).collect()
            }
            ScriptStep::Restore => view.services().map(|service| service.name().into()).collect(),
            _ => return,
        };
        self.requests.extend(names.into_iter().map(|name| (name, view.now)));
    }

    pub(super) fn note_successes(&mut self, view: ClusterView<'_>) {
        let complete = view.state.tasks().filter(|task| task.observed() == TaskState::Complete && !is_withdrawn(task));
        self.successes.extend(complete.map(|task| task.id.clone()));
    }

    pub(super) fn check_start(
        &self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        if new.workload.spec.one_off.is_some() {
            // Its command may have had an effect, whatever its end was.
            let earlier_runs =
                earlier.iter().filter(|old| old.task().service_id == new.task().service_id).collect_vec();
            let exemption = history.restore(earlier_runs.first().map_or(view.now, |old| old.started));
            return findings.check(Violation::RepeatedJob).exempt_for(exemption).require(earlier_runs.is_empty(), new);
        }
        if !new.task().job || view.service_of(new).is_none_or(is_scheduled) {
            return;
        }
        let requested = self.requests.get(&new.workload.service).copied().unwrap_or_default();
        let is_repeated = |old: &TaskProcess| {
            let is_known = self.successes.contains(&old.task().id) || old.task().id == new.task().id;
            is_known && old.workload.spec == new.workload.spec && old.task().meta().created_at() >= requested
        };
        let mut successes = earlier.iter().filter(|old| old.has_ended_as(End::Succeeded) && old.slot() == new.slot());
        let repeated = successes.find(|old| is_repeated(old));
        // A node without managers restarts a failed task, and can't know that another node has taken its place.
        let is_uninformed =
            !view.world.machines[new.node()].is_connected() && repeated.is_some_and(|old| old.node() != new.node());
        findings
            .check(Violation::RepeatedJob)
            .exempt_if(is_uninformed, Exemption::MachineFault)
            .require(repeated.is_none(), new);
    }
}

/// Tasks of an earlier run count, too: two versions of a migration must not work at the same time.
pub(super) fn check_concurrency(
    new: &TaskProcess,
    history: &Disturbances,
    view: ClusterView<'_>,
    findings: &mut CheckResults,
) {
    let may_overlap = |service: &&Service| overlap_of(service) == Some(Overlap::Allow);
    let Some(service) = view.service_of(new).filter(|service| !may_overlap(service)) else { return };
    let Some(Mode::ReplicatedJob(job)) = service.spec().mode else { return };
    let running = view.world.processes_of(service).filter(|process| process.runs()).collect_vec();
    let since = running.iter().map(|process| process.started).fold(view.now, Ord::min) - REACTION_TIME;
    let is_unreachable = |process: &&TaskProcess| !view.world.machines[process.node()].is_connected();
    findings
        .check(Violation::ConcurrentJobs)
        .exempt_if(running.iter().any(is_unreachable), Exemption::MachineFault)
        .exempt_for(machine_fault(service, since, view))
        .exempt_for(history.restore(since))
        .require(running.len() as u64 <= job.max_concurrent, running.iter().format(", "));
}
