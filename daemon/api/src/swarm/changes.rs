//! `/swarm/changes`: tells a client when to read the swarm again. It needs no connection to other nodes, unlike their
//! events.

use std::time::Duration;

use axum::response::Response;
use futures::{StreamExt as _, stream};
use serde_json::json;
use skep_model::swarm::StateSignal;
use tokio::time::{sleep, timeout};

use crate::protocol::stream::json_stream;
use crate::{ApiError, Swarm};

/// Changes that follow each other more closely cause one line.
const PAUSE: Duration = Duration::from_millis(100);

/// Streams a line whenever a task or another swarm object changes, and a line every second while nothing changes.
#[cfg_attr(test, utoipa::path(
    get, path = "/swarm/changes", operation_id = "SwarmChanges",
    responses((status = 200, description = "One JSON text on each line, while the node is a manager.", body = StateSignal)),
))]
pub(crate) async fn follow(swarm: Swarm) -> Result<Response, ApiError> {
    swarm.control().await?;
    let state = (swarm.cluster.changes(), swarm.cluster);
    let lines = stream::unfold(state, async |(mut changes, cluster)| {
        sleep(PAUSE).await;
        let next = timeout(StateSignal::INTERVAL.saturating_sub(PAUSE), changes.next()).await;
        let signal = StateSignal { changed: next.is_ok() };
        let goes_on = next != Ok(None) && cluster.control().is_some();
        goes_on.then(|| (format!("{}\n", json!(signal)), (changes, cluster)))
    });
    Ok(json_stream(lines.take_until(swarm.ending.cancelled_owned())))
}
