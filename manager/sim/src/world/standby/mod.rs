//! The part of the machines in standby copies. Models `worker/src/standby/`, and the fences of containers.

mod copy;
mod lease;

use std::collections::BTreeMap;
use std::time::Duration;

use skep_lifecycle::standby::{LEASE, LeaseChange, RENEWAL_INTERVAL, lease_change};
use skep_proto::time::UnixTime;
use skep_proto::v1::{LostWrites, StandbyFacts, StandbyOrder, StandbyOrders, StandbyReport};

use super::disk::{Disk, VolumeCopy, versions};
use super::machine::Daemon;
use super::{End, NodeMachine, TaskProcess};
use copy::IncomingCopy;
pub(super) use copy::{StoredStandby, pull};
use lease::Renewal;

/// The time that the disk needs to give a superseded volume another name. Only its fence protects it meanwhile.
const RENAME_TIME: Duration = Duration::from_millis(100);

/// What a daemon knows about standby copies.
#[derive(Default)]
pub(super) struct StandbyMemory {
    /// By the id of the copy.
    copies: BTreeMap<String, IncomingCopy>,
    /// By the id of the copy, and the epoch.
    renewals: BTreeMap<(String, i64), Renewal>,
    next_request: Option<UnixTime>,
    rename_end: Option<UnixTime>,
}

impl StandbyMemory {
    pub(super) fn timers(&self) -> impl Iterator<Item = UnixTime> {
        self.arrivals().chain(self.next_request).chain(self.rename_end)
    }

    fn arrivals(&self) -> impl Iterator<Item = UnixTime> {
        let snapshots = self.copies.values().filter_map(IncomingCopy::arrival);
        snapshots.chain(self.renewals.values().filter_map(Renewal::arrival))
    }
}

/// Carries out orders that a manager has confirmed.
pub(super) fn apply_orders(machine: &mut NodeMachine, processes: &[TaskProcess], now: UnixTime) {
    let (orders, disk) = (machine.assignment.standby.clone().unwrap_or_default(), &mut machine.disk);
    for (name, volume) in &mut disk.volumes {
        let order = orders.outgoing.iter().find(|order| order.volumes.contains(name));
        let is_primary = machine.assignment.volumes.iter().any(|claim| claim.name == *name && claim.named);
        volume.lease = match lease_change(volume.lease.map_or(0, |(epoch, _)| epoch), order, is_primary) {
            LeaseChange::Keep => volume.lease,
            LeaseChange::Lift => None,
            LeaseChange::Begin(epoch, time) => Some((epoch, machine.clock.after(time, now))),
        };
    }
    for order in &orders.incoming {
        disk.standbys.entry(order.id.clone()).or_default().is_revoked = order.is_revoked;
        machine.standby.copies.entry(order.id.clone()).and_modify(|copy| copy.ledger.is_revoked = order.is_revoked);
    }
    for (id, ended) in disk.standbys.extract_if(.., |id, _| orders.incoming.iter().all(|order| order.id != *id)) {
        machine.standby.copies.remove(&id);
        disk.retained.extend(ended.volumes);
    }
    displace_superseded(machine, processes, now);
}

fn displace_superseded(machine: &mut NodeMachine, processes: &[TaskProcess], now: UnixTime) {
    let can_be_displaced = |name: &&String| {
        let is_open = machine.pids().any(|pid| processes[pid].workload.volume.as_ref() == Some(name));
        !is_open && !machine.disk.frozen.contains(*name) && machine.disk.is_in_subvolume(name)
    };
    let superseded = machine.assignment.volumes.iter().filter(|claim| claim.superseded).map(|claim| &claim.name);
    let names: Vec<String> = superseded.filter(can_be_displaced).cloned().collect();
    if names.is_empty() {
        machine.standby.rename_end = None;
    } else if now >= *machine.standby.rename_end.get_or_insert(now + RENAME_TIME) {
        names.iter().for_each(|name| machine.disk.displace(name));
    }
}

/// The kernel kills the processes whose lease has ended, and those whose timer was not set again because the machine
/// was paused. It does that when the machine resumes, which makes no difference to them.
pub(super) fn fence(machine: &NodeMachine, processes: &mut [TaskProcess], now: UnixTime) {
    let has_timer_expired = machine.paused_since.is_some_and(|since| now >= machine.clock.after(LEASE, since));
    let is_fenced =
        |name: &String| machine.disk.lacks_lease(name, now) || has_timer_expired && machine.disk.is_in_subvolume(name);
    for pid in machine.pids() {
        let process = &mut processes[pid];
        if process.workload.volume.as_ref().is_some_and(is_fenced) {
            process.end.get_or_insert((now, End::Killed));
        }
    }
}

/// Lets each daemon ask for its leases and snapshots, and delivers these calls.
pub(super) fn advance(machines: &mut BTreeMap<String, NodeMachine>, now: UnixTime) {
    let is_due = |machine: &NodeMachine| {
        let has_orders = machine.assignment.standby.is_some();
        has_orders && machine.daemon == Daemon::Running && machine.standby.next_request <= Some(now)
    };
    let has_work = |machine: &&NodeMachine| is_due(machine) || machine.standby.arrivals().any(|arrival| arrival <= now);
    for name in Vec::from_iter(machines.values().filter(has_work).map(|machine| machine.name.clone())) {
        let Some(mut machine) = machines.remove(&name) else { continue };
        let orders = machine.assignment.standby.clone().unwrap_or_default();
        machine.standby.renewals.retain(|key, _| orders.outgoing.iter().any(|order| lease::key(order) == *key));
        deliver(&mut machine, &orders, machines, now);
        if is_due(&machine) {
            ask(&mut machine, &orders, machines, now);
            deliver(&mut machine, &orders, machines, now);
            let steady = machine.clock.steady(now);
            machine.standby.renewals.values_mut().for_each(|renewal| renewal.check_timeouts(steady));
        }
        machines.insert(name, machine);
    }
}

fn ask(machine: &mut NodeMachine, orders: &StandbyOrders, peers: &BTreeMap<String, NodeMachine>, now: UnixTime) {
    machine.standby.next_request = Some(machine.clock.after(RENEWAL_INTERVAL, now));
    for order in &orders.outgoing {
        lease::ask(machine, order, peers.get(&order.peer_node_id), now);
    }
    for order in &orders.incoming {
        copy::ask(machine, order, peers.get(&order.peer_node_id), now);
    }
}

fn deliver(
    machine: &mut NodeMachine,
    orders: &StandbyOrders,
    peers: &mut BTreeMap<String, NodeMachine>,
    now: UnixTime,
) {
    for order in &orders.outgoing {
        lease::deliver(machine, order, peers.get_mut(&order.peer_node_id), now);
    }
    for order in &orders.incoming {
        copy::deliver(machine, order, peers.get(&order.peer_node_id), now);
    }
}

fn incoming_order<'a>(machine: &'a NodeMachine, id: &str) -> Option<&'a StandbyOrder> {
    machine.assignment.standby.as_ref()?.incoming.iter().find(|order| order.id == id)
}

/// `None`: the copy may not take over yet.
pub(super) fn lost_writes(machine: &NodeMachine, id: &str, now: UnixTime) -> Option<LostWrites> {
    machine.standby.copies.get(id)?.ledger.lost_writes(incoming_order(machine, id)?, machine.clock.moment(now))
}

/// Removes a volume from a standby copy, to make it the primary.
pub(super) fn take_copy(id: &str, name: &str, disk: &mut Disk) -> Option<VolumeCopy> {
    disk.standbys.get_mut(id)?.volumes.remove(name)
}

pub(super) fn facts(machine: &NodeMachine, now: UnixTime) -> Option<StandbyFacts> {
    if machine.disk.lacks_btrfs {
        return Some(StandbyFacts { unsupported: "has no btrfs".into(), ..StandbyFacts::default() });
    }
    let report = |order: &StandbyOrder| {
        let copy = machine.standby.copies.get(&order.id)?;
        let missing_image = order.images.iter().find_map(|spec| machine.disk.missing_image(&spec.image, now));
        let mut ledger = copy.ledger.clone();
        ledger.versions =
            machine.disk.standbys.get(&order.id).map(|stored| versions(&stored.volumes)).unwrap_or_default();
        Some(StandbyReport { missing_image, ..ledger.report(order, &copy.error, machine.clock.moment(now)) })
    };
    let unanswered = machine.standby.renewals.iter().filter(|(_, renewal)| renewal.complains);
    Some(StandbyFacts {
        copies: machine.assignment.standby.as_ref()?.incoming.iter().filter_map(report).collect(),
        unanswered_epochs: unanswered.map(|((_, epoch), _)| *epoch).collect(),
        unsupported: String::new(),
    })
}
