//! Ends what outlives the daemon: containers and networks. Called before Skep is removed from a machine. For the next
//! daemon it is as if the machine had been restarted.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use skep_runtime::{Runtime, State};
use skep_worker::netdrv;

use crate::config::{self, Options};
use crate::data_dir::lock;
use crate::node;

/// How long containers may take to end after their stop signal: the default of `docker stop`.
const GRACE: Duration = Duration::from_secs(10);
/// How long the kernel may take to end killed processes.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
const KILL: i32 = 9;

/// How long to wait for the lock on the data directory: the daemon was usually stopped right before.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Ends all containers and removes all networks of this node. Data stays. Returns the number of ended containers.
///
/// # Errors
/// The daemon is running, or something could not be removed.
pub fn run(options: &Options) -> Result<usize> {
    let config = config::load(options)?;
    if !config.data_dir.exists() {
        return Ok(0);
    }
    let _lock = lock::take(&config.data_dir, LOCK_TIMEOUT)?;
    let tokio = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio.block_on(async {
        let runtime = Runtime::new(node::runtime_config(&config)?)?;
        let ids = runtime.list().await?;
        let router_stopped = skep_router::stop(&config.router_places()).await;
        let ended = join_all(ids.iter().map(|id| end(&runtime, id))).await;
        let removed = netdrv::Driver::teardown(&node::network_config(&config)?).await;
        let ended: Vec<bool> = ended.into_iter().collect::<Result<_>>()?;
        removed.context("failed to remove the networks of this node; reboot the machine to remove them")?;
        router_stopped?;
        let unmounted = skep_engine::unmount_pool(&config.data_dir.join("engine"));
        unmounted.context("failed to unmount the volumes with standby copies")?;
        Ok(ended.into_iter().filter(|was_running| *was_running).count())
    })
}

/// Ends a container. Does not use [`Runtime::stop`], because the next daemon would then not restart the container.
/// Returns whether it was running.
async fn end(runtime: &Runtime, id: &str) -> Result<bool> {
    if !matches!(runtime.state(id).await, Ok(State::Running { .. })) {
        return Ok(false);
    }
    let signal = runtime.inspect(id).await.map_or(KILL, |record| record.stop_signal);
    let _ = runtime.signal(id, signal).await;
    if tokio::time::timeout(GRACE, runtime.wait(id)).await.is_err() {
        let _ = runtime.signal(id, KILL).await;
        let killed = tokio::time::timeout(KILL_TIMEOUT, runtime.wait(id)).await;
        killed.with_context(|| format!("failed to kill container {id}; restart the machine"))??;
    }
    Ok(true)
}
