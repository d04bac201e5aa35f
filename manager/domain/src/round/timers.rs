//! Remembers when a step has to look at objects again, so that it need not read them in the rounds before.

use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::{OwnedServiceId, ServiceId};
use skep_proto::time::UnixTime;

/// At most one point in time for each service.
#[derive(Debug, Default)]
pub struct ServiceTimers {
    by_service: BTreeMap<OwnedServiceId, UnixTime>,
    by_time: BTreeSet<(UnixTime, OwnedServiceId)>,
    last_round: UnixTime,
}

impl ServiceTimers {
    /// Replaces or removes the timer of a service.
    pub fn set(&mut self, id: &ServiceId, at: Option<UnixTime>) {
        if let Some((id, old)) = self.by_service.remove_entry(id) {
            self.by_time.remove(&(old, id));
        }
        if let Some(at) = at {
            self.by_service.insert(id.to_owned(), at);
            self.by_time.insert((at, id.to_owned()));
        }
    }

    /// Removes the timers of the services that `keep` refuses.
    pub fn retain(&mut self, keep: impl Fn(&ServiceId) -> bool) {
        self.by_service.retain(|id, _| keep(id));
        self.by_time.retain(|(_, id)| keep(id));
    }

    /// Begins a round. Returns the services whose time has come, or all if the clock was set back.
    pub fn expired(&mut self, now: UnixTime) -> impl Iterator<Item = OwnedServiceId> {
        let was_set_back = now < std::mem::replace(&mut self.last_round, now);
        self.by_time.iter().take_while(move |(at, _)| was_set_back || *at <= now).map(|(_, id)| id.clone())
    }

    /// When the next timer is due.
    pub fn earliest(&self) -> Option<UnixTime> {
        self.by_time.first().map(|(at, _)| *at)
    }
}
