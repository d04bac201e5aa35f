//! Validates the labels that give a service a socket of the API.

use skep_common::Hinted;
use skep_common::labels::{SOCKET, SOCKET_PATH, SOCKET_STACKS};
use skep_proto::v1::{Service, ServiceSpec};
use skep_state::State;

use super::{Error, check_upgraded, invalid};
use crate::cluster::wire_version::ROUTES_AND_TOKENS;

/// Copies the labels from the service to its containers, so that a change replaces the tasks and each task keeps its own rights.
pub(super) fn apply(state: &State, spec: &mut ServiceSpec, old: Option<&Service>) -> Result<(), Error> {
    let (Some(own), Some(container)) = (&spec.annotations, spec.task.as_mut().and_then(|task| task.container.as_mut()))
    else {
        return Ok(());
    };
    let (names, former) = ([SOCKET.name, SOCKET_STACKS.name], old.map(|old| &old.spec().annotations().labels));
    let is_copy =
        former.is_some_and(|former| names.iter().all(|name| former.get(*name) == container.labels.get(*name)));
    if is_copy {
        container.labels.retain(|name, _| !names.contains(&name.as_str()));
    }
    container.labels.extend(names.iter().filter_map(|name| Some(((*name).to_owned(), own.labels.get(*name)?.clone()))));
    if !container.labels.contains_key(SOCKET.name) {
        return Ok(());
    }
    if container.mounts.iter().any(|mount| mount.target == SOCKET_PATH) {
        return Err(invalid(
            "Labels",
            Hinted::new(format!("{SOCKET} and a mount both provide {SOCKET_PATH}"), "remove the mount"),
        ));
    }
    check_upgraded(state, ROUTES_AND_TOKENS, "Labels", SOCKET.name)
}
