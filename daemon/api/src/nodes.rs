//! `/nodes`.

use axum::Json;
use bollard_stubs::models::NodeSpec;
use http::StatusCode;
use serde_json::Value;
use skep_model::moves::{DrainOutlook, ForecastQuery, NeededMove};
use skep_model::swarm::DrainQuery;
use skep_proto::v1;

use super::{ApiError, Swarm, convert};
use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use crate::volumes::moves::outlook;

const FILTERS: [&str; 6] = ["id", "label", "node.label", "membership", "name", "role"];

pub(crate) async fn list(swarm: Swarm, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("role", &["manager", "worker"])?;
    filters.known("membership", &["accepted", "pending"])?;
    let nodes = swarm.list_nodes().await?;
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

pub(crate) async fn inspect(swarm: Swarm, Path(reference): Path) -> Result<Json<Value>, ApiError> {
    Ok(Json(convert::node::node_out(&swarm.get_node(reference).await?)))
}

pub(crate) async fn update(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
    JsonBody(body): JsonBody<NodeSpec>,
) -> Result<StatusCode, ApiError> {
    let control = swarm.control().await?;
    let request = v1::UpdateNodeRequest {
        reference: swarm.resolve_self(reference).await,
        version: params.number("version")?,
        spec: Some(convert::node::spec_in(body)?),
    };
    control.update_node(swarm.call(request)).await?;
    Ok(StatusCode::OK)
}

/// Shows what draining a node would do, without draining it.
#[cfg_attr(test, utoipa::path(
    get, path = "/nodes/{id}/drain", operation_id = "NodeDrainForecast",
    params(ForecastQuery),
    responses((status = 200, description = "What keeps tasks on the node.", body = DrainOutlook)),
))]
pub(crate) async fn forecast_drain(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
) -> Result<SortedJson<DrainOutlook>, ApiError> {
    let ForecastQuery { with: others } = params.read()?;
    let request = v1::DrainRequest { node: swarm.resolve_self(reference).await, others, start_first: false };
    Ok(SortedJson(outlook(swarm.control().await?.forecast_drain(swarm.call(request)).await?.into_inner())))
}

/// Moves the tasks of a node to other nodes.
#[cfg_attr(test, utoipa::path(
    post, path = "/nodes/{id}/drain", operation_id = "NodeDrain",
    params(DrainQuery),
    responses((
        status = 200,
        description = "The moves that come first. If there are none, the availability of the node is `drain`.",
        body = Vec<NeededMove>,
    )),
))]
pub(crate) async fn drain(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
) -> Result<SortedJson<Vec<NeededMove>>, ApiError> {
    let DrainQuery { start_first, move_volumes, with: others } = params.read()?;
    let mut moves = Vec::new();
    if move_volumes {
        let request = v1::DrainRequest { node: swarm.resolve_self(reference.clone()).await, others, start_first };
        moves = outlook(swarm.control().await?.move_volumes_of_node(swarm.call(request)).await?.into_inner()).moves;
    }
    if moves.is_empty() {
        let drained = change(&swarm, reference, |spec| {
            spec.set_availability(v1::Availability::Drain);
            spec.set_drain_start_first(start_first);
        });
        drained.await?;
    }
    Ok(SortedJson(moves))
}

/// Resets the drain order of a node, so that a drain follows the update order of each service.
#[cfg_attr(test, utoipa::path(
    delete, path = "/nodes/{id}/drain-order", operation_id = "NodeResetDrainOrder",
    responses((status = 200, description = "The availability of the node is unchanged.")),
))]
pub(crate) async fn reset_drain_order(swarm: Swarm, Path(reference): Path) -> Result<(), ApiError> {
    change(&swarm, reference, |spec| spec.set_drain_start_first(false)).await
}

/// Updates the spec of a node, if `change` changes it.
async fn change(swarm: &Swarm, reference: String, change: impl FnOnce(&mut v1::NodeSpec)) -> Result<(), ApiError> {
    let node = swarm.get_node(reference).await?;
    let mut spec = node.spec().clone();
    change(&mut spec);
    if spec != *node.spec() {
        let version = node.meta.as_ref().map_or(0, v1::Meta::client_version);
        let request = v1::UpdateNodeRequest { reference: node.id, version, spec: Some(spec) };
        swarm.control().await?.update_node(swarm.call(request)).await?;
    }
    Ok(())
}

pub(crate) async fn remove(swarm: Swarm, Path(reference): Path, params: Params) -> Result<StatusCode, ApiError> {
    let request = v1::RemoveNodeRequest { reference, force: params.flag("force") };
    swarm.control().await?.remove_node(swarm.call(request)).await?;
    Ok(StatusCode::OK)
}
