//! The transitions of `Task.health`. Nothing else changes it; rollouts, deployments, moves and conditions read it.
//!
//! Most transitions follow from a change of the task, and happen while that is applied. Those marked * need the time or
//! the service's policies: the planner finds them due (`manager/domain/src/verification.rs`), and proposes them.
//!
//! | from | event | to |
//! |---|---|---|
//! | any that is not verified | the task serves | `Monitoring` |
//! | | it runs, and fails a check that keeps it from serving | `Failing` |
//! | | it is prepared, and its pull fails or times out * | `ImageUnavailable` |
//! | | it ends by itself | `Exited` |
//! | | it is stopped, or lost with its node | `Stopped` |
//! | `Monitoring` | the monitoring period is over, and its node has confirmed that * | `Verified` |
//! | `Failing` | its time to recover is over; a failed probe is confirmed by its node * | `ChecksFailed` |
//! | `ChecksFailed` | it goes on failing a check | stays |
//! | `Verified` | it crashes, or fails its health check | `FailedLate` |
//! | `Exited`, `Verified` | it has exited with 0 after doing its work * | `Completed` |
//! | `Restarting`, the first state after a `Completed` task | it becomes ready, or exits with 0 | `Verified` |
//! | | it fails or is stopped before that | `Exited`, `Stopped` |

use skep_proto::time::UnixTime;
use skep_proto::v1::{HealthState, Task, TaskState};

/// The exit codes after `SIGKILL` and `SIGTERM`.
const KILLED: [i32; 2] = [137, 143];

/// Sets the health of `new`, which is `old` after a change. `result`: what the planner has proposed.
pub(crate) fn update(old: &Task, new: &mut Task, result: Option<HealthState>, now: UnixTime) {
    let has_recovered = old.has_failed_check() && !new.has_failed_check() && !old.is_verified();
    if new.counts_as_running() && (has_recovered || (!old.counts_as_running() && !has_served_verified(old))) {
        new.serving_ns = now.as_ns();
    }
    let observed = after_change(old, new);
    let next = result.filter(|result| applies(*result, observed, new)).unwrap_or(observed);
    // Each kind of check has its own time to recover.
    let fails_other_check = next == HealthState::Failing && new.reported_failed_check() != old.reported_failed_check();
    if next != old.health() || fails_other_check {
        new.set_health(next);
        new.health_ns = now.as_ns();
    }
    if next.is_verified() {
        new.failure_reason = None;
    }
}

/// Gives a health to a task that was stored without one: by an earlier version, or by an import from Docker.
pub(crate) fn initialize(task: &mut Task) {
    let was_verified = std::mem::take(&mut task.verified_in_wire_6);
    if task.health() != HealthState::Starting {
        return;
    }
    let is_imported = task.counts_as_running() && task.serving_ns == 0;
    let first = if was_verified || is_imported { HealthState::Verified } else { before_verification(task) };
    if first != HealthState::Starting {
        task.set_health(first);
        task.health_ns = task.meta().updated_ns;
    }
}

fn has_served_verified(task: &Task) -> bool {
    task.is_verified() && task.health() != HealthState::Restarting
}

fn after_change(old: &Task, new: &Task) -> HealthState {
    let state = old.health();
    match state {
        HealthState::Verified if has_failed_late(new) => HealthState::FailedLate,
        HealthState::Verified | HealthState::Completed | HealthState::FailedLate => state,
        HealthState::Restarting => after_restart(new),
        // The planner changes an ended task once more, and it then no longer shows that it was prepared.
        _ if old.observed().is_terminal() && new.has_ended_by_itself() => state,
        _ => match (state, before_verification(new)) {
            (HealthState::ChecksFailed, HealthState::Failing) => state,
            (HealthState::ImageUnavailable, HealthState::Starting) if new.awaits_images() => state,
            (_, next) => next,
        },
    }
}

/// The state of a task that is not verified, without the timeouts.
fn before_verification(task: &Task) -> HealthState {
    if task.deregistered_version != 0 {
        HealthState::Stopped
    } else if task.has_failed() && task.is_prepared() {
        HealthState::ImageUnavailable
    } else if task.has_failed() || task.observed() == TaskState::Complete {
        HealthState::Exited
    } else if task.observed().is_terminal() {
        HealthState::Stopped
    } else if task.serves() {
        HealthState::Monitoring
    } else if task.has_failed_check() {
        HealthState::Failing
    } else {
        HealthState::Starting
    }
}

fn after_restart(task: &Task) -> HealthState {
    if task.counts_as_running() || task.observed() == TaskState::Complete {
        HealthState::Verified
    } else if task.has_failed() {
        HealthState::Exited
    } else if task.observed().is_terminal() || task.deregistered_version != 0 {
        HealthState::Stopped
    } else {
        HealthState::Restarting
    }
}

/// A task that a user has killed has not failed.
fn has_failed_late(task: &Task) -> bool {
    let container = task.status().container.as_ref();
    let was_killed = container.is_some_and(|status| KILLED.contains(&status.exit_code) && !status.oom_killed);
    task.status().unhealthy || (task.has_failed() && task.has_ended_by_itself() && !was_killed)
}

/// Whether a result of the planner still applies. A report may have changed the task since the plan was made.
fn applies(result: HealthState, state: HealthState, task: &Task) -> bool {
    match result {
        HealthState::Verified => state == HealthState::Monitoring,
        HealthState::ChecksFailed => state == HealthState::Failing,
        HealthState::ImageUnavailable => state == HealthState::Starting && task.awaits_images(),
        HealthState::Completed => awaits_completion(state, task),
        HealthState::Starting
        | HealthState::Monitoring
        | HealthState::Failing
        | HealthState::Restarting
        | HealthState::FailedLate
        | HealthState::Exited
        | HealthState::Stopped => false,
    }
}

fn awaits_completion(state: HealthState, task: &Task) -> bool {
    task.observed() == TaskState::Complete && matches!(state, HealthState::Exited | HealthState::Verified)
}

/// Whether the planner may have a result or a failure reason for a task in service.
pub(crate) fn needs_planner(task: &Task) -> bool {
    match task.health() {
        HealthState::Monitoring | HealthState::Failing | HealthState::ChecksFailed => true,
        // A kill for memory counts against it, also if that keeps it from becoming ready.
        HealthState::Starting => {
            task.awaits_images() || (task.observed() == TaskState::Running && task.must_pass_checks())
        }
        state => awaits_completion(state, task),
    }
}

#[cfg(test)]
mod tests {
    use HealthState::{
        ChecksFailed, Completed, Exited, FailedLate, Failing, ImageUnavailable, Monitoring, Restarting, Starting,
        Stopped, Verified,
    };
    use skep_proto::v1::{ContainerStatus, TaskStatus};

    use super::*;

    #[derive(Debug, Clone, Copy)]
    enum Event {
        Ready,
        FailsCheck,
        Unhealthy,
        Exit(i32),
        Stop,
        Result(HealthState),
    }

    fn canary(health: HealthState, desired: TaskState) -> Task {
        let status = Some(TaskStatus { state: TaskState::Preparing.into(), ..TaskStatus::default() });
        let (health, desired_state) = (health.into(), desired.into());
        Task { node_id: "n1".into(), is_canary: true, status, health, desired_state, ..Task::default() }
    }

    fn after(old: &Task, event: &Event) -> Task {
        let (mut new, mut result) = (old.clone(), None);
        let running = TaskStatus { state: TaskState::Running.into(), ..TaskStatus::default() };
        match *event {
            Event::Ready => new.status = Some(running),
            Event::FailsCheck => new.status = Some(TaskStatus { error: "closed".into(), ..running }),
            Event::Unhealthy => new.status = Some(TaskStatus { unready: true, unhealthy: true, ..running }),
            Event::Exit(exit_code) => {
                let state = if exit_code == 0 { TaskState::Complete } else { TaskState::Failed };
                let container = Some(ContainerStatus { exit_code, ..ContainerStatus::default() });
                new.status = Some(TaskStatus { state: state.into(), container, ..TaskStatus::default() });
            }
            Event::Stop => new.deregistered_version = 1,
            Event::Result(health) => result = Some(health),
        }
        update(old, &mut new, result, UnixTime::from_ns(1));
        new
    }

    #[test]
    fn the_health_follows_the_table() {
        use Event::{Exit, FailsCheck, Ready, Result, Stop, Unhealthy};
        let table: &[(HealthState, &[Event], HealthState)] = &[
            (Starting, &[Ready], Monitoring),
            (Starting, &[Ready, Result(Verified)], Verified),
            (Starting, &[Ready, FailsCheck, Result(Verified)], Failing),
            (Starting, &[FailsCheck, Result(ChecksFailed), FailsCheck], ChecksFailed),
            (Starting, &[FailsCheck, Result(ChecksFailed), Ready], Monitoring),
            (Starting, &[FailsCheck, Ready, Result(ChecksFailed)], Monitoring),
            (Starting, &[Ready, Exit(1), Result(Completed)], Exited),
            (Starting, &[Ready, Exit(0), Result(Completed), Stop], Completed),
            (Starting, &[Ready, Stop, Exit(143)], Stopped),
            (Starting, &[Result(ImageUnavailable)], Starting),
            (Verified, &[Ready, FailsCheck], Verified),
            (Verified, &[Exit(1)], FailedLate),
            (Verified, &[Exit(137)], Verified),
            (Verified, &[Stop, Exit(1)], Verified),
            (Verified, &[Unhealthy, Exit(137)], FailedLate),
            (Restarting, &[Ready], Verified),
            (Restarting, &[Exit(0), Result(Completed)], Completed),
            (Restarting, &[Exit(1)], Exited),
            (Restarting, &[Stop], Stopped),
        ];
        for (first, events, expected) in table {
            let last = events.iter().fold(canary(*first, TaskState::Running), |task, event| after(&task, event));
            assert_eq!(last.health(), *expected, "{first:?} {events:?}");
        }
        for event in [Exit(1), Result(ImageUnavailable)] {
            assert_eq!(after(&canary(Starting, TaskState::Ready), &event).health(), ImageUnavailable, "{event:?}");
        }
    }

    #[test]
    fn a_task_of_an_old_snapshot_keeps_its_verification() {
        let serving = Task { health: 0, ..after(&canary(Starting, TaskState::Running), &Event::Ready) };
        for (verified_in_wire_6, expected) in [(true, Verified), (false, Monitoring)] {
            let mut task = Task { verified_in_wire_6, ..serving.clone() };
            initialize(&mut task);
            assert_eq!((task.health(), task.verified_in_wire_6), (expected, false));
        }
    }
}
