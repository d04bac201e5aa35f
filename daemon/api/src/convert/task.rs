//! Converts tasks.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bollard_stubs::models;
use serde::Serialize;
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};
use skep_model::task::{NetworkAttachment, PortStatus, Task, TaskStatus};
use skep_proto::id::{OwnedNetworkId, OwnedServiceId};
use skep_proto::v1;

use super::network::Networks;
use super::{created, endpoint, network, task_spec, updated, version};
use crate::protocol::clock::rfc3339;

/// A task as in `GET /tasks/{id}`. `networks`: the swarm's networks by id, for the task's addresses.
pub(crate) fn task_out(view: &v1::TaskView, networks: &Networks) -> Task {
    let task = view.task.clone().unwrap_or_default();
    Task {
        spec: view.spec.as_deref().map(task_spec::to_model),
        networks_attachments: task.networks.iter().map(|network| attachment_out(network, networks)).collect(),
        ..without_shared_parts(task)
    }
}

/// Writes the tasks of a list. Most of their text is that of specifications and networks, which it converts once.
pub(crate) struct TaskWriter {
    networks: Arc<Networks>,
    specs: BTreeMap<(OwnedServiceId, u64), Box<RawValue>>,
    network_texts: BTreeMap<OwnedNetworkId, Box<RawValue>>,
}

/// The same members as in [`Task`].
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ListedTask<'a> {
    #[serde(flatten)]
    rest: Task,
    #[serde(skip_serializing_if = "Option::is_none")]
    spec: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks_attachments: Vec<ListedAttachment<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ListedAttachment<'a> {
    network: Option<&'a RawValue>,
    addresses: Vec<String>,
}

impl TaskWriter {
    pub(crate) fn new(networks: Arc<Networks>) -> Self {
        Self { networks, specs: BTreeMap::new(), network_texts: BTreeMap::new() }
    }

    /// Converts the specification of a task, for all tasks that have it.
    pub(crate) fn add_spec(&mut self, task: &v1::Task, spec: &v1::TaskSpec) -> serde_json::Result<()> {
        if let Entry::Vacant(entry) = self.specs.entry((task.service_id().to_owned(), task.spec_version)) {
            let whole = Task { spec: Some(task_spec::to_model(spec)), ..without_shared_parts(v1::Task::default()) };
            entry.insert(to_raw_value(&serde_json::to_value(whole)?["Spec"])?);
        }
        Ok(())
    }

    /// Appends the JSON of [`task_out`], with the specification from [`Self::add_spec`].
    pub(crate) fn write(&mut self, task: v1::Task, out: &mut Vec<u8>) -> serde_json::Result<()> {
        for attachment in &task.networks {
            if !self.network_texts.contains_key(attachment.network_id()) {
                let text = to_raw_value(&attachment_out(attachment, &self.networks).network)?;
                self.network_texts.insert(attachment.network_id().to_owned(), text);
            }
        }
        let attachment = |attachment: &v1::TaskNetwork| ListedAttachment {
            network: self.network_texts.get(attachment.network_id()).map(AsRef::as_ref),
            addresses: network::with_prefix(&self.networks, attachment.network_id(), &attachment.address),
        };
        let listed = ListedTask {
            spec: self.specs.get(&(task.service_id().to_owned(), task.spec_version)).map(AsRef::as_ref),
            networks_attachments: task.networks.iter().map(attachment).collect(),
            rest: without_shared_parts(task),
        };
        serde_json::to_writer(out, &listed)
    }
}

/// A task without its specification and networks.
fn without_shared_parts(mut task: v1::Task) -> Task {
    let succeeds = task.job && (task.in_service() || task.observed() == v1::TaskState::Complete);
    let desired = if succeeds { v1::TaskState::Complete } else { task.desired_state() };
    // The service's job status has the same number, so that clients can find the tasks of the last run.
    let iteration = if task.run == 0 { task.spec_version } else { task.run };
    let (status, meta) = (take_status(&mut task), task.meta.as_ref());
    Task {
        id: task.id,
        version: version(meta).unwrap_or_default(),
        created_at: created(meta).unwrap_or_default(),
        updated_at: updated(meta).unwrap_or_default(),
        name: task.name,
        labels: BTreeMap::new(),
        spec: None,
        service_id: task.service_id,
        slot: task.slot,
        node_id: task.node_id,
        status,
        desired_state: state_out(desired),
        job_iteration: task.job.then_some(models::ObjectVersion { index: Some(iteration) }),
        networks_attachments: Vec::new(),
    }
}

fn attachment_out(attachment: &v1::TaskNetwork, networks: &Networks) -> NetworkAttachment {
    let addresses = network::with_prefix(networks, attachment.network_id(), &attachment.address);
    let Some(network) = networks.get(attachment.network_id()) else {
        return NetworkAttachment { network: json!({ "ID": attachment.network_id }), addresses };
    };
    let out = network::network_out(network);
    let meta = network.meta.as_ref();
    let options = network.spec.as_ref().and_then(|spec| spec.driver.as_ref()).map(|driver| &driver.options);
    let network = json!({
        "ID": network.id,
        "Version": version(meta), "CreatedAt": created(meta), "UpdatedAt": updated(meta),
        "Spec": {
            "Name": out["Name"], "Labels": out["Labels"],
            "DriverConfiguration": { "Name": "overlay", "Options": options },
            "Attachable": out["Attachable"], "Internal": out["Internal"], "Ingress": out["Ingress"],
            "Scope": "swarm",
        },
        "DriverState": { "Name": "overlay", "Options": out["Options"] },
        "IPAMOptions": { "Driver": { "Name": "default" }, "Configs": out["IPAM"]["Config"] },
    });
    NetworkAttachment { network, addresses }
}

fn take_status(task: &mut v1::Task) -> TaskStatus {
    let state = state_out(skep_domain::verification::shown_state(task));
    let mut status = task.status.take().unwrap_or_default();
    let container = status.container.take().unwrap_or_default();
    // A task without a node, or that has ended, has no open ports.
    let is_open = matches!(status.state(), v1::TaskState::Starting | v1::TaskState::Running);
    TaskStatus {
        timestamp: rfc3339(status.at_ns),
        state,
        message: status.message,
        err: status.error,
        container_status: (!container.container_id.is_empty() || container.exit_code != 0).then(|| {
            models::ContainerStatus {
                container_id: Some(container.container_id),
                pid: Some(i64::from(container.pid)),
                exit_code: Some(i64::from(container.exit_code)),
            }
        }),
        port_status: PortStatus {
            ports: task.host_ports.iter().filter(|_| is_open).map(endpoint::published_out).collect(),
        },
    }
}

pub(super) fn state_out(state: v1::TaskState) -> models::TaskState {
    use models::TaskState as State;
    match state {
        v1::TaskState::New => State::NEW,
        v1::TaskState::Pending => State::PENDING,
        v1::TaskState::Assigned => State::ASSIGNED,
        v1::TaskState::Accepted => State::ACCEPTED,
        v1::TaskState::Preparing => State::PREPARING,
        v1::TaskState::Ready => State::READY,
        v1::TaskState::Starting => State::STARTING,
        v1::TaskState::Running => State::RUNNING,
        v1::TaskState::Complete => State::COMPLETE,
        v1::TaskState::Shutdown => State::SHUTDOWN,
        v1::TaskState::Failed => State::FAILED,
        v1::TaskState::Rejected => State::REJECTED,
        v1::TaskState::Remove => State::REMOVE,
        v1::TaskState::Orphaned => State::ORPHANED,
    }
}
