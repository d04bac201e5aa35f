//! The values of placeholders in the specification of a service.

use std::collections::BTreeMap;

use skep_common::template::Field;

use crate::v1::{NodeDescription, Task};

/// The value of a placeholder for a task. `service`: name and labels of its service.
pub fn placeholder(
    field: &Field,
    task: &Task,
    service: (&str, &BTreeMap<String, String>),
    node: &NodeDescription,
) -> String {
    let (service_name, service_labels) = service;
    match field {
        Field::ServiceId => task.service_id.clone(),
        Field::ServiceName => service_name.to_owned(),
        Field::ServiceLabel(name) => service_labels.get(name).cloned().unwrap_or_default(),
        Field::NodeId => task.node_id.clone(),
        Field::NodeHostname => node.hostname.clone(),
        Field::NodeOs => node.platform().os.clone(),
        Field::NodeArchitecture => node.platform().architecture.clone(),
        Field::TaskId => task.id.clone(),
        Field::TaskName => task.name.clone(),
        // Tasks of a global service have no slot. The node id distinguishes them.
        Field::TaskSlot if task.slot == 0 => task.node_id.clone(),
        Field::TaskSlot => task.slot.to_string(),
    }
}
