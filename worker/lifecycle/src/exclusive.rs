//! Resources that only one task of a node may use at a time: volumes that are not shared, ports of the node, addresses.
//! Pure.
//!
//! Managers start the successor of a task once they know that the task has ended. They can be wrong about a node that
//! was out of reach, so the node checks it again.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::{OwnedTaskId, TaskId};

/// A set of exclusive resources. Each is identified by its description, for example `volume data of db.1`.
pub type Exclusive = BTreeSet<String>;

/// The first item of `wanted` that another task uses, and the id of that task.
pub fn conflict<'a>(
    task_id: &TaskId,
    wanted: &'a Exclusive,
    used: &'a BTreeMap<OwnedTaskId, Exclusive>,
) -> Option<(&'a str, &'a TaskId)> {
    let others = || used.iter().filter(|(id, _)| **id != task_id);
    wanted.iter().find_map(|item| {
        let (id, _) = others().find(|(_, items)| items.contains(item))?;
        Some((item.as_str(), &**id))
    })
}
