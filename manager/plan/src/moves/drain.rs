//! Says what a drain of a node would do before anything stops: which volumes have to move first, and which tasks no
//! other node can run. A drain with moves leaves the node as it is until all of them are done, so that a failed move
//! can return to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_domain::facts::taint;
use skep_domain::nodes::node_name;
use skep_domain::services::slots::is_live;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::moves::{MAX_MOVES, active};
use skep_domain::volumes::{self, Mounters, VolumeAffinity};
use skep_proto::id::{NodeId, OwnedNodeId, OwnedServiceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{
    Action, DrainForecast, MovePhase, Node, PlannedMove, Service, StrandedTask, Task, Volume, VolumeKind, VolumeMove,
};
use skep_state::State;

use super::request::{
    current_standby, for_group, is_evacuating_volumes, new_record, put, require_usable, running_move, with_storage,
};
use crate::orchestrate::settle::drain_waits_until;
use crate::schedule::Vacancies;
use crate::verdict::slots::shortfall;

/// The most stranded tasks, and services that lack tasks, in one answer.
const MAX_LISTED: usize = 1000;

/// What a drain of `node` would do. `others`: the nodes that are drained at the same time.
pub fn forecast(state: &State, node: &Node, others: &[OwnedNodeId], now: UnixTime) -> DrainForecast {
    let mut forecast = DrainPlan::of(state, node, others, now).forecast;
    let services = state.services().filter(|service| !service.is_hidden());
    forecast.shortfalls =
        services.filter_map(|service| shortfall(state, service, None, service.meta().updated_at(), now)).collect();
    // The client watches those that it has seen on the node, so a cut must not hit them first.
    forecast.shortfalls.sort_by_key(|lacking| !forecast.services.contains(&lacking.service));
    forecast.shortfalls.truncate(MAX_LISTED);
    let arrives = |record: &VolumeMove| record.target_node_id == node.id && record.phase() < MovePhase::Switched;
    let arriving = state.moving_volumes().filter(|volume| volume.moving.as_ref().is_some_and(arrives));
    forecast.arriving = arriving.map(|volume| volume.id.clone()).collect();
    forecast
}

/// The actions that start the moves of a drain with the id `id`. The planner drains the node when they are done.
/// Without moves, there are no actions.
pub fn start_drain(
    state: &State,
    node: &Node,
    others: &[OwnedNodeId],
    start_first: bool,
    id: &str,
    now: UnixTime,
) -> (Vec<Action>, DrainForecast) {
    let DrainPlan { mut forecast, moves, .. } = DrainPlan::of(state, node, others, now);
    // The nodes get a new version. So of two drains that have chosen each other's node, the later one is planned again.
    let nodes: BTreeSet<&String> = moves.iter().flat_map(|(_, record)| [&node.id, &record.target_node_id]).collect();
    let nodes = nodes.into_iter().filter_map(|id| state.node(NodeId::new(id)));
    let mut actions: Vec<Action> = nodes.map(|node| Action::put(Node::clone(&node))).collect();
    for (number, ((volumes, mut record), planned)) in moves.into_iter().zip(&mut forecast.moves).enumerate() {
        if record.id.is_empty() {
            record.id = format!("{id}-{number}");
        }
        (record.drain_id, record.drain_start_first) = (id.to_owned(), start_first);
        planned.id.clone_from(&record.id);
        actions.extend(put(&volumes, &record));
    }
    (actions, forecast)
}

struct DrainPlan<'a> {
    state: &'a State,
    node: &'a Node,
    others: &'a [OwnedNodeId],
    vacancies: Vacancies<'a>,
    forecast: DrainForecast,
    /// The volumes and the record for each move of the forecast.
    moves: Vec<(Vec<Volume>, VolumeMove)>,
    /// The slots that move with their volumes, or are stranded with them.
    decided: BTreeSet<(OwnedServiceId, u64)>,
}

impl<'a> DrainPlan<'a> {
    fn of(state: &'a State, node: &'a Node, others: &'a [OwnedNodeId], now: UnixTime) -> Self {
        let (forecast, moves, decided) = Default::default();
        let mut plan = Self { state, node, others, vacancies: Vacancies::of(state, &[]), forecast, moves, decided };
        let mounters = Mounters::new(state);
        // Volumes first, because their tasks have the least choice.
        for volume in state.volumes_of_node(node.id()).filter(|volume| volume.kind() == VolumeKind::Named) {
            plan.add_volume(&mounters, volume, now);
        }
        let waits_for_node = |task: &&Arc<Task>| {
            let affinity = VolumeAffinity::of_task(state, &mounters, task, &mut Default::default());
            matches!(affinity, VolumeAffinity::Node(id, _) if id == node.id())
        };
        let tasks = state.tasks_of_node(node.id()).chain(state.pending_tasks().filter(waits_for_node));
        let (jobs, tasks): (Vec<_>, Vec<_>) =
            tasks.filter(|task| is_live(task)).partition(|task| drain_waits_until(task, now).is_some());
        plan.forecast.jobs = jobs.iter().take(MAX_LISTED).map(|task| task.name.clone()).collect();
        // By service, because the room for its replicas is counted for one service at a time.
        let by_slot: BTreeMap<_, _> = tasks.into_iter().map(|task| ((task.service_id(), task.slot), task)).collect();
        for task in by_slot.into_values() {
            plan.add_task(task);
        }
        plan.forecast.services.sort();
        plan.forecast.services.dedup();
        plan.forecast.stranded.truncate(MAX_LISTED);
        plan
    }

    fn add_volume(&mut self, mounters: &Mounters<'_>, volume: &Volume, now: UnixTime) {
        let state = self.state;
        let own = VolumeGroup::exactly(state, mounters, std::slice::from_ref(&volume.id));
        let is_open = |(service, slot): &(&Service, u64)| {
            needs_node(state, service, *slot, now) && !self.decided.contains(&(service.id().to_owned(), *slot))
        };
        if !own.slots().iter().any(is_open) {
            return;
        }
        let planned = VolumeGroup::of(state, mounters, volume.clone()).map(|group| (self.move_for(&group, now), group));
        let (result, group) = planned.unwrap_or_else(|error| (Err(first_line(&error)), own));
        let mut tasks = Vec::new();
        for (service, slot) in
            group.slots().into_iter().filter(|(service, slot)| needs_node(state, service, *slot, now))
        {
            if self.decided.insert((service.id().to_owned(), slot)) {
                self.forecast.services.push(service.name().to_owned());
                tasks.push(format!("{}.{slot}", service.name()));
            }
        }
        match result {
            Ok(record) => {
                let (id, target) = (record.id.clone(), node_name(state, &record.target_node_id));
                self.forecast.moves.push(PlannedMove {
                    id,
                    volumes: super::views::names(state, &record),
                    target,
                    tasks,
                });
                let mut volumes = group.volumes;
                volumes.retain(|name, _| record.volumes.contains(name));
                self.moves.push((volumes.into_values().collect(), record));
            }
            Err(Stranded(why)) => {
                let reason = format!("its volume {} can't move: {why}", volume.id);
                self.forecast
                    .stranded
                    .extend(tasks.into_iter().map(|task| StrandedTask { task, reason: reason.clone() }));
            }
        }
    }

    /// The move that takes a group away: the one in progress, or a new one without an id.
    fn move_for(&mut self, group: &VolumeGroup, now: UnixTime) -> Result<VolumeMove, Stranded> {
        let (state, node, others) = (self.state, self.node, self.others);
        let running = group.volumes.keys().next().and_then(|name| running_move(state, name));
        let leaves = |record: &&VolumeMove| record.source_node_id == node.id && record.target_node_id != node.id;
        if let Some(record) = running.map(|running| running.record).filter(leaves) {
            return Ok(record.clone());
        }
        if self.moves.len() >= MAX_MOVES {
            return Err(first_line(&MoveError::TooManyMoves(node.name().to_owned())));
        }
        let record = for_group(state, group, new_record("", node, now)).map_err(|error| first_line(&error))?;
        let mut earlier: Vec<&VolumeMove> = active(state).into_values().map(|running| running.record).collect();
        earlier.extend(self.moves.iter().map(|(_, planned)| planned).filter(|planned| planned.id.is_empty()));
        let has_space = |other: &Node| {
            let arriving = earlier.iter().copied().filter(|record| record.target_node_id == other.id && !record.adopt);
            let bytes = arriving
                .map(|record| moved_bytes(state, record))
                .fold(moved_bytes(state, &record), u64::saturating_add);
            volumes::free_bytes(state, &other.id).is_none_or(|free| bytes <= free)
        };
        // A node without space or with other data under a name would refuse. It is the last choice, and then says why.
        let is_good = |other: &Node| {
            let mut copies = group.volumes.keys().filter_map(|name| volumes::copy_on(state, &other.id, name));
            taint(state, other.id()).is_none() && has_space(other) && copies.all(|copy| copy.size_bytes == Some(0))
        };
        let can_receive = |other: &Node| {
            stays(other, node, others) && !is_evacuating_volumes(state, other) && require_usable(state, other).is_ok()
        };
        let slots = group.slots();
        let standby_id = current_standby(state, group).map(|standby| &standby.node_id);
        let target = self.vacancies.take(&slots, |other| standby_id == Some(&other.id) && can_receive(other));
        let target = target.or_else(|_| self.vacancies.take(&slots, |other| can_receive(other) && is_good(other)));
        match target.or_else(|_| self.vacancies.take(&slots, can_receive)) {
            Ok(target) => Ok(with_storage(state, group, VolumeMove { target_node_id: target.id.clone(), ..record })),
            Err(none) => Err(Stranded(format!("no other node can run service {} ({})", none.service, none.reason))),
        }
    }

    fn add_task(&mut self, task: &Task) {
        let (state, node, others) = (self.state, self.node, self.others);
        let Some(service) = state.service(task.service_id()) else { return };
        // Tasks of global services end with the drain, and containers of users are no tasks.
        let is_replaced = !service.is_global() && !service.is_hidden() && !service.removing;
        if !is_replaced || self.decided.contains(&(service.id().to_owned(), task.slot)) {
            return;
        }
        self.forecast.services.push(service.name().to_owned());
        let has_successor = |other: &Arc<Task>| {
            other.in_service()
                && other.occupies_node()
                && state.node_of(other).is_some_and(|its| stays(&its, node, others))
        };
        if state.tasks_of_slot(service.id(), task.slot).any(has_successor) {
            return;
        }
        let reason = if task.node_id().is_none() || volumes::is_tied(state, task) {
            let data = service.spec().task().container().exclusive_mounts().map(|mount| mount.source.as_str());
            let data = data.collect::<Vec<_>>().join(", ");
            format!("it uses {data} of node {}, which can't move: copy the files yourself", node.name())
        } else {
            match self.vacancies.take(&[(&service, task.slot)], |other| stays(other, node, others)) {
                Ok(_) => return,
                Err(none) => format!("no suitable node ({})", none.reason),
            }
        };
        self.forecast.stranded.push(StrandedTask { task: format!("{}.{}", service.name(), task.slot), reason });
    }
}

/// Why tasks can't leave: one line for users.
struct Stranded(String);

fn first_line(error: &MoveError) -> Stranded {
    Stranded(error.to_string().lines().next().unwrap_or_default().to_owned())
}

/// The size of the volumes of a move, as far as their source has measured them.
fn moved_bytes(state: &State, record: &VolumeMove) -> u64 {
    let size = |name: &String| volumes::copy_on(state, &record.source_node_id, name)?.size_bytes;
    record.volumes.iter().filter_map(size).fold(0, u64::saturating_add)
}

/// Whether another node is not drained.
fn stays(other: &Node, node: &Node, others: &[OwnedNodeId]) -> bool {
    other.id != node.id && others.iter().all(|id| *id != other.id())
}

/// Whether a slot has a task that has to leave, or will get one without a change of its service.
fn needs_node(state: &State, service: &Service, slot: u64, now: UnixTime) -> bool {
    let has_task =
        state.tasks_of_slot(service.id(), slot).any(|task| is_live(task) && drain_waits_until(task, now).is_none());
    let is_replica = matches!(service.spec().mode, Some(Mode::Replicated(replicated)) if slot <= replicated.replicas);
    has_task || is_replica || state.settings(service).schedule.is_some()
}
