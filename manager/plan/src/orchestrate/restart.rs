//! Decides whether and when a task that ended by itself is replaced: another task is created in its slot.
//!
//! Each task stores the restart history of its slot, so that decisions do not depend on the number of ended tasks that
//! are kept.

use std::time::Duration;

use skep_domain::crash_loop::{self, run_time};
use skep_domain::{defaults, rollout};
use skep_proto::time::{UnixTime, duration_ns};
use skep_proto::v1::{HealthState, RestartCondition, RestartHistory, RestartPolicy, Service, Task, TaskState};

/// The first back-off of a crash loop. It doubles with each further failure.
const BACK_OFF_MIN: Duration = Duration::from_millis(500);
const BACK_OFF_MAX: Duration = Duration::from_secs(30);
/// A task that ran for this time is restarted without a back-off: it has done more work than a restart causes.
const LONG_RUN: Duration = Duration::from_secs(60);
/// Maximum number of restart times in a task. More restarts than this are rare in one window, because of the back-off.
const MAX_TIMES: u64 = 1000;

/// The delay before the restart of a task that ended by itself, or `None` if the policy allows none.
pub fn delay_if_allowed(policy: &RestartPolicy, ended: &Task) -> Option<Duration> {
    let allowed = match policy.condition() {
        RestartCondition::Any => true,
        RestartCondition::OnFailure => ended.observed() != TaskState::Complete,
        RestartCondition::None => false,
    };
    if !allowed || (policy.max_attempts != 0 && attempts(policy, ended) >= policy.max_attempts) {
        return None;
    }
    Some(delay_with_back_off(policy, ended))
}

/// The delay of the policy, or the back-off of a [crash loop](crash_loop) if that is longer. A task that was lost in a
/// reboot is replaced at once, like that of a node that is down.
pub(crate) fn delay_with_back_off(policy: &RestartPolicy, ended: &Task) -> Duration {
    if ended.status().lost {
        return Duration::ZERO;
    }
    let back_off =
        if run_time(ended) < LONG_RUN { back_off(crash_loop::failures_until(ended)) } else { Duration::ZERO };
    defaults::restart_delay(policy).max(back_off)
}

/// The result of [`delay_with_back_off`] for the predecessor of a task that waits.
pub(crate) fn max_delay(policy: &RestartPolicy, waiting: &Task) -> Duration {
    defaults::restart_delay(policy).max(back_off(waiting.history().failures))
}

/// The history of the task that replaces `last` in its slot. `None` if that is no restart.
pub(crate) fn history(service: &Service, last: &Task, spec_version: u64, now: UnixTime) -> Option<RestartHistory> {
    if !last.has_ended_by_itself() || last.spec_version != spec_version {
        return None;
    }
    let policy = service.spec().task().restart();
    let mut at_ns = Vec::new();
    if policy.max_attempts != 0 && has_sliding_window(policy) {
        at_ns.extend(within_window(policy, last));
        at_ns.push(now.as_ns());
        let kept = usize::try_from(policy.max_attempts.min(MAX_TIMES)).unwrap_or(usize::MAX);
        at_ns.drain(..at_ns.len().saturating_sub(kept));
    }
    debug_assert!(at_ns.len() as u64 <= MAX_TIMES, "the history of a slot grows with each restart");
    let failures = crash_loop::failures_until(last);
    Some(RestartHistory {
        restarts: attempts(policy, last).saturating_add(1),
        at_ns,
        failures,
        first_failure_ns: match failures {
            0 => 0,
            1 => last.status().at_ns,
            _ => last.history().first_failure_ns,
        },
        last_run_ns: duration_ns(run_time(last)),
        first_serving_ns: match last.history().first_serving_ns {
            0 if last.is_verified() => last.serving_ns,
            earlier => earlier,
        },
        failed_ns: failed_at(service, last).map_or(0, UnixTime::as_ns),
    })
}

/// When a task, or the first of those that it restarts, failed in the current rollout. Means nothing for a task that is
/// outdated.
pub(crate) fn failed_at(service: &Service, task: &Task) -> Option<UnixTime> {
    let started_at = service.update_status.as_ref()?.started_at();
    let earlier = Some(task.history().failed_at()).filter(|at| *at != UnixTime::EPOCH);
    let looping = crash_loop::reached_at(task);
    let own = match task.health() {
        // A task that does not answer fails each rollout that finds it so.
        health if health.is_failure() && task.occupies_node() => Some(task.health_since().max(started_at)),
        _ => fails_rollout(service, task).then(|| task.health_since()),
    };
    [earlier, looping, own].into_iter().flatten().find(|at| *at >= started_at)
}

/// Whether the health of a task counts against its specification.
fn fails_rollout(service: &Service, task: &Task) -> bool {
    match task.health() {
        // No other task will show whether the specification works.
        HealthState::Stopped => is_final(service, task),
        // As in Docker, the delay of an update extends its monitoring period.
        HealthState::FailedLate => task.health_since() < task.serving_since() + rollout::config(service).delay(),
        health => health.is_failure(),
    }
}

/// Whether a task has ended by itself, and the restart policy allows no other one in its slot.
pub fn is_final(service: &Service, task: &Task) -> bool {
    task.has_ended_by_itself() && delay_if_allowed(service.spec().task().restart(), task).is_none()
}

/// The back-off after this number of consecutive failures.
fn back_off(failures: u32) -> Duration {
    match failures.checked_sub(crash_loop::FAILURES) {
        Some(doublings) => BACK_OFF_MIN.saturating_mul(1 << doublings.min(16)).min(BACK_OFF_MAX),
        None => Duration::ZERO,
    }
}

/// The number of restarts that count against the policy when this task has ended.
fn attempts(policy: &RestartPolicy, ended: &Task) -> u64 {
    if has_sliding_window(policy) {
        return within_window(policy, ended).count() as u64;
    }
    // A window that is not longer than the delay never contains two restarts. It then limits the length of a failed
    // run.
    let succeeded = !policy.window().is_zero() && run_time(ended) > policy.window();
    if succeeded { 0 } else { ended.history().restarts }
}

/// Whether only restarts within a window before the end of a task count.
fn has_sliding_window(policy: &RestartPolicy) -> bool {
    policy.window() > defaults::restart_delay(policy)
}

fn within_window(policy: &RestartPolicy, ended: &Task) -> impl Iterator<Item = i64> {
    let since = ended.meta().updated_at() - policy.window();
    ended.history().at_ns.iter().copied().filter(move |at| UnixTime::from_ns(*at) >= since)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::{Meta, ServiceSpec, TaskSpec, TaskStatus};

    const SECOND: i64 = 1_000_000_000;

    /// Created, not before, ended, state, version of the specification.
    type Row = (i64, i64, i64, TaskState, u64);

    /// Restarts a task of a slot after each of these runs. Returns the last one.
    fn ended(policy: RestartPolicy, rows: &[Row]) -> Task {
        let mut last: Option<Task> = None;
        for (created_ns, not_before_ns, updated_ns, state, spec_version) in rows.iter().copied() {
            let task = Some(TaskSpec { restart: Some(policy), ..TaskSpec::default() });
            let spec = Some(ServiceSpec { task, ..ServiceSpec::default() });
            let service = Service { spec_version, spec, ..Service::default() };
            last = Some(Task {
                spec_version,
                not_before_ns,
                meta: Some(Meta { created_ns, updated_ns, ..Meta::default() }),
                status: Some(TaskStatus { state: state.into(), ..TaskStatus::default() }),
                history: last
                    .and_then(|last| history(&service, &last, spec_version, UnixTime::from_ns(created_ns)))
                    .map(Box::new),
                ..Task::default()
            });
        }
        last.unwrap_or_default()
    }

    fn policy(condition: RestartCondition, max_attempts: u64, window_ns: i64) -> RestartPolicy {
        RestartPolicy { condition: condition.into(), delay_ns: Some(7), max_attempts, window_ns: Some(window_ns) }
    }

    #[test]
    fn conditions() {
        use RestartCondition::{Any, None as Never, OnFailure};
        for (condition, state, expected) in [
            (Any, TaskState::Complete, Some(7)),
            (Any, TaskState::Failed, Some(7)),
            (OnFailure, TaskState::Complete, None),
            (OnFailure, TaskState::Failed, Some(7)),
            (OnFailure, TaskState::Rejected, Some(7)),
            (Never, TaskState::Failed, None),
        ] {
            let policy = policy(condition, 0, 0);
            assert_eq!(
                delay_if_allowed(&policy, &ended(policy, &[(0, 0, 10, state, 1)])),
                expected.map(Duration::from_nanos),
                "{condition:?} {state:?}"
            );
        }
        let policy = RestartPolicy::default();
        assert_eq!(
            delay_if_allowed(&policy, &ended(policy, &[(0, 0, 10, TaskState::Failed, 1)])),
            Some(Duration::from_secs(5))
        );
    }

    #[test]
    fn attempts_are_counted_within_the_window() {
        let runs = |count: i64, length: i64| -> Vec<Row> {
            (0..count).map(|index| (index * 100, 0, index * 100 + length, TaskState::Failed, 1)).collect()
        };
        for (count, length, attempts, window, expected) in [
            (1, 10, 2, 0, true),
            (2, 10, 2, 0, true),
            (3, 10, 2, 0, false),
            (4, 10, 4, 0, true),
            (5, 10, 4, 0, false),
            (5000, 10, 4999, 0, false),
            // Of the restarts at 100, 200 and 300 two lie in the last 150 (the end is at 310).
            (4, 10, 3, 150, true),
            (4, 10, 2, 150, false),
            (4, 10, 2, 50, true),
            // A window that is shorter than the delay of 7.
            (3, 5, 3, 6, true),
            (4, 5, 3, 6, false),
            (4, 10, 3, 6, true),
        ] {
            let policy = policy(RestartCondition::Any, attempts, window);
            let verdict = delay_if_allowed(&policy, &ended(policy, &runs(count, length))).is_some();
            assert_eq!(verdict, expected, "{count} runs of {length}, {attempts} attempts in {window}");
        }
    }

    #[test]
    fn quick_ends_in_a_row_are_followed_by_longer_pauses() {
        const S: i64 = SECOND;
        let (failed, complete, rejected) = (TaskState::Failed, TaskState::Complete, TaskState::Rejected);
        let row = |index: i64| -> Row { (index * S, 0, index * S + 1, failed, 1) };
        let row_of = |count: i64| (0..count).map(row).collect::<Vec<_>>();
        let with = |count: i64, at: usize, changed: Row| {
            let mut rows = row_of(count);
            rows[at] = changed;
            rows
        };
        let table: Vec<(&str, Vec<Row>, i64)> = vec![
            ("the first", row_of(1), 0),
            ("the second", row_of(2), 0),
            ("the third", row_of(3), S / 2),
            ("the fourth", row_of(4), S),
            ("the fifth", row_of(5), 2 * S),
            ("the sixth", row_of(6), 4 * S),
            ("the eighth", row_of(8), 16 * S),
            ("the ninth", row_of(9), 30 * S),
            ("many", row_of(80), 30 * S),
            ("completed ones count", with(3, 1, (S, 0, S + 1, complete, 1)), S / 2),
            ("rejected ones count", with(3, 1, (S, 0, S + 1, rejected, 1)), S / 2),
            ("orphaned ones don't", with(3, 1, (S, 0, S + 1, TaskState::Orphaned, 1)), 0),
            ("nor those of another spec", with(3, 0, (0, 0, 1, failed, 2)), 0),
            ("the newest lasted", vec![row(0), row(1), row(2), (3 * S, 0, 63 * S, failed, 1)], 0),
            ("it almost lasted", vec![row(0), row(1), row(2), (3 * S, 0, 63 * S - 1, failed, 1)], S),
            ("it waited for long and ended at once", vec![row(0), row(1), (2 * S, 32 * S, 63 * S, failed, 1)], S / 2),
            (
                "one before lasted, but failed too",
                vec![row(0), row(1), (2 * S, 0, 70 * S, failed, 1), (70 * S, 0, 71 * S, failed, 1)],
                S,
            ),
        ];
        for (what, rows, expected) in table {
            let pause = |delay_ns| {
                let policy = RestartPolicy { delay_ns: Some(delay_ns), ..RestartPolicy::default() };
                delay_if_allowed(&policy, &ended(policy, &rows)).map(skep_proto::time::duration_ns)
            };
            assert_eq!(pause(0), Some(expected), "{what}");
            assert_eq!(pause(3 * S), Some(expected.max(3 * S)), "{what}, with a longer policy");
        }
    }
}
