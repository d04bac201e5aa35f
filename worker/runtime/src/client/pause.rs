//! Pausing containers with the cgroup freezer, and what this node's cgroups support.

use super::Runtime;
use super::error::Result;

impl Runtime {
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

    /// Lets the processes of a killed container continue: paused processes end only then.
    pub(super) async fn unpause_killed(&self, id: &str) -> Result<()> {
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
