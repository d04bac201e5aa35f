//! Changes and reads parts of a service's spec, in which every member is optional.

use anyhow::{Result, bail};
use skep_client::services::ServiceSpecExt as _;
use skep_compose::NewPort;
use skep_model::docker::{EndpointPortConfig, ServiceSpec, ServiceSpecMode, TaskSpecContainerSpec};

use crate::flags::parse::ServicePort;
use crate::ui::output::note;

/// Sets a member if its flag is given.
pub(super) fn set<T>(member: &mut Option<T>, given: Option<T>) {
    if given.is_some() {
        *member = given;
    }
}

/// Changes an optional part. A missing part stays missing if the change leaves it empty, because the managers may
/// replace all tasks for any difference.
pub(super) fn edit<T: Default + PartialEq, R>(part: &mut Option<T>, change: impl FnOnce(&mut T) -> R) -> R {
    let was_missing = part.is_none();
    let result = change(part.get_or_insert_default());
    part.take_if(|part| was_missing && *part == T::default());
    result
}

/// Appends the items that are not yet in the list.
pub(super) fn append<T: PartialEq>(list: &mut Option<Vec<T>>, items: impl IntoIterator<Item = T>) {
    for item in items {
        let list = list.get_or_insert_default();
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

/// Appends an item, instead of the items with the same key.
pub(super) fn replace<T, K: PartialEq>(list: &mut Option<Vec<T>>, item: T, key: impl Fn(&T) -> K) {
    remove(list, |old| key(old) == key(&item));
    list.get_or_insert_default().push(item);
}

/// Removes the items that match.
pub(super) fn remove<T>(list: &mut Option<Vec<T>>, matches: impl Fn(&T) -> bool) {
    if let Some(list) = list {
        list.retain(|item| !matches(item));
    }
}

/// The container's part of a spec.
pub(super) fn container_mut(spec: &mut ServiceSpec) -> &mut TaskSpecContainerSpec {
    spec.task_template.get_or_insert_default().container_spec.get_or_insert_default()
}

/// A count for the API, whose numbers are signed. The managers refuse a count that is too large.
pub(super) fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Splits a command line as a shell does, without expansions.
pub(super) fn words(text: &str) -> anyhow::Result<Vec<String>> {
    shlex::split(text).ok_or_else(|| anyhow::anyhow!("invalid command line {text:?}: close its quotation marks"))
}

/// The name in `NAME=value`.
pub(super) fn variable_name(variable: &str) -> &str {
    variable.split('=').next().unwrap_or_default()
}

/// Sets the number of replicas, or the number of tasks of a job that have to succeed. That ends autoscaling.
pub(super) fn set_replicas(spec: &mut ServiceSpec, replicas: u64) -> Result<()> {
    let member = match &mut spec.mode {
        Some(ServiceSpecMode { replicated: Some(mode), .. }) => &mut mode.replicas,
        Some(ServiceSpecMode { replicated_job: Some(job), .. }) => &mut job.total_completions,
        _ => bail!("replicas can only be used with replicated or replicated-job mode"),
    };
    *member = Some(signed(replicas));
    if let Some(range) = spec.end_autoscaling() {
        note(format!("A fixed number of replicas ends the autoscaling within {range}."));
    }
    Ok(())
}

/// Removes the ports that match and adds others, with the labels for their addresses. Compose files follow the same
/// rules.
pub(super) fn replace_ports(
    spec: &mut ServiceSpec,
    matches: impl Fn(&EndpointPortConfig) -> bool,
    added: &[ServicePort],
) {
    let added = added.iter().map(|port| NewPort { config: port.config.clone(), address: port.address });
    skep_compose::replace_ports(spec, matches, added.collect());
}

/// A secret or config of a container.
pub(super) struct MountedFile<'a> {
    pub(super) name: &'a str,
    pub(super) target: &'a str,
}

/// The secrets of a container.
pub(super) fn secrets(container: &TaskSpecContainerSpec) -> Vec<MountedFile<'_>> {
    let files = container.secrets.iter().flatten().map(|secret| MountedFile {
        name: text(&secret.secret_name),
        target: secret.file.as_ref().map_or("", |file| text(&file.name)),
    });
    files.collect()
}

/// The configs of a container.
pub(super) fn configs(container: &TaskSpecContainerSpec) -> Vec<MountedFile<'_>> {
    let files = container.configs.iter().flatten().map(|config| MountedFile {
        name: text(&config.config_name),
        target: config.file.as_ref().map_or("", |file| text(&file.name)),
    });
    files.collect()
}

/// A missing text is empty.
pub(super) fn text(member: &Option<String>) -> &str {
    member.as_deref().unwrap_or_default()
}
