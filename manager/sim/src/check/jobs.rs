//! A job that has succeeded does not run again unasked. A success counts once the managers have stored it: until
//! then, they can't tell it from a lost task.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::time::UnixTime;
use skep_proto::v1::TaskState;

use super::view::is_withdrawn;
use super::{ClusterView, Findings, Violation};
use crate::script::{ScriptStep, UserRequest};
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

    pub(super) fn check_start(&self, new: &TaskProcess, earlier: &[TaskProcess], findings: &mut Findings) {
        let requested = self.requests.get(&new.workload.service).copied().unwrap_or_default();
        let is_repeated = |old: &TaskProcess| {
            let is_known = self.successes.contains(&old.task().id) || old.task().id == new.task().id;
            is_known && old.workload.spec == new.workload.spec && old.task().meta().created_at() >= requested
        };
        if earlier
            .iter()
            .filter(|process| process.has_ended_as(End::Succeeded) && process.slot() == new.slot())
            .any(is_repeated)
        {
            findings.add(Violation::RepeatedJob, new);
        }
    }
}
