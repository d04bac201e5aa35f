//! The cgroup of a container: its usage, its processes, its limits, and pausing it with the freezer.

use std::path::PathBuf;

use super::Runtime;
use super::blocking::Liveness;
use super::error::{Error, Result};
use crate::spec::Resources;
use crate::usage::Usage;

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

    /// Whether a container is paused.
    pub fn is_paused(&self, id: &str) -> bool {
        self.inner.cgroups.frozen(&self.inner.group(id))
    }
}
