//! Decides the state of a container when the daemon starts. Its process may have exited while no daemon ran.

use crate::{Condition, Container, Desired, Exit, Facts, Goal, Lifecycle, Owner, Policy, Restarts};

/// The state according to the container's shim or the shim's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShimState {
    /// There are neither a shim nor files.
    Missing,
    /// Its process waits to be started.
    Created,
    /// Its process runs.
    Running,
    /// Its process has ended.
    Exited {
        /// It ran, or failed to start.
        was_started: bool,
    },
    /// The shim does not answer.
    Silent,
}

/// The state that the engine gives the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveredState {
    /// It was never started.
    NeverRan,
    /// Its process waits to be started, and still can be.
    Created,
    /// The last daemon ended while it started the container. Its shim must be stopped.
    HalfStarted,
    /// It runs, or counts as running until its shim answers.
    Running,
    /// It has ended.
    Ended,
    /// It was started, and nothing is left of it: the node was restarted, or another program removed it.
    Lost,
}

/// Decides the state of a container. `was_started`: the container was started, and not stopped since.
///
/// A task never runs twice: the managers replace one that was lost. They keep an address for a container that waits for
/// its start, so it can still start. A user's container gets its addresses with each start.
pub fn found(owner: &Owner, seen: ShimState, was_started: bool) -> RecoveredState {
    match (seen, owner) {
        (ShimState::Missing, _) if was_started => RecoveredState::Lost,
        (ShimState::Missing, _) => RecoveredState::NeverRan,
        (ShimState::Created, Owner::User) => RecoveredState::HalfStarted,
        (ShimState::Created, Owner::Task(_)) => RecoveredState::Created,
        (ShimState::Running | ShimState::Silent, _) => RecoveredState::Running,
        // A user's container is also created to reach its files.
        (ShimState::Exited { was_started: false }, Owner::User) if !was_started => RecoveredState::NeverRan,
        (ShimState::Exited { .. }, _) => RecoveredState::Ended,
    }
}

/// Where the first assignments after a reboot come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reboot {
    /// A manager has sent them, and replaces the tasks that have ended.
    WithManager,
    /// The node has stored them, and has chosen the tasks that may start again.
    WithoutManager,
}

impl Facts {
    /// The facts of a service's task that ran until its machine was restarted.
    #[must_use]
    pub fn after_reboot(self, reboot: Reboot, policy: Policy) -> Self {
        let Some(exit) = self.exit().filter(|_| !self.stop_ordered && policy.condition != Condition::Never) else {
            return self;
        };
        match reboot {
            Reboot::WithoutManager if policy.attempts.is_none_or(|most| self.restarts.count < most) => {
                let restarts = Restarts { count: self.restarts.count + 1, ..Restarts::default() };
                Self { container: Container::Registered, restarts, ..Self::default() }
            }
            _ if exit.error.is_some() => self,
            // As after a power failure, the task counts as lost, and its successor has no restart delay.
            Reboot::WithManager | Reboot::WithoutManager => {
                let error = Some("the container was stopped by a host shutdown".to_owned());
                Self { container: Container::Exited(Exit { code: 255, error, ..exit.clone() }), ..self }
            }
        }
    }
}

impl Lifecycle {
    /// A user's container as a daemon finds it at its start. `was_stopped`: a user has stopped it, or its last run was
    /// final.
    pub fn of_recovered_user_container(facts: Facts, policy: Policy, was_stopped: bool) -> Self {
        let starts = facts.exit().is_some_and(|exit| policy.starts_with_daemon(exit.code, was_stopped));
        let desired = if starts || facts.container == Container::Running { Desired::Running } else { Desired::Stopped };
        Self { goal: Goal { policy, ..Goal::new(Owner::User, desired) }, facts }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_reboot_a_task_starts_again_only_without_a_manager() {
        use Reboot::{WithManager, WithoutManager};
        let always = Policy { condition: Condition::Always, ..Policy::default() };
        let exited = |error: Option<&str>| {
            let exit = Exit { code: 143, error: error.map(str::to_owned), ..Exit::default() };
            Facts { container: Container::Exited(exit), ..Facts::default() }
        };
        let running = Facts { container: Container::Running, ..Facts::default() };
        // The exit code afterwards, and the number of restarts.
        for (name, facts, reboot, policy, expected) in [
            ("it starts again", exited(None), WithoutManager, always, (None, 1)),
            ("it counts as lost", exited(None), WithManager, always, (Some(255), 0)),
            ("it keeps its error", exited(Some("why")), WithManager, always, (Some(143), 0)),
            (
                "no attempt is left",
                exited(None),
                WithoutManager,
                Policy { attempts: Some(0), ..always },
                (Some(255), 0),
            ),
            ("no restart policy", exited(None), WithoutManager, Policy::default(), (Some(143), 0)),
            ("it was stopped", Facts { stop_ordered: true, ..exited(None) }, WithoutManager, always, (Some(143), 0)),
            ("an earlier daemon has started it", running, WithoutManager, always, (None, 0)),
        ] {
            let after = facts.after_reboot(reboot, policy);
            assert_eq!((after.exit().map(|exit| exit.code), after.restarts.count), expected, "{name}");
        }
    }

    #[test]
    fn containers_are_found_as_the_last_daemon_left_them() {
        let (user, task) = (Owner::User, Owner::Task("t".into()));
        let (ran, unused) = (ShimState::Exited { was_started: true }, ShimState::Exited { was_started: false });
        for (seen, was_started, of_user, of_task) in [
            (ShimState::Missing, false, RecoveredState::NeverRan, RecoveredState::NeverRan),
            (ShimState::Missing, true, RecoveredState::Lost, RecoveredState::Lost),
            (ShimState::Created, false, RecoveredState::HalfStarted, RecoveredState::Created),
            (ShimState::Created, true, RecoveredState::HalfStarted, RecoveredState::Created),
            (ShimState::Running, false, RecoveredState::Running, RecoveredState::Running),
            (ShimState::Running, true, RecoveredState::Running, RecoveredState::Running),
            (ShimState::Silent, true, RecoveredState::Running, RecoveredState::Running),
            (ran, false, RecoveredState::Ended, RecoveredState::Ended),
            (ran, true, RecoveredState::Ended, RecoveredState::Ended),
            (unused, false, RecoveredState::NeverRan, RecoveredState::Ended),
            (unused, true, RecoveredState::Ended, RecoveredState::Ended),
        ] {
            assert_eq!(found(&user, seen, was_started), of_user, "user's: {seen:?} {was_started}");
            assert_eq!(found(&task, seen, was_started), of_task, "task's: {seen:?} {was_started}");
        }
    }
}
