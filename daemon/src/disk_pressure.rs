//! Frees space while the disk of the data directory is short of bytes or inodes, as the kubelet does.
//!
//! It removes only what the node can get again: the build cache, and then unused images that came for tasks. It never
//! removes a volume, and never stops a container. The other parts of the rule:
//!
//! - `worker/tree/src/room.rs` has the thresholds, and the reserve at which the daemon's own writes stop.
//! - `worker/runtime/src/kept_logs/mod.rs` keeps fewer old logs as the disk fills up.
//! - `worker/src/facts/disk/consumers.rs` chooses the consumers that `skep status` names.

use std::sync::Arc;
use std::time::Duration;

use skep_api::Images;
use skep_image::Store;
use skep_tree::DiskUsage;
use tokio::task::spawn_blocking;

use crate::image_cleaner::{self, Policy};

/// How often the free space is read.
const INTERVAL: Duration = Duration::from_secs(10);
/// The additional pause after a clean-up, which reads all images and may ask a manager.
const PAUSE_AFTER_CLEANUP: Duration = Duration::from_secs(20);

/// Runs until it is dropped.
pub(crate) async fn run(policy: Policy, store: Arc<Store>, images: Images) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !is_under_pressure(&store).await {
            continue;
        }
        if let Err(error) = remove_build_cache(Arc::clone(&store)).await {
            tracing::warn!(error = format!("{error:#}"), "the build cache can't be removed");
        }
        if is_under_pressure(&store).await
            && let Err(error) = image_cleaner::clean(policy, &store, &images, true).await
        {
            tracing::info!(error = format!("{error:#}"), "unused images are not removed now");
        }
        tokio::time::sleep(PAUSE_AFTER_CLEANUP).await;
    }
}

async fn is_under_pressure(store: &Store) -> bool {
    let path = store.path().to_owned();
    matches!(spawn_blocking(move || DiskUsage::of(&path)).await, Ok(Ok(disk)) if disk.is_under_pressure())
}

/// Keeps what running builds use, and entries whose layers an image needs anyway.
async fn remove_build_cache(store: Arc<Store>) -> anyhow::Result<()> {
    let remove = move || anyhow::Ok((store.prune_cache_mounts()?, store.prune_cache(|_| false, 0)?));
    let (mounts, pruned) = spawn_blocking(remove).await??;
    if mounts > 0 || !pruned.keys.is_empty() {
        tracing::info!(
            mounts,
            entries = pruned.keys.len(),
            bytes = pruned.bytes,
            "build cache removed under disk pressure"
        );
    }
    Ok(())
}
