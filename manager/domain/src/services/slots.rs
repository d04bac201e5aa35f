//! The slots of a service. A replicated service has numbered slots, a global service one for each node. A slot has one
//! task, and during a replacement also the successor of that task.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::time::UnixTime;
use skep_proto::v1::Task;
use skep_state::State;

use crate::round::slot_key::SlotKey;

/// The state of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    /// A task is in service.
    Live,
    /// The task ended by itself, and the restart policy allows no other one.
    Done,
    /// The task ended by itself, and another one has to start.
    Restart {
        /// The end of the restart delay.
        not_before: UnixTime,
    },
    /// The last task was told to stop and has not ended yet.
    Stopping,
    /// No task is in the slot.
    Empty,
}

/// A slot with its tasks, as they were before this round.
#[derive(Debug)]
pub struct Slot<'a> {
    /// The number or node of the slot.
    pub key: SlotKey<'a>,
    /// What the slot needs next.
    pub state: SlotState,
    /// All its tasks, oldest first.
    pub tasks: Vec<&'a Task>,
    /// The oldest task in service.
    pub current: Option<&'a Task>,
    /// The newest task in service, if there are several.
    pub successor: Option<&'a Task>,
    /// Tasks that were told to stop and have not ended.
    pub stopping: Vec<&'a Task>,
    /// The tasks that this round has withdrawn.
    pub withdrawn: Vec<&'a Task>,
}

/// All slots of a service.
pub type Slots<'a> = BTreeMap<SlotKey<'a>, Slot<'a>>;

impl<'a> Slot<'a> {
    /// A slot without tasks.
    pub fn empty(key: SlotKey<'a>) -> Self {
        let (tasks, stopping, withdrawn) = Default::default();
        Self { key, state: SlotState::Empty, tasks, current: None, successor: None, stopping, withdrawn }
    }

    /// Whether the slot counts as a replica.
    pub fn is_filled(&self) -> bool {
        matches!(self.state, SlotState::Live | SlotState::Done | SlotState::Restart { .. })
    }

    /// The newest task that was not withdrawn.
    pub fn last(&self) -> Option<&'a Task> {
        self.tasks
            .iter()
            .copied()
            .rfind(|task| !task.withdrawn && self.withdrawn.iter().all(|other| other.id != task.id))
    }
}

/// Whether a task is in service and has not ended.
pub fn is_live(task: &Task) -> bool {
    task.in_service() && !task.observed().is_terminal()
}

/// Groups the tasks of a service by slot.
pub fn group<'a>(tasks: &[&'a Arc<Task>]) -> Slots<'a> {
    let mut sorted: Vec<&'a Task> = tasks.iter().map(|task| &***task).collect();
    // Tasks arrive in the order of their slots, so this has little to do.
    sorted.sort_by_key(|&task| (SlotKey::of(task), task.meta().created_ns, &task.id));
    let read = |tasks: &[&'a Task]| {
        let mut slot = Slot { tasks: tasks.to_vec(), ..Slot::empty(SlotKey::of(tasks[0])) };
        let mut live = tasks.iter().copied().filter(|task| is_live(task));
        (slot.current, slot.successor) = match (live.next(), live.next_back()) {
            // The leader's clock was set back.
            (Some(new), Some(old)) if new.replaces().task_id == old.id => (Some(old), Some(new)),
            pair => pair,
        };
        slot.stopping.extend(tasks.iter().filter(|task| !task.in_service() && !task.observed().is_terminal()));
        (slot.key, slot)
    };
    sorted.chunk_by(|a, b| SlotKey::of(a) == SlotKey::of(b)).map(read).collect()
}

/// Whether the successor of a task can only run on the same node. Such a task is not replaced while its node is down:
/// its successor could not start either.
pub fn is_tied(state: &State, task: &Task) -> bool {
    task.slot == 0 || crate::volumes::is_tied(state, task)
}
