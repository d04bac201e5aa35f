//! Tells whether the lack of a node is a result, or passes by itself. No task is stopped because of these answers.
//!
//! Cost: each answer may read all nodes with their tasks.

use std::sync::Arc;

use skep_domain::allocate::Pools;
use skep_domain::nodes::node_state;
use skep_domain::volumes::{self, Mounters, VolumeAffinity};
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::{Node, NodeState, Service, Task, Wait};
use skep_state::State;

use super::group::{group_of, next_task, updated_task};
use super::table::{Bookings, NodeTable, fits_without};
use super::vacancies::{bookings_of_moves, bookings_of_restarts, full_networks};
use super::{data, explain};

/// The most blocked tasks of a service for which one answer looks for room that is about to become free.
pub(crate) const MAX_FORECASTS: usize = 20;

/// Whether the slot of a task that has no node, or a lost one, is about to run again without an action of a user.
pub(crate) fn runs_soon(view: &State, task: &Task) -> bool {
    volumes::awaits_failover(view, task) || is_schedulable_soon(view, task)
}

/// Whether a blocked task is about to get a node without an action of a user: one whose tasks are stopping, or that is
/// expected to answer again.
pub(crate) fn is_schedulable_soon(view: &State, task: &Task) -> bool {
    if task.wait() == Wait::Address {
        let is_ending = |other: &Arc<Task>| other.occupies_node() && !other.in_service();
        return view
            .tasks_of_service(task.service_id())
            .any(|other| is_ending(other) && view.absent_node_of(other).is_none());
    }
    let Some(group) = group_of(view, task).filter(|_| task.is_blocked()) else { return false };
    let (full, yielding) = (group.full_networks(view, &mut Pools::default()), view.yielding_predecessor(task));
    let bookings = bookings_of_others(view, task);
    let leaves = |other: &Task| !other.in_service() || yielding.as_ref().is_some_and(|old| old.id == other.id);
    let opens = |node: &Arc<Node>| {
        group.class.check(node).is_ok() && fits_without(view, node, &group, &full, &bookings, leaves)
    };
    let opens_at = |id: &NodeId| view.node(id).is_some_and(|node| opens(&node));
    match (data::affinity(view, &Mounters::new(view), &group, task), task.node_id()) {
        (VolumeAffinity::Moving(_), _) => true,
        (VolumeAffinity::Blocked(_), _) => false,
        (_, Some(own)) => opens_at(own),
        (VolumeAffinity::Node(node, _), None) => opens_at(&node),
        (VolumeAffinity::First(first), None) => first.nodes.iter().any(|node| opens_at(node)),
        (VolumeAffinity::Anywhere, None) => view.nodes().any(opens),
    }
}

/// Whether some node has room for a task with the current specification now. `false` if that has data on a node.
pub(crate) fn has_room_for_update(view: &State, service: &Service, slot: u64) -> bool {
    let task = updated_task(service, slot);
    let Some(group) = group_of(view, &task).filter(|group| !group.has_data) else { return false };
    let (bookings, full) = (bookings_of_others(view, &task), full_networks(view, service.id()));
    let full: Vec<&NetworkId> = full.iter().map(|network| network.target()).collect();
    let mut suitable =
        view.nodes().filter(|node| node_state(node) == NodeState::Ready && group.class.check(node).is_ok());
    suitable.any(|node| fits_without(view, node, &group, &full, &bookings, |_| false))
}

/// The room that nodes keep for restarts and moves, except that for this task.
fn bookings_of_others(view: &State, task: &Task) -> Bookings {
    let all = bookings_of_restarts(view, &[]).union(bookings_of_moves(view, &[]));
    all.into_iter().filter(|((_, task_id), _)| **task_id != *task.id()).collect()
}

/// Why no node suits a service, in the words of the scheduler.
pub(crate) fn why_no_node(view: &State, service: &Service) -> String {
    let task = next_task(view, service, 1);
    let why = group_of(view, &task).map(|group| explain::unbound(&NodeTable::of(view), &group, &[]));
    explain::no_suitable_node(&why.unwrap_or_default())
}
