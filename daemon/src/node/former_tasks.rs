//! Stops the tasks of a swarm that the node has left. This runs in the background, because each task has a grace
//! period.
//!
//! Call [`FormerTasks::release`] before the node enters the next swarm, and before the daemon stops.

use std::sync::Arc;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::Node;
use crate::member::Member;

/// The tasks that are not stopped yet.
#[derive(Debug, Default)]
pub(super) struct FormerTasks(parking_lot::Mutex<Option<Stopping>>);

#[derive(Debug)]
struct Stopping {
    released: CancellationToken,
    task: JoinHandle<()>,
}

impl FormerTasks {
    /// Waits in the background until the tasks of a member that has left are stopped.
    pub(super) async fn finish(&self, member: Arc<Member>) {
        self.spawn(async move |released| member.finish(&released).await).await;
    }

    async fn spawn<F: Future<Output = ()> + Send + 'static>(&self, stop: impl FnOnce(CancellationToken) -> F) {
        self.release().await;
        let released = CancellationToken::new();
        let task = tokio::spawn(stop(released.clone()));
        *self.0.lock() = Some(Stopping { released, task });
    }

    /// Stops waiting for the remaining tasks. The next worker, in this daemon or after a restart, stops them within the
    /// same grace period.
    pub(super) async fn release(&self) {
        let stopping = self.0.lock().take();
        if let Some(Stopping { released, task }) = stopping {
            released.cancel();
            if let Err(error) = task.await {
                tracing::error!(error = %error, "stopping the tasks of the former swarm failed");
            }
        }
    }
}

impl Node {
    /// Removes containers and networks of a former swarm that an earlier daemon did not remove.
    pub(super) async fn remove_leftovers(&self) {
        let (engine, router) = (self.engine.clone(), self.config.router_places());
        let stop = async move |released: CancellationToken| {
            if let Err(error) = skep_router::stop(&router).await {
                tracing::warn!(%error, "failed to stop the router of the previous swarm");
            }
            released.run_until_cancelled(skep_worker::remove_leftovers(&engine)).await;
        };
        self.former_tasks.spawn(stop).await;
    }
}
