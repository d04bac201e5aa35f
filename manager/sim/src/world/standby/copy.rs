//! The standby's requests for snapshots, and the primary's answers. Models `worker/src/standby/{copy,source}.rs`.

use std::collections::BTreeMap;

use skep_lifecycle::standby::StandbyLedger;
use skep_lifecycle::volume::admits;
use skep_proto::time::UnixTime;
use skep_proto::v1::StandbyOrder;

use crate::world::NodeMachine;
use crate::world::call::{Call, CallState, NodeLink};
use crate::world::disk::{Disk, Error, VolumeCopy};

/// A standby copy on the disk.
#[derive(Debug, Clone, Default)]
pub(in crate::world) struct StoredStandby {
    pub(in crate::world) volumes: BTreeMap<String, VolumeCopy>,
    /// When the standby has asked for the snapshot, by its wall clock.
    content: Option<UnixTime>,
    last_grant: Option<UnixTime>,
    /// When the snapshot was really taken. Only checkers read this.
    pub(in crate::world) taken: Option<UnixTime>,
    pub(super) is_revoked: bool,
}

/// What a daemon knows about a standby copy on its disk.
pub(super) struct IncomingCopy {
    pub(super) ledger: StandbyLedger,
    /// That of the last pass.
    pub(super) error: String,
    pass: Option<Call<Result<SentSnapshot, Error>>>,
}

struct SentSnapshot {
    volumes: BTreeMap<String, VolumeCopy>,
    taken: UnixTime,
}

impl IncomingCopy {
    pub(super) fn arrival(&self) -> Option<UnixTime> {
        self.pass.as_ref().map(|pass| pass.arrival)
    }
}

/// Begins a pass, unless one is in progress.
pub(super) fn ask(standby: &mut NodeMachine, order: &StandbyOrder, primary: Option<&NodeMachine>, now: UnixTime) {
    order.images.iter().for_each(|spec| _ = standby.disk.fetch(&spec.image, now));
    let (link, asked) = (NodeLink::between(standby, primary), standby.clock.moment(now));
    let stored = standby.disk.standbys.entry(order.id.clone()).or_default();
    let ledger = StandbyLedger::new(stored.is_revoked, stored.content, stored.last_grant, asked);
    let loaded = IncomingCopy { ledger, error: String::new(), pass: None };
    let copy = standby.standby.copies.entry(order.id.clone()).or_insert(loaded);
    if let Some(time) = copy.ledger.grant_to_store().filter(|_| !standby.disk.has_failed) {
        (stored.last_grant, copy.ledger.stored_grant) = (Some(time), time);
    }
    copy.pass.get_or_insert(Call::start(asked, link, now));
}

pub(super) fn deliver(standby: &mut NodeMachine, order: &StandbyOrder, primary: Option<&NodeMachine>, now: UnixTime) {
    let link = NodeLink::between(standby, primary);
    let Some(copy) = standby.standby.copies.get_mut(&order.id) else { return };
    let has_backlog = primary.is_some_and(|primary| primary.backlog_until > now);
    let Some(pass) = copy.pass.take_if(|_| !has_backlog) else { return };
    let asked = pass.asked;
    let snapshot = match pass.advance(link, now, || take_snapshot(&order.id, primary.ok_or(Error::Connection)?, now)) {
        CallState::Pending(pass) => return copy.pass = Some(pass),
        CallState::Lost => Err(Error::Connection),
        CallState::Answered(snapshot) => snapshot,
    };
    match snapshot.and_then(|snapshot| store(&order.id, snapshot, asked.unix, &mut standby.disk)) {
        Ok(()) => {
            copy.ledger.complete_pass(asked);
            copy.error.clear();
        }
        Err(error) => copy.error = error.to_string(),
    }
}

/// The pass of a move to the standby. `wall`: the time by the clock of the standby.
pub(in crate::world) fn pull(
    id: &str,
    primary: &NodeMachine,
    disk: &mut Disk,
    wall: UnixTime,
    now: UnixTime,
) -> Result<(), Error> {
    store(id, take_snapshot(id, primary, now)?, wall, disk)
}

fn take_snapshot(id: &str, primary: &NodeMachine, now: UnixTime) -> Result<SentSnapshot, Error> {
    primary.disk.require_working()?;
    let mut orders = primary.assignment.standby.iter().flat_map(|orders| &orders.outgoing);
    let copy = |name: &String| {
        let claim = primary.assignment.volumes.iter().find(|claim| claim.name == *name && claim.named)?;
        let mut copy = primary.disk.volumes.get(name).filter(|volume| admits(claim, volume.data_version))?.clone();
        (copy.subvolume, copy.lease, copy.current_at) = (id.to_owned(), None, now);
        Some((name.clone(), copy))
    };
    let volumes = orders.find(|order| order.id == id).and_then(|order| order.volumes.iter().map(copy).collect());
    Ok(SentSnapshot { volumes: volumes.ok_or(Error::NoVolume)?, taken: now })
}

fn store(id: &str, snapshot: SentSnapshot, asked: UnixTime, disk: &mut Disk) -> Result<(), Error> {
    disk.require_working()?;
    if disk.is_full {
        return Err(Error::Full);
    }
    let stored = disk.standbys.entry(id.to_owned()).or_default();
    // The passes of a real daemon take turns, so that of a move overtakes no other one.
    if stored.taken <= Some(snapshot.taken) {
        (stored.volumes, stored.content, stored.taken) = (snapshot.volumes, Some(asked), Some(snapshot.taken));
    }
    Ok(())
}
