//! Restart policies: whether a node restarts a container after its exit, and after which delay. The replacement of
//! tasks is decided by the managers, in `manager/plan/src/orchestrate/restart.rs`.

use std::time::Duration;

use skep_proto::v1::{LocalRestartCondition, LocalRestartPolicy};

use crate::Exit;

/// First delay of [`Delay::Doubling`].
const FIRST: Duration = Duration::from_millis(100);
/// Longest delay of [`Delay::Doubling`].
const LONGEST: Duration = Duration::from_secs(60);
/// After a run of this length, [`Delay::Doubling`] begins with the first delay again.
const STABLE: Duration = Duration::from_secs(10);

/// After which ends of its process a container starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Condition {
    /// It never starts again.
    #[default]
    Never,
    /// After an exit with a code other than 0.
    OnFailure,
    /// After each exit. If a user stopped the container, it starts again when the daemon starts.
    Always,
    /// After each exit, unless a user stopped the container.
    UnlessStopped,
}

/// The time between an end and the next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delay {
    /// The delay is the same before each restart.
    Fixed(Duration),
    /// The first delay is 100 ms. Each further one is twice as long, up to a minute.
    Doubling,
}

/// A restart policy. For the container of a task, the policy applies only while the node has no session with a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// After which ends of its process the container starts again.
    pub condition: Condition,
    /// Maximum number of restarts; `None`: no limit.
    pub attempts: Option<u64>,
    /// How long the container waits before it starts again.
    pub delay: Delay,
}

impl Default for Policy {
    fn default() -> Self {
        Self { condition: Condition::Never, attempts: None, delay: Delay::Doubling }
    }
}

/// A run of a container that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Run {
    /// Exit code of the process.
    pub code: i32,
    /// Whether a user or the managers stopped the container.
    pub was_stopped: bool,
    /// How long the process ran.
    pub lasted: Duration,
    /// The delay before this run; `None`: it was not a restart.
    pub delay: Option<Duration>,
    /// How many times the policy has restarted the container.
    pub restarts: u64,
}

impl Policy {
    /// The delay after which the container starts again; `None`: it does not.
    ///
    /// ```
    /// use skep_lifecycle::{Condition, Delay, Policy, Run};
    /// let policy = Policy { condition: Condition::OnFailure, attempts: Some(3), delay: Delay::Doubling };
    /// assert!(policy.after_exit(&Run { code: 1, restarts: 2, ..Run::default() }).is_some());
    /// assert!(policy.after_exit(&Run { code: 1, restarts: 3, ..Run::default() }).is_none());
    /// assert!(policy.after_exit(&Run { code: 0, ..Run::default() }).is_none());
    /// ```
    pub fn after_exit(&self, run: &Run) -> Option<Duration> {
        let applies = match self.condition {
            Condition::Never => false,
            Condition::OnFailure => run.code != 0,
            Condition::Always | Condition::UnlessStopped => true,
        };
        let attempts_left = self.attempts.is_none_or(|most| run.restarts < most);
        let delay = match (self.delay, run.delay) {
            (Delay::Fixed(delay), _) => delay,
            (Delay::Doubling, Some(last)) if run.lasted < STABLE => (last * 2).min(LONGEST),
            (Delay::Doubling, _) => FIRST,
        };
        (applies && attempts_left && !run.was_stopped).then_some(delay)
    }

    /// The exit of a task that a user or the shutdown of its machine has ended. Servers exit with 0 then, which
    /// [`Condition::OnFailure`] would take for the end of their work. So the task counts as lost.
    ///
    /// ```
    /// use skep_lifecycle::{Condition, Exit, Policy};
    /// let code = |condition, code| {
    ///     Policy { condition, ..Policy::default() }.after_interruption(Exit { code, ..Exit::default() }).code
    /// };
    /// assert_eq!(code(Condition::OnFailure, 0), 255);
    /// assert_eq!(code(Condition::OnFailure, 1), 1);
    /// assert_eq!(code(Condition::Always, 0), 0);
    /// ```
    pub fn after_interruption(&self, exit: Exit) -> Exit {
        if exit.code != 0 || self.condition != Condition::OnFailure {
            return exit;
        }
        let error = "the container was stopped by a user or a host shutdown".to_owned();
        Exit { code: 255, error: Some(error), ..exit }
    }

    /// Whether a container that is not running is started when the daemon starts. `code`: the exit code of its last
    /// run.
    pub fn starts_with_daemon(&self, code: i32, was_stopped: bool) -> bool {
        match self.condition {
            Condition::Never => false,
            Condition::OnFailure => code != 0 && !was_stopped,
            Condition::Always => true,
            Condition::UnlessStopped => !was_stopped,
        }
    }
}

impl From<LocalRestartPolicy> for Policy {
    fn from(policy: LocalRestartPolicy) -> Self {
        let (condition, attempts) = match policy.condition() {
            LocalRestartCondition::No => (Condition::Never, None),
            LocalRestartCondition::Always => (Condition::Always, None),
            LocalRestartCondition::UnlessStopped => (Condition::UnlessStopped, None),
            LocalRestartCondition::OnFailure => {
                (Condition::OnFailure, Some(policy.max_attempts).filter(|most| *most > 0))
            }
        };
        Self { condition, attempts, delay: Delay::Doubling }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(condition: LocalRestartCondition, max_attempts: u64) -> Policy {
        LocalRestartPolicy { condition: condition.into(), max_attempts }.into()
    }

    #[test]
    fn policies_decide_by_exit_code_and_attempts() {
        use LocalRestartCondition::{Always, No, OnFailure, UnlessStopped};
        for (condition, max, code, restarts, was_stopped, again) in [
            (No, 0, 1, 0, false, false),
            (Always, 0, 0, 9, false, true),
            (Always, 0, 0, 9, true, false),
            (UnlessStopped, 0, 0, 0, false, true),
            (UnlessStopped, 0, 0, 0, true, false),
            (OnFailure, 0, 0, 0, false, false),
            (OnFailure, 0, 1, 99, false, true),
            (OnFailure, 3, 1, 2, false, true),
            (OnFailure, 3, 1, 3, false, false),
            (OnFailure, 0, 137, 0, true, false),
        ] {
            let run = Run { code, restarts, was_stopped, ..Run::default() };
            let delay = policy(condition, max).after_exit(&run);
            assert_eq!(delay.is_some(), again, "{condition:?} {max} {run:?}");
        }
    }

    #[test]
    fn delays_double_up_to_a_minute_and_start_over_after_a_stable_run() {
        let always = policy(LocalRestartCondition::Always, 0);
        let next = |delay, lasted| always.after_exit(&Run { code: 1, lasted, delay, restarts: 1, ..Run::default() });
        let mut delay = next(None, Duration::ZERO);
        let mut seen = Vec::new();
        for _ in 0..12 {
            seen.extend(delay.map(|delay| delay.as_millis()));
            delay = next(delay, Duration::from_secs(1));
        }
        assert_eq!(seen, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600, 51_200, 60_000, 60_000]);
        assert_eq!(next(delay, STABLE), Some(FIRST));
        let fixed = Policy { delay: Delay::Fixed(Duration::from_secs(5)), ..always };
        assert_eq!(fixed.after_exit(&Run { delay, ..Run::default() }), Some(Duration::from_secs(5)));
    }

    #[test]
    fn only_always_starts_what_a_user_stopped() {
        use LocalRestartCondition::{Always, No, OnFailure, UnlessStopped};
        for (condition, was_stopped, code, starts) in [
            (No, false, 1, false),
            (Always, true, 0, true),
            (UnlessStopped, false, 0, true),
            (UnlessStopped, true, 0, false),
            (OnFailure, false, 255, true),
            (OnFailure, false, 0, false),
            (OnFailure, true, 255, false),
        ] {
            let with_daemon = policy(condition, 0).starts_with_daemon(code, was_stopped);
            assert_eq!(with_daemon, starts, "{condition:?} {was_stopped} {code}");
        }
    }
}
