//! The part of the machines in moves of volumes. Models `worker/src/moves/`.

use std::collections::BTreeMap;
use std::task::{Poll, ready};
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{MoveFacts, MoveOrder, MovePhase, MoveReport};

use super::disk::{Disk, Error};
use super::{NodeMachine, TaskProcess, standby};

const PASS_TIME: Duration = Duration::from_secs(1);
/// How often a standby that is to take over looks whether the lease has ended.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A move to this machine.
#[derive(Default)]
pub(super) struct Transfer {
    report: MoveReport,
    pub(super) pass_end: Option<UnixTime>,
}

#[derive(Clone, Copy)]
struct PassTimes {
    now: UnixTime,
    /// By the clock of the target.
    wall: UnixTime,
    length: Duration,
}

/// Carries out the orders that need only the machine's own disk.
pub(super) fn apply_orders(machine: &mut NodeMachine) {
    let (orders, disk) = (machine.assignment.moves.clone().unwrap_or_default(), &mut machine.disk);
    let leaving = orders.outgoing.iter().filter(|order| order.phase() == MovePhase::LastCopy).flat_map(names);
    disk.frozen.extend(leaving.filter(|name| disk.volumes.contains_key(*name)).cloned());
    disk.frozen.retain(|name| !orders.thaw.contains(name));
    for name in &orders.retire {
        if disk.frozen.remove(name) {
            disk.retained.extend(disk.volumes.remove_entry(name));
        }
    }
    disk.incomplete.extend(disk.incoming.keys().cloned());
    disk.incoming.retain(|name, _| orders.incoming.iter().flat_map(names).any(|ordered| ordered == name));
    disk.incomplete.retain(|name| !disk.incoming.contains_key(name));
    machine.transfers.retain(|id, _| orders.incoming.iter().any(|order| order.id == *id));
}

/// Lets each target copy and install its volumes.
pub(super) fn advance(machines: &mut BTreeMap<String, NodeMachine>, processes: &[TaskProcess], now: UnixTime) {
    let mut orders = Vec::new();
    for target in machines.values().filter(|machine| machine.is_connected()) {
        let incoming = target.assignment.moves.iter().flat_map(|moves| &moves.incoming);
        orders.extend(incoming.map(|order| (target.name.clone(), order.clone())));
    }
    for (name, order) in orders {
        let Some(mut target) = machines.remove(&name) else { continue };
        let source = machines.get(&order.peer_node_id).filter(|source| source.is_connected());
        let lost = standby::lost_writes(&target, &order.standby_id, now);
        // The source of a conversion.
        let mut twin = NodeMachine::new(name.clone());
        twin.disk = target.disk.clone();
        let source = if order.peer_node_id == name { Some(&twin) } else { source };
        let round_trip = 2 * source.map_or(Duration::ZERO, |source| source.peer_latency + target.peer_latency);
        let times = PassTimes { now, wall: target.clock.wall(now), length: PASS_TIME + round_trip };
        let transfer = target.transfers.entry(order.id.clone()).or_default();
        transfer.report.lost = transfer.report.lost.or(lost);
        if let Poll::Ready(Err(error)) = transfer.advance(&order, &mut target.disk, source, processes, times) {
            transfer.report.error = error.to_string();
        }
        machines.insert(name, target);
    }
}

pub(super) fn facts(machine: &NodeMachine) -> Option<MoveFacts> {
    let reports =
        machine.transfers.iter().map(|(id, transfer)| MoveReport { id: id.clone(), ..transfer.report.clone() });
    let facts = MoveFacts { reports: reports.collect(), frozen_volumes: machine.disk.frozen.iter().cloned().collect() };
    (facts != MoveFacts::default()).then_some(facts)
}

impl Transfer {
    fn advance(
        &mut self,
        order: &MoveOrder,
        disk: &mut Disk,
        source: Option<&NodeMachine>,
        processes: &[TaskProcess],
        PassTimes { now, wall, length }: PassTimes,
    ) -> Poll<Result<(), Error>> {
        if order.phase() == MovePhase::Switched && !self.report.installed {
            install(order, disk)?;
            (self.report.installed, self.report.error) = (true, String::new());
        }
        if self.report.installed || order.pass <= self.report.completed_pass || !self.report.error.is_empty() {
            return Poll::Pending;
        }
        for spec in &order.images {
            ready!(disk.fetch(&spec.image, now))?;
        }
        if now < *self.pass_end.get_or_insert(now + length) {
            return Poll::Pending;
        }
        let is_first = self.report.completed_pass == 0;
        match (order.phase(), source) {
            _ if order.adopt && self.report.lost.is_some() => {}
            _ if order.adopt && !order.standby_id.is_empty() => {
                self.pass_end = Some(now + LEASE_POLL_INTERVAL);
                return Poll::Pending;
            }
            _ if order.adopt => require_copies(order, disk)?,
            (MovePhase::Copying, None) => return Poll::Pending,
            (_, Some(source)) if !order.standby_id.is_empty() => {
                standby::pull(&order.standby_id, source, disk, wall, now)?
            }
            (phase, Some(source)) if phase == MovePhase::Copying || !is_first => copy(order, source, processes, disk)?,
            _ => return Poll::Ready(Err(Error::Connection)),
        }
        (self.report.completed_pass, self.report.was_full, self.pass_end) = (order.pass, is_first, None);
        Poll::Ready(Ok(()))
    }
}

fn copy(order: &MoveOrder, source: &NodeMachine, processes: &[TaskProcess], target: &mut Disk) -> Result<(), Error> {
    source.disk.require_working().and(target.require_working())?;
    for name in names(order) {
        let volume = source.disk.volumes.get(name).ok_or(Error::NoVolume)?;
        let is_open = source.pids().any(|pid| processes[pid].workload.volume.as_ref() == Some(name));
        if is_open && order.phase() == MovePhase::LastCopy {
            return Err(Error::InUse);
        }
        let is_conversion = source.disk.serial_number == target.serial_number;
        if !is_conversion && target.volumes.get(name).is_some_and(|own| !own.content.is_empty()) {
            return Err(Error::NameTaken);
        }
        if target.is_full {
            return Err(Error::Full);
        }
        target.volumes.retain(|other, _| is_conversion || other != name);
        let mut copy = volume.clone();
        (copy.subvolume, copy.lease) = (if order.to_subvolume { order.id.clone() } else { String::new() }, None);
        target.incoming.insert(name.clone(), copy);
    }
    Ok(())
}

fn require_copies(order: &MoveOrder, disk: &Disk) -> Result<(), Error> {
    let has_all = names(order).all(|name| disk.volumes.contains_key(name) || disk.retained.contains_key(name));
    has_all.then_some(()).ok_or(Error::NoVolume)
}

fn install(order: &MoveOrder, disk: &mut Disk) -> Result<(), Error> {
    disk.require_working()?;
    for name in names(order) {
        if !order.standby_id.is_empty() {
            standby::promote(&order.standby_id, name, disk)?;
        } else if !disk.volumes.contains_key(name) || disk.frozen.contains(name) && disk.incoming.contains_key(name) {
            let copies = if order.adopt { &mut disk.retained } else { &mut disk.incoming };
            let mut volume = copies.remove(name).ok_or(Error::NoVolume)?;
            (volume.data_version, volume.lease) = (None, None);
            disk.volumes.insert(name.clone(), volume);
            disk.retained.remove(name);
        }
    }
    Ok(())
}

fn names(order: &MoveOrder) -> impl Iterator<Item = &String> {
    order.volumes.iter().map(|volume| &volume.name)
}
