//! Stops the tasks of a node in order, before the node leaves or is removed. Works on any manager.

use std::time::Duration;

use skep_admission::membership::departure;
use skep_proto::id::NodeId;
use tonic::Status;

use super::Control;

/// Longer than the planner waits for balancers. Short, because a hostile node can delay its removal by this time.
const DEADLINE: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Takes the tasks of a node out of the balancers, and waits for their end. No failure prevents the departure.
pub(crate) async fn prepare(control: &Control, node_id: &NodeId) {
    let result = tokio::time::timeout(DEADLINE, Box::pin(stop_tasks(control, node_id))).await;
    if let Err(status) =
        result.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out waiting for the tasks to stop")))
    {
        tracing::warn!(node.id = %node_id, error = status.message(), "a leaving node still has running tasks");
    }
}

async fn stop_tasks(control: &Control, node_id: &NodeId) -> Result<(), Status> {
    let remaining = || departure(&control.store.view().state, node_id);
    let actions = remaining();
    if !actions.is_empty() {
        control.propose_to_leader(actions).await?;
        while !remaining().is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
