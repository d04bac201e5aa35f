//! `/services`.

pub(crate) mod image;
pub(crate) mod names;

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Json, Router};
use bollard_stubs::models::ServiceSpec;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use skep_common::Hinted;
use skep_proto::v1;

use super::facilities::{ImageResolver, TaskLogs};
use super::serve::Caller;
use super::{ApiError, ApiVersion, Swarm, convert, networks};
use crate::containers::logs;
use crate::protocol::body::{JsonBody, OptionalJson};
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use crate::protocol::warning::with_warning;
use crate::services::image as service_image;

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

pub(super) fn routes(swarm: Swarm, logs: Arc<dyn TaskLogs>, resolver: Arc<dyn ImageResolver>) -> Router {
    Router::new()
        .route("/services", get(list))
        .route("/services/create", post(create).with_state((swarm.clone(), Arc::clone(&resolver))))
        .route("/services/{id}", get(inspect).delete(remove))
        .route("/services/{id}/update", post(update).with_state((swarm.clone(), resolver)))
        .route("/services/{id}/logs", get(service_logs).with_state((swarm.clone(), logs)))
        .route("/services/{id}/progress", get(progress))
        .route("/services/{id}/history", get(history))
        .route("/services/{id}/runs", get(runs))
        .route("/services/{id}/rebalance", post(rebalance))
        .route("/services/{id}/unreachable-volumes", post(unreachable_volumes))
        .with_state(swarm)
}

async fn list(State(swarm): State<Swarm>, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let counts = params.flag("status");
    let views =
        swarm.control().await?.list_services(swarm.call(v1::ListServicesRequest {})).await?.into_inner().services;
    let networks = networks::by_id(&swarm).await?;
    let chosen = views.iter().filter_map(|view| {
        let service = view.service.as_ref().filter(|s| matches_filters(s, &filters))?;
        Some(convert::service::service_out(service, &networks, false, counts.then_some(view)))
    });
    Ok(Json(chosen.collect()))
}

fn matches_filters(service: &v1::Service, filters: &Filters) -> bool {
    let spec = service.spec.as_ref();
    let annotations = spec.and_then(|s| s.annotations.clone()).unwrap_or_default();
    filters.prefix("id", &service.id)
        && filters.prefix("name", &annotations.name)
        && filters.exact("mode", convert::service::mode_word(spec))
        && filters.exact("runtime", "container")
        && filters.labels("label", &annotations.labels)
}

/// Refuses a spec that publishes a port which a process or container on some node already uses, because the service would
/// receive its traffic. `before`: the current spec, whose ports are not checked again. Returns a warning if a port is for an
/// address that no node has: it may be a floating one.
async fn check_ports(
    swarm: &Swarm,
    spec: &v1::ServiceSpec,
    before: Option<&v1::ServiceSpec>,
) -> Result<Option<String>, ApiError> {
    let ports = |spec: &v1::ServiceSpec| {
        let mut ports = spec.endpoint().ports.clone();
        // The leader refuses invalid labels.
        drop(skep_proto::set_host_ips(&mut ports, &spec.annotations().labels));
        ports
    };
    let held = before.map(ports).unwrap_or_default();
    let is_new = |port: &v1::PortConfig| {
        let same = |old: &v1::PortConfig| {
            let has_addresses = !old.is_bound() || old.host_ips == port.host_ips;
            (old.published_port, old.protocol) == (port.published_port, port.protocol) && has_addresses
        };
        port.mode() == v1::PublishMode::Ingress && port.published_port != 0 && !held.iter().any(same)
    };
    let new: Vec<_> = ports(spec).into_iter().filter(is_new).collect();
    if new.is_empty() {
        return Ok(None);
    }
    let survey = swarm.cluster.survey_ports(new).await;
    if let Some((port, owner)) = survey.owner {
        let text = format!("port '{port}' is already in use by {owner}");
        return Err(ApiError::bad_request(Hinted::new(text, "publish another port")));
    }
    Ok(survey.missing_address.map(|address| {
        format!("no node has the address {address} now, so its port answers nowhere; behind NAT, give the node's private address")
    }))
}

async fn create(
    State((swarm, resolver)): State<(Swarm, Arc<dyn ImageResolver>)>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    JsonBody(body): JsonBody<ServiceSpec>,
) -> Result<Response, ApiError> {
    let control = swarm.control().await?;
    let (id, mut spec) = (skep_proto::id::new(), convert::service::spec_in(body)?);
    let port_warning = check_ports(&swarm, &spec, None).await?;
    // In a header, because the `docker` command has its own warning about the image.
    let warning = service_image::resolve(&swarm, &*resolver, &mut spec, None, false, &headers).await?;
    let annotations = spec.annotations.get_or_insert_default();
    if annotations.name.is_empty() {
        annotations.name = names::from_id(&id);
    }
    let request = v1::CreateServiceRequest { spec: Some(spec), id };
    let mut response = control.create_service(swarm.call_by(&caller, request).await).await?.into_inner();
    response.warnings.extend(port_warning);
    Ok(with_warning((StatusCode::CREATED, Json(convert::service::created_out(&response))), warning.as_deref()))
}

async fn inspect(State(swarm): State<Swarm>, Path(reference): Path, params: Params) -> Result<Json<Value>, ApiError> {
    let service = swarm.control().await?.get_service(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    let networks = networks::by_id(&swarm).await?;
    Ok(Json(convert::service::service_out(&service, &networks, params.flag("insertDefaults"), None)))
}

/// Progress of a service. Not part of Docker's API: `skep` polls it while it waits for a service.
async fn progress(State(swarm): State<Swarm>, Path(reference): Path) -> Result<Json<Value>, ApiError> {
    let control = swarm.control().await?;
    let progress = control.get_service_progress(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(Json(convert::service::progress_out(&progress)))
}

/// The specifications that a service has and had, the newest first. Not part of Docker's API.
async fn history(State(swarm): State<Swarm>, Path(reference): Path) -> Result<Json<Vec<Value>>, ApiError> {
    let service = swarm.control().await?.get_service(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(Json(convert::service::history_out(&service)))
}

/// The runs of a job with a schedule, the newest first. Not part of Docker's API.
async fn runs(State(swarm): State<Swarm>, Path(reference): Path) -> Result<Json<Value>, ApiError> {
    let service = swarm.control().await?.get_service(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(Json(convert::job_runs::out(&service)))
}

/// Spreads the tasks of a service over the nodes again; with `dryRun`, only lists the moves. Not part of Docker's API.
async fn rebalance(State(swarm): State<Swarm>, Path(reference): Path, params: Params) -> Result<Json<Value>, ApiError> {
    let request = v1::RebalanceServiceRequest { reference, dry_run: params.flag("dryRun") };
    let answer = swarm.control().await?.rebalance_service(swarm.call(request)).await?.into_inner();
    let moves = answer.moves.iter().map(
        |task| json!({ "TaskID": task.task_id, "Slot": task.slot, "From": task.from_node_id, "To": task.to_node_id }),
    );
    Ok(Json(json!({ "Moves": moves.collect::<Vec<_>>(), "Reason": answer.reason })))
}

/// The volumes of a service on nodes on which its tasks could not run with another spec. Not part of Docker's API.
async fn unreachable_volumes(
    State(swarm): State<Swarm>,
    Path(reference): Path,
    JsonBody(body): JsonBody<ServiceSpec>,
) -> Result<Json<Vec<Value>>, ApiError> {
    let (control, spec) = (swarm.control().await?, convert::service::spec_in(body)?);
    let service = control.get_service(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    let nodes = control.list_nodes(swarm.call(v1::ListNodesRequest {})).await?.into_inner().nodes;
    let found = skep_plan::unreachable_volumes(&service, &spec, &nodes);
    Ok(Json(found.into_iter().map(|(volume, node)| json!({ "Volume": volume, "Node": node })).collect()))
}

async fn update(
    State((swarm, resolver)): State<(Swarm, Arc<dyn ImageResolver>)>,
    Extension(caller): Extension<Caller>,
    Path(reference): Path,
    params: Params,
    headers: HeaderMap,
    OptionalJson(body): OptionalJson<ServiceSpec>,
) -> Result<Response, ApiError> {
    let control = swarm.control().await?;
    // A number is an extension: the revision to which the service returns.
    let (rollback, revision) = match params.text("rollback") {
        "" | "none" => (false, 0),
        "previous" => (true, 0),
        other => match other.parse() {
            Ok(revision @ 1..) => (true, revision),
            _ => return Err(ApiError::bad_request(format!("unrecognized rollback option {other}"))),
        },
    };
    let mut spec = match body {
        _ if rollback => None,
        Some(body) => Some(convert::service::spec_in(body)?),
        None => return Err(ApiError::bad_request("invalid JSON: the request has no body")),
    };
    let (mut warning, mut port_warning) = (None, None);
    if let Some(spec) = &mut spec {
        let request = v1::GetRequest { reference: reference.clone() };
        let current = control.get_service(swarm.call(request)).await?.into_inner();
        port_warning = check_ports(&swarm, spec, current.spec.as_ref()).await?;
        let before = match params.text("registryAuthFrom") {
            "previous-spec" => current.previous_spec.as_ref().or(current.spec.as_ref()),
            _ => current.spec.as_ref(),
        };
        // `resolveImage` is an extension.
        warning =
            service_image::resolve(&swarm, &*resolver, spec, before, params.flag("resolveImage"), &headers).await?;
    }
    let request = v1::UpdateServiceRequest { reference, version: params.number("version")?, spec, rollback, revision };
    let mut response = control.update_service(swarm.call_by(&caller, request).await).await?.into_inner();
    response.warnings.extend(port_warning);
    let warnings = if response.warnings.is_empty() { Value::Null } else { json!(response.warnings) };
    // The revision is an extension. Revisions are shown starting at 1.
    Ok(with_warning(Json(json!({ "Warnings": warnings, "Revision": response.revision + 1 })), warning.as_deref()))
}

async fn remove(State(swarm): State<Swarm>, Path(reference): Path) -> Result<StatusCode, ApiError> {
    swarm.control().await?.remove_service(swarm.call(v1::GetRequest { reference })).await?;
    Ok(StatusCode::OK)
}

async fn service_logs(
    State((swarm, logs)): State<(Swarm, Arc<dyn TaskLogs>)>,
    Extension(version): Extension<ApiVersion>,
    Path(reference): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let control = swarm.control().await?;
    let service = control.get_service(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    let request = v1::ListTasksRequest { service_id: service.id.clone(), ..v1::ListTasksRequest::default() };
    let tasks = control.list_tasks(swarm.call(request)).await?.into_inner().tasks;
    let tty = service.spec().task().container().tty;
    logs::of_tasks(&*logs, swarm.ending, version, tasks, Some(service.id), tty, &params).await
}
