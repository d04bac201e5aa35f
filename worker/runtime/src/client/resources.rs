//! The cgroup of a container: its usage, its processes, its limits, and pausing it with the freezer.

use std::path::PathBuf;

use super::Runtime;
use super::blocking::Liveness;
use super::error::{Error, Result};
use crate::spec::Resources;
use crate::usage::Usage;

// From kcmp(2).
const KCMP_FILES: i32 = 2;
const KCMP_FS: i32 = 3;

impl Runtime {
    /// The current resource usage of a running container.
    pub async fn stats(&self, id: &str) -> Result<Usage> {
        let group = self.group_of_running(id).await?;
        self.blocking(move |inner| Ok(inner.cgroups.usage(&group))).await
    }

    /// The host's process ids of a running container.
    pub async fn processes(&self, id: &str) -> Result<Vec<i32>> {
        let group = self.group_of_running(id).await?;
        self.blocking(move |inner| Ok(inner.cgroups.processes(&group))).await
    }

    /// The ids of a container's processes, and of threads with their own descriptors or working directory. Blocks.
    pub fn file_holders(&self, id: &str) -> Vec<i32> {
        let holders = |process: i32| {
            // SAFETY: the call only compares two processes.
            let differs = move |thread: i32, kind: i32| unsafe {
                libc::syscall(libc::SYS_kcmp, process, thread, kind, 0, 0) != 0
            };
            let entries = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
            let threads = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
            threads.filter(move |&thread| thread == process || differs(thread, KCMP_FILES) || differs(thread, KCMP_FS))
        };
        self.inner.cgroups.processes(&self.inner.group(id)).into_iter().flat_map(holders).collect()
    }

    /// Runs `work` while these containers and the rest of their stacks are frozen. They don't count as paused, and
    /// other calls for them wait. Blocks.
    pub fn while_frozen<'a, T>(&self, ids: impl Iterator<Item = &'a str>, work: impl FnOnce() -> T) -> T {
        self.inner.workloads.while_frozen(ids, work)
    }

    /// Sends SIGKILL to all processes of a container, also during its creation. Blocks, but not until they have ended.
    pub fn kill_processes(&self, id: &str) {
        self.inner.cgroups.send_kill(&self.inner.group(id));
    }

    /// Changes limits of a running container. Limits that `resources` doesn't set stay as they are.
    pub async fn limit(&self, id: &str, resources: &Resources) -> Result<()> {
        let (group, wanted) = (self.group_of_running(id).await?, resources.clone());
        self.blocking(move |inner| {
            inner.workloads.update(&group, &wanted);
            let cgroups = &inner.cgroups;
            let limits = crate::limits::settings(&wanted, cgroups.is_unified(), cgroups.counts_swap());
            Ok(cgroups.limit(&group, &limits)?)
        })
        .await
    }

    pub(super) async fn group_of_running(&self, id: &str) -> Result<PathBuf> {
        match self.read_liveness(id).await? {
            Liveness::Missing => Err(Error::NotFound(id.into())),
            Liveness::Exited(_) => Err(Error::NotRunning(id.into())),
            Liveness::Alive => Ok(self.inner.group(id)),
        }
    }

    /// Whether the kernel can divide the I/O of block devices by weights.
    pub async fn weighs_block_devices(&self) -> bool {
        self.blocking(|inner| Ok(inner.cgroups.weighs_block_devices())).await.unwrap_or(false)
    }

    /// Freezes all processes of a running container.
    pub async fn pause(&self, id: &str) -> Result<()> {
        self.freeze(id, true).await
    }

    /// Lets the processes of a paused container continue.
    pub async fn unpause(&self, id: &str) -> Result<()> {
        self.freeze(id, false).await
    }

    /// Lets the processes of a container continue after a signal: paused processes end only then.
    pub(super) async fn unpause_signalled(&self, id: &str) -> Result<()> {
        if !self.is_paused(id) {
            return Ok(());
        }
        let unpaused = self.unpause(id).await;
        // The container may have exited meanwhile.
        if self.is_paused(id) { unpaused } else { Ok(()) }
    }

    async fn freeze(&self, id: &str, frozen: bool) -> Result<()> {
        let group = self.group_of_running(id).await?;
        self.blocking(move |inner| Ok(inner.cgroups.freeze(&group, frozen)?)).await
    }

    /// Whether a container is paused, or in [`Runtime::while_frozen`].
    pub fn is_frozen(&self, id: &str) -> bool {
        self.is_paused(id) || self.inner.workloads.is_frozen(id)
    }

    /// Whether a container is paused.
    pub fn is_paused(&self, id: &str) -> bool {
        self.inner.cgroups.frozen(&self.inner.group(id))
    }
}
