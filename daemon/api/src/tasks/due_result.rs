//! Decides when the `docker` command has to wait for the result of a rollout. Pure.
//!
//! The command returns one monitoring period after it has seen all up-to-date tasks running, whatever `UpdateStatus`
//! says. Docker has completed the update by then. Skep needs a moment longer: for a heartbeat after that period, and
//! for the old tasks to stop. So the command's last task list is delayed until the result is stored. Other requests are
//! not delayed, and a task that fails meanwhile is in the list.

use std::time::Duration;

use skep_domain::defaults;
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::slots::is_live;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Task, service_spec::Mode};

/// A result is due this long before the monitoring period ends. The command asks for its last list 0.2 s before it
/// returns; the rest is for a slow connection and for different clocks.
const LEAD_TIME: Duration = Duration::from_millis(1500);
/// How long a result stays due. A rollout waits up to 5 s for old tasks, and a heartbeat follows within 2 s.
pub(super) const MAX_WAIT: Duration = LEAD_TIME.saturating_add(Duration::from_secs(7));

/// Whether the rollout of a service is about to end. `tasks`: its up-to-date tasks.
pub(super) fn is_due<'a>(service: &Service, tasks: impl Iterator<Item = &'a Task>, now: UnixTime) -> bool {
    if Rollout::of(service) != Rollout::Running {
        return false;
    }
    // The command waits for the period of updates, also during a rollback.
    let monitor = rollout::config(service).monitor().min(defaults::update(service.spec().update.as_ref()).monitor());
    converged_at(service, tasks).is_some_and(|converged_at| {
        let due_at = converged_at + monitor - LEAD_TIME;
        (due_at..due_at + MAX_WAIT).contains(&now)
    })
}

/// Since when the rollout has a ready task in each slot. `None`: some task is missing or not ready.
fn converged_at<'a>(service: &Service, tasks: impl Iterator<Item = &'a Task>) -> Option<UnixTime> {
    let live: Vec<&Task> = tasks.filter(|task| is_live(task)).collect();
    let has_all_slots = match service.spec().mode {
        Some(Mode::Replicated(mode)) => live.len() as u64 >= mode.replicas,
        // The list has a task for each node of a global service, also before it is that node's turn.
        _ => true,
    };
    // A rollback may return to tasks that have never stopped.
    let started_at = service.update_status().started_at();
    let latest = live.iter().map(|task| task.serving_since()).fold(started_at, UnixTime::max);
    (has_all_slots && live.iter().all(|task| task.is_ready())).then_some(latest)
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{Replicated, ServiceSpec, TaskState, TaskStatus};

    use super::*;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::from_ns(0) + Duration::from_secs(seconds)
    }

    /// It has two replicas and a monitoring period of 5 s. Its rollout enters this state at second 100.
    fn service(rollout: Rollout) -> Service {
        let spec = ServiceSpec { mode: Some(Mode::Replicated(Replicated { replicas: 2 })), ..ServiceSpec::default() };
        let service = Service { spec: Some(spec), ..Service::default() };
        Service { update_status: Some(rollout.status(&service, "", at(100))), ..service }
    }

    fn task(state: TaskState, serving_since: u64) -> Task {
        Task {
            desired_state: TaskState::Running.into(),
            status: Some(TaskStatus { state: state.into(), ..TaskStatus::default() }),
            serving_ns: at(serving_since).as_ns(),
            ..Task::default()
        }
    }

    #[test]
    fn a_result_is_due_around_the_end_of_the_last_monitoring_period() {
        let ready = |since| task(TaskState::Running, since);
        let (starting, failed) = (task(TaskState::Starting, 0), task(TaskState::Failed, 0));
        for (what, rollout, tasks, due_seconds) in [
            ("all tasks are ready", Rollout::Running, vec![ready(101), ready(110)], 114..122),
            ("a failed task was replaced", Rollout::Running, vec![ready(101), failed, ready(110)], 114..122),
            ("the tasks are older than the rollout", Rollout::Running, vec![ready(1), ready(2)], 104..112),
            ("a task is starting", Rollout::Running, vec![ready(101), starting], 0..0),
            ("a slot has an old task", Rollout::Running, vec![ready(101)], 0..0),
            ("the rollout is paused", Rollout::Paused, vec![ready(101), ready(110)], 0..0),
            ("the rollout has ended", Rollout::Done, vec![ready(101), ready(110)], 0..0),
        ] {
            let service = service(rollout);
            let found: Vec<u64> = (100..200).filter(|now| is_due(&service, tasks.iter(), at(*now))).collect();
            assert_eq!(found, Vec::from_iter(due_seconds), "{what}");
        }
    }
}
