//! Converts tasks.

use bollard_stubs::models;
use serde_json::{Value, json};
use skep_proto::v1;

use super::network::Networks;
use super::{created, endpoint, network, service, signed, some_text, task_spec, updated, version, write};
use crate::protocol::clock::rfc3339;

/// A task as in `GET /tasks/{id}`. `networks`: the swarm's networks by id, for the task's addresses.
pub fn task_out(view: &v1::TaskView, networks: &Networks) -> Value {
    let task = view.task.clone().unwrap_or_default();
    let meta = task.meta.as_ref();
    let succeeds = task.job && (task.in_service() || task.observed() == v1::TaskState::Complete);
    let desired = if succeeds { v1::TaskState::Complete } else { task.desired_state() };
    // The service's job status has the same number, so that clients can find the tasks of the last run.
    let iteration = if task.run == 0 { task.spec_version } else { task.run };
    let mut value = write(&models::Task {
        id: Some(task.id.clone()),
        version: version(meta),
        created_at: created(meta),
        updated_at: updated(meta),
        name: some_text(&task.name),
        labels: Some(Default::default()),
        spec: view.spec.as_ref().map(task_spec::to_model),
        service_id: some_text(&task.service_id),
        slot: (task.slot != 0).then_some(signed(task.slot)),
        node_id: some_text(&task.node_id),
        assigned_generic_resources: None,
        status: Some(status_out(&task)),
        desired_state: Some(state_out(desired)),
        job_iteration: task.job.then_some(models::ObjectVersion { index: Some(iteration) }),
    });
    endpoint::add_host_ips(value.pointer_mut("/Status/PortStatus/Ports"), &task.host_ports);
    if let Some(spec) = value.get_mut("Spec") {
        service::rename_health_check(spec);
    }
    if let (Some(members), false) = (value.as_object_mut(), task.networks.is_empty()) {
        let attachments: Vec<Value> = task.networks.iter().map(|n| attachment_out(n, networks)).collect();
        members.insert("NetworksAttachments".to_owned(), Value::Array(attachments));
    }
    value
}

fn attachment_out(attachment: &v1::TaskNetwork, networks: &Networks) -> Value {
    let addresses = network::with_prefix(networks, &attachment.network_id, &attachment.address);
    let Some(network) = networks.get(&attachment.network_id) else {
        return json!({ "Network": { "ID": attachment.network_id }, "Addresses": addresses });
    };
    let out = network::network_out(network);
    let meta = network.meta.as_ref();
    let options = network.spec.as_ref().and_then(|spec| spec.driver.as_ref()).map(|driver| &driver.options);
    json!({
        "Network": {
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
        },
        "Addresses": addresses,
    })
}

fn status_out(task: &v1::Task) -> models::TaskStatus {
    let status = task.status.clone().unwrap_or_default();
    let container = status.container.clone().unwrap_or_default();
    models::TaskStatus {
        timestamp: Some(rfc3339(status.at_ns)),
        state: Some(state_out(skep_plan::progress::shown_state(task))),
        message: some_text(&status.message),
        err: some_text(&status.error),
        container_status: (!container.container_id.is_empty() || container.exit_code != 0).then(|| {
            models::ContainerStatus {
                container_id: Some(container.container_id.clone()),
                pid: Some(i64::from(container.pid)),
                exit_code: Some(i64::from(container.exit_code)),
            }
        }),
        port_status: Some(models::PortStatus {
            // A task without a node, or that has ended, has no open ports.
            ports: (!task.host_ports.is_empty()
                && matches!(status.state(), v1::TaskState::Starting | v1::TaskState::Running))
            .then(|| task.host_ports.iter().map(endpoint::port_out).collect()),
        }),
    }
}

fn state_out(state: v1::TaskState) -> models::TaskState {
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
