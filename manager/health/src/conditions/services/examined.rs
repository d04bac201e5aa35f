//! The conditions of a service as a whole.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::labels::Period;
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::counts::TaskCounts;
use skep_domain::verification::is_available;
use skep_plan::orchestrate::handover;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{
    ConditionKind, ConditionSubject, FailedCheck, JobRunState, Service, ServiceSpec, Task, service_spec,
};
use skep_state::State;

use crate::conditions::failures;
use crate::conditions::finding::{Finding, FindingId, explained};
use crate::conditions::nodes::{Danger, NodeCauses};
use crate::conditions::observations::RECENT;
use crate::conditions::subjects::{node_name, task_name};
use crate::conditions::volumes::VolumeCauses;

/// A service, with all that its conditions depend on.
pub(super) struct ExaminedService<'a> {
    pub(super) state: &'a State,
    pub(super) now: UnixTime,
    pub(super) nodes: &'a NodeCauses,
    pub(super) volumes: &'a VolumeCauses,
    pub(super) service: &'a Service,
    pub(super) subject: ConditionSubject,
    pub(super) counts: TaskCounts,
}

impl ExaminedService<'_> {
    /// A warning. `predicate` follows the name of the service.
    pub(super) fn finding(&self, kind: ConditionKind, predicate: &str) -> Finding {
        Finding::new(&self.subject, kind, format!("{} {predicate}", self.subject.name))
    }

    /// `skep service VERB NAME`.
    pub(super) fn command(&self, verb: &str) -> String {
        format!("skep service {verb} {}", self.subject.name)
    }

    /// `1/3 running`.
    pub(super) fn count(&self) -> String {
        format!("{}/{} running", self.counts.running, self.counts.desired)
    }

    /// Whether the totals show that each slot has one task, and that nothing is wrong with it. Then no task has to be
    /// read.
    pub(super) fn all_slots_healthy(&self) -> bool {
        let totals = self.state.task_totals(self.service.id());
        // Other services have no number of slots, so a slot whose task has ended for good would not show.
        matches!(self.service.spec().mode, Some(service_spec::Mode::Replicated(_)))
            && self.state.crowded_slots(self.service.id()).next().is_none()
            && [totals.in_service, self.counts.desired] == [totals.untroubled; 2]
    }

    pub(super) fn is_updating(&self) -> bool {
        Rollout::of(self.service) == Rollout::Running
    }

    pub(super) fn yielding(&self) -> Option<Finding> {
        let service = Some(self.service).filter(|service| service.is_yielding())?;
        let predicate = skep_plan::progress::yielding(service);
        let found = if handover::is_in_progress(self.state, service) {
            self.finding(ConditionKind::Updating, &predicate).notice()
        } else {
            let hint = format!("deploy stack {} with this service in its file, or with --prune", self.subject.stack);
            self.finding(ConditionKind::UpdatePaused, &predicate).critical().hint(hint)
        };
        Some(found.since(service.meta().updated_at()))
    }

    /// `of_tasks`: what is wrong with the tasks, which is why an update does not go on.
    pub(super) fn update(&self, of_tasks: Option<FindingId>) -> Option<Finding> {
        let status = self.service.update_status();
        let paused = |error: &str, verb: &str| {
            let predicate = explained(&explained("is only partly updated", &status.message), error);
            self.finding(ConditionKind::UpdatePaused, &predicate).hint(self.command(verb))
        };
        let is_rollback = rollout::is_rollback(self.service);
        let found = match Rollout::of(self.service) {
            Rollout::Running if is_rollback => self.updating(&explained("is being rolled back", &status.message)),
            Rollout::Running => self.updating("is being updated"),
            Rollout::Blocked => {
                let mut tasks = self.state.tasks_of_service(self.service.id());
                let blocked = tasks.find(|task| task.in_service() && task.is_prepared() && task.is_blocked());
                paused(blocked.map_or("", |task| task.status().error.as_str()), "ps")
            }
            Rollout::Paused if is_rollback => paused(&self.error_since(status.started_at()), "history"),
            Rollout::Paused if of_tasks.is_some() => paused("", &self.way_back()),
            Rollout::Paused => paused(&self.error_since(status.started_at()), &self.way_back()),
            Rollout::Done => {
                let is_recent = self.now.since(UnixTime::from_ns(status.completed_ns)) < RECENT;
                // A rollback that a user has requested needs no mention.
                if self.service.failed_revision == 0 || !is_recent {
                    return None;
                }
                let found = self.finding(ConditionKind::RolledBack, "was rolled back after a failed update");
                return Some(found.notice().since(status.started_at()).hint(self.command("history")));
            }
        };
        Some(found.since(status.started_at()).caused_by(of_tasks))
    }

    /// A rollout that runs, with a new task that it waits for because it has a failed check.
    fn updating(&self, predicate: &str) -> Finding {
        let mut tasks = self.state.tasks_of_service(self.service.id());
        let Some(task) = tasks.find(|task| task.in_service() && !task.serves() && task.has_failed_check()) else {
            return self.finding(ConditionKind::Updating, predicate).notice();
        };
        let (name, node) = (task_name(self.state, self.service, task), node_name(self.state, task));
        let predicate = explained(&format!("{predicate}; {name} on {node} is not ready"), task.error());
        self.finding(ConditionKind::Updating, &predicate).notice().hint(self.command("logs"))
    }

    /// The subcommand that returns to the last specification that has worked, or else shows the history.
    fn way_back(&self) -> String {
        let has_worked = |spec: &ServiceSpec| !rollout::has_failed_before(self.service, spec);
        if self.service.previous_spec.as_ref().is_some_and(has_worked) {
            return "rollback".to_owned();
        }
        let good = self.service.history.iter().find(|revision| revision.spec.as_ref().is_some_and(has_worked));
        good.map_or_else(
            || "history".to_owned(),
            |revision| format!("rollback --to {}", self.service.revision_name(revision)),
        )
    }

    /// The error of the newest task that has failed after a moment; empty if there is none.
    pub(super) fn error_since(&self, since: UnixTime) -> String {
        let kept =
            self.state.failed_tasks(self.service.id()).map(|task| (task.status().at_ns, task.status().error.clone()));
        let recorded = failures::newest(self.state, std::iter::once(self.service.name()));
        let errors = kept.chain(recorded.map(|failure| (failure.at_ns, failure.error)));
        errors.filter(|(at_ns, _)| *at_ns >= since.as_ns()).max().map(|(_, error)| error).unwrap_or_default()
    }

    /// Of a job with a schedule. A failure stays until a later run succeeds.
    pub(super) fn last_run(&self) -> Option<Finding> {
        let runs = &self.service.runs().runs;
        let ended = runs.iter().find(|run| matches!(run.state(), JobRunState::Succeeded | JobRunState::Failed));
        let found = match ended.filter(|run| run.state() == JobRunState::Failed) {
            Some(run) => {
                let predicate = explained("failed in its last run", &run.message);
                self.finding(ConditionKind::JobFailed, &predicate).since(UnixTime::from_ns(run.ended_ns))
            }
            None if self.overdue_run().is_some() => return None,
            None => {
                let run =
                    runs.first().filter(|run| matches!(run.state(), JobRunState::Missed | JobRunState::Skipped))?;
                let predicate = explained("missed a scheduled run", &run.message);
                self.finding(ConditionKind::RunMissed, &predicate).notice().since(UnixTime::from_ns(run.started_ns))
            }
        };
        Some(found.hint(self.command("runs")))
    }

    /// A run that keeps later ones from starting. Some jobs often overlap a little, so it also has to take twice as
    /// long as each run that has succeeded.
    pub(super) fn overdue_run(&self) -> Option<Finding> {
        let runs = self.service.runs();
        let run = runs.running().last()?;
        let in_state = |state| runs.runs.iter().filter(move |other| other.state() == state);
        let skipped =
            in_state(JobRunState::Skipped).filter(|other| other.due_ns != 0 && other.started_ns > run.started_ns);
        let skipped: u64 = skipped.map(|other| other.count).sum();
        let longest = in_state(JobRunState::Succeeded)
            .map(|other| duration(other.ended_ns.saturating_sub(other.started_ns)))
            .max();
        let started_at = UnixTime::from_ns(run.started_ns);
        let age = self.now.since(started_at);
        if skipped == 0 || age <= longest.unwrap_or_default() * 2 {
            return None;
        }
        let (age, later) =
            (Period(Duration::from_secs(age.as_secs())), if skipped == 1 { "run was" } else { "runs were" });
        let predicate =
            format!("may be stuck: run {} is still running after {age}, and {skipped} {later} skipped", run.number);
        let limit = self.command("update --schedule-timeout DURATION");
        let hint = format!("{}; to set a time limit: {limit}", self.command("logs"));
        Some(self.finding(ConditionKind::RunOverdue, &predicate).since(started_at).hint(hint))
    }

    /// A task that gets traffic although it fails its probes, or a user has paused its container.
    pub(super) fn serving_with_error(&self) -> Option<Finding> {
        let totals = self.state.task_totals(self.service.id());
        if totals.untroubled == totals.ready {
            return None;
        }
        let mut tasks = self.state.tasks_of_service(self.service.id());
        let task =
            tasks.find(|task| is_available(self.state, task) && task.reported_failed_check() != FailedCheck::None)?;
        let (name, node) = (task_name(self.state, self.service, task), node_name(self.state, task));
        let predicate = explained(&format!("may lose requests: {name} on {node} is unhealthy"), &task.status().error);
        let mut tasks = self.state.tasks_of_service(self.service.id()).filter(|task| is_available(self.state, task));
        let is_out = tasks.all(|task| task.reported_failed_check() == FailedCheck::Errors);
        Some(self.finding(ConditionKind::AtRisk, &predicate).critical_if(is_out).hint(self.command("logs")))
    }

    /// A task that still runs although its volume is gone.
    pub(super) fn without_data(&self) -> Option<Finding> {
        let (cause, node) = self.volumes.loss(self.service)?;
        let mut tasks = self.state.tasks_of_service(self.service.id());
        let task = tasks.find(|task| is_available(self.state, task) && task.node_id == node.as_str())?;
        let (name, node) = (task_name(self.state, self.service, task), node_name(self.state, task));
        let found = self
            .finding(ConditionKind::AtRisk, &format!("lost its data: {name} is running on {node} without its volume"));
        Some(found.critical().caused_by(Some(*cause)))
    }

    /// One finding for each kind of danger to tasks which still count as running.
    pub(super) fn dangers(&self) -> Vec<Finding> {
        let mut found: BTreeMap<&Danger, Finding> = BTreeMap::new();
        for task in self.state.tasks_of_service(self.service.id()).filter(|task| is_available(self.state, task)) {
            for (cause, danger) in task.node_id().into_iter().flat_map(|node| self.nodes.dangers(node)) {
                if !found.contains_key(danger) {
                    found.extend(self.danger(task, danger).map(|finding| (danger, finding.caused_by(Some(*cause)))));
                }
            }
        }
        found.into_values().collect()
    }

    pub(super) fn danger(&self, task: &Task, danger: &Danger) -> Option<Finding> {
        let spec = self.state.spec_of(task)?;
        let place = format!("{} runs on {}", task_name(self.state, self.service, task), node_name(self.state, task));
        let mut written = spec.container().volumes_of_node().filter(|mount| !mount.read_only);
        let (effect, is_critical) = match danger {
            Danger::Volume(name) if written.any(|mount| mount.source == *name) => ("can't write its data", true),
            Danger::Volume(_) => return None,
            Danger::Disk if written.next().is_some() => ("can't write its data", true),
            Danger::Disk => ("may fail to write files and logs", false),
            Danger::Network if task.networks.is_empty() => return None,
            Danger::Network => ("may lose requests", false),
            Danger::Memory => ("may slow down or run out of memory", false),
            Danger::Silence => ("has an unknown status", false),
        };
        Some(self.finding(ConditionKind::AtRisk, &format!("{effect}: {place}")).critical_if(is_critical))
    }
}
