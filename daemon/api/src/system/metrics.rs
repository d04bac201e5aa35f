//! `/metrics` and `/history`: the metrics of this node. Only Skep has these requests.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use http::{Uri, header};
use skep_metrics::{CONTENT_TYPE, Meter, NodeIdentity, Window};
use skep_model::history::{History, HistoryQuery};
use skep_proto::time::UnixTime;

use crate::ApiError;
use crate::backends::{ManagerMetricsSource, NodeFacts, NodeInfo};
use crate::protocol::clock;

/// The sources of the metrics.
#[derive(Clone)]
pub struct MetricsState {
    /// Measures the machine, the containers and the network.
    pub meter: Meter,
    /// Names the node.
    pub node: Arc<dyn NodeInfo>,
    /// Adds what a manager knows.
    pub manager: Arc<dyn ManagerMetricsSource>,
}

impl std::fmt::Debug for MetricsState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetricsState").field("meter", &self.meter).finish_non_exhaustive()
    }
}

/// Returns the metrics of this node in Prometheus format. A manager adds the metrics of the swarm.
#[cfg_attr(test, utoipa::path(
    get, path = "/metrics", operation_id = "Metrics",
    responses((status = 200, description = "Prometheus's text format.", body = String, content_type = "text/plain")),
))]
pub(crate) async fn metrics(State(metrics): State<MetricsState>) -> Result<Response, ApiError> {
    let NodeFacts { engine_id, hostname, software, swarm, .. } = metrics.node.facts().await;
    let node = NodeIdentity {
        node_id: swarm.node_id.to_string(),
        certificate_expiry: swarm.certificate_expiry,
        engine_id,
        hostname,
        version: software.version,
        commit: software.commit,
        operating_system: software.operating_system,
    };
    let text = metrics.meter.prometheus(node, metrics.manager.read().await).await.map_err(unavailable)?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response())
}

/// Returns the resource usage of nodes and services, for up to 30 days.
#[cfg_attr(test, utoipa::path(
    get, path = "/history", operation_id = "History",
    params(HistoryQuery),
    responses((status = 200, description = "The averages of equal periods.", body = History)),
))]
pub(crate) async fn history(State(metrics): State<MetricsState>, uri: Uri) -> Result<Json<History>, ApiError> {
    let (query, window) = selection(&uri)?;
    let NodeFacts { hostname, swarm, .. } = metrics.node.facts().await;
    if ![&hostname, swarm.node_id.as_str(), ""].contains(&query.node.as_str()) {
        return Err(ApiError::only_managers_forward());
    }
    let mut history = metrics.meter.history(window, query.service).await.map_err(unavailable)?;
    for node in &mut history.nodes {
        (node.id, node.name) = (swarm.node_id.to_string(), hostname.clone());
    }
    Ok(Json(history))
}

/// The query with its time, and the periods that it selects.
pub(crate) fn selection(uri: &Uri) -> Result<(HistoryQuery, Window), ApiError> {
    // Not `Params`, which has no defaults for numbers.
    let Query(mut query) = Query::<HistoryQuery>::try_from_uri(uri).map_err(ApiError::bad_request)?;
    if query.now == 0 {
        query.now = UnixTime::from_ns(clock::now_ns()).as_secs().unsigned_abs();
    }
    let window = Window::of(&query).map_err(ApiError::bad_request)?;
    Ok((query, window))
}

fn unavailable(error: skep_metrics::Error) -> ApiError {
    ApiError::unavailable(error.to_string())
}
