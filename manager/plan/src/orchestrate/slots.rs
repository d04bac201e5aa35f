//! The slots of a service. A slot has one task at a time: a replicated service has numbered slots, a global service one
//! for each node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::id::OwnedTaskId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, Service, Task, TaskState};
use skep_state::State;

use crate::allocate::{self, host_ports};
use crate::constraint::spread_value;
use crate::nodes::is_tied;
use crate::orchestrate::restart;
use crate::round::draft::{Draft, PROVISIONAL, Reason};
use crate::round::slot_key::SlotKey;

/// Generates unique ids.
pub(crate) type Ids<'a> = dyn FnMut() -> OwnedTaskId + 'a;

/// How long after the stop grace period of its specification a stopping task keeps its slot.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotState {
    /// A task is in service.
    Live,
    /// The task ended by itself, and the restart policy allows no other one.
    Done,
    /// The task ended by itself, and another one has to start.
    Restart { not_before: UnixTime },
    /// The last task was told to stop and has not ended yet.
    Stopping,
    /// No task is in the slot.
    Empty,
    /// The service has too many slots, so the tasks were stopped in this round.
    Removed,
}

/// A slot with its tasks.
#[derive(Debug)]
pub(crate) struct Slot<'a> {
    pub(crate) key: SlotKey<'a>,
    pub(crate) state: SlotState,
    /// Tasks in service, oldest first.
    pub(crate) live: Vec<&'a Arc<Task>>,
    /// Tasks that were told to stop and have not ended.
    pub(crate) stopping: Vec<&'a Arc<Task>>,
    /// Tasks that ended by themselves.
    pub(crate) ended: Vec<&'a Arc<Task>>,
    pub(crate) newest: Option<&'a Arc<Task>>,
    /// The node of the slot's task is lost.
    pub(crate) lost: bool,
    /// The task has to leave its node, and stops when its successor runs.
    pub(crate) leaving: bool,
    /// The leaving task stops earlier: when its successor is prepared. The successor starts after its end.
    pub(crate) stops_first: bool,
    /// The slot gets another task when the last one has stopped.
    pub(crate) refill: bool,
    /// This round created a task in the slot.
    pub(crate) created: bool,
    /// The slot had at most one task in service, and no task needed a decision or a timer when it was read.
    pub(crate) was_idle: bool,
}

/// All slots of a service.
pub(crate) type Slots<'a> = BTreeMap<SlotKey<'a>, Slot<'a>>;

impl<'a> Slot<'a> {
    pub(crate) fn empty(key: SlotKey<'a>) -> Self {
        Self {
            key,
            state: SlotState::Empty,
            live: Vec::new(),
            stopping: Vec::new(),
            ended: Vec::new(),
            newest: None,
            lost: false,
            leaving: false,
            stops_first: false,
            refill: false,
            created: false,
            was_idle: false,
        }
    }

    /// Whether the slot counts as a replica.
    pub(crate) fn is_filled(&self) -> bool {
        matches!(self.state, SlotState::Live | SlotState::Done | SlotState::Restart { .. })
    }

    /// Whether the slot needs no action until its task changes.
    pub(crate) fn is_steady(&self) -> bool {
        match self.state {
            SlotState::Live => self.live.len() == 1 && !self.leaving,
            SlotState::Done => true,
            _ => false,
        }
    }

    /// Whether the slot counts as a replica, now or when it has its next task.
    pub(crate) fn is_replica(&self) -> bool {
        self.is_filled() || self.refill
    }

    /// Why the slot gets another task.
    fn reason_for_task(&self) -> Reason {
        let text = match self.state {
            SlotState::Restart { .. } => "its predecessor has ended by itself",
            SlotState::Live if self.leaving => "its predecessor has to leave its node",
            SlotState::Live | SlotState::Done => "its service is updated",
            SlotState::Empty | SlotState::Stopping | SlotState::Removed => "its slot has no task in service",
        };
        Reason { text, predecessor: self.newest.map(|task| task.id().to_owned()) }
    }
}

/// Groups the tasks of a service by slot.
pub(crate) fn group<'a>(tasks: &[&'a Arc<Task>]) -> Slots<'a> {
    let mut slots = Slots::new();
    let mut sorted: Vec<&'a Arc<Task>> = tasks.to_vec();
    // Tasks arrive in the order of their slots, so this has little to do.
    sorted.sort_by_key(|&task| (task.slot, task.meta().created_ns, &task.id));
    for task in sorted {
        let key = SlotKey::of(task);
        let slot = slots.entry(key).or_insert_with(|| Slot::empty(key));
        match (task.observed().is_terminal(), task.drain_version == 0) {
            (false, true) if task.desired_state() <= TaskState::Running => slot.live.push(task),
            (false, _) => slot.stopping.push(task),
            (true, true) => slot.ended.push(task),
            (true, false) => {}
        }
        slot.newest = Some(task);
    }
    slots
}

/// Chooses `surplus` slots to remove: first slots without a running task, then those whose task may soon be replaced
/// because its node is disconnected, then slots where the service has the most tasks, by its placement preferences and
/// then by node. Higher slot numbers go first.
///
/// If each slot has a volume with its number, only the number counts, so that the same replicas always have the same
/// data.
pub(crate) fn to_remove<'a>(state: &State, service: &Service, slots: &Slots<'a>, surplus: u64) -> Vec<SlotKey<'a>> {
    if surplus == 0 {
        return Vec::new();
    }
    let only_by_number = crate::volumes::has_numbered_volumes(service);
    let (mut removed, mut disconnected, mut running) = (Vec::new(), Vec::new(), Vec::new());
    for (key, slot) in slots.iter().rev().filter(|(_, s)| s.is_filled()) {
        match slot.live.last().filter(|_| !only_by_number && slot.live.iter().any(|t| t.counts_as_running())) {
            Some(task) if state.absent_node_of(task).is_some() && !is_tied(state, task) => disconnected.push(*key),
            Some(task) => running.push((*key, state.node_of(task))),
            None => removed.push(*key),
        }
    }
    let running: Vec<_> = running.iter().map(|(key, node)| (*key, node.as_deref())).collect();
    removed.append(&mut disconnected);
    removed.extend(fullest_first(&running, &service.spec().task().placement().spread));
    removed.truncate(usize::try_from(surplus).unwrap_or(usize::MAX));
    removed
}

/// Sorts slots so that the rest stays spread after each removal. `slots`: in descending order, each with its node.
fn fullest_first<'a>(slots: &[(SlotKey<'a>, Option<&Node>)], spread: &[String]) -> Vec<SlotKey<'a>> {
    let mut branches: BTreeMap<Option<&str>, Vec<_>> = BTreeMap::new();
    for &(key, node) in slots {
        let value = node.map(|node| spread.first().map_or(node.id.as_str(), |label| spread_value(node, label)));
        branches.entry(value).or_default().push((key, node));
    }
    let mut ranked = Vec::new();
    for branch in branches.into_values() {
        let keys = match spread {
            [] => branch.into_iter().map(|(key, _)| key).collect(),
            [_, rest @ ..] => fullest_first(&branch, rest),
        };
        // The rank of a slot is the number of those that its branch has left afterwards.
        ranked.extend(keys.into_iter().rev().enumerate());
    }
    ranked.sort_unstable();
    ranked.into_iter().rev().map(|(_, key)| key).collect()
}

/// When the successor of a task that is still in service may start: later if the last attempt failed.
pub(crate) fn back_off(draft: &Draft<'_>, service: &Service, slot: &Slot<'_>) -> Option<UnixTime> {
    let policy = service.spec().task().restart();
    let failed = slot.newest.filter(|n| n.observed().is_terminal() && n.drain_version == 0)?;
    Some(draft.now + restart::delay_with_back_off(policy, failed))
}

/// Creates the next task of a slot.
pub(crate) fn create_task(
    draft: &mut Draft<'_>,
    service: &Service,
    slot: &mut Slot<'_>,
    not_before: Option<UnixTime>,
    ids: &mut Ids<'_>,
) {
    // The version of a specification that changed in this round is its log index, which is not known yet.
    if service.spec_version == PROVISIONAL {
        return;
    }
    let id = ids();
    let (number, node_id) = match slot.key {
        SlotKey::Number(number) => (number, String::new()),
        SlotKey::Node(node) => (0, node.to_string()),
    };
    let suffix = if node_id.is_empty() { number.to_string() } else { node_id.clone() };
    let host_ports = host_ports::allocate(&draft.state, service, &id);
    let status = allocate::first_status(draft, service);
    draft.create_task(Task {
        name: [service.name(), &suffix, id.as_str()].join("."),
        id: id.to_string(),
        service_id: service.id.clone(),
        spec_version: service.spec_version,
        slot: number,
        node_id,
        status: Some(status),
        desired_state: if slot.stops_first { TaskState::Ready } else { TaskState::Running }.into(),
        host_ports,
        http_port: service.spec().task_http_port(),
        not_before_ns: not_before.map_or(0, UnixTime::as_ns),
        job: service.is_job(),
        run: service.runs().number,
        history: slot.newest.and_then(|last| restart::history(service, last, draft.now)).map(Box::new),
        ..Task::default()
    });
    draft.explain(&id, slot.reason_for_task());
    slot.created = true;
    slot.state = SlotState::Live;
}
