//! Validates the labels that give a service a socket of the API.

use skep_common::Hinted;
use skep_common::labels::{SOCKET, SOCKET_PATH, SOCKET_STACKS};
use skep_proto::v1::{Service, ServiceSpec};

use super::error::{Error, invalid};

const NAMES: [&str; 2] = [SOCKET.name, SOCKET_STACKS.name];

/// Removes the labels that [`apply`] has copied from the service `old`. Clients send them back, whatever the user has
/// changed.
pub(super) fn remove_copies(spec: &mut ServiceSpec, old: &Service) {
    if let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) {
        container.labels.retain(|name, value| !NAMES.contains(&name.as_str()) || old.labels().get(name) != Some(value));
    }
}

/// Copies the labels from the service to its containers, so that a change replaces the tasks and each task keeps its
/// own rights.
pub(super) fn apply(spec: &mut ServiceSpec) -> Result<(), Error> {
    let (Some(own), Some(container)) = (&spec.annotations, spec.task.as_mut().and_then(|task| task.container.as_mut()))
    else {
        return Ok(());
    };
    container.labels.extend(NAMES.iter().filter_map(|name| Some(((*name).to_owned(), own.labels.get(*name)?.clone()))));
    if !container.labels.contains_key(SOCKET.name) {
        return Ok(());
    }
    if container.mounts.iter().any(|mount| mount.target == SOCKET_PATH) {
        return Err(invalid(
            "Labels",
            Hinted::new(format!("{SOCKET} and a mount both provide {SOCKET_PATH}"), "remove the mount"),
        ));
    }
    Ok(())
}
