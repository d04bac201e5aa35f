//! The one definition of a crash loop: the last three tasks of a slot have failed, and the present one has not got
//! further than they did. It has once it is verified and its predecessor was not, or once it has run for twice as long.
//! A task that was stable before it failed is not one of the three. Restart delays, budgets, verdicts and conditions
//! all ask here.
//!
//! Each task stores the count, so it does not depend on how many ended tasks the cluster keeps.

use std::time::Duration;

use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{HealthState, Task, TaskState};

/// The number of consecutive failures in a crash loop. The first ones may only show that a dependency was not ready.
pub const FAILURES: u32 = 3;
/// A verified task that ran for this time has ended any loop before it.
pub const STABLE_RUN: Duration = Duration::from_mins(10);
/// The shortest run that ends a loop.
const MIN_RECOVERY: Duration = Duration::from_secs(10);

/// Whether the slot of a task that has not ended is in a crash loop.
pub fn is_looping(task: &Task, now: UnixTime) -> bool {
    let history = task.history();
    let recovery = duration(history.last_run_ns).saturating_mul(2).clamp(MIN_RECOVERY, STABLE_RUN);
    let has_run_longer = task.counts_as_running() && now.since(task.serving_since()) >= recovery;
    let is_first_verified = task.is_healthy() && !task.replaces().worked;
    history.failures >= FAILURES && !has_run_longer && !is_first_verified
}

/// When the slot of a task last had enough consecutive failures for a loop: before this task, or with its own end. The
/// restart policy may allow no task after that.
pub fn reached_at(task: &Task) -> Option<UnixTime> {
    if task.history().failures >= FAILURES {
        return Some(task.meta().created_at());
    }
    (failures_until(task) >= FAILURES).then(|| task.meta().updated_at())
}

/// Whether a task has ended by itself with an error, or with 0 before it had [completed](HealthState::Completed) its
/// work.
pub fn is_failure(task: &Task) -> bool {
    let exited_early = task.observed() == TaskState::Complete && !task.job && task.health() != HealthState::Completed;
    task.has_ended_by_itself() && (task.has_failed() || exited_early)
}

/// The number of consecutive failures in a slot, up to and including a task that has ended.
pub fn failures_until(ended: &Task) -> u32 {
    let was_stable = ended.is_verified() && run_time(ended) >= STABLE_RUN;
    if is_failure(ended) && !was_stable { ended.history().failures.saturating_add(1) } else { 0 }
}

/// How long a task that ended was running or being started.
pub fn run_time(ended: &Task) -> Duration {
    ended.meta().updated_at().since(ended.meta().created_at().max(ended.not_before()))
}
