//! `/services`.

pub(crate) mod dashboard;
pub(crate) mod host_names;
pub(crate) mod image;
pub(crate) mod names;
pub(crate) mod one_off;

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use bollard_stubs::models::ServiceSpec;
use http::{HeaderMap, StatusCode};
use skep_common::Hinted;
use skep_model::service::{
    Created, JobRuns, Progress, Rebalance, RebalanceQuery, Revision, Service, ServiceMoves, TaskMove, Updated,
};
use skep_proto::v1;

use super::backends::ImageResolver;
use super::{ApiError, Swarm, convert, networks};
use crate::admission;
use crate::protocol::body::{JsonBody, OptionalJson, SortedJson, json_list};
use crate::protocol::filters::Filters;
use crate::protocol::params::{Params, Path};
use crate::protocol::warning::with_warning;
use crate::services::image::{self as service_image, NameLookup};

const FILTERS: [&str; 5] = ["id", "label", "mode", "name", "runtime"];

pub(crate) async fn list(swarm: Swarm, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    filters.known("mode", &["replicated", "global", "replicated-job", "global-job"])?;
    let (counts, is_brief) = (params.flag("status"), params.flag("brief"));
    let views = swarm.list_services().await?;
    let networks = networks::by_id(&swarm).await?;
    let chosen = views.iter().filter_map(|view| {
        let service = view.service.as_ref().filter(|service| matches_filters(service, &filters))?;
        let brief = is_brief.then(|| brief(service));
        Some(convert::service::service_out(brief.as_ref().unwrap_or(service), &networks, false, counts.then_some(view)))
    });
    // The text is deterministic without `SortedJson`: only specs have hash maps, and the model sorts their members.
    json_list(chosen)
}

/// What a table shows of a service. Most of the time of a long list goes into the JSON of whole specs.
fn brief(service: &v1::Service) -> v1::Service {
    let whole = service.spec();
    let container = v1::ContainerSpec { image: whole.task().container().image.clone(), ..Default::default() };
    let task = v1::TaskSpec { container: Some(container), ..Default::default() };
    let (annotations, mode) = (whole.annotations.clone(), whole.mode);
    v1::Service {
        id: service.id.clone(),
        meta: service.meta,
        spec: Some(v1::ServiceSpec { annotations, task: Some(task), mode, ..Default::default() }),
        endpoint: service.endpoint.clone(),
        update_status: service.update_status.clone(),
        ..Default::default()
    }
}

fn matches_filters(service: &v1::Service, filters: &Filters) -> bool {
    let spec = service.spec.as_ref();
    let annotations = service.spec().annotations();
    filters.prefix("id", &service.id)
        && filters.prefix("name", &annotations.name)
        && filters.exact("mode", convert::service::mode_word(spec))
        && filters.exact("runtime", "container")
        && filters.labels("label", &annotations.labels)
}

/// Refuses a spec that publishes a port which a process or container on some node already uses, because the service
/// would receive its traffic. `before`: the current spec, whose ports are not checked again. Returns a warning if a
/// port is for an address that no node has: it may be a floating one.
pub(crate) async fn check_ports(
    swarm: &Swarm,
    spec: &v1::ServiceSpec,
    before: Option<&v1::ServiceSpec>,
) -> Result<Option<String>, ApiError> {
    let held = before.map(published_ports).unwrap_or_default();
    let is_new = |port: &v1::PortConfig| {
        let same = |old: &v1::PortConfig| {
            let has_addresses = !old.is_bound() || old.host_ips == port.host_ips;
            (old.published_port, old.protocol) == (port.published_port, port.protocol) && has_addresses
        };
        port.mode() == v1::PublishMode::Ingress && port.published_port != 0 && !held.iter().any(same)
    };
    let new: Vec<_> = published_ports(spec).into_iter().filter(is_new).collect();
    if new.is_empty() {
        return Ok(None);
    }
    let answers = swarm.cluster.survey_nodes(v1::FindPortOwnersRequest { ports: new, paths: Vec::new() }).await;
    if let Some((v1::PortOwner { port, owner }, place)) =
        answers.iter().find_map(|answer| Some((answer.facts.owner.as_ref()?, &answer.place)))
    {
        let owner = if swarm.caller.permit().is_some() {
            "a program of a node".to_owned()
        } else {
            format!("{owner} on {place}")
        };
        let text = format!("port '{port}' is already in use by {owner}");
        return Err(ApiError::bad_request(Hinted::new(text, "publish another port")));
    }
    let missing = || answers.iter().map(|answer| &answer.facts.missing_addresses);
    Ok(missing().flatten().find(|address| missing().all(|of_node| of_node.contains(address))).map(|address| {
        format!("no node has the address {address} now, so its port is unreachable; behind NAT, give the node's private address")
    }))
}

/// The ports of a spec, with the addresses that its labels give them.
pub(crate) fn published_ports(spec: &v1::ServiceSpec) -> Vec<v1::PortConfig> {
    let mut ports = spec.endpoint().ports.clone();
    // The leader refuses invalid labels.
    drop(skep_proto::set_host_ips(&mut ports, &spec.annotations().labels));
    ports
}

/// Refuses a host name whose port neither a label nor the image names. Other defects of an image are accepted, as in
/// Docker Swarm. `before`: the current spec, which is not checked again.
async fn check_http_port(
    resolver: &dyn ImageResolver,
    spec: &v1::ServiceSpec,
    before: Option<&v1::ServiceSpec>,
) -> Result<(), ApiError> {
    let inputs = |spec: &v1::ServiceSpec| (spec.task_http_port(), skep_proto::image::pinned(spec.task().container()));
    if spec.task_http_port() == Some(0)
        && before.map(inputs) != Some(inputs(spec))
        && let Some(image) = resolver.config(spec.task().container()).await
    {
        skep_engine::check_http_port(&image).map_err(ApiError::bad_request)?;
    }
    Ok(())
}

pub(crate) async fn create(
    swarm: Swarm,
    State(resolver): State<Arc<dyn ImageResolver>>,
    headers: HeaderMap,
    JsonBody(body): JsonBody<ServiceSpec>,
) -> Result<Response, ApiError> {
    let control = swarm.control().await?;
    let (id, mut spec) = (skep_proto::id::new(), convert::service::sent_spec_in(body)?);
    swarm.adopt(&mut spec.annotations);
    let resolver = resolver.for_caller(swarm.caller.permit());
    admission::service(&swarm, &*resolver, &mut spec, None, &headers).await?;
    let port_warning = check_ports(&swarm, &spec, None).await?;
    // In a header, because the `docker` command has its own warning about the image.
    let warning = service_image::resolve(&swarm, &*resolver, &mut spec, None, NameLookup::default(), &headers).await?;
    check_http_port(&*resolver, &spec, None).await?;
    let annotations = spec.annotations.get_or_insert_default();
    if annotations.name.is_empty() {
        annotations.name = names::from_id(&id);
    }
    let request = v1::CreateServiceRequest { spec: Some(spec), id };
    let mut response = control.create_service(swarm.deciding_call(request, StatusCode::CREATED)).await?.into_inner();
    response.warnings.extend(port_warning);
    let created = Created { id: response.id, warnings: (!response.warnings.is_empty()).then_some(response.warnings) };
    Ok(with_warning((StatusCode::CREATED, SortedJson(created)), warning.as_deref()))
}

pub(crate) async fn inspect(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
) -> Result<SortedJson<Service>, ApiError> {
    let service = swarm.get_service(reference).await?;
    let networks = networks::by_id(&swarm).await?;
    Ok(SortedJson(convert::service::service_out(&service, &networks, params.flag("insertDefaults"), None)))
}

/// Returns the progress of a service towards its desired state.
///
/// Clients poll it while they wait for a service.
#[cfg_attr(test, utoipa::path(
    get, path = "/services/{id}/progress", operation_id = "ServiceProgress",
    responses((status = 200, description = "The progress.", body = Progress)),
))]
pub(crate) async fn progress(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<Progress>, ApiError> {
    let control = swarm.control().await?;
    let progress = control.get_service_progress(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(SortedJson(convert::service::progress_out(&progress)))
}

/// Lists the current and previous revisions of a service.
#[cfg_attr(test, utoipa::path(
    get, path = "/services/{id}/history", operation_id = "ServiceHistory",
    responses((status = 200, description = "The revisions, the newest first.", body = Vec<Revision>)),
))]
pub(crate) async fn history(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<Vec<Revision>>, ApiError> {
    let service = swarm.get_service(reference).await?;
    let mut revisions = convert::service::history_out(&service);
    service_image::add_ids(&swarm, &mut revisions).await?;
    Ok(SortedJson(revisions))
}

/// Lists the runs of a scheduled job.
#[cfg_attr(test, utoipa::path(
    get, path = "/services/{id}/runs", operation_id = "ServiceRuns",
    responses((status = 200, description = "The schedule and the runs.", body = JobRuns)),
))]
pub(crate) async fn runs(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<JobRuns>, ApiError> {
    let service = swarm.get_service(reference).await?;
    Ok(SortedJson(convert::job_runs::out(&service)))
}

/// Spreads the tasks of a service evenly over the nodes.
#[cfg_attr(test, utoipa::path(
    post, path = "/services/{id}/rebalance", operation_id = "ServiceRebalance",
    params(RebalanceQuery),
    responses((status = 200, description = "The moves.", body = Rebalance)),
))]
pub(crate) async fn rebalance(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
) -> Result<SortedJson<Rebalance>, ApiError> {
    let RebalanceQuery { dry_run } = params.read()?;
    let request = v1::RebalanceServiceRequest { reference, dry_run };
    let answer = swarm.control().await?.rebalance_service(swarm.call(request)).await?.into_inner();
    Ok(SortedJson(Rebalance { moves: answer.moves.into_iter().map(move_out).collect(), reason: answer.reason }))
}

/// Rebalances all services, and evens out the total number of tasks per node.
#[cfg_attr(test, utoipa::path(
    post, path = "/swarm/rebalance", operation_id = "SwarmRebalance",
    params(RebalanceQuery),
    responses((status = 200, description = "The moves of each service.", body = Vec<ServiceMoves>)),
))]
pub(crate) async fn rebalance_all(swarm: Swarm, params: Params) -> Result<SortedJson<Vec<ServiceMoves>>, ApiError> {
    let RebalanceQuery { dry_run } = params.read()?;
    let request = swarm.call(v1::RebalanceAllRequest { dry_run });
    let answer = swarm.control().await?.rebalance_all(request).await?.into_inner();
    let services = answer.services.into_iter().map(|service| ServiceMoves {
        id: service.service_id,
        name: service.name,
        moves: service.moves.into_iter().map(move_out).collect(),
        reason: service.reason,
    });
    Ok(SortedJson(services.collect()))
}

fn move_out(task: v1::Relocation) -> TaskMove {
    TaskMove { task_id: task.task_id, slot: task.slot, from: task.from_node_id, to: task.to_node_id }
}

pub(crate) async fn update(
    swarm: Swarm,
    State(resolver): State<Arc<dyn ImageResolver>>,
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
        Some(body) => Some(convert::service::sent_spec_in(body)?),
        None => return Err(ApiError::bad_request("invalid JSON: the request has no body")),
    };
    let (mut warning, mut port_warning) = (None, None);
    if let Some(spec) = &mut spec {
        let current = swarm.get_service(reference.clone()).await?;
        let resolver = resolver.for_caller(swarm.caller.permit());
        let before = match params.text("registryAuthFrom") {
            "previous-spec" => current.previous_spec.as_ref().or(current.spec.as_ref()),
            _ => current.spec.as_ref(),
        };
        admission::service(&swarm, &*resolver, spec, before, &headers).await?;
        port_warning = check_ports(&swarm, spec, current.spec.as_ref()).await?;
        // `resolveImage` is an extension.
        let lookup = NameLookup { again: params.flag("resolveImage"), ..NameLookup::default() };
        warning = service_image::resolve(&swarm, &*resolver, spec, before, lookup, &headers).await?;
        check_http_port(&*resolver, spec, current.spec.as_ref()).await?;
    }
    let request = v1::UpdateServiceRequest { reference, version: params.number("version")?, spec, rollback, revision };
    let mut response = control.update_service(swarm.deciding_call(request, StatusCode::OK)).await?.into_inner();
    response.warnings.extend(port_warning);
    let warnings = (!response.warnings.is_empty()).then_some(response.warnings);
    // The revision is an extension. The API counts revisions from 1.
    Ok(with_warning(SortedJson(Updated { warnings, revision: response.revision + 1 }), warning.as_deref()))
}

/// Restarts a service with a rolling update, and keeps its image.
#[cfg_attr(test, utoipa::path(
    post, path = "/services/{id}/restart", operation_id = "ServiceRestart",
    params(("version" = u64, Query, description = "The version of the service, as for an update.")),
    responses((status = 200, description = "The update has begun.", body = Updated)),
))]
pub(crate) async fn restart(
    swarm: Swarm,
    Path(reference): Path,
    params: Params,
) -> Result<SortedJson<Updated>, ApiError> {
    let version = params.number("version")?;
    let v1::Service { id, mut spec, .. } = swarm.get_service(reference).await?;
    for task in spec.iter_mut().flat_map(|spec| &mut spec.task) {
        task.force_update = task.force_update.wrapping_add(1);
    }
    let request = v1::UpdateServiceRequest { reference: id, version, spec, ..v1::UpdateServiceRequest::default() };
    let response = swarm.control().await?.update_service(swarm.deciding_call(request, StatusCode::OK)).await?;
    let v1::UpdateServiceResponse { warnings, revision } = response.into_inner();
    Ok(SortedJson(Updated { warnings: (!warnings.is_empty()).then_some(warnings), revision: revision + 1 }))
}

pub(crate) async fn remove(swarm: Swarm, Path(reference): Path) -> Result<Response, ApiError> {
    let control = swarm.control().await?;
    let answer = control.remove_service(swarm.deciding_call(v1::GetRequest { reference }, StatusCode::OK)).await?;
    Ok(with_warning(StatusCode::OK, answer.get_ref().warning.as_deref()))
}
