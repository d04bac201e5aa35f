//! Tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::service::Port;
use crate::{docker, is_default};

/// A task as in `GET /tasks/{id}`. Docker's type lacks `NetworksAttachments`, the health check and the addresses of
/// ports.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Task {
    /// 25 lower-case letters and digits.
    #[serde(rename = "ID")]
    pub id: String,
    /// Rises with each change of the task.
    pub version: docker::ObjectVersion,
    /// When the task was created.
    pub created_at: String,
    /// When the task last changed.
    pub updated_at: String,
    /// The name of the task and of its container.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: String,
    /// Always empty: the labels are in the spec.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The spec with which the task was created.
    #[serde(default, with = "crate::spec", skip_serializing_if = "Option::is_none")]
    pub spec: Option<docker::TaskSpec>,
    /// The id of the task's service.
    #[serde(default, rename = "ServiceID", skip_serializing_if = "is_default")]
    pub service_id: String,
    /// The slot, starting at 1. 0: a task of a global service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub slot: u64,
    /// The id of the task's node. Empty: the task is not assigned.
    #[serde(default, rename = "NodeID", skip_serializing_if = "is_default")]
    pub node_id: String,
    /// The observed state.
    pub status: TaskStatus,
    /// The state that the task should reach.
    pub desired_state: docker::TaskState,
    /// The run of a job to which the task belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<docker::ObjectVersion>,
    /// The networks of the task.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks_attachments: Vec<NetworkAttachment>,
}

/// The observed state of a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TaskStatus {
    /// When the task reached the state.
    pub timestamp: String,
    /// Only moves forward: a task that has ended never runs again.
    pub state: docker::TaskState,
    /// A few words for people, such as `started`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub message: String,
    /// Why the task has failed or does not start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub err: String,
    /// The task's container, once it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_status: Option<docker::ContainerStatus>,
    /// The ports that are open now.
    #[serde(default)]
    pub port_status: PortStatus,
}

/// The ports that a task has published in host mode.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    /// Each with the number that it has on the task's node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
}

/// A network of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// The network in SwarmKit's format, which differs from that of `GET /networks/{id}`.
    pub network: Value,
    /// The addresses of the task, each with the length of its prefix.
    pub addresses: Vec<String>,
}
