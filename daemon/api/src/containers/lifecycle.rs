//! `/containers`: creates, changes and waits for containers.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Extension, State};
use axum::response::Response;
use bollard_stubs::models::{ContainerCreateBody, ContainerUpdateBody, ResourcesBlkioWeightDevice};
use http::StatusCode;
use serde_json::{Value, json};
use skep_engine::{ContainerInfo, Engine, WaitCondition};
use skep_proto::NamespaceMode;
use skep_proto::v1::{LocalAttachment, MountType};

use super::exec::terminal_size;
use crate::convert::mounts::{same_path, volumes_from_in};
use crate::convert::{container_update, inspect, local_container, refusals};
use crate::protocol::body::{self, JsonBody};
use crate::protocol::json::UnknownFields;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::json_stream;
use crate::{ApiError, EventHub, EventKind, Images};

/// Default signal of `docker kill`.
const SIGKILL: i32 = 9;

pub(crate) async fn create(
    State(engine): State<Engine>,
    State(images): State<Images>,
    Extension(ignored): Extension<UnknownFields>,
    params: Params,
    JsonBody(mut given): JsonBody<Value>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let mac = given.as_object_mut().and_then(|members| members.remove("MacAddress"));
    local_container::texts_to_lists(&mut given);
    let mut body: ContainerCreateBody = body::convert(given, &ignored)?;
    refusals::check(&body)?;
    let mut warnings = refusals::warnings(&body);
    if let Some(host) = &mut body.host_config {
        warnings.extend(block_weights(&engine, &mut host.blkio_weight, &mut host.blkio_weight_device).await?);
    }
    let mode = body.host_config.as_ref().and_then(|host| host.network_mode.as_deref()).unwrap_or_default();
    if mac.as_ref().is_some_and(|mac| *mac != json!("")) && mode.starts_with("container:") {
        return Err(ApiError::bad_request("conflicting options: mac-address and the network mode"));
    }
    let others = body.host_config.as_ref().and_then(|host| host.volumes_from.clone()).unwrap_or_default();
    let (image, platform) = (body.image.as_deref().unwrap_or_default(), params.text("platform"));
    let mut parts = platform.splitn(3, '/');
    if let Some(os) = parts.next().filter(|os| !os.is_empty())
        && let Ok(found) = images.inspect(image).await
        && (found.os != os || parts.next().is_some_and(|architecture| found.architecture != architecture))
    {
        // On "not found", clients pull the image for the right platform.
        let own = format!("{}/{}", found.os, found.architecture);
        let text = format!("image {image} is for {own}, not for {platform}: pull it with --platform {platform}");
        return Err(ApiError::not_found(text));
    }
    // If the image is missing, `create` below returns the error.
    if let Ok(image) = images.inspect(body.image.as_deref().unwrap_or_default()).await {
        body.exposed_ports.get_or_insert_default().extend(image.config.exposed_ports);
        // For Docker, an empty list removes the image's entry point, and one empty word also removes its command.
        if body.entrypoint.as_ref().is_some_and(Vec::is_empty) {
            body.entrypoint = Some(vec![String::new()]);
        } else if body.entrypoint == Some(vec![String::new()]) && body.cmd.as_ref().is_none_or(Vec::is_empty) {
            return Err(ApiError::bad_request("No command specified"));
        }
    }
    let mut inherited = Vec::new();
    // The first mount of a path stays. As in Docker, that is the container's own, or that of the last other container.
    for other in others.iter().rev() {
        let (name, read_only) = volumes_from_in(other)?;
        // Not 404: clients would then pull the image.
        let found = engine.containers().inspect(name);
        let found = found.map_err(|_| ApiError::bad_request(format!("No such container: {name} (--volumes-from)")))?;
        let mounts: Vec<skep_proto::v1::Mount> = found
            .record
            .spec
            .iter()
            .flat_map(|spec| spec.mounts.clone())
            .filter(|mount| mount.r#type() != MountType::Tmpfs)
            .collect();
        inherited.push((mounts, read_only));
    }
    // `--volume /path` needs no new volume if an inherited mount has that path.
    let is_inherited = |path: &String| {
        let mut mounts = inherited.iter().flat_map(|(mounts, _)| mounts);
        mounts.any(|mount| same_path(&mount.target, path))
    };
    body.volumes.iter_mut().for_each(|volumes| volumes.retain(|path| !is_inherited(path)));
    let mut container = local_container::from_model(params.text("name"), body)?;
    if let Some(mac) = mac.as_ref().and_then(Value::as_str).filter(|mac| !mac.is_empty()) {
        local_container::set_mac(&mut container, mac)?;
    }
    for (mounts, read_only) in inherited {
        local_container::add_mounts(&mut container, mounts, read_only);
    }
    // Store the id of the other container, because it may be renamed.
    if let Ok(other) = engine.containers().inspect(&container.network_container) {
        container.network_container.clone_from(&other.record.id);
    }
    for mode in container.spec.iter_mut().flat_map(|spec| [&mut spec.pid_mode, &mut spec.ipc_mode]) {
        if let Some(name) = NamespaceMode::of(mode).container()
            && let Ok(other) = engine.containers().inspect(name)
        {
            *mode = format!("container:{}", other.record.id);
        }
    }
    // On networks of users, the other container may be created later.
    for link in &container.links {
        let name = link.split(':').next().unwrap_or_default();
        if engine.containers().inspect(name).is_err() {
            return Err(ApiError::bad_request(format!(
                "could not get container for {name}: No such container: {name}"
            )));
        }
    }
    let local = container.networks.iter().filter(|network| !network.link_local_addresses.is_empty());
    let text = |network: &LocalAttachment| format!("link-local addresses on {} have no effect", network.network_id);
    warnings.extend(local.map(text));
    let id = engine.containers().create(container).await?;
    Ok((StatusCode::CREATED, Json(json!({ "Id": id, "Warnings": warnings }))))
}

/// Removes weights for the I/O of block devices that this node's kernel can't apply. Returns the warnings about them.
async fn block_weights(
    engine: &Engine,
    weight: &mut Option<u16>,
    devices: &mut Option<Vec<ResourcesBlkioWeightDevice>>,
) -> Result<Vec<String>, ApiError> {
    if weight.unwrap_or(0) == 0 && devices.as_ref().is_none_or(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let supported = engine.runtime().weighs_block_devices().await;
    Ok(refusals::block_weights(weight, devices, supported)?)
}

pub(crate) async fn start(State(engine): State<Engine>, Path(name): Path) -> Result<StatusCode, ApiError> {
    engine.containers().start(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Parses the `t` parameter: seconds before the container is killed. Negative: never.
fn grace(params: &Params) -> Result<Option<Duration>, ApiError> {
    let text = params.text("t");
    if text.is_empty() {
        return Ok(None);
    }
    let seconds: i64 =
        text.parse().map_err(|_| ApiError::bad_request(format!("invalid timeout t={text:?}: give seconds")))?;
    Ok(Some(u64::try_from(seconds).map_or(Duration::MAX, Duration::from_secs)))
}

pub(super) fn signal(params: &Params) -> Result<Option<i32>, ApiError> {
    let parse = |text| {
        skep_common::container::signal(text).ok_or_else(|| ApiError::bad_request(format!("Invalid signal: {text}")))
    };
    params.get("signal").filter(|text| !text.is_empty()).map(parse).transpose()
}

pub(crate) async fn stop(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    engine.containers().stop(&name, signal(&params)?, grace(&params)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn restart(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    engine.containers().restart(&name, signal(&params)?, grace(&params)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn kill(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    engine.containers().kill(&name, signal(&params)?.unwrap_or(SIGKILL)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn rename(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let wanted = params.text("name").trim_start_matches('/');
    if wanted.is_empty() {
        return Err(ApiError::bad_request("Neither old nor new names may be empty"));
    }
    if engine.containers().inspect(&name)?.record.name == wanted {
        return Err(ApiError::bad_request("Renaming a container with the same name as its current name"));
    }
    engine.containers().rename(&name, wanted).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn remove(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if params.flag("link") {
        return Err(ApiError::unsupported("Skep can't remove a link; create the container again without it"));
    }
    engine.containers().remove(&name, params.flag("force"), params.flag("v")).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn pause(State(engine): State<Engine>, Path(name): Path) -> Result<StatusCode, ApiError> {
    engine.containers().pause(&name, true).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn unpause(State(engine): State<Engine>, Path(name): Path) -> Result<StatusCode, ApiError> {
    engine.containers().pause(&name, false).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn resize(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (rows, columns) = terminal_size(&params)?;
    engine.containers().resize(&name, rows, columns).await?;
    Ok(StatusCode::OK)
}

pub(crate) async fn update(
    State(engine): State<Engine>,
    Path(name): Path,
    JsonBody(mut body): JsonBody<ContainerUpdateBody>,
) -> Result<Json<Value>, ApiError> {
    let before = inspect::given_host_config(&engine.containers().inspect(&name)?.record).to_string();
    let warnings = block_weights(&engine, &mut body.blkio_weight, &mut body.blkio_weight_device).await?;
    let update = container_update::update_from_model(&before, body)?;
    engine.containers().update(&name, update).await?;
    Ok(Json(json!({ "Warnings": warnings })))
}

/// `POST /containers/prune`: removes all stopped containers.
pub(crate) async fn prune(
    State(engine): State<Engine>,
    State(events): State<Arc<EventHub>>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&["until", "label", "label!"])?;
    let until = filters.until_ns()?;
    let (mut deleted, mut freed) = (Vec::new(), 0);
    for ContainerInfo { record, run_state, .. } in engine.containers().list() {
        let labels = record.spec.clone().unwrap_or_default().labels;
        if !filters.prunes(&labels) || record.created_ns > until || run_state.phase.is_running() {
            continue;
        }
        let size = engine.containers().size(&record.id).await.unwrap_or(0);
        // The engine refuses to remove a container that runs by now.
        if engine.containers().remove(&record.id, false, false).await.is_ok() {
            deleted.push(record.id.clone());
            freed += size;
        }
    }
    events.pruned(EventKind::Container, freed);
    Ok(Json(json!({ "ContainersDeleted": inspect::list(&deleted), "SpaceReclaimed": freed })))
}

/// `POST /containers/{id}/wait`. The response headers are sent immediately, because clients wait for them before they
/// start the container.
pub(crate) async fn wait(State(engine): State<Engine>, Path(name): Path, params: Params) -> Result<Response, ApiError> {
    let condition = match params.text("condition") {
        "" | "not-running" => WaitCondition::NotRunning,
        "next-exit" => WaitCondition::NextExit,
        "removed" => WaitCondition::Removed,
        other => return Err(ApiError::bad_request(format!("invalid condition: {other:?}"))),
    };
    // Check the name first: after the response headers, an error can't be reported.
    let container = engine.containers().inspect(&name)?.record;
    let ended = async move {
        let waited = engine.containers().wait(&container.id, condition).await;
        // A failed start was already reported to the start request.
        let (code, error) = match waited {
            Ok((code, _)) => (code, Value::Null),
            Err(failure) => (255, json!({ "Message": failure.to_string() })),
        };
        format!("{}\n", json!({ "StatusCode": code, "Error": error }))
    };
    Ok(json_stream(futures::stream::once(ended)))
}
