//! The end of a container: reads its exit status, and removes its cgroup.
//!
//! Called by the shim after process 1 has ended.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use jiff::Timestamp;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use crate::cgroup::Cgroups;
use crate::state::{Dirs, Exit};

/// Exit code, signal and error of the ended process.
pub(super) fn status(pidfd: BorrowedFd<'_>) -> (i32, Option<i32>, Option<String>) {
    match waitid(WaitId::PidFd(pidfd), WaitIdOptions::EXITED) {
        Ok(Some(status)) => match (status.exit_status(), status.terminating_signal()) {
            (Some(code), _) => (code, None, None),
            (None, Some(signal)) => (128 + signal, Some(signal), None),
            (None, None) => (255, None, Some("the kernel gave no exit status".into())),
        },
        Ok(None) => (255, None, Some("the kernel gave no exit status".into())),
        Err(errno) => (255, None, Some(format!("the exit status could not be read: {errno}"))),
    }
}

/// Kills the remaining processes of the container, and stores its exit status.
pub(super) fn finish(
    dirs: &Dirs,
    cgroups: &Cgroups,
    cgroup: &Path,
    pidfd: impl AsFd,
    started_at: Option<Timestamp>,
    exec_error: Option<String>,
) {
    let (code, signal, problem) = status(pidfd.as_fd());
    // A process of an exec may still be entering the container.
    let killed = cgroups.kill(cgroup);
    let exit = Exit {
        code,
        signal,
        oom_killed: cgroups.oom_kills(cgroup) > 0,
        started_at,
        finished_at: Timestamp::now(),
        error: exec_error.or(problem).or(killed.err().map(|error| error.to_string())),
    };
    let _ = cgroups.remove(cgroup);
    let _ = dirs.write_exit(&exit);
    let _ = std::fs::remove_file(dirs.socket());
}
