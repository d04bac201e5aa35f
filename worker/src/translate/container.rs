//! Reads the container's part of a task's specification. Pure.

use std::collections::BTreeMap;

use skep_engine::spec::{SERVICE_LABEL, SERVICE_STACK_LABEL, TASK_LABEL};
use skep_engine::task_container_id;
use skep_proto::HOST_NETWORK;
use skep_proto::id::TaskId;
use skep_proto::v1::{ContainerSpec, FileTarget, Task, TaskAssignment};
use skep_runtime::InjectedFile;

use super::invalid_task::InvalidTask;
use crate::assignments::Assignments;

/// The container's host name: the spec's, or the first twelve digits of its id.
pub(crate) fn hostname(task: &Task, spec: &ContainerSpec) -> String {
    if spec.hostname.is_empty() {
        task_container_id(task.id()).chars().take(12).collect()
    } else {
        spec.hostname.clone()
    }
}

/// The file of a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    pub(crate) file: InjectedFile,
    /// Whether the placeholders in the content must be replaced.
    pub(crate) template: bool,
}

/// The files of a task's secrets and configs. Fails if one is missing, because the task must not start without it.
pub(crate) fn files(assignments: &Assignments, spec: &ContainerSpec) -> Result<Vec<File>, InvalidTask> {
    let mut files = Vec::new();
    for reference in &spec.secrets {
        let Some(secret) = assignments.secret(reference.secret_id()) else {
            return Err(InvalidTask::NotDelivered { kind: "secret", name: reference.secret_name.clone() });
        };
        let spec = secret.spec.clone().unwrap_or_default();
        let file = file(reference.file.as_ref(), &reference.secret_name, "/run/secrets/", spec.data.to_vec())?;
        files.push(File { file, template: spec.templating.is_some() });
    }
    for reference in &spec.configs {
        let Some(config) = assignments.config(reference.config_id()) else {
            return Err(InvalidTask::NotDelivered { kind: "config", name: reference.config_name.clone() });
        };
        let spec = config.spec.clone().unwrap_or_default();
        let file = file(reference.file.as_ref(), &reference.config_name, "/", spec.data.to_vec())?;
        files.push(File { file, template: spec.templating.is_some() });
    }
    Ok(files)
}

fn file(target: Option<&FileTarget>, name: &str, base: &str, bytes: Vec<u8>) -> Result<InjectedFile, InvalidTask> {
    let target = target.cloned().unwrap_or_default();
    let named = if target.name.is_empty() { name } else { &target.name };
    let number = |text: &str, field| match text {
        "" => Ok(0),
        text => text.parse::<u32>().map_err(|_| InvalidTask::Owner {
            field,
            value: text.to_owned(),
            file: named.to_owned(),
        }),
    };
    Ok(InjectedFile {
        path: if named.starts_with('/') { named.into() } else { format!("{base}{named}").into() },
        bytes,
        uid: number(&target.uid, "uid")?,
        gid: number(&target.gid, "gid")?,
        mode: if target.mode == 0 { 0o444 } else { target.mode & 0o7777 },
    })
}

/// The labels of a task's container: those of its specification, and those that tools expect.
pub(crate) fn labels(task: &Task, assignment: &TaskAssignment, spec: &ContainerSpec) -> BTreeMap<String, String> {
    let mut labels = spec.labels.clone();
    let own = [
        ("com.docker.swarm.node.id", task.node_id.as_str()),
        (SERVICE_LABEL, task.service_id.as_str()),
        ("com.docker.swarm.service.name", assignment.service_name.as_str()),
        ("com.docker.swarm.task", ""),
        ("com.docker.swarm.task.id", task.id.as_str()),
        ("com.docker.swarm.task.name", task.name.as_str()),
    ];
    labels.extend(own.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    match assignment.service_labels.get(skep_proto::STACK_LABEL) {
        Some(stack) => labels.insert(SERVICE_STACK_LABEL.to_owned(), stack.clone()),
        None => labels.remove(SERVICE_STACK_LABEL),
    };
    labels
}

/// The credentials for a registry that the task of a container has in these assignments.
pub(crate) fn registry_auth(assignments: &Assignments, container: &ContainerSpec) -> Option<String> {
    let assigned = assignments.task(TaskId::new(container.labels.get(TASK_LABEL)?))?;
    spec(assigned).map(|spec| spec.registry_auth.clone())
}

/// Whether the task uses the node's own network.
pub(crate) fn on_host_network(task: &TaskAssignment) -> bool {
    task.spec.iter().flat_map(|spec| &spec.networks).any(|network| network.target == HOST_NETWORK)
}

/// The container's specification.
pub(crate) fn spec(task: &TaskAssignment) -> Option<&ContainerSpec> {
    task.spec.as_ref().and_then(|spec| spec.container.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_secret_is_an_error() {
        let spec = ContainerSpec {
            secrets: vec![skep_proto::v1::SecretReference {
                secret_id: "s".into(),
                secret_name: "key".into(),
                file: None,
            }],
            ..ContainerSpec::default()
        };
        assert!(files(&Assignments::default(), &spec).is_err());
    }
}
