//! What a node stores for its next boot, and which tasks it then starts without a manager. Pure.
//!
//! Such a node is like one that was cut off all the time: the managers may have replaced its tasks, but they keep their
//! addresses until it reports their end. So a task may start if a second instance of it damages no data.

use std::collections::BTreeMap;
use std::net::IpAddr;

use skep_proto::id::{NodeId, TaskId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    Assignment, AssignmentChange, MountType, NodeAssignment, RestartCondition, Task, TaskAssignment, TaskState,
    TaskStatus,
};

use super::remote_tasks::{RemoteTasks, TaskReadiness};
use crate::assignments::{Assignments, RESTORED};
use crate::stored_assignments::without_credentials;
use crate::{attachments, translate};

/// The assignments to store, with the running tasks only. `status`: what this node knows of a task.
pub(super) fn to_store(
    assignments: &Assignments,
    keeps_secrets: bool,
    status: impl Fn(&TaskId) -> Option<TaskStatus>,
) -> AssignmentChange {
    // A router without its keys would fail the clients that another node could serve.
    let keeps_routes = keeps_secrets
        || !assignments
            .kinds()
            .any(|kind| matches!(kind, Kind::Host(_)) || matches!(kind, Kind::Site(site) if !site.users.is_empty()));
    let mut change = AssignmentChange { generation: RESTORED, ..without_credentials(assignments) };
    change.put.retain_mut(|item| match &mut item.kind {
        Some(Kind::Node(node)) => {
            // The roles of the copies may change while this node is off.
            node.standby = None;
            true
        }
        Some(Kind::Secret(_)) => keeps_secrets,
        Some(Kind::Site(_) | Kind::Host(_)) => keeps_routes,
        Some(Kind::Task(assigned)) => {
            attachments::container_of(assigned).is_none()
                && assigned.task.as_mut().is_some_and(|task| {
                    task.status = status(task.id()).or(task.status.take());
                    task.in_service() && task.observed() == TaskState::Running
                })
        }
        _ => true,
    });
    change
}

/// What a manager with autolock stores: only its tunnel, which has no secrets. Without it, a manager behind NAT could
/// not be part of the first quorum after a reboot. `None`: Raft needs no tunnel.
pub(super) fn to_store_with_autolock(node: &NodeAssignment) -> Option<AssignmentChange> {
    let tunnel = node.tunnel.clone().filter(|tunnel| !tunnel.peers.is_empty())?;
    let NodeAssignment { role, data_path_port, autolock, .. } = *node;
    let node = NodeAssignment { role, data_path_port, autolock, tunnel: Some(tunnel), ..NodeAssignment::default() };
    let put = vec![Assignment { kind: Some(Kind::Node(node)) }];
    Some(AssignmentChange { generation: RESTORED, complete: true, put, ..AssignmentChange::default() })
}

/// The stored assignments without the tasks that have to wait, and a sentence about everything that waits.
pub(super) fn to_start(stored: &Assignments, own_id: &str) -> (Assignments, Vec<String>) {
    let waits = |assigned: &TaskAssignment| {
        let task = assigned.task.as_ref()?;
        Some(format!("task {} waits for a manager: {}", task.name, reason_to_wait(stored, assigned, task)?))
    };
    let mut waiting: Vec<_> = stored.tasks().filter_map(waits).collect();
    if stored.router().is_some() && !stored.has_sites() {
        waiting.push("the router waits for a manager: its keys are not on this node (keep-secrets)".to_owned());
    }
    let started = stored.edited(|kind| match &*kind {
        Kind::Task(assigned) => waits(assigned).is_none(),
        Kind::Endpoint(endpoint) if endpoint.node_id == own_id => {
            stored.task(TaskId::new(&endpoint.task_id)).is_some_and(|assigned| waits(assigned).is_none())
        }
        _ => true,
    });
    (started, waiting)
}

/// The VTEPs of the other nodes with endpoints, by node id.
pub(super) fn remote_nodes(restored: &Assignments, own_id: &str) -> BTreeMap<String, IpAddr> {
    let nodes = restored.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(endpoint) if endpoint.node_id != own_id => {
            Some((endpoint.node_id.clone(), endpoint.vtep.parse().ok()?))
        }
        _ => None,
    });
    nodes.collect()
}

/// The assignments with only those endpoints of other nodes that these confirm.
pub(super) fn with_remote_tasks(restored: &Assignments, own_id: &str, remote: &RemoteTasks) -> Assignments {
    restored.edited(|kind| match kind {
        Kind::Endpoint(endpoint) if endpoint.node_id != own_id => {
            let is_ready = remote.is_ready(endpoint);
            endpoint.ready &= is_ready == Some(true);
            is_ready.is_some()
        }
        _ => true,
    })
}

/// The tasks of this node that another one can reach. `status`: what this node knows of a task.
pub(crate) fn to_confirm(
    assignments: &Assignments,
    caller: &NodeId,
    status: impl Fn(&TaskId) -> Option<TaskStatus>,
) -> TaskReadiness {
    // The packets of a lost node are dropped, so its connections would hang.
    let shared: Vec<_> =
        assignments.peer(caller).into_iter().filter(|(_, peer)| !peer.lost).map(|(id, _)| id).collect();
    let confirm = |assigned: &TaskAssignment| {
        let task = assigned.task.as_ref()?;
        let status = status(task.id()).unwrap_or_default();
        let is_ready = task.in_service() && status.state() == TaskState::Running && !status.unready;
        let is_reached = task.networks.iter().any(|network| shared.contains(&network.network_id()));
        (is_reached && !status.state().is_terminal()).then(|| (task.id.clone(), is_ready))
    };
    assignments.tasks().filter_map(confirm).collect()
}

/// The assignments of a node that is shut out: its tasks stop, and it serves no client. It has no peers: on a copy of
/// a node's disk, each handshake would take the traffic away from the original.
pub(super) fn to_stop(restored: &Assignments) -> Assignments {
    restored.edited(|kind| match kind {
        Kind::Task(assigned) => {
            if let Some(task) = &mut assigned.task {
                task.set_desired_state(TaskState::Shutdown);
            }
            true
        }
        Kind::Node(node) => {
            (node.router, node.floating) = (None, None);
            node.tunnel.iter_mut().for_each(|tunnel| tunnel.peers.clear());
            true
        }
        Kind::Service(_) | Kind::Endpoint(_) | Kind::Peer(_) => false,
        _ => true,
    })
}

fn reason_to_wait(stored: &Assignments, assigned: &TaskAssignment, task: &Task) -> Option<String> {
    let spec = assigned.spec.as_ref()?;
    let volume =
        spec.container().mounts.iter().find(|mount| mount.r#type() == MountType::Volume && !mount.source.is_empty());
    // No other node takes over the directories of a global service.
    let directory = spec.container().exclusive_mounts().find(|_| task.slot != 0);
    if task.job {
        Some("its job may have run on another node".to_owned())
    } else if spec.restart().condition() == RestartCondition::None {
        Some("its restart policy allows no restart".to_owned())
    } else if let Some(mount) = volume.or(directory) {
        Some(format!("another node may have taken over the data of {}", mount.source))
    } else {
        (!translate::has_files(stored, task.id())).then(|| "its secrets are not on this node (keep-secrets)".to_owned())
    }
}

#[cfg(test)]
mod tests;
