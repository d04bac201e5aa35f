//! Finds tasks by the ids of their containers. A manager does that for each event and each answer of another node's
//! Engine API.
//!
//! Cost: the index is merged when its changes reach half of its size. That copies 16 bytes for each task.

use std::ops::RangeInclusive;
use std::sync::Arc;

use skep_proto::id::TaskId;
use skep_proto::v1::Task;

use crate::tables::State;

/// The first eight bytes of a container's id, and those of its task's id. Whole ids would need over 100 MB for a
/// million tasks.
type Key = (u64, u64);

/// A set of keys as sorted runs, each at least twice as long as the next. It has the keys that are in an odd number of
/// runs.
///
/// The ids of containers are hashes. In a persistent tree, each new one would copy another path, which costs more than
/// its merges.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerIndex(Arc<Vec<Arc<Vec<Key>>>>);

impl ContainerIndex {
    /// Records the change of a task. `None`: it does not exist before or after the change.
    pub(crate) fn replace(&mut self, old: Option<&Task>, new: Option<&Task>) {
        let key = |task: &Task| Some((start(container_id(task)?, 0), start(&task.id, 0)));
        let (old, new) = (old.and_then(key), new.and_then(key));
        if old != new {
            old.into_iter().chain(new).for_each(|key| self.toggle(key));
        }
    }

    /// Adds a key that the set lacks, or removes one that it has.
    fn toggle(&mut self, key: Key) {
        let (runs, mut run) = (Arc::make_mut(&mut self.0), vec![key]);
        while let Some(last) = runs.pop_if(|last| last.len() < 2 * run.len()) {
            run = symmetric_difference(&last, &run);
        }
        runs.extend((!run.is_empty()).then(|| Arc::new(run)));
    }

    /// The keys of these containers, each once.
    fn range(&self, containers: RangeInclusive<u64>) -> impl Iterator<Item = Key> {
        let (first, last) = containers.into_inner();
        let count =
            |runs: &[Arc<Vec<Key>>], key: &Key| runs.iter().filter(|run| run.binary_search(key).is_ok()).count();
        self.0.iter().enumerate().flat_map(move |(at, run)| {
            let keys = run[run.partition_point(|key| key.0 < first)..].iter().take_while(move |key| key.0 <= last);
            keys.copied().filter(move |key| count(&self.0[..at], key) == 0 && count(&self.0[at..], key) % 2 == 1)
        })
    }
}

/// The keys that only one of two sorted runs has, sorted.
fn symmetric_difference(mut left: &[Key], mut right: &[Key]) -> Vec<Key> {
    let mut keys = Vec::with_capacity(left.len() + right.len());
    while let (Some(a), Some(b)) = (left.first(), right.first()) {
        if a != b {
            keys.push(*a.min(b));
        }
        (left, right) = (&left[usize::from(a <= b)..], &right[usize::from(b <= a)..]);
    }
    keys.extend(left.iter().chain(right));
    keys.shrink_to_fit();
    keys
}

impl State {
    /// The tasks that have reported a container whose id begins with `prefix`, each with that id, in any order.
    pub fn tasks_with_container<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a Arc<Task>, &'a str)> {
        let keys = self.index.containers.range(start(prefix, 0)..=start(prefix, u8::MAX));
        keys.flat_map(move |(of_container, of_task)| {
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

    proptest::proptest! {
        #[test]
        fn the_runs_are_a_set_of_limited_size(containers in proptest::collection::vec(0..40_u64, 0..300)) {
            let (mut index, mut set) = (ContainerIndex::default(), std::collections::BTreeSet::new());
            for key in containers.into_iter().map(|container| (container / 2, container)) {
                index.toggle(key);
                set = &set ^ &[key].into();
                let mut found: Vec<_> = index.range(5..=15).collect();
                found.sort_unstable();
                assert!(found.iter().eq(set.range((5, 0)..(16, 0))));
                assert!(index.0.iter().map(|run| run.len()).sum::<usize>() < 2 * 40);
            }
        }
    }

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
        assert_eq!(state.index.containers.range(0..=u64::MAX).count(), 3);
        for (prefix, expected) in [
            ("", &["same-start-1", "same-start-2", "short"][..]),
            ("012", &["same-start-1", "short"]),
            ("012345678", &["short"]),
            ("01ffffffff", &["same-start-2"]),
            ("a", &[]),
        ] {
            let mut found: Vec<_> = state.tasks_with_container(prefix).map(|(task, _)| &task.id).collect();
            found.sort();
            assert_eq!(found, expected, "{prefix}");
        }
    }
}
