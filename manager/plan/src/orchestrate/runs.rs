//! Runs of jobs with a schedule: starts those that are due, and records how they end.
//!
//! The service has a list of its runs, and each task has the number of its run. A run starts with an entry in this
//! list, and its tasks are created in a later round. So a leader that takes over in between goes on with the same run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{Overlap, Schedule};
use skep_domain::nodes::is_lost;
use skep_domain::round::draft::Draft;
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::jobs::{MAX_RUNNING, is_paused};
use skep_domain::services::slots::{Slot, SlotState, Slots, is_live};
use skep_domain::services::target::Target;
use skep_proto::time::UnixTime;
use skep_proto::v1::{JobRun, JobRunState, JobRuns, Service, Task, TaskState, service_spec::Mode};
use skep_state::State;

use crate::orchestrate::cron;
use crate::orchestrate::effects::Ids;
use crate::orchestrate::job;
use crate::orchestrate::scale::is_open;
use crate::orchestrate::settle::read_slots;
use crate::retire::deregistration::stop;
use crate::schedule::why_no_node;

/// Number of runs that are kept after their end.
const MAX_ENDED: usize = 20;
/// Characters of an error that are kept.
const MAX_MESSAGE: usize = 300;
/// Restarts of a task in one run, if the restart policy has no limit: otherwise the run would never end.
const MAX_RESTARTS: u64 = 5;
/// A decision that is this far in the future was made with a wrong clock.
const WRONG_CLOCK: Duration = Duration::from_secs(3600);

/// The input of the decision about new runs.
#[derive(Debug, Clone, Copy)]
struct RunInput {
    now: UnixTime,
    /// When the service was changed last. A new schedule counts from then on.
    changed_at: UnixTime,
    /// `TaskSpec.force_update` of the service.
    forced: u64,
    revision: u64,
    /// The job has no tasks at present.
    paused: bool,
}

/// Continues the runs of a service, and starts those that are due.
pub(crate) fn reconcile(
    draft: &mut Draft<'_>,
    view: &State,
    service: &Arc<Service>,
    schedule: &Schedule,
    ids: &mut Ids<'_>,
) {
    if let Some(runs) = service.runs.as_ref().filter(|runs| is_idle(view, service, schedule, runs, draft.now)) {
        return draft.wake_at(runs.next_at());
    }
    let tasks: Vec<_> = view.tasks_of_service(service.id()).collect();
    let mut runs = service.runs.clone().unwrap_or_else(|| first(service, &tasks));
    let running: BTreeSet<u64> = runs.running().map(|run| run.number).collect();
    let slots = match service.spec().mode {
        Some(Mode::ReplicatedJob(job)) => job.total_completions,
        _ => u64::MAX,
    };
    let left =
        |task: &&&Arc<Task>| !task.observed().is_terminal() && (task.slot > slots || !running.contains(&task.run));
    tasks.iter().filter(left).for_each(|task| stop(draft, task, "its run was replaced, or has fewer tasks now"));
    // The tasks of a run that was replaced end first.
    let waits = schedule.overlap != Overlap::Allow && tasks.iter().filter(left).any(|task| !is_lost(view, task));
    let forced = service.spec().task().force_update;
    let is_next_due = runs.requested != forced || (runs.next_ns != 0 && runs.next_at() <= draft.now);
    // A run that is not in the state yet has no tasks: a change of the service at the same time may prevent it.
    for run in runs.runs.iter_mut().filter(|run| service.runs.is_some() && run.state() == JobRunState::Running) {
        let job = of_run(service, run.number);
        let own: Vec<&Arc<Task>> = tasks.iter().filter(|task| task.run == run.number).copied().collect();
        let target = Target::new(view, &job);
        let slots = read_slots(draft, &target, &own);
        let has_ended = end(&target, &slots, run, is_next_due, draft.now) || time_out(draft, schedule, &slots, run);
        if !has_ended && !waits {
            job::run(draft, &target, slots, ids);
        }
    }
    let request = RunInput {
        now: draft.now,
        changed_at: service.meta().updated_at().min(draft.now),
        forced,
        revision: service.revision,
        paused: is_paused(service),
    };
    if !service.is_yielding() {
        decide(&mut runs, schedule, request);
        draft.wake_at(runs.next_at());
    }
    put(draft, service, Some(runs));
}

/// Whether there is nothing to do before the next run is due.
fn is_idle(view: &State, service: &Service, schedule: &Schedule, runs: &JobRuns, now: UnixTime) -> bool {
    runs.next_at() > now
        && runs.decided_at() <= now + WRONG_CLOCK
        && runs.requested == service.spec().task().force_update
        && runs.running().next().is_none()
        && runs.schedule == schedule.text
        && view.task_totals(service.id()).ended == view.task_count_of(service.id())
}

/// Removes the runs of a service whose schedule was removed.
pub(crate) fn forget(draft: &mut Draft<'_>, service: &Service) {
    put(draft, service, None);
}

fn put(draft: &mut Draft<'_>, service: &Service, runs: Option<JobRuns>) {
    // An earlier step of this round may have changed the service.
    let Some(current) = draft.state.service(service.id()).filter(|current| current.runs != runs) else { return };
    draft.put_service(Service { runs, ..current.as_ref().clone() });
}

/// The runs of a service that has just got its schedule. Tasks that run already become a run.
fn first(service: &Service, tasks: &[&Arc<Task>]) -> JobRuns {
    let number = tasks.iter().map(|task| task.run).max().unwrap_or(0);
    let present = tasks.iter().find(|task| is_live(task));
    let present = present.map(|task| JobRun {
        number: task.run,
        started_ns: task.meta().created_ns,
        revision: service.revision,
        ..JobRun::default()
    });
    let requested = service.spec().task().force_update;
    JobRuns { number, requested, runs: present.into_iter().collect(), ..JobRuns::default() }
}

/// The service for the tasks of one run: they get its number, and are not restarted without end.
fn of_run(service: &Service, number: u64) -> Service {
    let mut service = Service { runs: Some(JobRuns { number, ..JobRuns::default() }), ..service.clone() };
    let restart = service.spec.get_or_insert_default().task.get_or_insert_default().restart.get_or_insert_default();
    if restart.max_attempts == 0 {
        restart.max_attempts = MAX_RESTARTS;
    }
    service
}

/// Records the end of a run when all its slots have ended. Returns whether the run has ended.
///
/// A global job waits for a node only until its next run is due, so that one full node does not stop it on all others.
fn end(target: &Target<'_>, slots: &Slots<'_>, run: &mut JobRun, is_next_due: bool, now: UnixTime) -> bool {
    let Target { state: view, service, .. } = *target;
    let gives_up = is_next_due && service.is_global();
    let is_over =
        |slot: &Slot<'_>| slot.state == SlotState::Done || (gives_up && slot.current.is_some_and(Task::is_blocked));
    let is_done = |key: SlotKey<'_>| slots.get(&key).is_some_and(is_over);
    let ended = match service.spec().mode {
        Some(Mode::ReplicatedJob(job)) => (1..=job.total_completions).all(|slot| is_done(SlotKey::Number(slot))),
        _ => {
            slots.values().filter(|slot| matches!(slot.state, SlotState::Live | SlotState::Stopping)).all(is_over)
                && view
                    .nodes()
                    .filter(|node| is_open(node, &target.class))
                    .all(|node| is_done(SlotKey::Node(node.id())))
        }
    };
    if !ended {
        return false;
    }
    let mut last: Vec<&Task> = slots.values().filter_map(Slot::last).collect();
    last.sort_by_key(|task| (task.observed() != TaskState::Complete, task.meta().updated_ns));
    let Some(task) = last.last() else {
        (run.state, run.message) = match service.is_global() {
            true => (JobRunState::Failed.into(), why_no_node(view, service)),
            false => (JobRunState::Replaced.into(), "the job was scaled to 0".to_owned()),
        };
        run.ended_ns = now.as_ns();
        return true;
    };
    let has_failed = task.observed() != TaskState::Complete;
    let state = if has_failed { JobRunState::Failed } else { JobRunState::Succeeded };
    let status = task.status();
    *run = JobRun {
        state: state.into(),
        ended_ns: if status.at_ns == 0 || task.is_blocked() { now.as_ns() } else { status.at_ns.max(run.started_ns) },
        exit_code: status.container.as_ref().map_or(0, |container| container.exit_code),
        message: status.error.chars().take(MAX_MESSAGE).collect(),
        task_id: task.id.clone(),
        ..run.clone()
    };
    true
}

/// Fails a run that has reached its time limit, and returns whether it has. The next round stops its tasks.
fn time_out(draft: &mut Draft<'_>, schedule: &Schedule, slots: &Slots<'_>, run: &mut JobRun) -> bool {
    let Some(limit) = schedule.timeout else { return false };
    let deadline = UnixTime::from_ns(run.started_ns) + limit.0;
    if draft.now < deadline {
        draft.wake_at(deadline);
        return false;
    }
    (run.state, run.ended_ns) = (JobRunState::Failed.into(), draft.now.as_ns());
    run.message = format!("it reached its time limit of {limit}");
    run.task_id = slots.values().find_map(|slot| slot.current).map(|task| task.id.clone()).unwrap_or_default();
    true
}

/// Adds the runs that are due, and computes when the next one is.
fn decide(runs: &mut JobRuns, schedule: &Schedule, request: RunInput) {
    let now = request.now;
    if runs.schedule != schedule.text || runs.decided_at() > now + WRONG_CLOCK {
        let since = if runs.schedule == schedule.text { now } else { request.changed_at };
        runs.schedule.clone_from(&schedule.text);
        (runs.next_ns, runs.decided_ns) = (cron::next(schedule, since).map_or(0, UnixTime::as_ns), now.as_ns());
    }
    if runs.requested != request.forced {
        runs.requested = request.forced;
        start(runs, schedule.overlap, None, request);
    }
    if runs.next_ns != 0 && runs.next_at() <= now {
        let due = cron::due(schedule, runs.next_at(), now);
        if let Some(at) = due.missed.filter(|_| !request.paused) {
            leave_out(runs, JobRunState::Missed, Some(at), "there was no leader, or the job was stopped", request);
        }
        if let Some(at) = due.run {
            start(runs, schedule.overlap, Some(at), request);
        }
        (runs.next_ns, runs.decided_ns) = (cron::next(schedule, now).map_or(0, UnixTime::as_ns), now.as_ns());
    }
    let mut ended = 0;
    runs.runs.retain(|run| {
        ended += usize::from(run.state() != JobRunState::Running);
        run.state() == JobRunState::Running || ended <= MAX_ENDED
    });
}

/// Starts a run, unless another one prevents it. `due`: `None` if a user requested it.
fn start(runs: &mut JobRuns, overlap: Overlap, due: Option<UnixTime>, request: RunInput) {
    if request.paused {
        return;
    }
    let running = runs.running().count();
    match overlap {
        Overlap::Skip if running > 0 => {
            return leave_out(runs, JobRunState::Skipped, due, "the previous run was still running", request);
        }
        Overlap::Allow if running >= MAX_RUNNING => {
            let why = format!("{MAX_RUNNING} other runs were still running");
            return leave_out(runs, JobRunState::Skipped, due, &why, request);
        }
        Overlap::Replace => {
            for run in runs.runs.iter_mut().filter(|run| run.state() == JobRunState::Running) {
                (run.state, run.ended_ns) = (JobRunState::Replaced.into(), request.now.as_ns());
                "the next run replaced it".clone_into(&mut run.message);
            }
        }
        Overlap::Skip | Overlap::Allow => {}
    }
    runs.number += 1;
    let run = JobRun {
        number: runs.number,
        due_ns: due.map_or(0, UnixTime::as_ns),
        started_ns: request.now.as_ns(),
        revision: request.revision,
        ..JobRun::default()
    };
    runs.runs.insert(0, run);
    debug_assert!(runs.running().count() <= MAX_RUNNING, "the runs of a job accumulate without a limit");
}

/// Records a run that does not start. Consecutive ones share an entry.
fn leave_out(runs: &mut JobRuns, state: JobRunState, due: Option<UnixTime>, why: &str, request: RunInput) {
    let same = runs.runs.first().filter(|last| last.state() == state && last.due_ns != 0 && due.is_some());
    let count = same.map_or(0, |last| last.count) + 1;
    if count > 1 {
        runs.runs.remove(0);
    }
    let run = JobRun {
        due_ns: due.map_or(0, UnixTime::as_ns),
        state: state.into(),
        started_ns: request.now.as_ns(),
        ended_ns: request.now.as_ns(),
        message: why.to_owned(),
        revision: request.revision,
        count,
        ..JobRun::default()
    };
    runs.runs.insert(0, run);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_common::labels::{OVERLAP, SCHEDULE};

    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const MINUTE: i64 = 60 * SECOND;

    fn schedule(overlap: &str) -> Schedule {
        let labels = [(SCHEDULE.name, "* * * * *"), (OVERLAP.name, overlap)];
        Schedule::read(&labels.map(|(name, value)| (name.to_owned(), value.to_owned())).into()).unwrap()
    }

    fn request(now_ns: i64, forced: u64) -> RunInput {
        RunInput { now: UnixTime::from_ns(now_ns), changed_at: UnixTime::EPOCH, forced, revision: 1, paused: false }
    }

    /// The runs, the newest first: number, due minute, state.
    fn shown(runs: &JobRuns) -> Vec<(u64, i64, JobRunState)> {
        runs.runs.iter().map(|run| (run.number, run.due_ns / MINUTE, run.state())).collect()
    }

    #[test]
    fn a_run_that_is_due_while_another_one_runs() {
        use JobRunState::{Replaced, Running, Skipped};
        for (overlap, expected) in [
            ("skip", vec![(0, 3, Skipped), (1, 1, Running)]),
            ("allow", vec![(3, 3, Running), (2, 2, Running), (1, 1, Running)]),
            ("replace", vec![(3, 3, Running), (2, 2, Replaced), (1, 1, Replaced)]),
        ] {
            let mut runs = JobRuns::default();
            // Each decision is repeated, as by the next leader.
            for now in [0, 1, 1, 2, 2, 3, 3] {
                decide(&mut runs, &schedule(overlap), request(now * MINUTE, 0));
            }
            assert_eq!(shown(&runs), expected, "{overlap}");
            assert_eq!(runs.next_ns, 4 * MINUTE);
        }
    }

    #[test]
    fn the_number_of_runs_has_a_limit() {
        let (mut runs, schedule) = (JobRuns::default(), schedule("allow"));
        for now in 0..100 {
            decide(&mut runs, &schedule, request(now * MINUTE, 0));
        }
        assert_eq!((runs.running().count(), runs.runs.len(), runs.runs[0].count), (MAX_RUNNING, MAX_RUNNING + 1, 89));
        for now in 100..200 {
            runs.runs.iter_mut().for_each(|run| run.set_state(JobRunState::Succeeded));
            decide(&mut runs, &schedule, request(now * MINUTE, 0));
        }
        assert_eq!(runs.runs.len(), MAX_ENDED + 1);
    }

    #[test]
    fn a_run_on_request_does_not_change_the_schedule() {
        let (mut runs, schedule) = (JobRuns::default(), schedule("skip"));
        decide(&mut runs, &schedule, request(0, 0));
        decide(&mut runs, &schedule, request(SECOND, 1));
        decide(&mut runs, &schedule, request(2 * SECOND, 1));
        assert_eq!((shown(&runs), runs.next_ns), (vec![(1, 0, JobRunState::Running)], MINUTE));
        decide(&mut runs, &schedule, request(3 * SECOND, 2));
        assert_eq!(runs.runs[0].state(), JobRunState::Skipped);
        // A paused job has no runs.
        decide(&mut runs, &schedule, RunInput { paused: true, ..request(MINUTE, 3) });
        assert_eq!((runs.runs.len(), runs.next_ns), (2, 2 * MINUTE));
    }

    #[test]
    fn a_wrong_clock_has_no_lasting_effect() {
        let (mut runs, schedule) = (JobRuns::default(), schedule("skip"));
        decide(
            &mut runs,
            &schedule,
            RunInput { changed_at: UnixTime::from_ns(i64::MAX / 2), ..request(i64::MAX / 2, 0) },
        );
        decide(&mut runs, &schedule, request(MINUTE, 0));
        assert_eq!(runs.next_ns, 2 * MINUTE);
        // The next leader's clock may be behind.
        decide(&mut runs, &schedule, request(2 * MINUTE, 0));
        decide(&mut runs, &schedule, request(2 * MINUTE - SECOND, 0));
        decide(&mut runs, &schedule, request(2 * MINUTE, 0));
        assert_eq!(shown(&runs).len(), 1);
    }
}
