//! Tasks.

use skep_model::task::Task;

use crate::services::ContainerSpecExt;
use crate::{Client, Filters, Frames, LogOptions, Result, escape, frames};

/// The calls for tasks. A `task` is a name, an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct Tasks<'a>(pub(crate) &'a Client);

impl Tasks<'_> {
    /// Lists tasks.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Task>> {
        self.0.get("/tasks").filters(filters).json().await
    }

    /// Reads a task.
    pub async fn get(self, task: &str) -> Result<Task> {
        self.0.get(path(task)).json().await
    }

    /// The output of a task: one frame for each line, unless it has a terminal.
    pub async fn logs(self, task: &Task, options: &LogOptions) -> Result<Frames> {
        let bytes = self.0.get(format!("{}/logs", path(&task.id))).logs(options).stream().await?;
        Ok(frames(bytes, options.is_raw(task.spec.has_tty())))
    }
}

fn path(task: &str) -> String {
    format!("/tasks/{}", escape(task))
}

/// The place of a task in its service. A task that replaces another one has the same slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot<'a> {
    /// A global service has one slot on each node. This is the id of the node.
    Node(&'a str),
    /// The number of a replica, starting at 1.
    Replica(u64),
}

/// Values that follow from the members of a task.
pub trait TaskExt {
    /// The place of the task in its service.
    fn slot(&self) -> Slot<'_>;

    /// The name of the slot, `web.1`; for a global service `web.<node>`.
    fn slot_name(&self, service: &str) -> String {
        match self.slot() {
            Slot::Node(node) => format!("{service}.{node}"),
            Slot::Replica(number) => format!("{service}.{number}"),
        }
    }
}

impl TaskExt for Task {
    fn slot(&self) -> Slot<'_> {
        if self.slot == 0 { Slot::Node(&self.node_id) } else { Slot::Replica(self.slot) }
    }
}
