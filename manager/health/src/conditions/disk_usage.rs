//! Names what uses the disk of a node that is under pressure.
//!
//! Each consumer has a condition of its own, about its service or volume. So a token sees only those of its stacks.

use skep_domain::volumes::{copy_on, may_be_lost, retained_on};
use skep_proto::id::{ServiceId, TaskId};
use skep_proto::v1::{ConditionKind, DiskConsumer, DiskConsumerKind, DiskFault, Node};
use skep_state::State;

use super::finding::{Finding, size};
use super::subjects;

/// A finding for each consumer that still exists.
pub(super) fn consumers(state: &State, node: &Node, disk: &DiskFault) -> Vec<Finding> {
    let describe = |consumer: &DiskConsumer| {
        let amount = amount_on_node(consumer, node, disk.inodes);
        let usage = format!("uses {amount}");
        let name = &consumer.name;
        match consumer.kind() {
            // The measurement can be minutes older than the node's list of volumes.
            DiskConsumerKind::Volume if has_only_retained_copy(state, node, name) => {
                Some(of_retained_copy(state, node, name, &usage))
            }
            DiskConsumerKind::Volume => {
                let hint = format!(
                    "delete files in it, or move it: skep volume move {name} NODE && skep volume rm {}/{name}",
                    node.name()
                );
                Some(of_volume(state, name, "volume", &usage).hint(hint))
            }
            DiskConsumerKind::StandbyCopy => {
                let hint = format!("delete files in the volume, or add disk space to {}", node.name());
                Some(of_volume(state, name, "the standby copy of volume", &usage).hint(hint))
            }
            DiskConsumerKind::RetainedCopy => Some(of_retained_copy(state, node, name, &usage)),
            DiskConsumerKind::PoolHeadroom => Some(of_pool_headroom(node, &amount)),
            DiskConsumerKind::Other => Some(of_other_files(node, &amount)),
            DiskConsumerKind::WritableLayer => of_container(state, node, consumer, &usage, "writable layer"),
            DiskConsumerKind::Logs => of_container(state, node, consumer, &usage, "log"),
        }
    };
    disk.consumers.iter().filter_map(describe).collect()
}

/// For example: `12 GB on n2 (growing: +300 MB since the disk ran low)`.
fn amount_on_node(consumer: &DiskConsumer, node: &Node, counts_inodes: bool) -> String {
    let amount = |number: u64| if counts_inodes { format!("{number} inodes") } else { size(number) };
    let bound = if consumer.partial { "at least " } else { "" };
    let usage = format!("{bound}{} on {}", amount(consumer.used), node.name());
    match consumer.growth {
        0 => usage,
        growth => format!("{usage} (growing: +{} since the disk ran low)", amount(growth)),
    }
}

fn of_volume(state: &State, name: &str, what: &str, usage: &str) -> Finding {
    let subject = subjects::volume(state, name);
    let stack = if subject.stack.is_empty() { String::new() } else { format!(" of stack {}", subject.stack) };
    Finding::new(&subject, ConditionKind::DiskUsage, format!("{what} {name}{stack} {usage}"))
}

/// Whether `skep volume rm NODE/NAME` means a retained copy. If the node also has a volume, it means that.
fn has_only_retained_copy(state: &State, node: &Node, name: &str) -> bool {
    retained_on(state, &node.id, name).is_some() && copy_on(state, &node.id, name).is_none()
}

fn of_retained_copy(state: &State, node: &Node, name: &str, usage: &str) -> Finding {
    let hint = if may_be_lost(state, name, node.id()) {
        format!("it may be the last copy of the data, so keep it: skep status {name}")
    } else if has_only_retained_copy(state, node, name) {
        format!("the node removes it after a day; to free the space now: skep volume rm {}/{name}", node.name())
    } else {
        "the node removes it after a day".to_owned()
    };
    of_volume(state, name, "the retained copy of volume", usage).hint(hint)
}

fn of_pool_headroom(node: &Node, amount: &str) -> Finding {
    let message = format!("unused space in the btrfs image for standby copies takes {amount}");
    let hint = format!(
        "lower the labels skep.volume.size, if volumes have them; the rest is freed when the last standby or retained copy leaves {}",
        node.name()
    );
    Finding::new(&subjects::node(node), ConditionKind::DiskUsage, message).hint(hint)
}

fn of_other_files(node: &Node, amount: &str) -> Finding {
    let message = format!("images and files outside of containers and volumes use {amount}");
    let hint = format!("on {}: skep image ls; for deleted files that are still open: lsof +L1", node.name());
    Finding::new(&subjects::node(node), ConditionKind::DiskUsage, message).hint(hint)
}

/// `None`: the task or its service was removed.
fn of_container(state: &State, node: &Node, consumer: &DiskConsumer, usage: &str, part: &str) -> Option<Finding> {
    if consumer.task_id.is_empty() {
        let container = format!("{:.12}", consumer.name);
        let message = format!("the {part} of container {container} {usage}");
        let hint =
            format!("if you don't need the container, remove it on {}: skep rm --force {container}", node.name());
        return Some(Finding::new(&subjects::node(node), ConditionKind::DiskUsage, message).hint(hint));
    }
    let task = state.task(TaskId::new(&consumer.task_id))?;
    let service = state.service(ServiceId::new(&task.service_id))?;
    let message = format!("the {part} of task {} {usage}", subjects::task_name(state, &service, &task));
    let hint = if consumer.kind() == DiskConsumerKind::Logs {
        format!("log less, or lower the limit: skep service update --log-opt max-size=10m {}", service.name())
    } else {
        format!("delete files in the container, or remove the service: skep service rm {}", service.name())
    };
    Some(Finding::new(&subjects::service(&service), ConditionKind::DiskUsage, message).hint(hint))
}
