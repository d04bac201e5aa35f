//! Finds the one most important thing that is wrong with the tasks of a service.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use skep_common::phrases::NON_ZERO_EXIT;
use skep_domain::constraint::Class;
use skep_domain::crash_loop;
use skep_domain::nodes::{is_lost, node_problem};
use skep_domain::rollout::Rollout;
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::is_live;
use skep_domain::verification::{is_available, is_server, shown_state};
use skep_plan::orchestrate::restart::is_final;
use skep_plan::progress::{failed_to_start, long_delay, requirements};
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, RestartCondition, Task, TaskState};

use super::examined::ExaminedService;
use crate::conditions::finding::{Finding, FindingId, explained};
use crate::conditions::subjects::{node_name, task_name};

/// How long a task may wait for a node while nothing is missing: a successor waits for the end of its predecessor.
const PLACEMENT_GRACE: Duration = Duration::from_secs(10);
/// How long the task of an update or a job may take to start. It may have to fetch a large image.
const START_GRACE: Duration = Duration::from_secs(300);

/// The tasks of a slot that say something about its present.
struct SlotHistory<'a> {
    newest: Option<&'a Task>,
    /// The newest task that should run.
    live: Option<&'a Task>,
    /// The tasks directly before it that have ended by themselves, the newest first.
    ended: Vec<&'a Task>,
    /// The prepared successor of the live task, with the withdrawn ones before it.
    attempts: Option<Box<Self>>,
}

impl<'a> SlotHistory<'a> {
    fn new(mut tasks: Vec<&'a Task>) -> Self {
        tasks.sort_by_key(|&task| Reverse((task.meta().created_ns, &task.id)));
        let live: Vec<&Task> = tasks.iter().copied().filter(|task| is_live(task)).collect();
        let prepared = match live[..] {
            [successor, _, ..] if !successor.is_prepared() => return Self::of_sorted(&tasks),
            [successor, _, ..] => Some(&successor.id),
            _ => None,
        };
        let (attempts, own): (Vec<&Task>, Vec<&Task>) =
            tasks.into_iter().partition(|task| task.withdrawn || prepared == Some(&task.id));
        Self { attempts: prepared.map(|_| Box::new(Self::of_sorted(&attempts))), ..Self::of_sorted(&own) }
    }

    /// `tasks`: the newest first.
    fn of_sorted(tasks: &[&'a Task]) -> Self {
        let version = tasks.first().map(|task| task.spec_version);
        let has_ended = |task: &&Task| {
            let by_itself = task.observed() == TaskState::Complete || task.has_failed();
            by_itself && task.deregistered_version == 0 && Some(task.spec_version) == version
        };
        let ended = tasks.iter().copied().skip_while(|task| is_live(task)).take_while(has_ended).collect();
        Self {
            newest: tasks.first().copied(),
            live: tasks.iter().copied().find(|task| is_live(task)),
            ended,
            attempts: None,
        }
    }
}

pub(super) fn derive(examined: &ExaminedService<'_>) -> Option<Finding> {
    if examined.all_slots_healthy() {
        return None;
    }
    if let Some(found) = examined.first_unplaced() {
        return Some(found);
    }
    let ExaminedService { state, service, .. } = examined;
    let mut by_slot: BTreeMap<SlotKey<'_>, Vec<&Task>> = BTreeMap::new();
    for task in state.tasks_of_service(service.id()).filter(|task| !task.job || service.is_in_run(task)) {
        by_slot.entry(SlotKey::of(task)).or_default().push(task);
    }
    let slots: Vec<SlotHistory<'_>> = by_slot.into_values().map(SlotHistory::new).collect();
    let in_any_slot = |find: &dyn Fn(&SlotHistory<'_>) -> Option<Finding>| slots.iter().find_map(find);
    in_any_slot(&|slot| examined.given_up(slot))
        .or_else(|| in_any_slot(&|slot| examined.unplaced(slot)))
        .or_else(|| in_any_slot(&|slot| examined.crash_loop(slot)))
        .or_else(|| in_any_slot(&|slot| examined.unhealthy(slot)))
        .or_else(|| examined.missing(&slots))
        .or_else(|| in_any_slot(&|slot| examined.stuck_successor(slot)))
        .or_else(|| examined.without_nodes(&slots))
}

impl ExaminedService<'_> {
    fn is_out(&self) -> bool {
        self.counts.running == 0 && !self.service.is_job()
    }

    /// `is down` or `is degraded`, with the numbers of tasks and the reason.
    fn shortage(&self, reason: &str) -> Finding {
        let (kind, word) =
            if self.is_out() { (ConditionKind::Failed, "down") } else { (ConditionKind::Degraded, "degraded") };
        self.finding(kind, &explained(&format!("is {word} ({})", self.count()), reason)).critical_if(self.is_out())
    }

    fn name_of(&self, task: &Task) -> String {
        task_name(self.state, self.service, task)
    }

    /// `web.1 exited with code 1 on n2, restarting`. `next`: what becomes of the slot.
    fn describe_end(&self, task: &Task, next: &str) -> String {
        let (name, node) = (self.name_of(task), node_name(self.state, task));
        match plain_exit_code(task) {
            Some(code) => format!("{name} exited with code {code} on {node}, {next}"),
            None => explained(&format!("{name} failed on {node}, {next}"), &task.status().error),
        }
    }

    fn cause_on_node(&self, task: &Task) -> Option<FindingId> {
        self.nodes.harm(task.node_id()?)
    }

    /// The last task of a slot, if the restart policy allows no other one. The policy also applies after a reboot of
    /// its node.
    fn final_task<'t>(&self, slot: &SlotHistory<'t>) -> Option<&'t Task> {
        slot.newest.filter(|task| slot.live.is_none() && is_final(self.service, task))
    }

    /// A job with a schedule has a list of runs for this.
    fn given_up(&self, slot: &SlotHistory<'_>) -> Option<Finding> {
        let task = self.final_task(slot).filter(|_| self.service.runs.is_none())?;
        let spec = self.service.spec();
        // A program may end by itself if its policy allows that, unless clients expect it at a port.
        let must_run =
            !spec.is_job() && (is_server(self.service) || spec.task().restart().condition() == RestartCondition::Any);
        let verb = match task.observed() {
            TaskState::Complete if must_run => "logs",
            TaskState::Complete => return None,
            _ => "failures",
        };
        let reason = self.describe_end(task, "not restarting");
        let found = match self.service.is_job() {
            true => self.finding(ConditionKind::JobFailed, &format!("did not complete: {reason}")),
            false => self.shortage(&reason),
        };
        Some(found.since(task.status().at()).hint(self.command(verb)).caused_by(self.cause_on_node(task)))
    }

    /// The finding for the first task without a node, if no slot can have been given up. The tasks that wait behind it
    /// are not read.
    fn first_unplaced(&self) -> Option<Finding> {
        let (id, policy) = (self.service.id(), self.service.spec().task().restart());
        let always_restarts = policy.condition() == RestartCondition::Any && policy.max_attempts == 0;
        if self.service.is_global()
            || self.service.is_job()
            || !(always_restarts || self.state.task_totals(id).ended == 0)
        {
            return None;
        }
        let first = self.state.tasks_of_service(id).find(|task| is_unplaced(task) && !task.is_prepared())?;
        self.unplaced(&SlotHistory::new(self.state.tasks_of_slot(id, first.slot).map(AsRef::as_ref).collect()))
    }

    fn unplaced(&self, slot: &SlotHistory<'_>) -> Option<Finding> {
        let task = slot.live.filter(|task| is_unplaced(task))?;
        let is_missed = self.counts.running < self.counts.desired && !self.is_updating();
        if !is_missed && self.now.since(task.meta().created_at()) < PLACEMENT_GRACE {
            return None;
        }
        let reason = requirements::explain(self.state, self.service, &task.status().error);
        let predicate = format!("can't schedule {} ({}): {reason}", self.name_of(task), self.count());
        let cause = self.volumes.obstacle(self.service).or_else(|| match task.node_id() {
            Some(node) => self.nodes.obstacle(node),
            None => self.obstacle_of_all_candidates(),
        });
        let found = self.finding(ConditionKind::Unplaced, &predicate).critical_if(self.is_out());
        Some(found.since(task.meta().created_at()).hint(self.command("ps")).caused_by(cause))
    }

    /// A successor that can't take over. If it blocks a rollout, the condition of the rollout gives the reason.
    fn stuck_successor(&self, slot: &SlotHistory<'_>) -> Option<Finding> {
        let attempts = slot.attempts.as_deref()?;
        self.unplaced(attempts).filter(|_| !Rollout::of(self.service).is_active()).or_else(|| self.crash_loop(attempts))
    }

    /// Why the first node that satisfies the constraints gets no tasks, if none of these nodes does.
    fn obstacle_of_all_candidates(&self) -> Option<FindingId> {
        let class = Class::of(self.service.spec().task().placement());
        let candidates = self.state.nodes().filter(|node| class.check(node).is_ok());
        let obstacles: Option<Vec<_>> = candidates.map(|node| self.nodes.obstacle(node.id())).collect();
        obstacles?.first().copied()
    }

    fn crash_loop(&self, slot: &SlotHistory<'_>) -> Option<Finding> {
        let live = slot.live.filter(|task| crash_loop::is_looping(task, self.now) && !is_lost(self.state, task))?;
        let ends = live.history().failures as usize;
        let last = slot.ended.first().copied();
        let (error, verb) = match last {
            Some(task) if task.observed() == TaskState::Complete => ("exited with code 0".to_owned(), "logs"),
            Some(task) => (task.status().error.clone(), "failures"),
            None => (self.error_since(self.now - crash_loop::STABLE_RUN), "failures"),
        };
        let place = last.map(|task| format!(", last on {}", node_name(self.state, task))).unwrap_or_default();
        let predicate = match last.filter(|task| failed_to_start(task)) {
            Some(task) => format!("can't start on {}", node_name(self.state, task)),
            None => format!("is in a crash loop: {} ended {ends} times in a row{place}", self.name_of(live)),
        };
        // The oldest tasks of a long loop are reaped.
        let oldest_kept = slot.ended.iter().take(ends).next_back().map(|task| task.status().at());
        let recorded = Some(live.history().first_failure_at()).filter(|at| *at != UnixTime::EPOCH);
        let since = oldest_kept.into_iter().chain(recorded).min().unwrap_or(UnixTime::EPOCH);
        let found = self.finding(ConditionKind::CrashLoop, &explained(&predicate, &error));
        let found =
            found.critical_if(self.counts.running <= u64::from(live.counts_as_running()) && !self.service.is_job());
        let found = found.since(since).hint(self.command(verb));
        Some(found.caused_by(self.cause_on_node(last.unwrap_or(live))))
    }

    fn unhealthy(&self, slot: &SlotHistory<'_>) -> Option<Finding> {
        let task = slot.live.filter(|task| task.status().unhealthy && !is_lost(self.state, task))?;
        let (name, node) = (self.name_of(task), node_name(self.state, task));
        let predicate =
            explained(&format!("is unhealthy: {name} on {node} failed its health check"), &task.status().error);
        let found = self.finding(ConditionKind::Unhealthy, &predicate).critical_if(self.is_out());
        Some(found.since(task.meta().updated_at()).hint(self.command("logs")).caused_by(self.cause_on_node(task)))
    }

    /// Tasks that should run and do not. Those of an update or a job may take some time, unless something is wrong with
    /// their node.
    fn missing(&self, slots: &[SlotHistory<'_>]) -> Option<Finding> {
        let finished =
            slots.iter().filter_map(|slot| self.final_task(slot)).filter(|task| task.slot != 0).count() as u64;
        let is_overdue =
            |task: &Task| self.cause_on_node(task).is_some() || self.now.since(start_of(task)) > START_GRACE;
        let is_resting = |task: &Task| task.is_between_runs() && !is_overdue(task);
        let resting = slots.iter().filter(|slot| slot.live.is_some_and(is_resting)).count() as u64;
        let is_short = self.counts.running + finished + resting < self.counts.desired;
        let is_expected = self.service.is_job() || (self.is_updating() && !self.is_out());
        let is_absent = |task: &&Task| !is_available(self.state, task) && !is_resting(task);
        let absent = slots.iter().filter_map(|slot| Some((slot, slot.live.filter(is_absent)?)));
        let worst = absent.min_by_key(|(slot, task)| (!is_overdue(task), slot.ended.is_empty()));
        if !worst.is_some_and(|(_, task)| is_overdue(task)) && (is_expected || !is_short) {
            return None;
        }
        let Some((slot, task)) = worst else { return Some(self.starting("").hint(self.command("ps"))) };
        let (name, delay) =
            (self.name_of(task), long_delay(task).map(|delay| format!(" ({delay})")).unwrap_or_default());
        let progress = match task.node_id() {
            Some(_) => format!("{name} is {} on {}{delay}", shown_state(task).word(), node_name(self.state, task)),
            None => format!("{name} is {}{delay}", shown_state(task).word()),
        };
        let progress = explained(&progress, &task.status().error);
        let failed = slot.ended.first().copied().filter(|last| last.has_failed());
        let (found, verb) = match (node_problem(self.state, task), failed) {
            (Some(problem), _) => (self.shortage(&problem), "ps"),
            (None, _) if is_overdue(task) => (self.shortage(&progress), "ps"),
            (None, Some(last)) => (self.shortage(&self.describe_end(last, &format!("restarting{delay}"))), "failures"),
            (None, None) => (self.starting(&progress), "ps"),
        };
        let since = match self.state.node_of(task).filter(|_| is_lost(self.state, task)) {
            Some(node) => node.status().since(),
            None => task.meta().created_at(),
        };
        let cause = self.cause_on_node(task).or_else(|| self.cause_on_node(failed?));
        Some(found.since(since).hint(self.command(verb)).caused_by(cause))
    }

    /// A global service that no node suits lacks no task, although nothing runs.
    fn without_nodes(&self, slots: &[SlotHistory<'_>]) -> Option<Finding> {
        let has_task = self.counts.desired > 0 || slots.iter().any(|slot| self.final_task(slot).is_some());
        if has_task || !self.service.is_global() || self.service.is_job() || self.is_updating() {
            return None;
        }
        let found = self.finding(ConditionKind::Unplaced, "has no tasks: no active node satisfies its constraints");
        Some(found.hint(self.command("inspect --pretty")))
    }

    fn starting(&self, progress: &str) -> Finding {
        self.finding(ConditionKind::Starting, &explained(&format!("is starting ({})", self.count()), progress))
    }
}

/// The exit code of a task that has ended, unless its error says more than that.
fn plain_exit_code(task: &Task) -> Option<i32> {
    if task.observed() == TaskState::Complete {
        return Some(0);
    }
    let code = NON_ZERO_EXIT.rest_of(task.status().error.trim_start_matches("task: "))?;
    code.strip_prefix(" (")?.strip_suffix(')')?.parse().ok()
}

fn is_unplaced(task: &Task) -> bool {
    is_live(task) && task.is_blocked()
}

/// When a task was allowed to start.
fn start_of(task: &Task) -> UnixTime {
    task.meta().created_at().max(task.not_before())
}
