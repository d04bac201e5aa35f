//! Which requests of users a container accepts in its state.

use thiserror::Error;

use crate::{Owner, Phase};

/// A user's request for a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Start its process.
    Start,
    /// Stop its process.
    Stop,
    /// Stop its process if it runs, and start it.
    Restart,
    /// Send a signal to its process.
    Kill,
    /// Freeze its processes.
    Pause,
    /// Thaw its processes.
    Unpause,
    /// Connect to its streams.
    Attach,
    /// Run another program in it.
    Exec,
    /// Change its name or restart policy.
    Change,
    /// Change its limits or networks.
    Reconfigure,
    /// Remove it.
    Remove {
        /// Also if it runs.
        force: bool,
    },
}

/// What the engine does for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestAction {
    /// Carries out the request.
    Proceed,
    /// Stops the process, or cancels the pending restart, and then carries out the request.
    StopFirst,
    /// Stops the process and nothing else: managers decide what follows.
    StopOnly,
    /// Nothing: the container is in the wanted state already.
    Unchanged,
}

/// Why a request is refused, in words that follow the container's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Refusal {
    /// Managers replace a task, with its container, when its specification changes.
    #[error("belongs to a task of a service; use \"service update\", \"service scale\" or \"service rm\"")]
    OfTask,
    /// The request needs a running container.
    #[error("is not running")]
    NotRunning,
    /// The request needs a running container, and this one waits for its restart.
    #[error("is restarting, wait until the container is running")]
    Restarting,
    /// Containers in this state can't be removed.
    #[error("is {0}: stop the container before removing or force remove")]
    InUse(&'static str),
    /// Its processes are frozen.
    #[error("is paused, unpause the container before {0}")]
    Paused(&'static str),
    /// It can't be paused twice.
    #[error("is already paused")]
    AlreadyPaused,
    /// There is nothing to unpause.
    #[error("is not paused")]
    NotPaused,
    /// It is gone.
    #[error("was removed")]
    Removed,
}

/// Decides how to handle a request. `is_paused`: the processes of a container that runs are frozen.
///
/// # Errors
/// Why it is refused; then nothing changes.
pub fn answer(owner: &Owner, phase: Phase, is_paused: bool, request: Request) -> Result<RequestAction, Refusal> {
    let of_task = owner.is_task();
    let (running, active, paused) = (phase.is_running(), phase.is_active(), phase.is_running() && is_paused);
    match request {
        Request::Start | Request::Change if of_task => Err(Refusal::OfTask),
        // A task never runs again, and its successor does not inherit the change.
        Request::Reconfigure if of_task && !running => Err(Refusal::NotRunning),
        Request::Stop if !active => Ok(RequestAction::Unchanged),
        // Otherwise a process that fails again and again could only be stopped between two restarts.
        Request::Kill if phase == Phase::Restarting => Ok(RequestAction::StopFirst),
        Request::Pause | Request::Exec | Request::Attach if phase == Phase::Restarting => Err(Refusal::Restarting),
        Request::Kill | Request::Pause | Request::Exec if !running => Err(Refusal::NotRunning),
        Request::Unpause if !paused => Err(Refusal::NotPaused),
        _ if phase == Phase::Removed => Err(Refusal::Removed),
        Request::Start if paused => Err(Refusal::Paused("start")),
        Request::Attach if paused => Err(Refusal::Paused("attach")),
        Request::Exec if paused => Err(Refusal::Paused("exec")),
        Request::Start if running => Ok(RequestAction::Unchanged),
        Request::Pause if paused => Err(Refusal::AlreadyPaused),
        Request::Restart if of_task => Ok(if active { RequestAction::StopOnly } else { RequestAction::Unchanged }),
        Request::Restart if active => Ok(RequestAction::StopFirst),
        Request::Remove { force: false } if paused => Err(Refusal::InUse("paused")),
        Request::Remove { force: false } if running => Err(Refusal::InUse("running")),
        Request::Remove { force: false } if active => Err(Refusal::InUse("restarting")),
        Request::Remove { .. } if active => {
            Ok(if of_task { RequestAction::StopOnly } else { RequestAction::StopFirst })
        }
        Request::Start
        | Request::Stop
        | Request::Restart
        | Request::Kill
        | Request::Pause
        | Request::Unpause
        | Request::Attach
        | Request::Exec
        | Request::Change
        | Request::Reconfigure
        | Request::Remove { .. } => Ok(RequestAction::Proceed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_accepted_by_state() {
        use Refusal::{AlreadyPaused, InUse, NotPaused, NotRunning, Paused, Removed, Restarting};
        use RequestAction::{Proceed, StopFirst, Unchanged};
        let phases = [
            (Phase::Created, false),
            (Phase::Running { pid: 1, started_ns: 1 }, false),
            (Phase::Running { pid: 1, started_ns: 1 }, true),
            (Phase::Restarting, false),
            (Phase::Exited, false),
            (Phase::Removed, false),
        ];
        let (go, stop, same) = (Ok(Proceed), Ok(StopFirst), Ok(Unchanged));
        let (idle, not_paused, gone) = (Err(NotRunning), Err(NotPaused), Err(Removed));
        let again = Err(Restarting);
        for (request, expected) in [
            // Created, running, paused, restarting, exited, removed.
            (Request::Start, [go, same, Err(Paused("start")), go, go, gone]),
            (Request::Stop, [same, go, go, go, same, same]),
            (Request::Restart, [go, stop, stop, stop, go, gone]),
            (Request::Kill, [idle, go, go, stop, idle, idle]),
            (Request::Pause, [idle, go, Err(AlreadyPaused), again, idle, idle]),
            (Request::Unpause, [not_paused, not_paused, go, not_paused, not_paused, not_paused]),
            (Request::Attach, [go, go, Err(Paused("attach")), again, go, gone]),
            (Request::Exec, [idle, go, Err(Paused("exec")), again, idle, idle]),
            (Request::Change, [go, go, go, go, go, gone]),
            (Request::Reconfigure, [go, go, go, go, go, gone]),
            (
                Request::Remove { force: false },
                [go, Err(InUse("running")), Err(InUse("paused")), Err(InUse("restarting")), go, gone],
            ),
            (Request::Remove { force: true }, [go, stop, stop, stop, go, gone]),
        ] {
            let answers = phases.map(|(phase, is_paused)| answer(&Owner::User, phase, is_paused, request));
            assert_eq!(answers, expected, "{request:?}");
        }
    }

    #[test]
    fn a_tasks_container_is_only_ever_stopped() {
        let task = Owner::Task("t".into());
        let running = Phase::Running { pid: 1, started_ns: 1 };
        for (request, while_running, after_end) in [
            (Request::Start, Err(Refusal::OfTask), Err(Refusal::OfTask)),
            (Request::Change, Err(Refusal::OfTask), Err(Refusal::OfTask)),
            (Request::Reconfigure, Ok(RequestAction::Proceed), Err(Refusal::NotRunning)),
            (Request::Stop, Ok(RequestAction::Proceed), Ok(RequestAction::Unchanged)),
            (Request::Restart, Ok(RequestAction::StopOnly), Ok(RequestAction::Unchanged)),
            (Request::Remove { force: true }, Ok(RequestAction::StopOnly), Ok(RequestAction::Proceed)),
            (Request::Pause, Ok(RequestAction::Proceed), Err(Refusal::NotRunning)),
        ] {
            let answers = [running, Phase::Exited].map(|phase| answer(&task, phase, false, request));
            assert_eq!(answers, [while_running, after_end], "{request:?}");
        }
    }
}
