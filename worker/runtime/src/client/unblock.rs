//! Ends a container that blocks its shim. Called while the daemon waits for a container, or kills it.
//!
//! Any process of a container can hold the lock of a pipe for ever. The shim then can't kill the processes that outlive
//! process 1, and process 1 can't die while it waits for that lock.

use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{KILL_TIMEOUT, Runtime};
use crate::state::{ProcessId, read};

/// How long a shim may take to reap process 1 before it counts as blocked. A mistake is harmless: the shim would kill
/// the same processes.
const REAP_TIMEOUT: Duration = Duration::from_secs(2);

impl Runtime {
    /// Process 1 of a container, which may have ended.
    pub(super) fn init(&self, id: &str) -> Option<ProcessId> {
        read(&self.inner.dirs(id).init_pid()).ok().flatten()
    }

    /// Waits for the end of process 1, and then unblocks the shim. Never completes.
    pub(super) async fn unblock_after_exit(&self, id: &str) {
        if let Some(init) = self.init(id)
            && let Some(pidfd) = init.open().and_then(register)
            && pidfd.readable().await.is_ok()
        {
            self.unblock(id, init).await;
        }
        std::future::pending::<()>().await;
    }

    /// Kills all processes of a container until its shim has reaped `init`, for [`KILL_TIMEOUT`] at most.
    pub(super) fn unblock(&self, id: &str, init: ProcessId) -> impl Future<Output = ()> + Send + use<> {
        let (cgroups, group, dirs) = (self.inner.cgroups.clone(), self.inner.group(id), self.inner.dirs(id));
        let file = dirs.init_pid();
        let kill = move || {
            // The next run of the container has the same cgroup.
            let is_blocked = read::<ProcessId>(&file).ok().flatten().as_ref() == Some(&init) && init.open().is_some();
            if is_blocked {
                cgroups.send_kill(&group);
            }
            is_blocked
        };
        async move {
            for _ in 0..KILL_TIMEOUT.as_secs() / REAP_TIMEOUT.as_secs() {
                tokio::time::sleep(REAP_TIMEOUT).await;
                if !tokio::task::spawn_blocking(kill.clone()).await.unwrap_or(false) {
                    break;
                }
            }
        }
    }
}

fn register(pidfd: OwnedFd) -> Option<AsyncFd<OwnedFd>> {
    // SAFETY: the result owns the descriptor, which is neither closed nor replaced while it is registered.
    unsafe { AsyncFd::register_with_interest(pidfd, Interest::READABLE) }.ok()
}
