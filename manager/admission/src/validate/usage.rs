//! Finds the users of an object, which prevent its removal.

use std::collections::BTreeSet;

use skep_common::Hinted;
use skep_proto::id::NodeId;
use skep_proto::v1::{Service, TaskSpec};
use skep_state::{State, UsePeriod};

use super::error::Error;

/// A service or a user's container that uses an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct User {
    /// `service` or `container`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// The service is being removed, and its tasks will end soon.
    pub(super) removing: bool,
}

impl User {
    pub(super) fn of(state: &State, service: &Service) -> Self {
        let removing = service.removing;
        let Some(id) = service.attached_container() else {
            return Self { kind: "service", name: service.name().to_owned(), removing };
        };
        // The first alias is the container's name.
        let alias = service.spec().task().networks.iter().flat_map(|network| &network.aliases).next();
        let name = alias.map_or(id, String::as_str);
        let node_id = service.attached_node();
        let node = node_id.and_then(|id| state.node(id));
        let node = node.as_ref().map_or(node_id.map_or("", NodeId::as_str), |node| &node.description().hostname);
        Self { kind: "container", name: format!("{name} ({id:.12}) on node {node}"), removing }
    }

    /// The kind and the name: `service web`.
    pub(super) fn described(&self) -> String {
        format!("{} {}", self.kind, self.name)
    }
}

/// Fails if there are users. `text` creates the message from the list of their names, which `name` creates.
pub(super) fn check_unused(
    users: &[User],
    name: fn(&User) -> String,
    text: impl FnOnce(String) -> String,
) -> Result<(), Error> {
    // Names users that are being removed only if there are no others.
    let ending = users.iter().all(|user| user.removing);
    let named = users.iter().filter(|user| ending || !user.removing);
    let names = named.map(name).collect::<Vec<_>>().join(", ");
    match users {
        [] => Ok(()),
        _ if ending => Err(Error::UsersStopping(text(names))),
        _ => Err(Error::InUse(Hinted::new(text(names), "remove or change what uses it first").into())),
    }
}

/// The services whose specification or tasks use an object.
pub(super) fn users(state: &State, period: UsePeriod, uses: impl Fn(&TaskSpec) -> bool) -> Vec<User> {
    // Only the tasks of these services are read.
    let with_tasks: BTreeSet<_> = state.specs_of_tasks().filter(|(_, spec)| uses(spec)).map(|(id, _)| id).collect();
    let mut users = Vec::new();
    for service in state.services() {
        let current = !service.removing && uses(service.spec().task());
        let running = || {
            state
                .tasks_of_service(service.id())
                .filter(|task| state.is_in_use_period(task, period))
                .any(|task| state.spec_of(task).is_some_and(|spec| uses(&spec)))
        };
        if current || (with_tasks.contains(service.id()) && running()) {
            users.push(User::of(state, service));
        }
    }
    // A service is removed before its tasks on nodes that are down.
    let removed = with_tasks.into_iter().filter(|id| state.service(id).is_none());
    for task in removed.flat_map(|id| state.tasks_of_service(id)).filter(|task| state.is_in_use_period(task, period)) {
        if state.spec_of(task).is_some_and(|spec| uses(&spec)) {
            let name = task.name.split('.').next().unwrap_or_default();
            users.push(User {
                kind: "service",
                name: format!("{name}, which was removed while node {} was down", task.node_id),
                removing: true,
            });
        }
    }
    users
}
