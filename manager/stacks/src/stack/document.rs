//! Checks the document of a request, and converts it to the content of a revision.

use std::collections::BTreeSet;

use skep_admission::validate;
use skep_common::labels::{UPDATE, UpdatePace};
use skep_domain::services::jobs::runs_once;
use skep_domain::{defaults, rollout};
use skep_proto::id::VolumeId;
use skep_proto::v1::{
    Config, DependencyCondition, Secret, ServiceSpec, Stack, StackDocument, StackFile, StackNetwork,
    StackObjectKind as Kind, StackRevision, StackService, UpdateOrder,
};
use skep_state::State;

use super::apply::invalid;
use super::content::{self, FileVersion};
use super::error::Error;

/// The most objects of a stack. Its record lists them, and is a part of each command of a deployment.
pub(super) const MAX_OBJECTS: usize = 1000;

/// The content that a document describes, and the new versions of secrets and configs to which it refers. These are
/// former versions until the deployment gives them their names.
pub(super) fn read(
    state: &State,
    stack: &Stack,
    document: &StackDocument,
    ids: &mut dyn FnMut() -> String,
) -> Result<(StackRevision, Vec<FileVersion>), Error> {
    let StackDocument { services, networks, secrets, configs, external_volumes, .. } = document;
    let count = services.len() + networks.len() + secrets.len() + configs.len();
    if count > MAX_OBJECTS {
        let message = format!("the stack has {count} objects; {MAX_OBJECTS} are allowed");
        return Err(Error::refused(message, "split it into several stacks"));
    }
    if services.is_empty() {
        return Err(Error::refused("the stack has no services", "\"skep stack rm\" removes a stack"));
    }
    if let Some(name) = external_volumes.iter().find(|name| !has_volume(state, name)) {
        let message = format!("volume {name} is external, and no node has it");
        return Err(Error::refused(message, format!("create it first: skep volume create {name}")));
    }
    check_awaited(services)?;
    let mut content = StackRevision { services: in_order(services.clone())?, ..StackRevision::default() };
    for service in &mut content.services {
        service.is_leftover = false;
        if std::mem::take(&mut service.has_no_update_order) {
            service.spec.iter_mut().for_each(choose_update);
        }
        service.spec.get_or_insert_default().annotations.get_or_insert_default().set_stack(&stack.id);
    }
    for mut spec in networks.iter().cloned() {
        spec.annotations.get_or_insert_default().set_stack(&stack.id);
        content.networks.push(StackNetwork { spec: Some(spec), is_leftover: false });
    }
    let secrets = secrets.iter().map(|spec| Secret { spec: Some(spec.clone()), ..Secret::default() });
    let configs = configs.iter().map(|spec| Config { spec: Some(spec.clone()), ..Config::default() });
    let kept: Vec<StackFile> =
        stack.deployments.iter().flat_map(|revision| content::of(state, revision).files).collect();
    let mut versions = Vec::new();
    for mut given in secrets.map(FileVersion::of_secret).chain(configs.map(FileVersion::of_config)) {
        given.annotations.set_stack(&stack.id);
        check_file(state, &given)?;
        let (kind, annotations) = (given.kind.into(), Some(given.annotations.clone()));
        let version_id = known_version(state, &kept, &given).unwrap_or_else(|| {
            let id = ids();
            versions.push(FileVersion { id: id.clone(), ..given }.into_former());
            id
        });
        content.files.push(StackFile { kind, annotations, version_id, is_leftover: false });
    }
    content.networks.sort_by_cached_key(|network| content::network_object(network).name);
    content.files.sort_by_cached_key(|file| (file.kind, file.annotations().name.clone()));
    let mut names = BTreeSet::new();
    let mut objects = content::objects(&content).into_iter().map(|(object, _)| object);
    if let Some(twice) = objects.find(|object| !names.insert((object.kind, object.name.clone()))) {
        return Err(Error::refused(format!("{twice} is defined twice in the stack"), "give one of them another name"));
    }
    Ok((content, versions))
}

/// Lets a service with clients start first, unless its mode, its data or its ports allow only one task at a time.
fn choose_update(spec: &mut ServiceSpec) {
    let has_clients = spec.http().is_some() || !spec.endpoint().ports.is_empty();
    if !has_clients || !rollout::can_start_first(spec) {
        return;
    }
    if spec.http().is_none() {
        // Without the router's canary checks, each task has to be verified.
        spec.update.get_or_insert_with(|| defaults::update(None)).set_order(UpdateOrder::StartFirst);
        return;
    }
    let default = rollout::start_first_config(spec);
    spec.update.get_or_insert(default).set_order(UpdateOrder::StartFirst);
    UPDATE.set(&mut spec.annotations.get_or_insert_default().labels, UpdatePace::Auto);
}

/// Refuses to wait for the end of a service that has none.
fn check_awaited(services: &[StackService]) -> Result<(), Error> {
    let dependencies = services.iter().flat_map(|service| &service.depends_on);
    let awaited = dependencies.filter(|dependency| dependency.condition() == DependencyCondition::Completed);
    let awaited: BTreeSet<&str> = awaited.map(|dependency| dependency.service.as_str()).collect();
    match services.iter().find(|service| awaited.contains(service.name()) && !runs_once(service.spec())) {
        None => Ok(()),
        Some(endless) => Err(Error::refused(
            format!("service {} is not a one-time job, but another service waits for it to complete", endless.name()),
            "make it a job without a schedule, or wait for another condition",
        )),
    }
}

fn has_volume(state: &State, name: &str) -> bool {
    state.volume(VolumeId::new(name)).is_some() || !skep_domain::volumes::copies(state, name).is_empty()
}

fn check_file(state: &State, given: &FileVersion) -> Result<(), Error> {
    let current = FileVersion::current(state, given.kind, &given.annotations.name);
    // An earlier version may have accepted more.
    if current.is_some_and(|current| current.annotations == given.annotations && has_same_content(&current, given)) {
        return Ok(());
    }
    let FileVersion { annotations, data, templating, .. } = given.clone();
    let annotations = Some(annotations);
    let checked = if given.kind == Kind::Secret {
        validate::secret(state, skep_proto::v1::SecretSpec { annotations, data, templating }).map(drop)
    } else {
        validate::config(state, skep_proto::v1::ConfigSpec { annotations, data, templating }).map(drop)
    };
    match checked {
        // The name is checked last, and the deployment checks who has it.
        Ok(()) | Err(validate::Error::NameInUse { .. }) => Ok(()),
        Err(why) => Err(invalid(&given.object(), why)),
    }
}

/// The id of a version with the same content: the current one, or one of a kept revision.
fn known_version(state: &State, kept: &[StackFile], given: &FileVersion) -> Option<String> {
    let object = given.object();
    let kept = kept.iter().filter(|file| content::file_object(file) == object);
    let kept = kept.filter_map(|file| FileVersion::by_id(state, given.kind, &file.version_id));
    let mut versions = FileVersion::current(state, given.kind, &object.name).into_iter().chain(kept);
    versions.find(|version| has_same_content(version, given)).map(|version| version.id)
}

fn has_same_content(a: &FileVersion, b: &FileVersion) -> bool {
    a.data == b.data && a.templating == b.templating
}

/// Sorts services so that each comes after those that it depends on, and otherwise by name. Dependencies on other
/// services are dropped.
fn in_order(mut rest: Vec<StackService>) -> Result<Vec<StackService>, Error> {
    let mut unsorted: BTreeSet<String> = rest.iter().map(|service| service.name().to_owned()).collect();
    for service in &mut rest {
        service.depends_on.retain(|dependency| unsorted.contains(&dependency.service));
        service.depends_on.sort_by(|a, b| (&a.service, a.condition).cmp(&(&b.service, b.condition)));
    }
    rest.sort_by(|a, b| a.name().cmp(b.name()));
    let mut sorted = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let waits = |service: &StackService| service.depends_on.iter().any(|other| unsorted.contains(&other.service));
        let Some(next) = rest.iter().position(|service| !waits(service)) else {
            let names: Vec<&str> = rest.iter().map(StackService::name).collect();
            let message = format!("dependency cycle between services: {}", names.join(", "));
            return Err(Error::refused(message, "remove one of the dependencies"));
        };
        let service = rest.remove(next);
        unsorted.remove(service.name());
        sorted.push(service);
    }
    Ok(sorted)
}
