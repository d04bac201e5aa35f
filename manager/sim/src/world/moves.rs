//! The part of the machines in moves of volumes. [`skep_lifecycle::moves`] decides each step, as it does for the
//! worker. This module only models the disk and the time.

use std::collections::BTreeMap;
use std::task::{Poll, ready};
use std::time::Duration;

use skep_lifecycle::moves::{Incoming, InstallStep, MoveStep, Pass, Preparation, install_step, next_step, preparation};
use skep_proto::time::UnixTime;
use skep_proto::v1::{MoveFacts, MoveOrder, MovePhase, MoveReport, MovedVolume};

use super::disk::{Disk, Error, VolumeCopy};
use super::{NodeMachine, Repository, TaskProcess, standby};

const PASS_TIME: Duration = Duration::from_secs(1);
/// How often a standby that is to take over looks whether the lease has ended.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A move to this machine.
#[derive(Default)]
pub(super) struct Transfer {
    report: MoveReport,
    pub(super) pass_end: Option<UnixTime>,
}

/// What a step may read besides the disk of the target.
#[derive(Clone, Copy)]
struct Surroundings<'a> {
    /// `None`: it can't be reached.
    source: Option<&'a NodeMachine>,
    processes: &'a [TaskProcess],
    repository: &'a Repository,
    /// The volumes that processes of the target have mounted.
    open_volumes: &'a [String],
    now: UnixTime,
    /// By the clock of the target.
    wall: UnixTime,
    pass_time: Duration,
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
    disk.completed.retain(|_, id| orders.incoming.iter().any(|order| order.id == *id));
    disk.incomplete.retain(|name| !disk.incoming.contains_key(name));
    machine.transfers.retain(|id, _| orders.incoming.iter().any(|order| order.id == *id));
}

/// Lets each target copy and install its volumes.
pub(super) fn advance(
    machines: &mut BTreeMap<String, NodeMachine>,
    processes: &[TaskProcess],
    repository: &Repository,
    now: UnixTime,
) {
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
        let open_volumes = &Vec::from_iter(target.pids().filter_map(|pid| processes[pid].workload.volume.clone()));
        let (wall, pass_time) = (target.clock.wall(now), PASS_TIME + round_trip);
        let around = Surroundings { source, processes, repository, open_volumes, now, wall, pass_time };
        let transfer = target.transfers.entry(order.id.clone()).or_default();
        transfer.report.lost = transfer.report.lost.or(lost);
        if let Poll::Ready(Err(error)) = transfer.advance(&order, &mut target.disk, around) {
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
    fn advance(&mut self, order: &MoveOrder, disk: &mut Disk, around: Surroundings<'_>) -> Poll<Result<(), Error>> {
        let (is_first, now) = (self.report.completed_pass == 0, around.now);
        let pass = match next_step(order, &self.report, !is_first) {
            MoveStep::Wait => return Poll::Pending,
            MoveStep::Install => {
                order.volumes.iter().try_for_each(|volume| install(order, volume, disk, around))?;
                (self.report.installed, self.report.error) = (true, String::new());
                return Poll::Ready(Ok(()));
            }
            MoveStep::Pass(pass) => pass,
        };
        for spec in &order.images {
            ready!(disk.fetch(&spec.image, now))?;
        }
        if now < *self.pass_end.get_or_insert(now + around.pass_time) {
            return Poll::Pending;
        }
        match (pass, around.source) {
            (Pass::AwaitLeaseEnd, _) if self.report.lost.is_some() => {}
            (Pass::AwaitLeaseEnd, _) => {
                self.pass_end = Some(now + LEASE_POLL_INTERVAL);
                return Poll::Pending;
            }
            (Pass::Prepare, _) => order.volumes.iter().try_for_each(|volume| prepare(order, volume, disk, around))?,
            (Pass::ConfirmCopy, _) => confirm_copy(order, disk)?,
            (Pass::PullSnapshot { .. }, Some(source)) => {
                standby::pull(&order.standby_id, source, disk, around.wall, now)?
            }
            (Pass::CopyLive | Pass::CopyLast, Some(source)) => copy(order, source, around.processes, disk)?,
            (_, None) if order.phase() == MovePhase::Copying => return Poll::Pending,
            (_, None) => return Poll::Ready(Err(Error::Connection)),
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
        store_incoming(order, name, volume.clone(), target);
    }
    Ok(())
}

fn store_incoming(order: &MoveOrder, name: &str, mut copy: VolumeCopy, disk: &mut Disk) {
    (copy.subvolume, copy.lease) = (if order.to_subvolume { order.id.clone() } else { String::new() }, None);
    disk.incoming.insert(name.to_owned(), copy);
    if order.adopt || order.phase() == MovePhase::LastCopy {
        disk.completed.insert(name.to_owned(), order.id.clone());
    }
}

fn confirm_copy(order: &MoveOrder, disk: &Disk) -> Result<(), Error> {
    let is_on_disk = |volume| disk.local_copies(volume, &order.id).incoming != Incoming::Incomplete;
    order.volumes.iter().all(is_on_disk).then_some(()).ok_or(Error::Connection)
}

fn prepare(order: &MoveOrder, volume: &MovedVolume, disk: &mut Disk, around: Surroundings<'_>) -> Result<(), Error> {
    let snapshot = match preparation(volume, &disk.local_copies(volume, &order.id)) {
        Preparation::Ready => return Ok(()),
        Preparation::Missing => return Err(Error::NoVolume),
        Preparation::Restore(snapshot) => snapshot,
    };
    disk.require_working()?;
    if disk.is_full {
        return Err(Error::Full);
    }
    let restored = snapshot.and_then(|snapshot| around.repository.find(&snapshot.id));
    store_incoming(order, &volume.name, restored.cloned().unwrap_or_default(), disk);
    Ok(())
}

fn install(order: &MoveOrder, volume: &MovedVolume, disk: &mut Disk, around: Surroundings<'_>) -> Result<(), Error> {
    disk.require_working()?;
    let name = &volume.name;
    loop {
        let copies = disk.local_copies(volume, &order.id);
        let chosen = match install_step(order, volume, &copies) {
            InstallStep::Displace if around.open_volumes.contains(name) => return Err(Error::InUse),
            InstallStep::Displace => {
                disk.displace(name);
                continue;
            }
            InstallStep::TakeIncoming if copies.incoming == Incoming::Installed => return Ok(()),
            InstallStep::Promote | InstallStep::TakeExisting if copies.volume.is_some() => return Ok(()),
            InstallStep::TakeIncoming => disk.incoming.remove(name),
            InstallStep::Promote => standby::take_copy(&order.standby_id, name, disk),
            InstallStep::TakeFormer(former) => disk.volumes.remove(former),
            InstallStep::TakeRetained | InstallStep::TakeExisting => disk.retained.remove(name),
            InstallStep::Fail => None,
        };
        disk.install(name, chosen.ok_or(Error::NoVolume)?, around.now);
        disk.completed.insert(name.clone(), order.id.clone());
        return Ok(());
    }
}

fn names(order: &MoveOrder) -> impl Iterator<Item = &String> {
    order.volumes.iter().map(|volume| &volume.name)
}
