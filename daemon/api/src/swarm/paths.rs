//! `/paths` and `/swarm/paths`: the network paths between nodes. Only Skep has these requests.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use http::Uri;
use skep_model::paths::{MeasuredPath, NodePath};

use crate::backends::NodeInfo;
use crate::protocol::query::take_filter;
use crate::{ApiError, Swarm};

/// Tests the connections from this node to each node that shares an overlay network with it.
#[cfg_attr(test, utoipa::path(
    get, path = "/paths", operation_id = "PathMeasure",
    responses((status = 200, description = "One element for each node.", body = Vec<MeasuredPath>)),
))]
pub(crate) async fn measure(
    State(node): State<Arc<dyn NodeInfo>>,
    uri: Uri,
) -> Result<Json<Vec<MeasuredPath>>, ApiError> {
    // A manager has removed this filter.
    if take_filter(&uri, "node").is_some() {
        return Err(ApiError::only_managers_forward());
    }
    Ok(Json(node.measure_paths().await?))
}

/// Tests the connections between the nodes, and reports what blocks them.
#[cfg_attr(test, utoipa::path(
    get, path = "/swarm/paths", operation_id = "SwarmPaths",
    params(skep_model::paths::PathsQuery),
    responses((status = 200, description = "One element for each ordered pair of nodes.", body = Vec<NodePath>)),
))]
pub(crate) async fn list(swarm: Swarm) -> Result<Json<Vec<NodePath>>, ApiError> {
    // On a manager that knows its nodes, `forward` has answered.
    swarm.control().await?;
    Err(ApiError::unavailable("this manager has not received the list of nodes yet; try again"))
}
