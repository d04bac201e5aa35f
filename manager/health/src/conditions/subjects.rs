//! How conditions identify and name the objects that they are about.

use std::sync::Arc;

use skep_domain::services::listed_services;
use skep_proto::id::VolumeId;
use skep_proto::v1::{ConditionSubject, Node, Service, SubjectKind, Task};
use skep_state::State;

pub(super) fn node(node: &Node) -> ConditionSubject {
    ConditionSubject {
        kind: SubjectKind::Node.into(),
        id: node.id.clone(),
        name: node.name().to_owned(),
        stack: String::new(),
    }
}

pub(crate) fn service(service: &Service) -> ConditionSubject {
    ConditionSubject {
        kind: SubjectKind::Service.into(),
        id: service.id.clone(),
        name: service.name().to_owned(),
        stack: service.spec().annotations().stack().unwrap_or_default().to_owned(),
    }
}

pub(crate) fn stack(name: &str) -> ConditionSubject {
    ConditionSubject {
        kind: SubjectKind::Stack.into(),
        id: name.to_owned(),
        name: name.to_owned(),
        stack: name.to_owned(),
    }
}

/// A volume of which each node has its own, or that is ambiguous, has no object. It belongs to the stack of a service
/// that mounts it.
pub(super) fn volume(state: &State, name: &str) -> ConditionSubject {
    let of_user = || {
        let mounts = |service: &&Arc<Service>| {
            service.spec().task().container().volumes_of_node().any(|mount| mount.source == name)
        };
        let stack = listed_services(state).filter(mounts).find_map(|service| service.spec().annotations().stack());
        stack.unwrap_or_default().to_owned()
    };
    let stack = state.volume(VolumeId::new(name)).map_or_else(of_user, |volume| volume.stack.clone());
    ConditionSubject { kind: SubjectKind::Volume.into(), id: name.to_owned(), name: name.to_owned(), stack }
}

/// The name of a task for messages: `web.1`, or `web.n2` in a global service.
pub(super) fn task_name(state: &State, service: &Service, task: &Task) -> String {
    match task.slot {
        0 => format!("{}.{}", service.name(), node_name(state, task)),
        slot => format!("{}.{slot}", service.name()),
    }
}

pub(super) fn node_name(state: &State, task: &Task) -> String {
    state.node_of(task).map_or_else(|| task.node_id.clone(), |node| node.name().to_owned())
}
