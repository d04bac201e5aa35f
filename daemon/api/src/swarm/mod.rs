//! `/swarm`: creates, joins and leaves a swarm; its settings and tokens.

pub(crate) mod backup;
pub(crate) mod changes;
pub(crate) mod conditions;
pub mod import;
pub(crate) mod notifications;
pub(crate) mod paths;
pub(crate) mod recovery;

use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use bollard_stubs::models::SwarmSpec;
use http::StatusCode;
use serde_json::Value;
use skep_admission::validate;
use skep_model::swarm::{InitRequest, JoinRequest, SwarmSettings, UnlockKey};
use skep_proto::v1;

use super::backends::{Addresses, Init, Join, SwarmState};
use super::{ApiError, Swarm, convert};
use crate::protocol::body::JsonBody;
use crate::protocol::params::Params;
use crate::protocol::warning::with_warning;

pub(crate) async fn inspect(swarm: Swarm) -> Result<Json<Value>, ApiError> {
    let cluster = swarm.get_cluster().await?;
    Ok(Json(convert::cluster::cluster_out(&cluster, true)))
}

pub(crate) async fn init(swarm: Swarm, JsonBody(body): JsonBody<InitRequest>) -> Result<Response, ApiError> {
    let force_new_cluster = body.force_new_cluster.unwrap_or(false);
    if !force_new_cluster {
        refuse_member(&swarm).await?;
    }
    let mut spec = body.spec.map(new_ca).map(convert::cluster::spec_in).transpose()?.unwrap_or_default();
    spec.auto_lock |= body.auto_lock_managers == Some(true);
    let request = Init {
        addresses: addresses(body.listen_addr, body.advertise_addr, body.data_path_addr)?,
        data_path: body.data_path.map(convert::cluster::data_path_in),
        data_path_port: body.data_path_port.unwrap_or(0),
        default_address_pools: body.default_addr_pool.unwrap_or_default(),
        subnet_size: body.subnet_size.unwrap_or(0),
        force_new_cluster,
        availability: convert::cluster::availability_in(&body.availability.unwrap_or_default())?,
        spec,
    };
    if request.data_path_port != 0 && !(1024..=49151).contains(&request.data_path_port) {
        let text = format!("invalid DataPathPort {}: must be between 1024 and 49151", request.data_path_port);
        return Err(ApiError::bad_request(text));
    }
    let node_id = swarm.cluster.init(request).await?;
    swarm.follower.catch_up().await;
    Ok(with_warnings(&swarm, Json(node_id.to_string()).into_response(), None).await)
}

/// Adds what may keep other nodes from reaching a new member. `remote`: the manager at which it has joined.
async fn with_warnings(swarm: &Swarm, response: Response, remote: Option<String>) -> Response {
    let of_ports = swarm.node.port_warnings(remote).await;
    let warnings = swarm.node.address_warning().into_iter().chain(of_ports);
    warnings.fold(response, |response, warning| with_warning(response, Some(&warning)))
}

/// Removes `ForceRotate`: a new swarm has a new CA, so there is nothing to rotate.
fn new_ca(mut spec: SwarmSpec) -> SwarmSpec {
    if let Some(ca) = &mut spec.ca_config {
        ca.force_rotate = None;
    }
    spec
}

pub(crate) async fn join(swarm: Swarm, JsonBody(body): JsonBody<JoinRequest>) -> Result<Response, ApiError> {
    refuse_member(&swarm).await?;
    let request = Join {
        addresses: addresses(body.listen_addr, body.advertise_addr, body.data_path_addr)?,
        remotes: body.remote_addrs.unwrap_or_default().into_iter().filter(|remote| !remote.is_empty()).collect(),
        token: body.join_token.unwrap_or_default(),
        availability: convert::cluster::availability_in(&body.availability.unwrap_or_default())?,
    };
    if request.remotes.is_empty() {
        return Err(ApiError::bad_request("at least 1 remote address of a manager is required to join"));
    }
    if request.token.is_empty() {
        return Err(ApiError::bad_request("a join token is required; \"swarm join-token\" on a manager shows it"));
    }
    let remote = request.remotes.first().cloned();
    swarm.cluster.join(request).await?;
    if swarm.cluster.control().is_some() {
        swarm.follower.catch_up().await;
    }
    Ok(with_warnings(&swarm, StatusCode::OK.into_response(), remote).await)
}

pub(crate) async fn leave(swarm: Swarm, params: Params) -> Result<Response, ApiError> {
    if swarm.node.facts().await.swarm.state == SwarmState::Inactive {
        return Err(ApiError::unavailable("This node is not part of a swarm"));
    }
    let warning = swarm.cluster.leave(params.flag("force")).await?;
    Ok(with_warning(StatusCode::OK, warning.as_deref()))
}

pub(crate) async fn update(
    swarm: Swarm,
    params: Params,
    JsonBody(mut body): JsonBody<SwarmSpec>,
) -> Result<StatusCode, ApiError> {
    let control = swarm.control().await?;
    let root_ca = convert::cluster::new_root_in(&mut body)?;
    let version = params.number("version")?;
    let mut spec = convert::cluster::spec_in(body)?;
    // Docker's settings lack the data path. If it changes meanwhile, the version is outdated.
    spec.data_path = swarm.get_cluster().await?.spec().data_path;
    let request = v1::UpdateClusterRequest {
        version,
        spec: Some(spec),
        rotate_worker_token: params.flag("rotateWorkerToken"),
        rotate_manager_token: params.flag("rotateManagerToken"),
        rotate_unlock_key: params.flag("rotateManagerUnlockKey"),
        root_ca,
    };
    control.update_cluster(swarm.call(request)).await?;
    Ok(StatusCode::OK)
}

/// Changes the swarm settings that Docker's API has no field for.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/settings", operation_id = "SwarmSettings",
    request_body = SwarmSettings,
    responses((status = 200, description = "The settings are stored.")),
))]
pub(crate) async fn settings(swarm: Swarm, JsonBody(body): JsonBody<SwarmSettings>) -> Result<Response, ApiError> {
    let cluster = swarm.get_cluster().await?;
    let mut spec = cluster.spec().clone();
    if let Some(timeout_ns) = body.disconnected_timeout {
        spec.set_disconnected_timeout(Duration::from_nanos(timeout_ns));
    }
    let mut warnings = Vec::new();
    if let Some(data_path) = body.data_path.map(convert::cluster::data_path_in) {
        spec.set_data_path(data_path);
        warnings = validate::data_path_warnings(&swarm.list_nodes().await?, data_path);
    }
    let data_path = spec.data_path();
    let version = cluster.meta.as_ref().map_or(0, v1::Meta::client_version);
    let request = v1::UpdateClusterRequest { version, spec: Some(spec), ..Default::default() };
    swarm.control().await?.update_cluster(swarm.call(request)).await?;
    if data_path != cluster.spec().data_path() {
        warnings.extend(swarm.node.switch_warning(data_path == v1::DataPath::Encrypted).await);
    }
    let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
    Ok(with_warning(StatusCode::OK, warning.as_deref()))
}

pub(crate) async fn unlock_key(swarm: Swarm) -> Result<Json<UnlockKey>, ApiError> {
    let cluster = swarm.get_cluster().await?;
    Ok(Json(convert::cluster::unlock_key_out(&cluster)))
}

pub(crate) async fn unlock(swarm: Swarm, JsonBody(body): JsonBody<UnlockKey>) -> Result<StatusCode, ApiError> {
    swarm.cluster.unlock(body.unlock_key).await?;
    swarm.follower.catch_up().await;
    Ok(StatusCode::OK)
}

pub(super) async fn refuse_member(swarm: &Swarm) -> Result<(), ApiError> {
    if swarm.node.facts().await.swarm.state == SwarmState::Inactive {
        return Ok(());
    }
    Err(ApiError::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
    ))
}

/// The addresses of a new member. Without a listen address, that of the node's settings applies.
fn addresses(
    listen: Option<String>,
    advertise: Option<String>,
    data_path: Option<String>,
) -> Result<Addresses, ApiError> {
    if listen.as_ref().is_some_and(String::is_empty) {
        return Err(ApiError::bad_request("invalid ListenAddr \"\": invalid empty address"));
    }
    Ok(Addresses {
        listen: listen.unwrap_or_default(),
        advertise: advertise.unwrap_or_default(),
        data_path: data_path.unwrap_or_default(),
    })
}
