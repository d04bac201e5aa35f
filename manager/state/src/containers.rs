//! Finds tasks by the ids of their containers. A manager does that for each event and each answer of another node's Engine API.

use std::sync::Arc;

use imbl::OrdSet;
use skep_proto::id::TaskId;
use skep_proto::v1::Task;

use crate::tables::State;

/// The first eight bytes of each container's id, and those of its task's id. Whole ids would need over 100 MB for a million tasks.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ContainerIndex(OrdSet<(u64, u64)>);

impl ContainerIndex {
    /// Records the change of a task. `None`: it does not exist before or after the change.
    pub(crate) fn replace(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let key = |task: &Task| Some((start(container_id(task)?, 0), start(&task.id, 0)));
        let (old, new) = (old.and_then(key), new.and_then(key));
        if old != new {
            if let Some(old) = old {
                self.0.remove(&old);
            }
            self.0.extend(new);
        }
    }
}

impl State {
    /// The tasks that have reported a container whose id begins with `prefix`, each with that id.
    pub fn tasks_with_container<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a Arc<Task>, &'a str)> {
        let keys = self.index.containers.0.range((start(prefix, 0), 0)..=(start(prefix, u8::MAX), u64::MAX));
        keys.flat_map(move |&(of_container, of_task)| {
            let first = TaskId::new(String::from_utf8_lossy(&of_task.to_be_bytes()).trim_end_matches('\0')).to_owned();
            let tasks = self.tasks.range(first..).take_while(move |(id, _)| start(id.as_str(), 0) == of_task);
            let containers = tasks.filter_map(|(_, task)| Some((task, container_id(task)?)));
            containers.filter(move |(_, id)| start(id, 0) == of_container && id.starts_with(prefix))
        })
    }
}

fn container_id(task: &Task) -> Option<&str> {
    Some(task.status().container.as_ref()?.container_id.as_str()).filter(|id| !id.is_empty())
}

/// The first bytes of an id, as a number with the same order. A shorter id is filled with `padding`.
fn start(id: &str, padding: u8) -> u64 {
    let mut bytes = [padding; 8];
    bytes.iter_mut().zip(id.bytes()).for_each(|(byte, of_id)| *byte = of_id);
    u64::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::ContainerStatus;

    use super::*;

    #[test]
    fn ids_with_the_same_start_are_distinguished() {
        let mut state = State::default();
        for (id, container) in [
            ("short", ""),
            ("short", "0123456789"),
            ("same-start-1", "aaaaaaaa"),
            ("same-start-1", "01234567ab"),
            ("same-start-2", "01ffffffff"),
            ("removed", "bbbbbbbb"),
            ("pending", ""),
        ] {
            let mut task = crate::tests::task(id, "web", 1, 1);
            task.status.get_or_insert_default().container =
                Some(ContainerStatus { container_id: container.into(), ..ContainerStatus::default() });
            state.insert_task(task.into());
        }
        state.remove_task(TaskId::new("removed"));
        assert_eq!(state.index.containers.0.len(), 3);
        for (prefix, expected) in [
            ("", &["same-start-1", "short", "same-start-2"][..]),
            ("012", &["same-start-1", "short"]),
            ("012345678", &["short"]),
            ("01ffffffff", &["same-start-2"]),
            ("a", &[]),
        ] {
            let found: Vec<_> = state.tasks_with_container(prefix).map(|(task, _)| &task.id).collect();
            assert_eq!(found, expected, "{prefix}");
        }
    }
}
