//! Tells where tasks could run if they left their node. Moves of volumes and drains ask this before anything stops.

use std::sync::Arc;

use skep_proto::id::{NetworkId, ServiceId};
use skep_proto::v1::{NetworkAttachmentConfig, Node, Resources, Service, Task};
use skep_state::State;

use super::explain;
use super::group::{Group, group_of, next_task};
use super::table::{Booking, Bookings, NodeTable, fits_without};
use crate::allocate::{networks_of, shortage};
use crate::moves;

/// The room that nodes have left, after the tasks that were given a node so far.
pub(crate) struct Vacancies<'v> {
    view: &'v State,
    table: NodeTable,
}

/// Why tasks that belong together have no node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoVacancy {
    /// The name of the first service that fits nowhere.
    pub(crate) service: String,
    /// In the words of the scheduler.
    pub(crate) reason: String,
}

impl<'v> Vacancies<'v> {
    /// The room that moves keep counts as taken, unless it is for one of the slots `own`.
    pub(crate) fn of(view: &'v State, own: &[(&Service, u64)]) -> Self {
        let mut table = NodeTable::of(view);
        table.set_bookings(view, &bookings_of_moves(view, own));
        Self { view, table }
    }

    /// Takes room for the next tasks of these slots on one node: the allowed one with the fewest tasks.
    pub(crate) fn take(
        &mut self,
        slots: &[(&Service, u64)],
        is_allowed: impl Fn(&Node) -> bool,
    ) -> Result<Arc<Node>, NoVacancy> {
        let view = self.view;
        let tasks: Vec<Task> = slots.iter().map(|(service, slot)| next_task(service, *slot)).collect();
        let mut groups: Vec<Group<'_>> = tasks.iter().filter_map(|task| group_for(view, task)).collect();
        let mut total = Resources::default();
        for group in &groups {
            total.nano_cpus = total.nano_cpus.saturating_add(group.reserved.nano_cpus);
            total.memory_bytes = total.memory_bytes.saturating_add(group.reserved.memory_bytes);
        }
        let mut nodes: Vec<usize> = (0..self.table.len()).filter(|at| is_allowed(self.table.node(*at))).collect();
        for group in &mut groups {
            self.table.select_service(view, group.service_id);
            let (table, own) = (&self.table, std::mem::replace(&mut group.reserved, total));
            let full = full_networks(view, group.service_id);
            let full: Vec<&NetworkId> = full.iter().map(|network| network.target()).collect();
            let fits =
                |at: &usize| group.class.check(table.node(*at)).is_ok() && table.refusal(*at, group, &full).is_none();
            if !nodes.is_empty() && !nodes.iter().any(fits) {
                let service = view.service(group.service_id).map(|service| service.name().to_owned());
                let reason = explain::on_nodes(table, nodes.iter().copied(), group, &full);
                return Err(NoVacancy { service: service.unwrap_or_default(), reason });
            }
            nodes.retain(fits);
            group.reserved = own;
        }
        let Some(at) = nodes.into_iter().min_by_key(|at| self.table.load(*at)) else {
            let service = slots.first().map(|(service, _)| service.name().to_owned()).unwrap_or_default();
            return Err(NoVacancy { service, reason: "there is no other node".to_owned() });
        };
        groups.iter().for_each(|group| self.table.occupy(at, group));
        Ok(Arc::clone(self.table.node(at)))
    }
}

/// The room that the targets of moves keep free, except for some slots. A task that does not fit keeps nothing, because
/// it would keep the target's own tasks from restarting.
pub(super) fn bookings_of_moves(view: &State, except: &[(&Service, u64)]) -> Bookings {
    let mut bookings = Bookings::new();
    for (task, target) in moves::arrivals(view) {
        if !except.iter().any(|(service, slot)| service.id == task.service_id && *slot == task.slot)
            && let Some(group) = group_of(view, &task)
            && let Some(booking) = Booking::of(&group)
            && view.node(target).is_some_and(|node| fits_without(view, &node, &group, &[], Task::is_held))
        {
            bookings.insert((target.to_owned(), task.id().to_owned()), booking);
        }
    }
    bookings
}

/// The networks of a service that have no address for a further node.
fn full_networks(view: &State, service_id: &ServiceId) -> Vec<NetworkAttachmentConfig> {
    let networks = view.service(service_id).map(|service| networks_of(view, &service, service.spec().task()));
    networks.into_iter().flatten().filter(|network| shortage(view, network.target(), 1).is_some()).collect()
}

/// What the next task of a slot needs. A slot without a task, such as that of a job that has ended, needs no room now.
fn group_for<'a>(view: &State, next: &'a Task) -> Option<Group<'a>> {
    let group = group_of(view, next)?;
    let has_task = view.tasks_of_slot(next.service_id(), next.slot).any(|task| !task.observed().is_terminal());
    Some(if has_task { group } else { Group { reserved: Resources::default(), host_ports: &[], ..group } })
}
