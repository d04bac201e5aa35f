//! Calls for services. They change only the service; the leader's plans then change its tasks.

use std::time::Instant;

use skep_admission::validate;
use skep_domain::one_off;
use skep_domain::services::counts::{TaskCounts, count_tasks};
use skep_proto::id::ServiceId;
use skep_proto::v1::{
    Action, Annotations, CreateOneOffRequest, CreateServiceRequest, CreateServiceResponse, Empty, GetRequest,
    ListServicesRequest, ListServicesResponse, ObjectKind, RebalanceAllRequest, RebalanceAllResponse,
    RebalanceServiceRequest, RebalanceServiceResponse, RemoveServiceResponse, Service, ServiceProgress, ServiceSpec,
    ServiceView, UpdateServiceRequest, UpdateServiceResponse,
};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, errors, notifications};

/// Creates a service.
pub(super) async fn create(
    control: &Control,
    call: &Call,
    request: CreateServiceRequest,
) -> Result<CreateServiceResponse, Status> {
    let spec = request.spec.ok_or_else(|| Status::invalid_argument("the request has no service spec"))?;
    let spec = validate::service(&call.view.state, spec, None).map_err(errors::invalid)?;
    let answer = CreateServiceResponse { id: request.id.clone(), warnings: warnings(&call.view.state, &spec) };
    control.change(call, vec![Action::put(spec.into_service(ServiceId::new(&request.id), &call.author))], answer).await
}

/// Creates the hidden job for a one-off task of a service.
pub(super) async fn create_one_off(
    control: &Control,
    call: &Call,
    request: CreateOneOffRequest,
) -> Result<Service, Status> {
    let (state, id) = (&call.view.state, ServiceId::new(&request.id));
    let service = find_visible(state, &request.reference)?;
    let job = one_off::create(state, &service, id, &call.author).map_err(Status::failed_precondition)?;
    control.change(call, vec![Action::put(job)], Service { id: request.id.clone(), ..Service::default() }).await
}

/// Stores the job of a one-off task again. Its lease counts from its last change.
pub(super) async fn renew_one_off(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    let plan = |state: &State| {
        let job = state
            .service(ServiceId::new(&request.reference))
            .filter(|service| service.one_off().is_some() && !service.removing);
        let job = job.ok_or_else(|| Status::not_found("the one-off task exited"))?;
        Ok((vec![Action::put(job.as_ref().clone())], Empty {}))
    };
    control.change_current(call, plan).await
}

/// Changes the specification of a service, or restores the previous one.
pub(super) async fn update(
    control: &Control,
    call: &Call,
    request: UpdateServiceRequest,
) -> Result<UpdateServiceResponse, Status> {
    // Repeated if the leader has changed the service's addresses or update status at the same time.
    let plan = |state: &State| {
        let service = find_visible(state, &request.reference)?;
        errors::versioned(ObjectKind::Service, &request.reference, service.meta.as_ref(), request.version)?;
        let mut remarks = Vec::new();
        let requested = if request.rollback {
            let earlier = match request.revision {
                0 => service.previous_spec.clone(),
                wanted => {
                    let found = service.history.iter().find(|earlier| earlier.revision + 1 == wanted);
                    found.and_then(|earlier| earlier.spec.clone())
                }
            };
            let mut earlier = earlier.ok_or_else(|| {
                let which = if request.revision == 0 {
                    "a previous spec".to_owned()
                } else {
                    format!("revision {}", request.revision)
                };
                Status::failed_precondition(format!("service {} does not have {which}", service.name()))
            })?;
            remarks = use_current_versions(state, &mut earlier);
            earlier
        } else {
            let spec =
                request.spec.clone().ok_or_else(|| Status::invalid_argument("the request has no service spec"))?;
            remarks.extend(validate::scaling_warning(&spec, service.spec()));
            spec
        };
        let spec = validate::service(state, requested, Some(&service)).map_err(errors::invalid)?;
        let mut warnings = warnings(state, &spec);
        warnings.append(&mut remarks);
        // A job has no rolling updates, so a rollback status would never end.
        let next = if request.rollback && !spec.is_job() {
            spec.roll_back(&service, &call.author, super::now())
        } else {
            spec.update(&service, &call.author)
        };
        let answer = UpdateServiceResponse { warnings, revision: next.revision };
        let stack = service.spec().annotations().stack().filter(|_| request.rollback);
        let pause = stack.and_then(|stack| skep_stacks::stack::source::pause(state, stack));
        Ok((std::iter::once(Action::put(next)).chain(pause).collect(), answer))
    };
    control.change_current(call, plan).await
}

/// The settings without an effect, and why tasks would wait for their data or not see it.
fn warnings(state: &State, spec: &validate::Valid<ServiceSpec>) -> Vec<String> {
    let found = skep_domain::volumes::check(state, &[&**spec]);
    let waits = found.refusals.into_iter().map(|refusal| format!("tasks stay pending: {}", refusal.text));
    let of_data = waits.chain(found.warnings.into_iter().map(|warning| warning.text));
    let of_data = of_data.map(|text| format!("TaskTemplate.ContainerSpec.Mounts: {text}"));
    let old = state.service_named(&spec.annotations().name).map(|old| &**old);
    let of_state =
        validate::route_warnings(state, spec, old).into_iter().chain(validate::replica_limit_warning(state, spec));
    validate::warnings(spec).into_iter().chain(of_state).chain(of_data).collect()
}

/// Lets an earlier specification use the current version of secrets and configs that were removed. Returns a warning
/// for each, and for those that return because old tasks still have them.
fn use_current_versions(state: &State, spec: &mut ServiceSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return warnings };
    for used in &mut container.secrets {
        let stored = state.secret(used.secret_id());
        let current = state.secrets().find(|secret| secret.name() == used.secret_name).map(|secret| &secret.id);
        let stored = stored.as_ref().map(|secret| secret.spec().annotations());
        let outcome = use_current_version(&mut used.secret_id, stored, current);
        warnings.extend(outcome.map(|outcome| format!("secret {} {outcome}", used.secret_name)));
    }
    for used in &mut container.configs {
        let stored = state.config(used.config_id());
        let current = state.configs().find(|config| config.name() == used.config_name).map(|config| &config.id);
        let stored = stored.as_ref().map(|config| config.spec().annotations());
        let outcome = use_current_version(&mut used.config_id, stored, current);
        warnings.extend(outcome.map(|outcome| format!("config {} {outcome}", used.config_name)));
    }
    warnings
}

/// Replaces the `id` of a removed secret or config by that of the `current` one with its name. Returns the end of a
/// warning.
fn use_current_version(
    id: &mut String,
    stored: Option<&Annotations>,
    current: Option<&String>,
) -> Option<&'static str> {
    if stored.is_some_and(|annotations| !annotations.is_removed()) {
        return None;
    }
    let Some(current) = current else {
        return stored.map(|_| "was removed, but old tasks still use it, so the rollback restores it");
    };
    id.clone_from(current);
    Some("no longer has the content of that revision, so the service gets its current content")
}

/// Starts the removal of a service. The leader's plans stop its tasks, and then remove it.
pub(super) async fn remove(
    control: &Control,
    call: &Call,
    request: GetRequest,
) -> Result<RemoveServiceResponse, Status> {
    // A stack goes with its last object.
    if let Some(stack) = find(&call.view.state, &request.reference)?.spec().annotations().stack() {
        notifications::before_removal(control, stack).await;
    }
    let plan = |state: &State| {
        let mut next = find(state, &request.reference)?.as_ref().clone();
        next.removing = true;
        let warning = skep_domain::routing::report::removal_warning(state, &next);
        Ok((vec![Action::put(next)], RemoveServiceResponse { warning }))
    };
    control.change_current(call, plan).await
}

/// Requests that the tasks of a service are spread over the nodes again. The leader's plans then move them.
pub(super) async fn rebalance(
    control: &Control,
    call: &Call,
    request: RebalanceServiceRequest,
) -> Result<RebalanceServiceResponse, Status> {
    let plan = |state: &State| {
        let service = find(state, &request.reference)?;
        let (moves, reason) = match skep_plan::rebalance::relocations(state, &service, super::now()) {
            Ok(moves) => (moves, String::new()),
            Err(reason) => (Vec::new(), reason.to_string()),
        };
        let mut actions = Vec::new();
        if !request.dry_run && !moves.is_empty() {
            actions.push(Action::put(Service { rebalancing: true, ..service.as_ref().clone() }));
        }
        Ok((actions, RebalanceServiceResponse { moves, reason }))
    };
    control.change_current(call, plan).await
}

/// Requests that the tasks of all services are spread again, and that the nodes get about equal numbers of tasks.
pub(super) async fn rebalance_all(
    control: &Control,
    call: &Call,
    request: RebalanceAllRequest,
) -> Result<RebalanceAllResponse, Status> {
    let plan = |state: &State| {
        let (actions, services) = skep_plan::rebalance::all(state, super::now());
        Ok((if request.dry_run { Vec::new() } else { actions }, RebalanceAllResponse { services }))
    };
    control.change_current(call, plan).await
}

/// One service by id, prefix or name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<Service, Status> {
    let view = control.current().await?;
    Ok(find(&view.state, &request.reference)?.as_ref().clone())
}

/// The progress of a service towards its specification.
pub(super) async fn progress(control: &Control, request: GetRequest) -> Result<ServiceProgress, Status> {
    let view = control.current().await?;
    let service = find(&view.state, &request.reference)?;
    let mut progress = skep_plan::verdict::client::progress(&view.state, &service, super::now());
    let (inputs, now) = (control.liveness.inputs(Instant::now()), control.clocks.now().into());
    skep_domain::routing::report::add_to_progress(&view.state, &service, &inputs, now, &mut progress);
    Ok(progress)
}

/// All services, with the numbers of their tasks.
pub(super) async fn list(control: &Control, _: ListServicesRequest) -> Result<ListServicesResponse, Status> {
    let view = control.current().await?;
    let services = view
        .state
        .services()
        .filter(|service| !service.removing && !service.is_hidden())
        .map(|service| count(&view.state, service))
        .collect();
    Ok(ListServicesResponse { services })
}

fn count(state: &State, service: &Service) -> ServiceView {
    let TaskCounts { running, desired, completed } = count_tasks(state, service);
    ServiceView { service: Some(service.clone()), running, desired, completed }
}

fn find(state: &State, reference: &str) -> Result<std::sync::Arc<Service>, Status> {
    let service =
        state.find_service(reference).map_err(|error| errors::find(ObjectKind::Service, reference, &error))?;
    if service.removing {
        return Err(Status::not_found(format!("service {reference} not found")));
    }
    Ok(service)
}

/// Like [`find`], without the services that no user has created.
fn find_visible(state: &State, reference: &str) -> Result<std::sync::Arc<Service>, Status> {
    let service = Some(find(state, reference)?).filter(|service| !service.is_hidden());
    service.ok_or_else(|| Status::not_found(format!("service {reference} not found")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_proto::id::{NodeId, ServiceId};
    use skep_proto::v1::{
        Annotations, Command, ConfigReference, ContainerSpec, Endpoint, Meta, Node, Secret, SecretReference,
        SecretSpec, TaskSpec, UpdateNodeRequest,
    };
    use tonic::Code;

    use super::*;
    use crate::testing::start_single_manager;

    fn spec(replicas: u64) -> ServiceSpec {
        let container = ContainerSpec { image: "image:1".into(), ..ContainerSpec::default() };
        ServiceSpec {
            annotations: Some(Annotations::named("web")),
            task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
            mode: Some(skep_proto::v1::service_spec::Mode::Replicated(skep_proto::v1::Replicated { replicas })),
            ..ServiceSpec::default()
        }
    }

    #[tokio::test]
    async fn only_another_specification_invalidates_an_update() {
        let node = Action::put(Node { id: "n".into(), ..Node::default() });
        let (_dir, manager) = start_single_manager(vec![node]).await;
        let control = manager.control();
        let reference = || "web".to_owned();
        let call = async || control.begin(skep_proto::id::new()).await.unwrap();
        create(control, &call().await, CreateServiceRequest { spec: Some(spec(0)), id: "s".into() }).await.unwrap();
        let read = get(control, GetRequest { reference: reference() }).await.unwrap();
        let version = read.meta.as_ref().map(Meta::client_version).unwrap();
        let update_to = async |version, replicas| {
            let (reference, spec) = (reference(), Some(spec(replicas)));
            let request = UpdateServiceRequest { reference, version, spec, ..UpdateServiceRequest::default() };
            update(control, &call().await, request).await
        };
        // The leader stores the allocated addresses.
        let endpoint = Some(Endpoint::default());
        let allocate = |state: &State| {
            let service = state.service(ServiceId::new("s")).unwrap();
            let service = Service { endpoint: endpoint.clone(), ..service.as_ref().clone() };
            Ok((vec![Action::put(service)], Empty {}))
        };
        control.change_current(&call().await, allocate).await.unwrap();
        let updates = futures::future::join_all((1..=8).map(|replicas| update_to(version, replicas))).await;
        let refused: Vec<_> = updates.into_iter().filter_map(Result::err).collect();
        assert_eq!(refused.len(), 7, "exactly one succeeds");
        for status in refused {
            assert_eq!(status.code(), Code::Aborted);
            assert!(status.message().starts_with("update out of sequence"), "{status}");
        }
        assert_eq!(update_to(0, 9).await.unwrap_err().code(), Code::Aborted);

        let node = super::super::nodes::get(control, GetRequest { reference: "n".into() }).await.unwrap();
        let version = node.meta.as_ref().map(Meta::client_version).unwrap();
        let set_status = |state: &State| {
            let node = state.node(NodeId::new("n")).unwrap();
            let status = Some(skep_proto::v1::NodeStatus { message: "changed".into(), ..Default::default() });
            Ok((vec![Action::put(Node { status, ..node.as_ref().clone() })], Empty {}))
        };
        control.change_current(&call().await, set_status).await.unwrap();
        let drained = skep_proto::v1::NodeSpec { availability: 2, ..Default::default() };
        let request = UpdateNodeRequest { reference: "n".into(), version, spec: Some(drained) };
        super::super::nodes::update(control, &call().await, request.clone()).await.unwrap();
        assert_eq!(
            super::super::nodes::update(control, &call().await, request).await.unwrap_err().code(),
            Code::Aborted
        );
        manager.shutdown().await;
    }

    #[test]
    fn a_rollback_uses_the_current_version_of_a_secret_that_was_replaced() {
        let annotations = Annotations::named("token");
        let spec = SecretSpec { annotations: Some(annotations), ..SecretSpec::default() };
        let secret = Secret { id: "new".to_owned(), spec: Some(spec), ..Secret::default() };
        let mut state = State::default();
        let actions = vec![Action::put(secret)];
        let _ = state.apply(1, &Command { actions, ..Command::default() });
        let used = |id: &str, name: &str| SecretReference {
            secret_id: id.to_owned(),
            secret_name: name.to_owned(),
            ..SecretReference::default()
        };
        let container = ContainerSpec {
            secrets: vec![used("old", "token"), used("new", "token"), used("gone", "other")],
            configs: vec![ConfigReference { config_id: "gone".to_owned(), ..ConfigReference::default() }],
            ..ContainerSpec::default()
        };
        let task = TaskSpec { container: Some(container), ..TaskSpec::default() };
        let mut earlier = ServiceSpec { task: Some(task), ..ServiceSpec::default() };
        let warnings = use_current_versions(&state, &mut earlier);
        assert!(matches!(warnings.as_slice(), [one] if one.contains("secret token")), "{warnings:?}");
        let secrets = earlier.task.and_then(|task| task.container).map(|container| container.secrets);
        assert_eq!(secrets, Some(vec![used("new", "token"), used("new", "token"), used("gone", "other")]));
    }
}
