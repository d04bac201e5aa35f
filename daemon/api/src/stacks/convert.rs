//! Converts the requests and answers of stacks. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_model::revision::{
    CommitDetails, DeploymentResult, RevisionDetails, StackAction, StackChange, StackObjectKind,
};
use skep_model::settings::{SettingAction, SettingChange, SettingValue, StackSetting, StackSettings};
use skep_model::source::{FollowSettings, SourceDetails};
use skep_model::stack::{
    DependencyCondition, DeployAnswer, DeployDecision, DeployOptions, Document, ServiceDependency, StackDetails,
    StackProgress,
};
use skep_proto::v1;
use skep_proto::v1::stack_edit::Change;

use crate::ApiError;
use crate::convert::{Error, network, secret, service};
use crate::protocol::clock::rfc3339;

pub(super) fn request_in(name: String, options: DeployOptions) -> v1::DeployStackRequest {
    let DeployOptions { dry_run, expected_revision, note, timeout } = options;
    v1::DeployStackRequest { name, dry_run, expected_revision, note, timeout_ns: timeout, ..Default::default() }
}

/// `services`: those of the document, which the caller has converted.
pub(super) fn document_in(document: Document, services: Vec<v1::StackService>) -> Result<v1::StackDocument, ApiError> {
    fn each<M, T>(
        kind: StackObjectKind,
        models: Vec<M>,
        name: fn(&M) -> Option<String>,
        convert: fn(M) -> Result<T, Error>,
    ) -> Result<Vec<T>, ApiError> {
        let one = |model: M| {
            let name = name(&model).unwrap_or_default();
            convert(model).map_err(|error| ApiError::bad_request(format!("{kind} {name}: {error}")))
        };
        models.into_iter().map(one).collect()
    }
    let Document { mut networks, secrets, configs, external_volumes, kept_secrets, project, .. } = document;
    for network in networks.iter_mut().filter(|network| network.driver.as_ref().is_none_or(String::is_empty)) {
        network.driver = Some("overlay".to_owned());
    }
    Ok(v1::StackDocument {
        services,
        networks: each(StackObjectKind::Network, networks, |network| Some(network.name.clone()), network::request_in)?,
        secrets: each(StackObjectKind::Secret, secrets, |secret| secret.name.clone(), secret::secret_in)?,
        configs: each(StackObjectKind::Config, configs, |config| config.name.clone(), secret::config_in)?,
        external_volumes,
        kept_secrets,
        project,
    })
}

pub(super) fn edit_in(SettingChange { setting, action }: SettingChange) -> Result<v1::StackEdit, ApiError> {
    let (kind, name, variable) = match setting {
        StackSetting::Variable { name, service } => (v1::StackObjectKind::Service, service, name),
        StackSetting::Secret { name } => (v1::StackObjectKind::Secret, name, String::new()),
        StackSetting::Config { name } => (v1::StackObjectKind::Config, name, String::new()),
    };
    let object = v1::StackObject::new(kind, &name);
    let change = match action {
        SettingAction::Set(text) if kind == v1::StackObjectKind::Service => Change::Set(text.into()),
        SettingAction::Set(encoded) => {
            let invalid = |_| ApiError::bad_request(format!("{object}: its content is not Base64"));
            Change::Set(STANDARD.decode(encoded).map_err(invalid)?.into())
        }
        SettingAction::Unset => Change::Unset(true),
        SettingAction::Reset => Change::Reset(true),
    };
    Ok(v1::StackEdit { setting: Some(v1::StackSetting { object: Some(object), variable }), change: Some(change) })
}

pub(super) fn stack_settings_out(given: v1::StackSettings) -> StackSettings {
    let v1::StackSettings { stack: _, revision, settings, services, project, project_revision, keeps_overrides } =
        given;
    let settings = settings.into_iter().map(setting_out).collect();
    StackSettings { revision, settings, services, project, project_revision, keeps_overrides }
}

fn setting_out(given: v1::SettingValue) -> SettingValue {
    let (object, variable) = (given.setting().object().clone(), given.setting().variable.clone());
    let setting = match object.kind() {
        v1::StackObjectKind::Secret => StackSetting::Secret { name: object.name },
        v1::StackObjectKind::Config => StackSetting::Config { name: object.name },
        v1::StackObjectKind::Service | v1::StackObjectKind::Network => {
            StackSetting::Variable { name: variable, service: object.name }
        }
    };
    SettingValue { setting, value: given.value, is_override: given.is_override, version_id: given.version_id }
}

pub(super) fn details_in(CommitDetails { subject, author }: CommitDetails) -> Option<v1::CommitDetails> {
    Some(v1::CommitDetails { subject, author }).filter(|details| *details != v1::CommitDetails::default())
}

fn details_out(details: Option<v1::CommitDetails>) -> CommitDetails {
    details.map(|v1::CommitDetails { subject, author }| CommitDetails { subject, author }).unwrap_or_default()
}

fn time_out(unix_ns: i64) -> Option<String> {
    (unix_ns != 0).then(|| rfc3339(unix_ns))
}

pub(super) fn dependency_in(ServiceDependency { service, condition }: ServiceDependency) -> v1::StackDependency {
    let condition = match condition {
        DependencyCondition::Started => v1::DependencyCondition::Started,
        DependencyCondition::Healthy => v1::DependencyCondition::Healthy,
        DependencyCondition::Completed => v1::DependencyCondition::Completed,
    };
    v1::StackDependency { service, condition: condition.into() }
}

pub(super) fn answer_out(answer: v1::DeployStackResponse) -> DeployAnswer {
    DeployAnswer {
        decision: match answer.decision() {
            v1::DeployDecision::Planned => DeployDecision::Planned,
            v1::DeployDecision::Unconfirmed => DeployDecision::Unconfirmed,
            v1::DeployDecision::Unchanged => DeployDecision::Unchanged,
            v1::DeployDecision::InProgress => DeployDecision::InProgress,
            v1::DeployDecision::Started => DeployDecision::Started,
        },
        revision: answer.revision,
        restores: answer.restores.map(revision_out),
        changes: answer.changes.into_iter().map(change_out).collect(),
        unchanged: answer.unchanged,
        notes: answer.notes,
        risks: answer.risks,
        problems: answer.problems,
        missing_ports: answer.missing_ports.into_iter().filter_map(|port| port.try_into().ok()).collect(),
    }
}

pub(super) fn change_out(change: v1::StackChange) -> StackChange {
    StackChange {
        kind: match change.kind() {
            v1::StackObjectKind::Service => StackObjectKind::Service,
            v1::StackObjectKind::Network => StackObjectKind::Network,
            v1::StackObjectKind::Secret => StackObjectKind::Secret,
            v1::StackObjectKind::Config => StackObjectKind::Config,
        },
        action: match change.action() {
            v1::StackAction::Create => StackAction::Create,
            v1::StackAction::Update => StackAction::Update,
            v1::StackAction::Remove => StackAction::Remove,
        },
        name: change.name,
        replaces_tasks: change.replaces_tasks,
        before: change.before.as_ref().map(service::spec_out),
        after: change.after.as_ref().map(service::spec_out),
        digests: change.digests.try_into().ok(),
        texts: change.texts.try_into().ok(),
        details: change.details,
    }
}

pub(super) fn stack_out(view: v1::StackView) -> StackDetails {
    let v1::StackView {
        name,
        services,
        removing,
        deployments,
        progress,
        mut logs,
        urls,
        dependencies,
        source,
        has_project,
        rollback_target,
    } = view;
    let revision = |deployment: v1::StackDeployment| {
        let failed_task_log = logs.remove(&deployment.number).unwrap_or_default().lines;
        RevisionDetails { failed_task_log, ..revision_out(deployment) }
    };
    let progress = progress.into_iter().map(|of_service| {
        let v1::StackProgress { service, waits_for, wanted, running, error, routes_compared } = of_service;
        StackProgress { service, waits_for, wanted, running, error, routes_compared }
    });
    let revisions = deployments.into_iter().map(revision).collect();
    let dependencies = dependencies.into_iter().map(|(service, all)| (service, all.services)).collect();
    let source = source.as_ref().map(source_out);
    let (progress, rollback_target) = (progress.collect(), (rollback_target != 0).then_some(rollback_target));
    StackDetails {
        name,
        services,
        removing,
        revisions,
        progress,
        urls,
        dependencies,
        source,
        has_project,
        rollback_target,
    }
}

pub(super) fn settings_in(settings: FollowSettings) -> v1::SourceSettings {
    v1::SourceSettings {
        url: settings.url,
        branch: settings.branch,
        paths: settings.paths,
        profiles: settings.profiles,
        interval_ns: settings.interval,
        credentials: settings.credentials,
        variables: settings.variables,
        prune: settings.prune,
        webhook_host: settings.webhook_host,
        submodules: settings.submodules,
        constraints: settings.constraints,
    }
}

pub(super) fn settings_out(settings: v1::SourceSettings) -> FollowSettings {
    FollowSettings {
        url: settings.url,
        branch: settings.branch,
        paths: settings.paths,
        profiles: settings.profiles,
        interval: settings.interval_ns,
        credentials: settings.credentials,
        variables: settings.variables,
        prune: settings.prune,
        webhook_host: settings.webhook_host,
        submodules: settings.submodules,
        constraints: settings.constraints,
    }
}

fn source_out(source: &v1::StackSource) -> SourceDetails {
    let attempt = source.attempt();
    SourceDetails {
        git_sync_service: skep_common::source::git_sync_name(&source.id),
        webhook_url: match source.settings().webhook_host.as_str() {
            "" => String::new(),
            host => format!("https://{}", skep_common::source::webhook_address(host, &source.id)),
        },
        settings: settings_out(source.settings().clone()),
        paused: source.is_paused,
        polled_at: rfc3339(source.polled_ns),
        poll_error: source.poll_error.clone(),
        commit: attempt.commit.clone(),
        commit_details: details_out(attempt.details.clone()),
        build_started_at: time_out(attempt.fetched_ns),
        revision: (attempt.revision != 0).then_some(attempt.revision),
        refusal: attempt.refusal.clone(),
    }
}

fn revision_out(deployment: v1::StackDeployment) -> RevisionDetails {
    let number = |number: u64| (number != 0).then_some(number);
    let v1::StackProvenance { commit, rollback_note, details, build_started_ns, is_edit: _ } =
        deployment.provenance.clone().unwrap_or_default();
    RevisionDetails {
        result: match deployment.result() {
            v1::DeploymentResult::Deploying => DeploymentResult::Deploying,
            v1::DeploymentResult::Deployed => DeploymentResult::Deployed,
            v1::DeploymentResult::Failed => DeploymentResult::Failed,
            v1::DeploymentResult::RolledBack => DeploymentResult::RolledBack,
            v1::DeploymentResult::Replaced => DeploymentResult::Replaced,
        },
        revision: deployment.number,
        author: deployment.author,
        note: deployment.note,
        commit,
        commit_details: details_out(details),
        build_started_at: time_out(build_started_ns),
        rollback_note,
        started_at: rfc3339(deployment.started_ns),
        ended_at: time_out(deployment.ended_ns),
        restores: number(deployment.restores),
        undoes: number(deployment.undoes),
        monitored_until: time_out(deployment.monitored_until_ns),
        failed_late: deployment.failed_late,
        cause: deployment.cause,
        failed_task_id: deployment.failed_task_id,
        failed_task_log: Vec::new(),
        problems: deployment.problems,
        notes: deployment.notes,
        changes: deployment.changes.into_iter().map(change_out).collect(),
        more_changes: deployment.more_changes,
    }
}
