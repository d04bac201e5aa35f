//! The part of the machines in standby copies. Models `worker/src/standby/`, and the fences of containers.

use std::collections::BTreeMap;

use skep_lifecycle::standby::{
    GRANT_TIMEOUT, LEASE, LeaseChange, Moment, RENEWAL_INTERVAL, StandbyLedger, lease_change,
};
use skep_lifecycle::volume::admits;
use skep_proto::time::UnixTime;
use skep_proto::v1::{LostWrites, StandbyFacts, StandbyOrder};

use super::disk::{Disk, Error, VolumeCopy};
use super::{End, NodeMachine, TaskProcess};

/// A standby copy on the disk.
#[derive(Debug, Clone, Default)]
pub(super) struct StoredStandby {
    volumes: BTreeMap<String, VolumeCopy>,
    content: Option<UnixTime>,
    is_revoked: bool,
}

/// What a daemon knows about standby copies.
#[derive(Default)]
pub(super) struct StandbyMemory {
    /// By the id of the copy, each with the error of its last pass.
    ledgers: BTreeMap<String, (StandbyLedger, String)>,
    /// By epoch: when it began or was last granted, and whether the daemon has complained.
    grants: BTreeMap<i64, (UnixTime, bool)>,
    pub(super) next_request: Option<UnixTime>,
}

/// Carries out orders that a manager has confirmed.
pub(super) fn apply_orders(machine: &mut NodeMachine, processes: &[TaskProcess], now: UnixTime) {
    let open: Vec<_> = machine.pids().filter_map(|pid| processes[pid].workload.volume.clone()).collect();
    let (orders, disk) = (machine.assignment.standby.clone().unwrap_or_default(), &mut machine.disk);
    let claims = &machine.assignment.volumes;
    for (name, volume) in &mut disk.volumes {
        let order = orders.outgoing.iter().find(|order| order.volumes.contains(name));
        let is_primary = claims.iter().any(|claim| claim.name == *name && claim.named);
        volume.lease = match lease_change(volume.lease.map_or(0, |(epoch, _)| epoch), order, is_primary) {
            LeaseChange::Keep => volume.lease,
            LeaseChange::Lift => None,
            LeaseChange::Begin(epoch, time) => Some((epoch, now + time)),
        };
    }
    for order in &orders.incoming {
        disk.standbys.entry(order.id.clone()).or_default().is_revoked = order.is_revoked;
        machine.standby.ledgers.entry(order.id.clone()).and_modify(|ledger| ledger.0.is_revoked = order.is_revoked);
    }
    for (id, ended) in disk.standbys.extract_if(.., |id, _| orders.incoming.iter().all(|order| order.id != *id)) {
        machine.standby.ledgers.remove(&id);
        disk.retained.extend(ended.volumes);
    }
    for name in claims.iter().filter(|claim| claim.superseded).map(|claim| &claim.name) {
        let is_free = !disk.frozen.contains(name) && !open.contains(name);
        if is_free && disk.volumes.get(name).is_some_and(|volume| !volume.subvolume.is_empty()) {
            displace(disk, name);
        }
    }
}

fn displace(disk: &mut Disk, name: &str) {
    if let Some(mut former) = disk.volumes.remove(name) {
        (former.data_version, former.lease) = (None, None);
        disk.volumes.insert(format!("{name}-former"), former);
    }
}

/// The kernel kills the processes whose lease has ended.
pub(super) fn fence(machine: &NodeMachine, processes: &mut [TaskProcess], now: UnixTime) {
    for pid in machine.pids() {
        let process = &mut processes[pid];
        if process.workload.volume.as_ref().is_some_and(|name| machine.disk.lacks_lease(name, now)) {
            process.end.get_or_insert((now, End::Killed));
        }
    }
}

/// Lets each daemon ask for its leases and snapshots.
pub(super) fn advance(machines: &mut BTreeMap<String, NodeMachine>, now: UnixTime) {
    let is_due = |machine: &&NodeMachine| {
        machine.assignment.standby.is_some() && !machine.is_daemon_stopped && machine.standby.next_request <= Some(now)
    };
    for name in Vec::from_iter(machines.values().filter(is_due).map(|machine| machine.name.clone())) {
        let Some(mut machine) = machines.remove(&name) else { continue };
        let (orders, has_peers) = (machine.assignment.standby.clone().unwrap_or_default(), machine.reaches_peers());
        machine.standby.next_request = Some(now + RENEWAL_INTERVAL);
        machine.standby.grants.retain(|epoch, _| orders.outgoing.iter().any(|order| order.epoch == *epoch));
        for order in &orders.outgoing {
            let peer = machines.get_mut(&order.peer_node_id).filter(|peer| has_peers && peer.reaches_peers());
            renew(&mut machine, order, peer, now);
        }
        for order in &orders.incoming {
            let peer = machines.get(&order.peer_node_id).filter(|peer| has_peers && peer.reaches_peers());
            order.images.iter().for_each(|spec| _ = machine.disk.fetch(&spec.image, now));
            let result = peer.ok_or(Error::Connection).and_then(|peer| pull(&order.id, peer, &mut machine.disk, now));
            let stored = machine.disk.standbys.entry(order.id.clone()).or_default();
            let loaded = (StandbyLedger::new(stored.is_revoked, stored.content, moment(now)), String::new());
            let (ledger, error) = machine.standby.ledgers.entry(order.id.clone()).or_insert(loaded);
            match result {
                Ok(()) => ledger.complete_pass(moment(now)),
                Err(failure) => *error = failure.to_string(),
            }
        }
        machines.insert(name, machine);
    }
}

fn renew(primary: &mut NodeMachine, order: &StandbyOrder, standby: Option<&mut NodeMachine>, now: UnixTime) {
    let volumes = primary.disk.volumes.iter_mut().filter(|(name, _)| order.volumes.contains(name));
    let leases: Vec<_> =
        volumes.filter_map(|(_, volume)| volume.lease.as_mut()).filter(|lease| lease.0 == order.epoch).collect();
    if leases.len() < order.volumes.len() {
        return;
    }
    let (granted, complains) = primary.standby.grants.entry(order.epoch).or_insert((now, false));
    let ledger = standby.and_then(|standby| standby.standby.ledgers.get_mut(&order.id));
    if ledger.is_some_and(|(ledger, _)| ledger.grant(order.epoch, moment(now))) {
        leases.into_iter().for_each(|lease| lease.1 = now + LEASE);
        *granted = now;
    }
    *complains |= now.since(*granted) >= GRANT_TIMEOUT;
}

/// One complete pass.
pub(super) fn pull(id: &str, primary: &NodeMachine, disk: &mut Disk, now: UnixTime) -> Result<(), Error> {
    let mut orders = primary.assignment.standby.iter().flat_map(|orders| &orders.outgoing);
    let copy = |name: &String| {
        let claim = primary.assignment.volumes.iter().find(|claim| claim.name == *name && claim.named)?;
        let mut copy = primary.disk.volumes.get(name).filter(|volume| admits(claim, volume.data_version))?.clone();
        (copy.subvolume, copy.data_version, copy.lease) = (id.to_owned(), None, None);
        Some((name.clone(), copy))
    };
    let volumes = orders.find(|order| order.id == id).and_then(|order| order.volumes.iter().map(copy).collect());
    if disk.is_full {
        return Err(Error::Full);
    }
    let stored = disk.standbys.entry(id.to_owned()).or_default();
    (stored.volumes, stored.content) = (volumes.ok_or(Error::NoVolume)?, Some(now));
    Ok(())
}

/// `None`: the copy may not take over yet.
pub(super) fn lost_writes(machine: &NodeMachine, id: &str, now: UnixTime) -> Option<LostWrites> {
    let order = machine.assignment.standby.as_ref()?.incoming.iter().find(|order| order.id == id)?;
    machine.standby.ledgers.get(id)?.0.lost_writes(order, moment(now))
}

pub(super) fn promote(id: &str, name: &str, disk: &mut Disk) -> Result<(), Error> {
    if disk.volumes.get(name).is_none_or(|volume| volume.subvolume != id) {
        let copy = disk.standbys.get_mut(id).and_then(|stored| stored.volumes.remove(name)).ok_or(Error::NoVolume)?;
        displace(disk, name);
        disk.retained.remove(name);
        disk.volumes.insert(name.to_owned(), copy);
    }
    Ok(())
}

pub(super) fn facts(machine: &NodeMachine, now: UnixTime) -> Option<StandbyFacts> {
    let report = |order: &StandbyOrder| {
        machine.standby.ledgers.get(&order.id).map(|(ledger, error)| ledger.report(order, error, moment(now)))
    };
    Some(StandbyFacts {
        copies: machine.assignment.standby.as_ref()?.incoming.iter().filter_map(report).collect(),
        unanswered_epochs: machine
            .standby
            .grants
            .iter()
            .filter(|(_, grant)| grant.1)
            .map(|(epoch, _)| *epoch)
            .collect(),
        unsupported: String::new(),
    })
}

fn moment(now: UnixTime) -> Moment {
    Moment { steady: now.since(UnixTime::EPOCH), unix: now }
}
