//! Conditions of services: their tasks, their updates and runs, and the nodes that endanger tasks which still run.

mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, ConditionSubject, JobRunState, Service, Task, TaskState, service_spec};
use skep_state::State;

use super::finding::{Finding, FindingId, Findings};
use super::nodes::{Danger, NodeCauses};
use super::subjects::{self, node_name, task_name};
use super::volumes::VolumeCauses;
use super::{RECENT, explained, failures, listed_services};
use crate::nodes::is_lost;
use crate::orchestrate::handover;
use crate::proof;
use crate::rollout::{self, Rollout};

/// A drain and the default grace period take less.
const USUAL_STOP: Duration = Duration::from_secs(20);

/// The numbers of tasks that lists show for a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskCounts {
    /// Tasks that run and should run.
    pub running: u64,
    /// Tasks that should run now.
    pub desired: u64,
    /// Tasks that have ended successfully.
    pub completed: u64,
}

/// Counts the tasks of a service; of a job, those of its current run.
pub fn count_tasks(state: &State, service: &Service) -> TaskCounts {
    let mut counts = TaskCounts::default();
    if service.is_job() {
        for task in state.tasks_of_service(service.id()).filter(|task| !task.job || service.is_in_run(task)) {
            counts.running += u64::from(serves(state, task));
            counts.completed += u64::from(task.observed() == TaskState::Complete);
            counts.desired += u64::from(task.in_service());
        }
    } else {
        // A task that can't move, such as one of a global service, stays in service while its node is down.
        let totals = state.task_totals(service.id());
        counts = TaskCounts { running: totals.ready, desired: totals.in_service, completed: totals.completed };
        if service.is_global() && totals.in_service > totals.ready {
            // A task and its successor count once.
            let tasks = state.tasks_of_service(service.id()).filter(|task| task.in_service());
            counts.desired = tasks.map(|task| &task.node_id).collect::<BTreeSet<_>>().len() as u64;
        }
    }
    match service.spec().mode {
        Some(service_spec::Mode::Replicated(replicated)) => counts.desired = replicated.replicas,
        _ if service.has_run => counts.desired = 0,
        // Between two runs, no task should run.
        Some(service_spec::Mode::ReplicatedJob(_))
            if service.runs.is_some() && service.runs().running().next().is_none() =>
        {
            counts.desired = 0;
        }
        Some(service_spec::Mode::ReplicatedJob(job)) => counts.desired = job.max_concurrent,
        _ => {}
    }
    counts
}

fn serves(state: &State, task: &Task) -> bool {
    task.is_ready() && !is_lost(state, task)
}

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
                .chain(endangered.contains(service.id()).then(|| examined.dangers()).into_iter().flatten())
        {
            findings.add(finding);
        }
    }
    for service in state.services().filter(|it| it.removing && it.attached_container().is_none()) {
        slow_removal(state, now, service).into_iter().for_each(|finding| _ = findings.add(finding));
    }
}

/// A removed service is in no list, so only this shows that its tasks still run.
fn slow_removal(state: &State, now: UnixTime, service: &Service) -> Option<Finding> {
    let mut tasks =
        state.tasks_of_service(service.id()).filter(|it| !it.observed().is_terminal() && !is_lost(state, it));
    let task = tasks.find(|task| task.drain_version != 0 && now.since(task.drained_at()) > USUAL_STOP)?;
    let message =
        format!("service {} was removed, but a task still runs on {}", service.name(), node_name(state, task));
    let found = Finding::new(&subjects::service(service), ConditionKind::Removing, message).since(task.drained_at());
    Some(found.hint(format!("wait for the end of its grace period, or as an administrator: skep kill {}", task.name)))
}

/// A service, with all that its conditions depend on.
struct ExaminedService<'a> {
    state: &'a State,
    now: UnixTime,
    nodes: &'a NodeCauses,
    volumes: &'a VolumeCauses,
    service: &'a Service,
    subject: ConditionSubject,
    counts: TaskCounts,
}

impl ExaminedService<'_> {
    /// A warning. `predicate` follows the name of the service.
    fn finding(&self, kind: ConditionKind, predicate: &str) -> Finding {
        Finding::new(&self.subject, kind, format!("service {} {predicate}", self.subject.name))
    }

    /// `skep service VERB NAME`.
    fn command(&self, verb: &str) -> String {
        format!("skep service {verb} {}", self.subject.name)
    }

    fn count(&self) -> String {
        format!("{} of {} tasks run", self.counts.running, self.counts.desired)
    }

    /// Whether the totals show that each slot has one task, and that nothing is wrong with it. Then no task has to be
    /// read.
    fn is_flawless(&self) -> bool {
        let totals = self.state.task_totals(self.service.id());
        // Other services have no number of slots, so a slot whose task has ended for good would not show.
        matches!(self.service.spec().mode, Some(service_spec::Mode::Replicated(_)))
            && self.state.crowded_slots(self.service.id()).next().is_none()
            && [totals.in_service, self.counts.desired] == [totals.flawless; 2]
    }

    fn is_updating(&self) -> bool {
        Rollout::of(self.service) == Rollout::Running
    }

    fn yielding(&self) -> Option<Finding> {
        let service = Some(self.service).filter(|service| service.is_yielding())?;
        let predicate = crate::progress::yielding(service);
        let found = if handover::is_in_progress(self.state, service) {
            self.finding(ConditionKind::Updating, &predicate).notice()
        } else {
            let hint = format!("deploy stack {} with this service in its file, or with --prune", self.subject.stack);
            self.finding(ConditionKind::UpdatePaused, &predicate).critical().hint(hint)
        };
        Some(found.since(service.meta().updated_at()))
    }

    /// `of_tasks`: what is wrong with the tasks, which is why an update does not go on.
    fn update(&self, of_tasks: Option<FindingId>) -> Option<Finding> {
        let status = self.service.update_status();
        let paused = |error: &str, verb: &str| {
            let predicate = explained(&explained("is half updated", &status.message), error);
            self.finding(ConditionKind::UpdatePaused, &predicate).hint(self.command(verb))
        };
        let is_rollback = rollout::is_rollback(self.service);
        let found = match Rollout::of(self.service) {
            Rollout::Running if is_rollback => {
                self.finding(ConditionKind::Updating, &explained("is being rolled back", &status.message)).notice()
            }
            Rollout::Running => self.finding(ConditionKind::Updating, "is being updated").notice(),
            Rollout::Blocked => {
                let mut tasks = self.state.tasks_of_service(self.service.id());
                let blocked = tasks.find(|task| task.in_service() && task.is_held() && task.is_blocked());
                paused(blocked.map_or("", |task| task.status().error.as_str()), "ps")
            }
            Rollout::Paused if is_rollback => paused(&self.error_since(status.started_at()), "history"),
            Rollout::Paused if of_tasks.is_some() => paused("", "rollback"),
            Rollout::Paused => paused(&self.error_since(status.started_at()), "rollback"),
            Rollout::Done => {
                let is_recent = self.now.since(UnixTime::from_ns(status.completed_ns)) < RECENT;
                // A rollback that a user has requested needs no mention.
                if self.service.failed_revision == 0 || !is_recent {
                    return None;
                }
                let found = self.finding(ConditionKind::RolledBack, "was rolled back, because its update failed");
                return Some(found.notice().since(status.started_at()).hint(self.command("history")));
            }
        };
        Some(found.since(status.started_at()).caused_by(of_tasks))
    }

    /// The error of the newest task that has failed after a moment; empty if there is none.
    fn error_since(&self, since: UnixTime) -> String {
        let kept =
            self.state.failed_tasks(self.service.id()).map(|task| (task.status().at_ns, task.status().error.clone()));
        let recorded = failures::newest(self.state, std::iter::once(self.service.name()));
        let errors = kept.chain(recorded.map(|failure| (failure.at_ns, failure.error)));
        errors.filter(|(at_ns, _)| *at_ns >= since.as_ns()).max().map(|(_, error)| error).unwrap_or_default()
    }

    /// Of a job with a schedule. A failure stays until a later run succeeds.
    fn last_run(&self) -> Option<Finding> {
        let runs = &self.service.runs().runs;
        let ended = runs.iter().find(|run| matches!(run.state(), JobRunState::Succeeded | JobRunState::Failed));
        let found = match ended.filter(|run| run.state() == JobRunState::Failed) {
            Some(run) => {
                let predicate = explained("has failed in its last run", &run.message);
                self.finding(ConditionKind::JobFailed, &predicate).since(UnixTime::from_ns(run.ended_ns))
            }
            None => {
                let run =
                    runs.first().filter(|run| matches!(run.state(), JobRunState::Missed | JobRunState::Skipped))?;
                let predicate = explained("has not run when it was due", &run.message);
                self.finding(ConditionKind::RunMissed, &predicate).notice().since(UnixTime::from_ns(run.started_ns))
            }
        };
        Some(found.hint(self.command("runs")))
    }

    /// A task that gets traffic although its published ports are closed, or a user has paused its container.
    fn serving_with_error(&self) -> Option<Finding> {
        let totals = self.state.task_totals(self.service.id());
        if totals.flawless == totals.ready {
            return None;
        }
        let mut tasks = self.state.tasks_of_service(self.service.id());
        let task = tasks.find(|task| serves(self.state, task) && proof::has_closed_ports(task))?;
        let (name, node) = (task_name(self.state, self.service, task), node_name(self.state, task));
        let predicate = explained(&format!("may lose requests in task {name} on {node}"), &task.status().error);
        Some(self.finding(ConditionKind::AtRisk, &predicate).hint(self.command("logs")))
    }

    /// A task that still runs although its volume is gone.
    fn without_data(&self) -> Option<Finding> {
        let (cause, node) = self.volumes.loss(self.service)?;
        let mut tasks = self.state.tasks_of_service(self.service.id());
        let task = tasks.find(|task| serves(self.state, task) && task.node_id == node.as_str())?;
        let (name, node) = (task_name(self.state, self.service, task), node_name(self.state, task));
        let found = self.finding(ConditionKind::AtRisk, &format!("has lost its data: task {name} runs on {node}"));
        Some(found.critical().caused_by(Some(*cause)))
    }

    /// One finding for each kind of danger to tasks which still count as running.
    fn dangers(&self) -> Vec<Finding> {
        let mut found: BTreeMap<&Danger, Finding> = BTreeMap::new();
        for task in self.state.tasks_of_service(self.service.id()).filter(|task| serves(self.state, task)) {
            for (cause, danger) in task.node_id().into_iter().flat_map(|node| self.nodes.dangers(node)) {
                if !found.contains_key(danger) {
                    found.extend(self.danger(task, danger).map(|finding| (danger, finding.caused_by(Some(*cause)))));
                }
            }
        }
        found.into_values().collect()
    }

    fn danger(&self, task: &Task, danger: &Danger) -> Option<Finding> {
        let spec = self.state.spec_of(task)?;
        let place =
            format!("task {} runs on {}", task_name(self.state, self.service, task), node_name(self.state, task));
        let mut written = spec.container().volumes_of_node().filter(|mount| !mount.read_only);
        let (effect, is_critical) = match danger {
            Danger::Volume(name) if written.any(|mount| mount.source == *name) => ("can't write its data", true),
            Danger::Volume(_) => return None,
            Danger::Disk if written.next().is_some() => ("can't write its data", true),
            Danger::Disk => ("may fail to write files and logs", false),
            Danger::Network if task.networks.is_empty() => return None,
            Danger::Network => ("may lose requests", false),
            Danger::Memory => ("may be slow, or be killed", false),
            Danger::Silence => ("is not monitored", false),
        };
        Some(self.finding(ConditionKind::AtRisk, &format!("{effect}: {place}")).critical_if(is_critical))
    }
}
