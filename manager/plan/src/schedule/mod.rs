//! Assigns pending tasks to nodes.
//!
//! Tasks with the same specification are placed together, as a group. Constraints and platforms form a *class*, for
//! which the suitable nodes are computed once. The scheduler prefers nodes without faults on which the service does not
//! fail repeatedly, then those with the fewest tasks of the service, then those with the fewest tasks, then the
//! smallest id.

mod arrivals;
mod assign;
mod candidates;
mod column;
mod data;
mod explain;
mod forecast;
mod group;
mod parked;
mod place;
mod rebalance;
mod spread;
mod table;
mod vacancies;
mod waiting;

use skep_domain::allocate::Pools;
use skep_domain::round::dirty::since;
use skep_domain::round::draft::Draft;
use skep_domain::volumes::Mounters;
use skep_proto::id::ServiceId;
use skep_proto::time::UnixTime;
use skep_state::{Baseline, State};

use candidates::Candidates;
pub(crate) use forecast::{MAX_FORECASTS, has_room_for_update, is_schedulable_soon, runs_soon, why_no_node};
use group::{Precedence, groups};
use parked::{ParkedTasks, Trigger};
pub(crate) use rebalance::{relocations, relocations_of_all};
pub(crate) use vacancies::{NoVacancy, Vacancies};
use waiting::Triage;

/// What the scheduler keeps from round to round.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    last: Option<Baseline>,
    parked: ParkedTasks,
    nodes: Candidates,
}

impl Scheduler {
    /// Assigns all pending tasks for which a node is available.
    pub(crate) fn run(&mut self, draft: &mut Draft<'_>, pools: &mut Pools) {
        if draft.state.pending_tasks().next().is_none() {
            (self.last, self.parked) = Default::default();
            return;
        }
        if draft.postpones_placement {
            return;
        }
        if self.wake(&draft.state, draft.now, pools) {
            place_due(draft, &mut self.parked, &mut self.nodes, pools);
        }
        self.parked.next_time(draft.now).into_iter().for_each(|at| draft.wake_at(at));
    }

    /// Frees the tasks of a service. The next round reads those that are pending then.
    pub(crate) fn forget_tasks_of(&mut self, id: &ServiceId) {
        if let Some(last) = &mut self.last {
            last.forget_tasks_of(id);
            self.parked.wake_service(id);
        }
    }

    /// Wakes the tasks that the changes since the last round concern. Returns whether this round may have something to
    /// do.
    fn wake(&mut self, view: &State, now: UnixTime, pools: &mut Pools) -> bool {
        let Some(difference) = since(&mut self.last, view) else {
            self.parked = ParkedTasks::with_due(view.services_with_pending_tasks());
            return true;
        };
        self.parked.wake_range(view, Trigger::NextRound..=Trigger::Time(now));
        if !difference.affects_placement() {
            return !self.parked.due_tasks(view).is_empty();
        }
        self.parked.wake_changed(view, &difference);
        for id in difference.address_pools() {
            let trigger = Trigger::FullNetwork(id.to_owned());
            if self.parked.awaits(&trigger) && !pools.has_free(view, id) {
                self.parked.wake(view, &trigger);
            }
        }
        true
    }
}

/// The tasks that it places or refuses stay due, because the managers' log may refuse these decisions.
fn place_due(draft: &mut Draft<'_>, parked: &mut ParkedTasks, nodes: &mut Candidates, pools: &mut Pools) {
    let view = &draft.state.clone();
    let mounters = &Mounters::new(view);
    Triage { view, mounters, parked, nodes, pools }.run(draft);
    let mut groups = groups(view, parked.due_tasks(view));
    groups.sort_by_cached_key(|group| {
        let precedence = group.tasks().map(|task| Precedence::of(task)).min();
        // After a move, the task that it has stopped gets the room, and not one that has waited there all along.
        let has_served = group.tasks().any(|task| task.replaces().worked);
        (precedence, !data::returns_to_data(view, mounters, group), !has_served)
    });
    for group in groups {
        let full = group.full_networks(view, pools);
        nodes.table.select_service(&draft.state, group.service_id);
        let first = group.tasks().next();
        let yielding = first.and_then(|task| nodes.table.yielding_room(view, task, &group, &full));
        yielding.iter().for_each(|old| nodes.table.vacate(view, old));
        match group.has_data {
            true => nodes.place_with_data(draft, view, mounters, group, &full),
            false => nodes.place_group(draft, view, &group, &full),
        }
        if let Some(old) = yielding {
            nodes.table.restore(view, &old, first.and_then(|task| draft.state.task(task.id())).as_deref());
        }
    }
}
