//! Converts services.

use bollard_stubs::models;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_domain::defaults;
use skep_domain::rollout::{self, Rollout};
use skep_model::service::{Progress, Revision, ScalingStep, Service, TaskProgress, UnplacedTask};
use skep_proto::time::duration_ns;
use skep_proto::v1::{self, service_spec::Mode};

use super::network::Networks;
use super::{
    Error, annotations, container_spec, created, endpoint, inert_fields, job_runs, labels_of, lossless, name_of,
    signed, task, task_spec, unsigned, updated, version, write,
};
use crate::protocol::clock::rfc3339;

/// Converts a service's spec.
///
/// # Errors
/// An invalid value, or a field that Skep does not support.
pub fn spec_in(model: models::ServiceSpec) -> Result<v1::ServiceSpec, Error> {
    let model = normalised(model);
    let given = write(&model);
    let spec = from_model(model)?;
    lossless::check(&given, &write(&spec_out(&spec)))?;
    Ok(spec)
}

/// Like [`spec_in`], for a client that reads the spec back: [`service_out`] then also has what was sent without an
/// effect.
///
/// # Errors
/// See [`spec_in`].
pub(crate) fn sent_spec_in(model: models::ServiceSpec) -> Result<v1::ServiceSpec, Error> {
    // The fields are found by their positions in lists.
    let model = with_ordered_networks(model);
    let sent = write(&model);
    let spec = spec_in(model)?;
    Ok(v1::ServiceSpec { inert_fields: inert_fields::find(&sent, &write(&spec_out(&spec))), ..spec })
}

/// A spec as its client has sent it.
fn sent_spec_out(spec: &v1::ServiceSpec) -> models::ServiceSpec {
    let converted = spec_out(spec);
    if spec.inert_fields.is_empty() {
        return converted;
    }
    let mut sent = write(&converted);
    inert_fields::restore(&spec.inert_fields, &mut sent);
    serde_json::from_value(sent).unwrap_or(converted)
}

/// Moves `Networks` into the task template, where older clients do not put it.
fn with_ordered_networks(mut model: models::ServiceSpec) -> models::ServiceSpec {
    let beside = model.networks.take().filter(|networks| !networks.is_empty());
    let Some(task) = &mut model.task_template else { return model };
    if task.networks.as_ref().is_none_or(Vec::is_empty) && beside.is_some() {
        task.networks = beside;
    }
    // The order of networks has no meaning.
    task.networks.iter_mut().for_each(|networks| networks.sort_by_key(task_spec::is_bridge));
    model
}

/// Removes fields without a meaning in Skep.
fn normalised(model: models::ServiceSpec) -> models::ServiceSpec {
    let mut model = with_ordered_networks(model);
    let Some(container) = model.task_template.as_mut().and_then(|task| task.container_spec.as_mut()) else {
        return model;
    };
    container.privileges.iter_mut().for_each(container_spec::remove_default_profiles);
    for mount in container.mounts.iter_mut().flatten() {
        // Consistency modes are for Docker Desktop.
        mount.consistency = None;
        // Stack files with `volumes: [data]` mean a volume without a name.
        if mount.typ == Some(models::MountType::VOLUME)
            && mount.source.as_ref().is_none_or(String::is_empty)
            && let Some(target) = mount.target.as_mut().filter(|target| !target.is_empty() && !target.starts_with('/'))
        {
            target.insert(0, '/');
        }
    }
    model
}

fn from_model(model: models::ServiceSpec) -> Result<v1::ServiceSpec, Error> {
    let annotations = annotations(model.name, model.labels);
    let mut endpoint = model.endpoint_spec.map(endpoint::spec_in).transpose()?;
    let ports = endpoint.as_mut().map(|endpoint| endpoint.ports.as_mut_slice()).unwrap_or_default();
    endpoint::apply_allow_from(
        ports,
        &annotations.as_ref().map(|annotations| annotations.labels.clone()).unwrap_or_default(),
    )?;
    Ok(v1::ServiceSpec {
        annotations,
        task: Some(task_spec::from_model(model.task_template.unwrap_or_default())?),
        mode: Some(mode_in(model.mode.unwrap_or_default())?),
        update: model.update_config.map(update_in).transpose()?,
        rollback: model.rollback_config.and_then(|rollback| same_content(&rollback)).map(update_in).transpose()?,
        endpoint,
        inert_fields: inert_fields::InertFields::new(),
    })
}

/// The spec of a service as in `GET /services/{id}`.
pub fn spec_out(spec: &v1::ServiceSpec) -> models::ServiceSpec {
    models::ServiceSpec {
        name: name_of(spec.annotations.as_ref()),
        labels: labels_of(spec.annotations.as_ref()),
        task_template: Some(spec.task.as_ref().map(task_spec::to_model).unwrap_or_default()),
        mode: Some(mode_out(spec.mode.as_ref())),
        update_config: spec.update.as_ref().map(update_out),
        rollback_config: spec.rollback.as_ref().and_then(|rollback| same_content(&update_out(rollback))),
        networks: None,
        endpoint_spec: spec.endpoint.as_ref().map(endpoint::spec_out),
    }
}

fn mode_in(mode: models::ServiceSpecMode) -> Result<Mode, Error> {
    match (mode.replicated, mode.global, mode.replicated_job, mode.global_job) {
        (replicated, None, None, None) => {
            let replicas = replicated.and_then(|replicated| replicated.replicas).unwrap_or(1);
            let replicas = unsigned("Mode.Replicated.Replicas", Some(replicas))?;
            Ok(Mode::Replicated(v1::Replicated { replicas }))
        }
        (None, Some(_), None, None) => Ok(Mode::Global(v1::Global {})),
        (None, None, Some(job), None) => {
            let max_concurrent = unsigned("Mode.ReplicatedJob.MaxConcurrent", Some(job.max_concurrent.unwrap_or(1)))?;
            let total = job.total_completions.map(|total| unsigned("Mode.ReplicatedJob.TotalCompletions", Some(total)));
            let total_completions = total.transpose()?.unwrap_or(max_concurrent);
            Ok(Mode::ReplicatedJob(v1::ReplicatedJob { max_concurrent, total_completions }))
        }
        (None, None, None, Some(_)) => Ok(Mode::GlobalJob(v1::GlobalJob {})),
        _ => Err(Error::value("Mode", "give only one of Replicated, Global, ReplicatedJob and GlobalJob")),
    }
}

fn mode_out(mode: Option<&Mode>) -> models::ServiceSpecMode {
    let mut out = models::ServiceSpecMode::default();
    match mode.copied().unwrap_or(Mode::Replicated(v1::Replicated { replicas: 1 })) {
        Mode::Replicated(v1::Replicated { replicas }) => {
            out.replicated = Some(models::ServiceSpecModeReplicated { replicas: Some(signed(replicas)) });
        }
        Mode::Global(_) => out.global = Some(Default::default()),
        Mode::ReplicatedJob(job) => {
            out.replicated_job = Some(models::ServiceSpecModeReplicatedJob {
                max_concurrent: Some(signed(job.max_concurrent)),
                total_completions: Some(signed(job.total_completions)),
            });
        }
        Mode::GlobalJob(_) => out.global_job = Some(Default::default()),
    }
    out
}

fn update_in(config: models::ServiceSpecUpdateConfig) -> Result<v1::UpdateConfig, Error> {
    use models::{ServiceSpecUpdateConfigFailureActionEnum as Action, ServiceSpecUpdateConfigOrderEnum as Order};
    let action = match config.failure_action {
        Some(Action::CONTINUE) => v1::FailureAction::Continue,
        Some(Action::ROLLBACK) => v1::FailureAction::Rollback,
        Some(Action::PAUSE | Action::EMPTY) | None => v1::FailureAction::Pause,
    };
    let order = match config.order {
        Some(Order::START_FIRST) => v1::UpdateOrder::StartFirst,
        Some(Order::STOP_FIRST | Order::EMPTY) | None => v1::UpdateOrder::StopFirst,
    };
    let ratio = config.max_failure_ratio.unwrap_or(0.0);
    if !(0.0..=1.0).contains(&ratio) {
        return Err(Error::value("UpdateConfig.MaxFailureRatio", "must be between 0 and 1"));
    }
    Ok(v1::UpdateConfig {
        parallelism: unsigned("UpdateConfig.Parallelism", config.parallelism)?,
        delay_ns: config.delay.unwrap_or(0),
        failure_action: action.into(),
        monitor_ns: config.monitor.unwrap_or(0),
        max_failure_ratio: ratio,
        order: order.into(),
    })
}

fn update_out(config: &v1::UpdateConfig) -> models::ServiceSpecUpdateConfig {
    use models::{ServiceSpecUpdateConfigFailureActionEnum as Action, ServiceSpecUpdateConfigOrderEnum as Order};
    models::ServiceSpecUpdateConfig {
        parallelism: Some(signed(config.parallelism)),
        delay: super::some_number(config.delay_ns),
        failure_action: Some(match config.failure_action() {
            v1::FailureAction::Pause => Action::PAUSE,
            v1::FailureAction::Continue => Action::CONTINUE,
            v1::FailureAction::Rollback => Action::ROLLBACK,
        }),
        monitor: super::some_number(config.monitor_ns),
        max_failure_ratio: Some(config.max_failure_ratio),
        order: Some(match config.order() {
            v1::UpdateOrder::StopFirst => Order::STOP_FIRST,
            v1::UpdateOrder::StartFirst => Order::START_FIRST,
        }),
    }
}

/// Converts between the models for updates and rollbacks, which have the same members. Validation refuses the one value
/// that only updates have, the action `rollback`.
fn same_content<T: DeserializeOwned>(config: &impl Serialize) -> Option<T> {
    serde_json::from_value(write(config)).ok()
}

/// A service as in `GET /services/{id}`. `defaults`: fill in defaults. `counts`: add `ServiceStatus`, as lists have it.
pub fn service_out(
    service: &v1::Service,
    networks: &Networks,
    defaults: bool,
    counts: Option<&v1::ServiceView>,
) -> Service {
    let meta = service.meta.as_ref();
    let shown =
        |spec: &v1::ServiceSpec| if defaults { sent_spec_out(&with_defaults(spec)) } else { sent_spec_out(spec) };
    Service {
        id: service.id.clone(),
        version: version(meta).unwrap_or_default(),
        created_at: created(meta).unwrap_or_default(),
        updated_at: updated(meta).unwrap_or_default(),
        spec: service.spec.as_ref().map(shown).unwrap_or_default(),
        previous_spec: service.previous_spec.as_ref().map(shown),
        endpoint: endpoint::out(service.endpoint.as_ref(), service.spec.as_ref(), networks),
        update_status: service.update_status.as_ref().and_then(status_out),
        service_status: counts.map(|view| models::ServiceServiceStatus {
            running_tasks: Some(view.running),
            desired_tasks: Some(view.desired),
            completed_tasks: Some(view.completed),
        }),
        job_status: service.is_job().then(|| job_runs::status(service)),
    }
}

/// The progress of a service, for clients that wait until it has converged.
pub fn progress_out(progress: &v1::ServiceProgress) -> Progress {
    let task = |task: &v1::TaskProgress| TaskProgress {
        slot: task.slot,
        state: task::state_out(task.state()),
        err: task.error.clone(),
    };
    let unplaced = |task: &v1::TaskProgress| UnplacedTask { name: task.name.clone(), reason: task.error.clone() };
    Progress {
        wanted: progress.wanted,
        running: progress.running,
        completed: progress.completed,
        converged: progress.converged,
        monitoring: progress.monitoring,
        stopped: progress.stopped.clone(),
        update_status: progress.update.as_ref().and_then(status_out),
        monitor: progress.monitor_ns,
        // The API counts revisions from 1.
        revision: progress.revision + 1,
        urls: progress.urls.clone(),
        routes_pending: progress.routes_pending,
        routes_problem: progress.routes_problem.clone(),
        routes_warning: progress.routes_warning.clone(),
        routes_compared: Some(progress.routes_compared).filter(|routes| *routes > 0),
        next_run: (progress.next_run_ns != 0).then(|| rfc3339(progress.next_run_ns)),
        tasks: progress.tasks.iter().map(task).collect(),
        unplaced: progress.unplaced.iter().map(unplaced).collect(),
    }
}

fn status_out(status: &v1::UpdateStatus) -> Option<models::ServiceUpdateStatus> {
    use models::ServiceUpdateStatusStateEnum as State;
    let state = match status.state() {
        v1::UpdateState::Unknown => return None,
        v1::UpdateState::Updating => State::UPDATING,
        v1::UpdateState::Paused | v1::UpdateState::Blocked => State::PAUSED,
        v1::UpdateState::Completed => State::COMPLETED,
        v1::UpdateState::RollbackStarted => State::ROLLBACK_STARTED,
        v1::UpdateState::RollbackPaused | v1::UpdateState::RollbackBlocked => State::ROLLBACK_PAUSED,
        v1::UpdateState::RollbackCompleted => State::ROLLBACK_COMPLETED,
    };
    Some(models::ServiceUpdateStatus {
        state: Some(state),
        started_at: (status.started_ns != 0).then(|| rfc3339(status.started_ns)),
        completed_at: (status.completed_ns != 0 && Rollout::read(status) != Rollout::Blocked)
            .then(|| rfc3339(status.completed_ns)),
        message: Some(status.message.clone()),
    })
}

/// The spec with defaults for everything that it leaves out.
fn with_defaults(spec: &v1::ServiceSpec) -> v1::ServiceSpec {
    let mut spec = spec.clone();
    let update =
        v1::UpdateConfig { parallelism: 1, monitor_ns: duration_ns(defaults::MONITOR), ..v1::UpdateConfig::default() };
    if !spec.is_job() {
        spec.update.get_or_insert(update);
        spec.rollback.get_or_insert(update);
    }
    for config in spec.update.iter_mut().chain(&mut spec.rollback).filter(|config| config.monitor_ns == 0) {
        config.monitor_ns = update.monitor_ns;
    }
    task_spec::fill_defaults(spec.task.get_or_insert_default());
    spec
}

/// The present and the earlier specifications of a service, the newest first.
pub fn history_out(service: &v1::Service) -> Vec<Revision> {
    let present = service.present_revision();
    let revisions = std::iter::once(&present).chain(&service.history).map(|revision| Revision {
        // The API counts from 1.
        revision: revision.revision + 1,
        name: service.revision_name(revision),
        stack_revision: revision.deployment(),
        at: rfc3339(revision.at_ns),
        changed_by: revision.changed_by.clone(),
        image_digest: revision
            .spec
            .as_ref()
            .and_then(|spec| skep_proto::image::digest(spec.task().container()))
            .map(str::to_owned),
        image_id: None,
        spec: revision.spec.as_ref().map(spec_out),
        result: revision.result.as_ref().and_then(status_out),
        failed: rollout::has_failed(service, revision),
        scaling_steps: service
            .scaling_steps
            .iter()
            .filter(|step| step.revision == revision.revision)
            .map(step_out)
            .collect(),
    });
    revisions.collect()
}

fn step_out(step: &v1::ScalingStep) -> ScalingStep {
    ScalingStep { at: rfc3339(step.at_ns), from: step.from, to: step.to, reason: step.reason.clone() }
}

/// The name of a service's mode, as in filters and tables.
pub fn mode_word(spec: Option<&v1::ServiceSpec>) -> &'static str {
    match spec.and_then(|spec| spec.mode.as_ref()) {
        Some(Mode::Global(_)) => "global",
        Some(Mode::ReplicatedJob(_)) => "replicated-job",
        Some(Mode::GlobalJob(_)) => "global-job",
        _ => "replicated",
    }
}
