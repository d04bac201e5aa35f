//! Changes fields of a task. A report with an earlier state than the current one is ignored, because it arrived late.

use std::sync::Arc;

use skep_proto::id::NodeId;
use skep_proto::v1::{HealthState, ObjectKind, Refusal, Task, TaskChange, TaskState};

use super::put::change;
use super::{CommandContext, invalid, not_found};
use crate::change::{Change, Value};
use crate::health;
use crate::index::task_addresses;
use crate::tables::{Owner, State};

const KIND: ObjectKind = ObjectKind::Task;

impl State {
    pub(super) fn change_task(&mut self, now: CommandContext, wanted: &TaskChange) -> Result<Option<Change>, Refusal> {
        let old = self.task(wanted.id()).ok_or_else(|| not_found(KIND, &wanted.id))?;
        let mut new = old.as_ref().clone();
        if !wanted.reporter_node_id.is_empty() {
            check_reporter(wanted, old.node_id())?;
        }
        if let Some(node_id) = &wanted.node_id {
            if !old.node_id.is_empty() && old.node_id != *node_id {
                return Err(invalid(KIND, &old.id, format!("the task is already assigned to node {}", old.node_id)));
            }
            if !self.nodes.contains_key(NodeId::new(node_id)) {
                return Err(not_found(ObjectKind::Node, node_id));
            }
            new.node_id.clone_from(node_id);
        }
        if !wanted.networks.is_empty() && wanted.networks != old.networks {
            if old.observed() >= TaskState::Assigned && wanted.networks != old.networks_after_release() {
                return Err(invalid(
                    KIND,
                    &old.id,
                    "a task's IP addresses can't change after it is assigned to a node",
                ));
            }
            new.networks.clone_from(&wanted.networks);
            self.check_addresses(KIND, &old.id, task_addresses(&new), &Owner::Task(old.id().to_owned()))?;
        }
        new.desired_state = new.desired_state.max(wanted.desired_state.unwrap_or_default());
        if let Some(status) = &wanted.status
            && !old.observed().is_terminal()
            && status.state() >= old.observed()
        {
            (new.status, new.wait) = (Some(status.clone()), wanted.wait);
            // A report that arrives late through another manager must not make a ready task unready.
            if let (Some(new), Some(old)) = (&mut new.status, &old.status)
                && new.state == old.state
                && !new.unhealthy
            {
                new.unready &= old.unready;
            }
        }
        new.failure_reason = wanted.failure_reason.clone().or(new.failure_reason);
        record_placement(&old, &mut new, now);
        new.withdrawn |= wanted.withdraw;
        if wanted.deregister && old.deregistered_version == 0 {
            new.deregistered_version = now.index;
            new.deregistered_ns = now.at.as_ns();
        }
        // Clients do not see the health, so it leaves the version and the time of the last change as they are.
        let is_changed = new != *old;
        let result = if wanted.verified { Some(HealthState::Verified) } else { wanted.health.map(|_| wanted.health()) };
        health::update(&old, &mut new, result, now.at);
        if !is_changed && new.health == old.health {
            return Ok(None);
        }
        self.check_writer(Some(&old), &new)?;
        if is_changed {
            new.meta = now.meta(old.meta.as_ref());
        }
        let new = Arc::new(new);
        self.insert_task(Arc::clone(&new));
        Ok(Some(change(KIND, &wanted.id, Some(Value::Task(old)), Value::Task(new))))
    }
}

/// Notes when a prepared task gets its node. Its time for the pull begins then.
fn record_placement(old: &Task, new: &mut Task, now: CommandContext) {
    let is_placed = new.is_prepared() && new.occupies_node() && !old.occupies_node();
    if let Some(replaces) = new.replaces.as_mut().filter(|_| is_placed) {
        replaces.placed_ns = now.at.as_ns();
    }
}

/// A worker may only report the status of its own tasks.
fn check_reporter(wanted: &TaskChange, node_id: Option<&NodeId>) -> Result<(), Refusal> {
    if node_id != Some(NodeId::new(&wanted.reporter_node_id)) {
        let message =
            format!("node {} reported the status of a task that is not assigned to it", wanted.reporter_node_id);
        return Err(invalid(KIND, &wanted.id, message));
    }
    let decides = wanted.desired_state.is_some() || wanted.deregister || wanted.withdraw || wanted.wait != 0;
    let judges = wanted.verified || wanted.health.is_some() || wanted.failure_reason.is_some();
    if decides || judges || wanted.node_id.is_some() || !wanted.networks.is_empty() {
        return Err(invalid(KIND, &wanted.id, "a worker can update only the status of a task"));
    }
    Ok(())
}
