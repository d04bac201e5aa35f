//! Tells where tasks could run if they left their node. Moves of volumes and drains ask this before anything stops.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_domain::allocate::{networks_of, shortage};
use skep_domain::volumes::{Mounters, VolumeAffinity};
use skep_proto::id::{NetworkId, NodeId, OwnedNodeId, ServiceId, VolumeId};
use skep_proto::v1::{NetworkAttachmentConfig, Node, PortConfig, Resources, Service, Task, Wait};
use skep_state::State;

use super::arrivals::{Arrival, arrivals};
use super::group::{Group, group_of, next_task, next_task_after_move};
use super::table::{Booking, Bookings, NodeTable, fits_without};
use super::{data, explain};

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
    /// The room that moves and restarts keep counts as taken, unless it is for one of the slots `own`.
    pub(crate) fn of(view: &'v State, own: &[(&Service, u64)]) -> Self {
        Self { view, table: booked_table(view, own) }
    }

    /// Like [`Self::of`], if the standbys had to take over all volumes of the node `lost`.
    pub(crate) fn after_loss(view: &'v State, own: &[(&Service, u64)], lost: &NodeId) -> Self {
        Self { view, table: table_with(view, arrivals(view, Some(lost)), own) }
    }

    /// Chooses the allowed node with the fewest tasks, and reserves capacity there for the next tasks of these slots.
    /// Nodes that satisfy the current placement are tried first, because a blocked rollout can continue there.
    pub(crate) fn take(
        &mut self,
        slots: &[(&Service, u64)],
        is_allowed: impl Fn(&Node) -> bool,
    ) -> Result<Arc<Node>, NoVacancy> {
        self.take_for(slots, next_task_after_move, &is_allowed)
            .or_else(|none| self.take_for(slots, next_task, &is_allowed).map_err(|_| none))
    }

    fn take_for(
        &mut self,
        slots: &[(&Service, u64)],
        next: fn(&State, &Service, u64) -> Task,
        is_allowed: &dyn Fn(&Node) -> bool,
    ) -> Result<Arc<Node>, NoVacancy> {
        let view = self.view;
        let tasks: Vec<Task> = slots.iter().map(|(service, slot)| next(view, service, *slot)).collect();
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
        // Of several tasks that want one port, only one runs now, too.
        let mut ports = BTreeSet::new();
        groups.retain(|group| group.host_ports.iter().filter_map(PortConfig::published).all(|port| ports.insert(port)));
        groups.iter().for_each(|group| self.table.occupy(at, group));
        Ok(Arc::clone(self.table.node(at)))
    }
}

/// The nodes as the scheduler sees them, without the bookings of some slots.
pub(super) fn booked_table(view: &State, except: &[(&Service, u64)]) -> NodeTable {
    table_with(view, arrivals(view, None), except)
}

fn table_with(view: &State, arrivals: Vec<Arrival<'_>>, except: &[(&Service, u64)]) -> NodeTable {
    let mut table = NodeTable::of(view);
    let mut bookings = bookings_of_arrivals(view, arrivals, except);
    bookings.extend(bookings_of_restarts(view, except));
    table.set_bookings(view, &bookings);
    table
}

/// The room that the targets of moves and failovers keep free, except for some slots.
pub(super) fn bookings_of_moves(view: &State, except: &[(&Service, u64)]) -> Bookings {
    bookings_of_arrivals(view, arrivals(view, None), except)
}

/// A task that does not fit beside the target's own tasks keeps nothing, because it would keep them from restarting.
/// Those between two runs count too.
fn bookings_of_arrivals(view: &State, mut arrivals: Vec<Arrival<'_>>, except: &[(&Service, u64)]) -> Bookings {
    let mut bookings = Bookings::new();
    if arrivals.is_empty() {
        return bookings;
    }
    // A task that has stopped for a conversion is one of the target's own.
    arrivals.sort_by_key(|(task, target)| task.node_id() != Some(target));
    let mut taken = bookings_of_restarts(view, &[]);
    for (task, target) in arrivals {
        let (Some(group), Some(node)) = (group_of(view, &task), view.node(target)) else { continue };
        let Some(booking) = Booking::of(&group) else { continue };
        let key = (target.to_owned(), task.id().to_owned());
        if taken.contains_key(&key) || fits_without(view, &node, &group, &[], &taken, Task::is_prepared) {
            taken.insert(key.clone(), booking.clone());
            bookings.extend((!is_in_slots(&task, except)).then_some((key, booking)));
        }
    }
    bookings
}

/// The room that tasks keep from the end of their predecessors until they are assigned or blocked, and while they wait
/// for a move, except for some slots.
pub(super) fn bookings_of_restarts(view: &State, except: &[(&Service, u64)]) -> Bookings {
    let (mounters, mut bookings) = (Mounters::new(view), Bookings::new());
    let keeps_room = |task: &Task| match task.is_blocked() {
        true => task.wait() == Wait::Move,
        false => task.not_before_ns != 0 || task.replaces.is_some(),
    };
    for task in view.pending_tasks().filter(|task| keeps_room(task) && !task.is_prepared()) {
        if !is_in_slots(task, except)
            && let Some(group) = group_of(view, task)
            && let Some(booking) = Booking::of(&group)
        {
            for node_id in nodes_to_book(view, task, data::affinity(view, &mounters, &group, task)) {
                bookings.insert((node_id, task.id().to_owned()), booking.clone());
            }
        }
    }
    bookings
}

fn is_in_slots(task: &Task, slots: &[(&Service, u64)]) -> bool {
    slots.iter().any(|(service, slot)| service.id == task.service_id && *slot == task.slot)
}

/// The networks of a service that have no address for a further node.
pub(super) fn full_networks(view: &State, service_id: &ServiceId) -> Vec<NetworkAttachmentConfig> {
    let networks = view.service(service_id).map(|service| networks_of(view, &service, service.spec().task()));
    networks.into_iter().flatten().filter(|network| shortage(view, network.target(), 1).is_some()).collect()
}

/// What the next task of a slot needs. A slot without a task, such as that of a job that has ended, needs no room now.
fn group_for<'a>(view: &State, next: &'a Task) -> Option<Group<'a>> {
    let group = group_of(view, next)?;
    let has_task = view.tasks_of_slot(next.service_id(), next.slot).any(|task| !task.observed().is_terminal());
    Some(if has_task { group } else { Group { reserved: Resources::default(), host_ports: &[], ..group } })
}

/// A task keeps its capacity where it has run, or else a waiting task of another stack could take it for good. A move
/// may fail, so it needs both nodes.
pub(super) fn nodes_to_book(view: &State, task: &Task, affinity: VolumeAffinity) -> Vec<OwnedNodeId> {
    match affinity {
        VolumeAffinity::Node(node_id, _) => vec![node_id],
        VolumeAffinity::Moving(name) => {
            let record = view.volume(VolumeId::new(&name)).and_then(|volume| volume.moving.clone());
            record.into_iter().flat_map(|record| [record.source_node_id.into(), record.target_node_id.into()]).collect()
        }
        VolumeAffinity::Anywhere => {
            let earlier: Vec<_> = match task.node_id() {
                Some(node) => view.tasks_of_node(node).filter(|other| other.service_id == task.service_id).collect(),
                None => view.tasks_of_slot(task.service_id(), task.slot).collect(),
            };
            let last = earlier
                .into_iter()
                .filter(|other| other.id != task.id && !other.withdrawn)
                .max_by_key(|other| other.meta().created_ns);
            // Another specification may need more than the node has.
            let node = last.filter(|other| other.spec_version == task.spec_version).and_then(|other| other.node_id());
            node.map(ToOwned::to_owned).into_iter().collect()
        }
        VolumeAffinity::First(_) | VolumeAffinity::Blocked(_) => Vec::new(),
    }
}
