//! Decides which slots a service has.

use std::collections::BTreeMap;

use skep_domain::constraint::{Class, spread_value};
use skep_domain::nodes::node_state;
use skep_domain::round::draft::Draft;
use skep_domain::round::slot_key::SlotKey;
use skep_domain::services::slots::{Slot, SlotState, Slots, is_tied};
use skep_domain::services::target::Target;
use skep_domain::volumes::has_numbered_volumes;
use skep_proto::v1::{Availability, Node, NodeState, Service, Task, TaskState};
use skep_state::State;

use super::effects;
use super::intent::is_unsuitable;
use super::settle::EVICTED;
use crate::slot_spec::keeps_spec;

/// Maximum number of tasks that one round creates for a service. The next round creates more, so that a large service
/// does not delay the others.
const NEW_TASKS_PER_ROUND: u64 = 5_000;
/// A round that has created this many tasks for each node, and the minimum in all, leaves further large services to the
/// next one. That limits its time and memory. The more tasks a node gets at once, the fewer messages they cost.
const ROUND_TASKS_PER_NODE: usize = 6;
const MIN_ROUND_TASKS: usize = 20_000;
/// A service that lacks no more tasks than this never waits for large ones.
const FEW_TASKS: u64 = 20;

/// Leaves `replicas` slots in `slots`, and stops the tasks of the others.
pub(super) fn to_replicas(draft: &mut Draft<'_>, target: &Target<'_>, replicas: u64, slots: &mut Slots<'_>) {
    let service = target.service;
    let mut vacant: Slots<'_> = slots.extract_if(.., |_, slot| !slot.is_filled()).collect();
    for key in to_remove(&draft.state, service, slots, (slots.len() as u64).saturating_sub(replicas)) {
        slots
            .remove(&key)
            .into_iter()
            .for_each(|mut slot| effects::clear(draft, &mut slot, "the service was scaled down"));
    }
    let missing = (replicas - slots.len() as u64).min(NEW_TASKS_PER_ROUND);
    if missing > FEW_TASKS && !has_room_for_many(draft) {
        return draft.revisit();
    }
    // Another number would get the specification that the rollout has not brought to these slots.
    let is_kept =
        |slot: &Slot<'_>| slot.last().is_some_and(|last| keeps_spec(target, last)) && !has_numbered_volumes(service);
    let kept = vacant.values().filter(|slot| is_kept(slot)).map(|slot| slot.key);
    let is_free = |key: &SlotKey<'_>| !slots.contains_key(key) && !vacant.get(key).is_some_and(is_kept);
    let free = kept.chain((1..).map(SlotKey::Number).filter(is_free));
    let free: Vec<_> = (0..missing).zip(free).map(|(_, key)| key).collect();
    slots.extend(free.into_iter().map(|key| (key, vacant.remove(&key).unwrap_or_else(|| Slot::empty(key)))));
}

/// Leaves the slots of a global service in `slots` that have a task, or whose node takes one.
pub(super) fn to_nodes<'a>(view: &'a State, class: &Class, slots: &mut Slots<'a>) {
    let has_task = |slot: &Slot<'_>| matches!(slot.state, SlotState::Live | SlotState::Done);
    let mut vacant: Slots<'_> = slots.extract_if(.., |_, slot| !has_task(slot)).collect();
    for key in view.nodes().filter(|node| is_open(node, class)).map(|node| SlotKey::Node(node.id())) {
        slots.entry(key).or_insert_with(|| vacant.remove(&key).unwrap_or_else(|| Slot::empty(key)));
    }
}

/// Whether the node takes a new task of a global service.
pub(super) fn is_open(node: &Node, class: &Class) -> bool {
    node_state(node) == NodeState::Ready
        && node.spec().availability() == Availability::Active
        && class.check(node).is_ok()
}

/// Empties the slots of a global service that have failed for good on a node that should have no task now.
pub(super) fn forget_failures(draft: &mut Draft<'_>, target: &Target<'_>, slots: &mut Slots<'_>) {
    for slot in slots.values_mut().filter(|slot| slot.state == SlotState::Done) {
        let failed = slot.last().filter(|last| last.observed() != TaskState::Complete);
        if failed.and_then(|task| target.state.node_of(task)).is_some_and(|node| is_unsuitable(&node, &target.class)) {
            effects::clear(draft, slot, EVICTED);
            slot.state = SlotState::Empty;
        }
    }
}

/// Whether this round may create many more tasks. Nodes that get tasks faster than the managers store their reports
/// would wait beyond their deadlines, open new sessions, and report everything again.
fn has_room_for_many(draft: &Draft<'_>) -> bool {
    let limit = MIN_ROUND_TASKS.max(draft.state.node_count() * ROUND_TASKS_PER_NODE);
    draft.created_tasks() < limit && draft.unreported_tasks() <= limit as u64 / 2
}

/// Chooses `surplus` slots to remove: first slots without a running task, then those whose task may soon be replaced
/// because its node is disconnected or drained, then slots where the service has the most tasks, by its placement
/// preferences and then by node. Higher slot numbers go first.
///
/// If each slot has a volume with its number, only the number counts, so that the same replicas always have the same
/// data.
fn to_remove<'a>(state: &State, service: &Service, slots: &Slots<'a>, surplus: u64) -> Vec<SlotKey<'a>> {
    if surplus == 0 {
        return Vec::new();
    }
    let only_by_number = has_numbered_volumes(service);
    let (mut removed, mut leaving, mut running) = (Vec::new(), Vec::new(), Vec::new());
    for (key, slot) in slots.iter().rev().filter(|(_, slot)| slot.is_filled()) {
        match slot.current.filter(|task| !only_by_number && task.counts_as_running()) {
            Some(task) if may_leave_soon(state, task) => leaving.push(*key),
            Some(task) => running.push((*key, state.node_of(task))),
            None => removed.push(*key),
        }
    }
    let running: Vec<_> = running.iter().map(|(key, node)| (*key, node.as_deref())).collect();
    removed.append(&mut leaving);
    removed.extend(fullest_first(&running, &service.spec().task().placement().spread));
    if !only_by_number && removed.len() as u64 == surplus + 1 {
        // One replica has to use the volume of its service, so a slot on another node could not stay there.
        let has_data = |key: &SlotKey<'_>| {
            slots[key].tasks.iter().rfind(|task| task.node_id().is_some()).is_some_and(|task| is_tied(state, task))
        };
        removed.sort_by_cached_key(has_data);
    }
    removed.truncate(usize::try_from(surplus).unwrap_or(usize::MAX));
    removed
}

fn may_leave_soon(state: &State, task: &Task) -> bool {
    let is_drained = state.node_of(task).is_some_and(|node| node.spec().availability() == Availability::Drain);
    (is_drained || state.absent_node_of(task).is_some()) && !is_tied(state, task)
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
