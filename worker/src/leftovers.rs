//! Removes the tasks and networks of a swarm that the node has left, if the daemon stopped before they were removed.

use std::time::Duration;

use skep_engine::spec::TASK_LABEL;
use skep_engine::{Engine, NodeNetwork};

/// The grace period of containers that were not asked to stop yet: the default for services.
const GRACE: Duration = Duration::from_secs(10);

/// How long removing the swarm's networks may take.
const NETWORKS_TIMEOUT: Duration = Duration::from_secs(10);

/// Stops and removes the containers of tasks, then removes the swarm's networks. Continues after a failure. If the
/// future is dropped, the next worker removes the rest.
pub async fn remove_leftovers(engine: &Engine) {
    let runtime = engine.runtime();
    let containers = runtime.list().await.unwrap_or_else(|error| {
        tracing::warn!(error = %error, "the containers of the previous swarm can't be listed");
        Vec::new()
    });
    let remove = async |id: String| {
        let Ok(record) = runtime.inspect(&id).await else { return };
        let Some((_, task)) = record.labels.iter().find(|(name, _)| name == TASK_LABEL) else { return };
        tracing::info!(task.id = task, container.id = id, "removing a container of the previous swarm");
        if let Err(error) = runtime.stop(&id, GRACE).await {
            tracing::debug!(task.id = task, %error, "the container can't be stopped; killing it");
        }
        match engine.containers().remove_of_task(&id).await {
            Ok(()) => engine.containers().forget_volumes(&id, true).await,
            Err(error) => tracing::warn!(task.id = task, %error, "failed to remove a container of the previous swarm"),
        }
    };
    futures::future::join_all(containers.into_iter().map(remove)).await;
    remove_networks(engine.network()).await;
    crate::standby::leave(engine.volumes().clone()).await;
    // No manager will say how their moves have ended.
    let volumes = engine.volumes().clone();
    let thaw = move || volumes.frozen().iter().try_for_each(|name| volumes.thaw(name));
    if let Ok(Err(error)) = tokio::task::spawn_blocking(thaw).await {
        tracing::warn!(%error, "failed to unlock a volume that was being moved when this node left its previous swarm");
    }
}

/// Removes the network namespaces of tasks, and the swarm's networks.
pub(crate) async fn remove_networks(network: &NodeNetwork) {
    for task in network.task_sandboxes() {
        if let Err(error) = network.driver().close_sandbox(task.as_str()).await {
            tracing::warn!(task.id = %task, error = %error, "the task's network namespace can't be removed");
        }
    }
    network.leave_swarm(NETWORKS_TIMEOUT).await;
}
