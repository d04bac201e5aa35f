//! Places the tasks that have data on a node. [`skep_domain::volumes`] decides where they may run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use skep_common::Hinted;
use skep_domain::constraint::{Mismatch, spread_value};
use skep_domain::round::draft::Draft;
use skep_domain::volumes::{self, AffinityInput, FirstPlacement, Mounters, VolumeAffinity};
use skep_proto::id::{NetworkId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Task, TaskState, Wait};
use skep_state::State;

use super::group::Group;
use super::{Candidates, explain};

/// How long a task with a new volume waits for nodes that have not reported their volumes. They need milliseconds, and
/// one that never reports must not block the others.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a task may run. `state` has the decisions of this round.
pub(super) fn affinity(state: &State, mounters: &Mounters<'_>, group: &Group<'_>, task: &Task) -> VolumeAffinity {
    traced_affinity(state, mounters, group, task, &mut BTreeSet::new())
}

/// Like [`affinity`], and adds to `inputs` what the result depends on.
pub(super) fn traced_affinity(
    state: &State,
    mounters: &Mounters<'_>,
    group: &Group<'_>,
    task: &Task,
    inputs: &mut BTreeSet<AffinityInput>,
) -> VolumeAffinity {
    if !group.has_data {
        return VolumeAffinity::Anywhere;
    }
    VolumeAffinity::of_task(state, mounters, task, inputs)
}

/// Why a task can run on no node.
pub(super) fn obstacle(affinity: &VolumeAffinity) -> Option<(Wait, String)> {
    match affinity {
        VolumeAffinity::Moving(volume) => Some((Wait::Move, format!("volume {volume} is being moved"))),
        VolumeAffinity::Blocked(Hinted { message, hint }) => Some((Wait::Data, format!("{message}; {hint}"))),
        VolumeAffinity::Anywhere | VolumeAffinity::Node(..) | VolumeAffinity::First(_) => None,
    }
}

/// Whether a task of the group is new, or has waited for a move, and can only run on the node of its data.
pub(super) fn returns_to_data(view: &State, mounters: &Mounters<'_>, group: &Group<'_>) -> bool {
    let is_first_attempt = |task: &Task| matches!(task.wait(), Wait::None | Wait::Move);
    let is_tied = |task: &Task| matches!(affinity(view, mounters, group, task), VolumeAffinity::Node(..));
    group.has_data && group.unbound.iter().any(|task| is_first_attempt(task) && is_tied(task))
}

impl Candidates {
    /// Places the tasks of a group with their data, and stores the nodes of new volumes.
    pub(super) fn place_with_data<'v>(
        &mut self,
        draft: &mut Draft<'_>,
        view: &State,
        mounters: &Mounters<'_>,
        mut group: Group<'v>,
        full: &[&NetworkId],
    ) {
        let global = std::mem::take(&mut group.bound).into_iter().map(|(task, _)| task);
        let tasks: Vec<&'v Arc<Task>> = global.chain(std::mem::take(&mut group.unbound)).collect();
        let (mut bound, mut unbound, mut ties) = (Vec::new(), Vec::new(), BTreeMap::new());
        for &task in &tasks {
            let until = task.meta().created_at() + REPORT_TIMEOUT;
            if draft.now < until && volumes::awaits_reports(&draft.state, task) {
                draft.wake_at(until);
                continue;
            }
            let affinity = affinity(&draft.state, mounters, &group, task);
            match (obstacle(&affinity), task.node_id(), affinity) {
                (Some((wait, why)), ..) => explain::block(draft, task, wait, &why),
                (None, Some(node), _) => bound.push((task, node.to_owned())),
                (None, None, VolumeAffinity::Node(node, name)) => {
                    ties.insert(task.slot, name);
                    bound.push((task, node));
                }
                (None, None, VolumeAffinity::First(first)) => {
                    match self.choose(view, &group, full, &first, draft.now) {
                        // The next slot has to see the load and the data of this one.
                        Some(node) => {
                            self.place_group(draft, view, &Group { bound: vec![(task, node)], ..group.clone() }, full);
                            if let Some(task) = draft.state.task(task.id()).filter(|task| task.occupies_node()) {
                                volumes::record_task(draft, mounters, &task);
                            }
                        }
                        None => explain::block(
                            draft,
                            task,
                            Wait::Node,
                            &explain::among(&self.table, &first.nodes, &group, full),
                        ),
                    }
                }
                (None, None, _) => unbound.push(task),
            }
        }
        (group.bound, group.unbound, group.ties) = (bound, unbound, ties);
        self.place_group(draft, view, &group, full);
        let assigned = tasks.iter().filter_map(|task| draft.state.task(task.id())).filter(|task| task.occupies_node());
        let assigned: Vec<Arc<Task>> = assigned.collect();
        for task in &assigned {
            volumes::record_task(draft, mounters, task);
        }
    }

    /// Chooses the node for a new volume, and prefers one with room for all services that mount it.
    fn choose(
        &self,
        view: &State,
        group: &Group<'_>,
        full: &[&NetworkId],
        first: &FirstPlacement,
        now: UnixTime,
    ) -> Option<OwnedNodeId> {
        let (table, all) = (&self.table, Group { reserved: first.reserved, ..group.clone() });
        let failing = table.failing(view, group.service_id, now);
        // A node that lacks the source of a bind mount would reject the next task, too.
        let rejected = view.failed_tasks(group.service_id).filter(|task| task.observed() == TaskState::Rejected);
        let rejecting: Vec<usize> = rejected.filter_map(|task| table.index_of_task(task)).collect();
        // For each preference: the values of a node up to that one.
        let branches = |at: usize| -> Vec<Vec<&str>> {
            let values: Vec<&str> = first.spread.iter().map(|label| spread_value(table.node(at), label)).collect();
            (1..=values.len()).map(|depth| values[..depth].to_vec()).collect()
        };
        let mut tasks: BTreeMap<Vec<&str>, u32> = BTreeMap::new();
        for at in 0..table.len() {
            for branch in branches(at) {
                *tasks.entry(branch).or_default() += table.rank(at, false).tasks_of_service;
            }
        }
        let suitable = first.nodes.iter().filter_map(|id| table.index_of(id));
        let suitable =
            suitable.filter(|at| !matches!(group.class.check(table.node(*at)), Err(Mismatch::Permission(_))));
        let best = suitable.filter(|at| table.refusal(*at, group, full).is_none()).min_by_key(|at| {
            let is_preferred = first.preferred.as_deref() == Some(table.node(*at).id());
            let has_room = table.refusal(*at, &all, full).is_none();
            let spread: Vec<_> = branches(*at).iter().map(|branch| tasks.get(branch).copied()).collect();
            (failing.contains(at), rejecting.contains(at), !is_preferred, !has_room, spread, table.rank(*at, false))
        });
        best.map(|at| table.node(at).id().to_owned())
    }
}
