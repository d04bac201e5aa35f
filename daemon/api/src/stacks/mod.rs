//! `/stacks`: applications whose revisions the managers deploy.

mod anonymous;
mod convert;
pub(crate) mod source;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use futures::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, StatusCode};
use skep_model::revision::StackObjectKind;
use skep_model::settings::{SettingsRequest, StackSettings};
use skep_model::stack::{DeployAnswer, DeployRequest, DocumentService, RollbackRequest, StackDetails, StackRemoval};
use skep_proto::v1;
use tonic::Request;

use crate::admission;
use crate::backends::ImageResolver;
use crate::protocol::body::{JsonBody, LargeJson, SortedJson};
use crate::protocol::params::Path;
use crate::protocol::warning::with_warning;
use crate::{ApiError, Swarm, services};

/// The number of services whose images and ports are looked up at the same time.
const PARALLEL_LOOKUPS: usize = 16;
/// The leader searches the stack for each change of a request.
const MAX_CHANGES: usize = 1000;

/// Lists the stacks.
///
/// The list includes stacks that have only labels, as those of `docker stack deploy`.
#[cfg_attr(test, utoipa::path(
    get, path = "/stacks", operation_id = "StackList",
    responses((status = 200, description = "The stacks by name, each with its newest revision.", body = Vec<StackDetails>)),
))]
pub(crate) async fn list(swarm: Swarm) -> Result<SortedJson<Vec<StackDetails>>, ApiError> {
    let stacks = swarm.control().await?.list_stacks(swarm.call(v1::ListStacksRequest {})).await?.into_inner().stacks;
    Ok(SortedJson(stacks.into_iter().map(convert::stack_out).collect()))
}

/// Describes a stack: its revisions, their results, and the progress of its deployment.
///
/// Clients poll it while they wait for a deployment.
#[cfg_attr(test, utoipa::path(
    get, path = "/stacks/{name}", operation_id = "StackInspect",
    responses((status = 200, description = "The stack.", body = StackDetails)),
))]
pub(crate) async fn inspect(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<StackDetails>, ApiError> {
    let stack = swarm.control().await?.get_stack(swarm.call(v1::GetRequest { reference })).await?.into_inner();
    Ok(SortedJson(convert::stack_out(stack)))
}

/// Starts deploying a new revision of a stack, or only returns the plan.
///
/// The managers validate the whole document before they change anything. The body may have 32 MiB.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/deploy", operation_id = "StackDeploy",
    request_body = DeployRequest,
    responses((status = 200, description = "The plan, and the number of the revision.", body = DeployAnswer)),
))]
pub(crate) async fn deploy(
    swarm: Swarm,
    State(resolver): State<Arc<dyn ImageResolver>>,
    Path(name): Path,
    LargeJson(body): LargeJson<DeployRequest>,
) -> Result<SortedJson<DeployAnswer>, ApiError> {
    let DeployRequest { mut document, prune, commit, commit_details, plan_git_sync, attempt, confirmed, mut options } =
        body;
    options.dry_run |= plan_git_sync;
    let unbuilt = document.services.iter().filter(|service| service.unbuilt);
    let unbuilt: BTreeSet<String> = unbuilt.filter_map(|service| service.spec.name.clone()).collect();
    if !unbuilt.is_empty() && !plan_git_sync {
        return Err(ApiError::bad_request("the stack has images that are not built yet; build them first"));
    }
    if attempt.is_some() && swarm.caller.permit().is_some() && !swarm.caller.is_git_sync_of(&name) {
        let text =
            format!("access denied: only the Git sync service of stack {name} may send an attempt; deploy without one");
        return Err(ApiError::new(StatusCode::FORBIDDEN, text));
    }
    let resolver = resolver.for_caller(swarm.caller.permit());
    let views = swarm.list_services().await?;
    let running =
        views.iter().filter(|view| view.running + view.completed > 0).filter_map(|view| view.service.as_ref());
    let running: BTreeSet<String> = running.map(|service| service.name().to_owned()).collect();
    let existing = views.into_iter().filter_map(|view| view.service?.spec);
    let existing: BTreeMap<String, v1::ServiceSpec> =
        existing.map(|spec| (spec.annotations().name.clone(), spec)).collect();
    let lookups = std::mem::take(&mut document.services).into_iter();
    let lookups: Vec<_> = lookups.map(|service| complete(&swarm, &*resolver, &name, &existing, service)).collect();
    let completed: Vec<_> = stream::iter(lookups).buffered(PARALLEL_LOOKUPS).try_collect().await?;
    let (services, warnings): (Vec<v1::StackService>, Vec<Vec<String>>) = completed.into_iter().unzip();
    let mut notes = [std::mem::take(&mut document.notes), warnings.concat()].concat();
    let specs: Vec<v1::ServiceSpec> = services.iter().map(|service| service.spec().clone()).collect();
    let surveyor =
        survey::Surveyor { swarm: &swarm, resolver: &*resolver, specs: &specs, existing: &existing, running: &running };
    let specs: Vec<_> = specs.iter().filter(|spec| !unbuilt.contains(&spec.annotations().name)).collect();
    let lookups: Vec<_> = specs.iter().map(|spec| surveyor.survey(spec)).collect();
    let (surveys, images): (Vec<_>, Vec<_>) = stream::iter(lookups).buffered(PARALLEL_LOOKUPS).unzip().await;
    let request = v1::DeployStackRequest {
        surveys: specs.iter().map(|spec| spec.annotations().name.clone()).zip(surveys).collect(),
        prune,
        commit,
        commit_details: convert::details_in(commit_details),
        plans_git_sync: plan_git_sync,
        attempt: attempt.unwrap_or(0),
        confirmed,
        keeps_failure: document.on_failure == skep_model::stack::OnFailure::Keep,
        undoes_late_failure: document.on_late_failure == Some(skep_model::stack::OnFailure::Rollback),
        document: Some(convert::document_in(document, services)?),
        ..convert::request_in(name, options)
    };
    let mut answer = send(&swarm, request).await?;
    notes.append(&mut answer.notes);
    // Only for services that change, so that an unchanged stack needs no further request to a registry.
    let changed = answer.changes.iter().filter(|change| change.kind == StackObjectKind::Service);
    let changed: BTreeSet<&String> = changed.map(|change| &change.name).collect();
    let changed = specs.iter().zip(images).filter(|(spec, _)| changed.contains(&spec.annotations().name));
    let lookups: Vec<_> = changed.map(|(spec, image)| anonymous::note(&*resolver, spec, image)).collect();
    notes.extend(stream::iter(lookups).buffered(PARALLEL_LOOKUPS).collect::<Vec<_>>().await.into_iter().flatten());
    Ok(SortedJson(DeployAnswer { notes, ..answer }))
}

/// Converts a service, resolves its image, and asks the nodes about its new ports. Returns it with warnings.
async fn complete(
    swarm: &Swarm,
    resolver: &dyn ImageResolver,
    stack: &str,
    existing: &BTreeMap<String, v1::ServiceSpec>,
    DocumentService { spec, depends_on, keep_image, built_image, unbuilt, never_pull, registry_auth }: DocumentService,
) -> Result<(v1::StackService, Vec<String>), ApiError> {
    let name = spec.name.clone().unwrap_or_default();
    let named = |error: ApiError| ApiError::new(error.status, format!("service {name}: {}", error.message));
    let has_no_update_order = spec.update_config.as_ref().is_none_or(|config| config.order.is_none());
    let mut spec = crate::convert::service::spec_in(spec).map_err(|error| named(error.into()))?;
    let before = existing.get(&name);
    // The managers keep the counter. Another value would ask for a new resolution.
    spec.task.get_or_insert_default().force_update = before.map_or(0, |before| before.task().force_update);
    let mut headers = HeaderMap::new();
    if !registry_auth.is_empty() {
        let auth = HeaderValue::from_str(&registry_auth);
        headers.insert("x-registry-auth", auth.map_err(|_| named(ApiError::bad_request("invalid credentials")))?);
    }
    if swarm.caller.permit().is_some() {
        spec.annotations.get_or_insert_default().set_stack(stack);
    }
    admission::service(swarm, resolver, &mut spec, before, &headers).await.map_err(named)?;
    let of_ports = services::check_ports(swarm, &spec, before).await.map_err(named)?;
    services::image::check_unpinned(&spec).map_err(named)?;
    // The leader decides whether the digest of a followed tag is used.
    let lookup = services::image::NameLookup { again: !keep_image, never_pull, built_image: &built_image };
    let of_image = match unbuilt {
        true => Ok(keep_build(&mut spec, before)),
        false => services::image::resolve(swarm, resolver, &mut spec, before, lookup, &headers).await,
    };
    let warnings = of_ports.into_iter().chain(of_image.map_err(named)?);
    let warnings = warnings.map(|warning| format!("service {name}: {warning}")).collect();
    let depends_on = depends_on.into_iter().map(convert::dependency_in).collect();
    Ok((v1::StackService { spec: Some(spec), depends_on, is_leftover: false, has_no_update_order }, warnings))
}

/// Plans a service with its last build, because the result of the next one is not known yet. Returns a note.
fn keep_build(spec: &mut v1::ServiceSpec, before: Option<&v1::ServiceSpec>) -> Option<String> {
    let container = spec.task.as_mut()?.container.as_mut()?;
    if let Some(last) = before.map(|before| before.task().container()).filter(|last| last.image == container.image) {
        container.image_digest.clone_from(&last.image_digest);
    }
    Some("its image is built from the commit first".to_owned())
}

/// Lists the variables, secrets, configs and project files of a stack. The values of secrets are not included.
#[cfg_attr(test, utoipa::path(
    get, path = "/stacks/{name}/settings", operation_id = "StackSettings",
    responses((status = 200, description = "The settings.", body = StackSettings)),
))]
pub(crate) async fn settings(swarm: Swarm, Path(reference): Path) -> Result<SortedJson<StackSettings>, ApiError> {
    let found = swarm.control().await?.get_stack_settings(swarm.call(v1::GetRequest { reference })).await?;
    Ok(SortedJson(convert::stack_settings_out(found.into_inner())))
}

/// Changes variables, secrets and configs of a stack in one revision, or only returns the plan.
///
/// Later commits and projects keep the new values.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/settings", operation_id = "StackSet",
    request_body = SettingsRequest,
    responses((status = 200, description = "The plan, and the number of the revision.", body = DeployAnswer)),
))]
pub(crate) async fn set(
    swarm: Swarm,
    Path(name): Path,
    LargeJson(SettingsRequest { changes, options }): LargeJson<SettingsRequest>,
) -> Result<SortedJson<DeployAnswer>, ApiError> {
    if !(1..=MAX_CHANGES).contains(&changes.len()) {
        return Err(ApiError::bad_request(format!("a request needs 1 to {MAX_CHANGES} changes")));
    }
    // A manager of an earlier version would take a request without a document for a rollback.
    let (edits, document) =
        (changes.into_iter().map(convert::edit_in).collect::<Result<_, _>>()?, Some(Default::default()));
    let request = v1::DeployStackRequest { edits, document, ..convert::request_in(name, options) };
    send(&swarm, request).await.map(SortedJson)
}

/// Rolls a stack back by deploying an earlier revision as a new one, or only returns the plan.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/rollback", operation_id = "StackRollback",
    request_body = RollbackRequest,
    responses((status = 200, description = "The plan, and the number of the revision.", body = DeployAnswer)),
))]
pub(crate) async fn rollback(
    swarm: Swarm,
    Path(name): Path,
    JsonBody(RollbackRequest { to, confirmed, options }): JsonBody<RollbackRequest>,
) -> Result<SortedJson<DeployAnswer>, ApiError> {
    if to == Some(0) {
        return Err(ApiError::bad_request("there is no revision 0: revisions start at 1"));
    }
    let request = v1::DeployStackRequest { restores: to.unwrap_or(0), confirmed, ..convert::request_in(name, options) };
    send(&swarm, request).await.map(SortedJson)
}

async fn send(swarm: &Swarm, request: v1::DeployStackRequest) -> Result<DeployAnswer, ApiError> {
    let control = swarm.control().await?;
    if request.dry_run {
        swarm.caller.note_object(&format!("{} (plan)", request.name), Some(&request.name));
    }
    let (metadata, extensions, request) = swarm.authored_call(request).into_parts();
    let call = || control.deploy_stack(Request::from_parts(metadata.clone(), extensions.clone(), request.clone()));
    // A stack or a subnet may still be in use by what was just removed.
    Ok(convert::answer_out(swarm.retry_during_removal(call).await?.into_inner()))
}

/// Starts removing a stack in the background. Its volumes are kept.
#[cfg_attr(test, utoipa::path(
    delete, path = "/stacks/{name}", operation_id = "StackRemove",
    responses((status = 200, description = "The objects that are removed, and those that stay.", body = StackRemoval)),
))]
pub(crate) async fn remove(swarm: Swarm, Path(reference): Path) -> Result<Response, ApiError> {
    let answer = swarm.control().await?.remove_stack(swarm.call(v1::GetRequest { reference })).await;
    let v1::RemoveStackResponse { changes, problems, warning } = answer?.into_inner();
    let removal = StackRemoval { changes: changes.into_iter().map(convert::change_out).collect(), problems };
    Ok(with_warning(SortedJson(removal), warning.as_deref()))
}
