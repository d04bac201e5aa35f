//! The records of the addresses that this node has chosen for tasks.

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::Mutex;
use skep_proto::id::OwnedTaskId;
use skep_proto::v1::LocalContainer;

use crate::error::Result;
use crate::records::Records;

/// Attachments of tasks to networks whose addresses this node chooses. They are also on disk, because the next daemon
/// must not give their addresses to other tasks.
#[derive(Debug)]
pub(crate) struct TaskAttachments {
    pub(super) records: Records<LocalContainer>,
    pub(super) by_task: Mutex<BTreeMap<OwnedTaskId, LocalContainer>>,
}

impl TaskAttachments {
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let (records, stored) = Records::<LocalContainer>::open(dir.join("task-networks"), |record| &record.id)?;
        for task_id in stored.lost {
            tracing::error!(
                task.id = task_id,
                "the task's network metadata is damaged; its IP addresses may be given to other tasks"
            );
            records.remove(&task_id)?;
        }
        let by_task = Mutex::new(stored.found.into_iter().map(|record| (record.id.as_str().into(), record)).collect());
        Ok(Self { records, by_task })
    }
}
