//! The primary's requests for a lease, and the standby's answers. Models `worker/src/standby/lease.rs`.

use std::time::Duration;

use skep_lifecycle::standby::{GRANT_TIMEOUT, LEASE};
use skep_proto::time::UnixTime;
use skep_proto::v1::StandbyOrder;

use super::incoming_order;
use crate::world::NodeMachine;
use crate::world::call::{Call, CallState, NodeLink};

/// What a primary knows about one epoch.
pub(super) struct Renewal {
    /// When it began or the last grant arrived, by the steady clock.
    granted: Duration,
    pub(super) complains: bool,
    /// The answer says whether the lease is granted.
    request: Option<Call<bool>>,
}

impl Renewal {
    pub(super) fn arrival(&self) -> Option<UnixTime> {
        self.request.as_ref().map(|request| request.arrival)
    }

    pub(super) fn check_timeouts(&mut self, steady: Duration) {
        self.request.take_if(|request| steady >= request.asked.steady + LEASE / 2);
        self.complains |= steady >= self.granted + GRANT_TIMEOUT;
    }
}

/// The epochs of two copies are equal if they begin in the same round.
pub(super) fn key(order: &StandbyOrder) -> (String, i64) {
    (order.id.clone(), order.epoch)
}

/// Sends a request, unless one is on its way, or a volume does not obey the epoch.
pub(super) fn ask(primary: &mut NodeMachine, order: &StandbyOrder, standby: Option<&NodeMachine>, now: UnixTime) {
    let epoch_of = |name: &String| Some(primary.disk.volumes.get(name)?.lease?.0);
    if !order.volumes.iter().all(|name| epoch_of(name) == Some(order.epoch)) {
        return;
    }
    let (link, asked) = (NodeLink::between(primary, standby), primary.clock.moment(now));
    let first = Renewal { granted: asked.steady, complains: false, request: None };
    let renewal = primary.standby.renewals.entry(key(order)).or_insert(first);
    renewal.request.get_or_insert(Call::start(asked, link, now));
}

pub(super) fn deliver(
    primary: &mut NodeMachine,
    order: &StandbyOrder,
    standby: Option<&mut NodeMachine>,
    now: UnixTime,
) {
    let link = NodeLink::between(primary, standby.as_deref());
    let Some(renewal) = primary.standby.renewals.get_mut(&key(order)) else { return };
    let Some(request) = renewal.request.take() else { return };
    let deadline = primary.clock.when(request.asked.steady + LEASE, now);
    match request.advance(link, now, || standby.is_some_and(|standby| grant(standby, order, &primary.name, now))) {
        CallState::Pending(request) => renewal.request = Some(request),
        CallState::Lost | CallState::Answered(false) => {}
        CallState::Answered(true) => {
            renewal.granted = primary.clock.steady(now);
            let volumes = primary.disk.volumes.iter_mut().filter(|(name, _)| order.volumes.contains(name));
            let leases = volumes.filter_map(|(_, volume)| volume.lease.as_mut());
            leases.filter(|(epoch, _)| *epoch == order.epoch).for_each(|lease| lease.1 = deadline);
        }
    }
}

fn grant(standby: &mut NodeMachine, request: &StandbyOrder, caller: &str, now: UnixTime) -> bool {
    let is_its_primary = incoming_order(standby, &request.id).is_some_and(|order| order.peer_node_id == caller);
    let copy = standby.standby.copies.get_mut(&request.id).filter(|_| is_its_primary);
    copy.is_some_and(|copy| copy.ledger.grant(request.epoch, standby.clock.moment(now)))
}
