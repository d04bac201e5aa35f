//! `/nodes`.

use axum::Json;
use axum::extract::State;
use bollard_stubs::models::NodeSpec;
use http::StatusCode;
use serde_json::Value;
use skep_proto::v1;

use super::{ApiError, Swarm, convert};
use crate::protocol::body::JsonBody;
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};

const FILTERS: [&str; 6] = ["id", "label", "node.label", "membership", "name", "role"];

pub(crate) async fn list(State(swarm): State<Swarm>, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("role", &["manager", "worker"])?;
    filters.known("membership", &["accepted", "pending"])?;
    let nodes = swarm.control().await?.list_nodes(swarm.call(v1::ListNodesRequest {})).await?.into_inner().nodes;
    Ok(Json(nodes.iter().filter(|node| matches_filters(node, &filters)).map(convert::node::node_out).collect()))
}

fn matches_filters(node: &v1::Node, filters: &Filters) -> bool {
    let description = node.description.clone().unwrap_or_default();
    let spec = node.spec.clone().unwrap_or_default();
    let role = convert::node::role_word(spec.role());
    filters.prefix("id", &node.id)
        && filters.prefix("name", &description.hostname)
        && filters.exact("role", role)
        // Each listed node has been accepted.
        && filters.exact("membership", "accepted")
        && filters.labels("label", &description.engine_labels)
        && filters.labels("node.label", &spec.annotations.unwrap_or_default().labels)
}

pub(crate) async fn inspect(State(swarm): State<Swarm>, Path(reference): Path) -> Result<Json<Value>, ApiError> {
    let control = swarm.control().await?;
    let reference = own(&swarm, reference).await;
    let node = control.get_node(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(Json(convert::node::node_out(&node)))
}

pub(crate) async fn update(
    State(swarm): State<Swarm>,
    Path(reference): Path,
    params: Params,
    JsonBody(body): JsonBody<NodeSpec>,
) -> Result<StatusCode, ApiError> {
    let control = swarm.control().await?;
    let request = v1::UpdateNodeRequest {
        reference: own(&swarm, reference).await,
        version: params.number("version")?,
        spec: Some(convert::node::spec_in(body)?),
    };
    control.update_node(swarm.call(request)).await?;
    Ok(StatusCode::OK)
}

pub(crate) async fn remove(
    State(swarm): State<Swarm>,
    Path(reference): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let request = v1::RemoveNodeRequest { reference, force: params.flag("force") };
    swarm.control().await?.remove_node(swarm.call(request)).await?;
    Ok(StatusCode::OK)
}

/// Replaces `self` with the id of this node.
pub(super) async fn own(swarm: &Swarm, reference: String) -> String {
    if reference == "self" { swarm.node.facts().await.swarm.node_id } else { reference }
}
