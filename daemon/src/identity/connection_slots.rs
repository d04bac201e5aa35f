//! Limits the connections without a certificate of this cluster, in total and for each address.
//!
//! A new connection is never refused. Above a limit, another connection is closed: one from the same address or from
//! the address with the most connections, inactive ones first, then the oldest. A node sends data at once and needs
//! only one or two connections, so it can always connect, even if a task on the same machine opens many.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The most connections, in total and from one address.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionLimits {
    pub(super) total: usize,
    pub(super) per_address: usize,
}

/// The slots of a port. Clones share them.
#[derive(Debug, Clone)]
pub(super) struct ConnectionSlots(Arc<Mutex<SlotTable>>);

/// The slot of a connection. It is free again when this is dropped.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    slots: ConnectionSlots,
    id: u64,
    evicted: CancellationToken,
}

#[derive(Debug)]
struct SlotTable {
    limits: ConnectionLimits,
    /// By id: the oldest comes first.
    connections: BTreeMap<u64, SlotEntry>,
    /// The ids of each origin's connections; never empty.
    of_origin: HashMap<IpAddr, BTreeSet<u64>>,
    /// Each origin with the number of its connections. In a full table, each new connection needs the last one.
    counts: BTreeSet<(usize, IpAddr)>,
    next_id: u64,
}

#[derive(Debug)]
struct SlotEntry {
    origin: IpAddr,
    /// The client has sent data.
    is_active: bool,
    evicted: CancellationToken,
}

impl ConnectionSlots {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        Self(Arc::new(Mutex::new(SlotTable {
            limits,
            connections: BTreeMap::new(),
            of_origin: HashMap::new(),
            counts: BTreeSet::new(),
            next_id: 0,
        })))
    }

    /// Whether a connection from this address has a slot.
    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.0.lock().of_origin.contains_key(&origin(address))
    }

    /// Takes a slot for a new connection from this address. Above a limit, another connection loses its slot.
    pub(super) fn take(&self, address: IpAddr) -> ConnectionSlot {
        let evicted = CancellationToken::new();
        let connection = SlotEntry { origin: origin(address), is_active: false, evicted: evicted.clone() };
        let id = self.0.lock().insert(connection);
        ConnectionSlot { slots: self.clone(), id, evicted }
    }
}

impl ConnectionSlot {
    /// Call this when the client has sent data.
    pub(super) fn mark_active(&self) {
        let mut table = self.slots.0.lock();
        if let Some(connection) = table.connections.get_mut(&self.id) {
            connection.is_active = true;
        }
    }

    /// Cancelled when another connection got this slot: the caller must close the connection.
    pub(super) fn evicted(&self) -> &CancellationToken {
        &self.evicted
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.0.lock().remove(self.id);
    }
}

impl SlotTable {
    fn insert(&mut self, new: SlotEntry) -> u64 {
        if let Some(id) = self.connection_to_evict(new.origin)
            && let Some(connection) = self.remove(id)
        {
            connection.evicted.cancel();
        }
        let id = self.next_id;
        self.next_id += 1;
        self.change(new.origin, |ids| ids.insert(id));
        self.connections.insert(id, new);
        id
    }

    fn remove(&mut self, id: u64) -> Option<SlotEntry> {
        let removed = self.connections.remove(&id)?;
        self.change(removed.origin, |ids| ids.remove(&id));
        Some(removed)
    }

    /// Changes the ids of an origin's connections. `change` returns whether it has done so.
    fn change(&mut self, origin: IpAddr, change: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        let ids = self.of_origin.entry(origin).or_default();
        self.counts.remove(&(ids.len(), origin));
        let has_changed = change(ids);
        debug_assert!(has_changed, "each connection is listed once under its origin");
        if ids.is_empty() {
            self.of_origin.remove(&origin);
        } else {
            self.counts.insert((ids.len(), origin));
        }
    }

    /// The connection that must be closed before a new one from `new` is added; `None` below the limits.
    fn connection_to_evict(&self, new: IpAddr) -> Option<u64> {
        let same_origin = self.of_origin.get(&new).map_or(0, BTreeSet::len);
        let from = if same_origin >= self.limits.per_address {
            new
        } else if self.connections.len() >= self.limits.total {
            self.counts.last()?.1
        } else {
            return None;
        };
        let is_active = |id: &u64| self.connections.get(id).is_some_and(|connection| connection.is_active);
        self.of_origin.get(&from)?.iter().copied().min_by_key(|id| (is_active(id), *id))
    }
}

/// The address by which connections are counted: an IPv4 address, or the /64 network of an IPv6 address.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((u128::from(address) & !u128::from(u64::MAX)).into()),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn slots() -> ConnectionSlots {
        ConnectionSlots::new(ConnectionLimits { total: 6, per_address: 3 })
    }

    fn take(slots: &ConnectionSlots, address: &str) -> ConnectionSlot {
        slots.take(address.parse().unwrap())
    }

    fn are_kept(connections: &[&ConnectionSlot]) -> Vec<bool> {
        connections.iter().map(|slot| !slot.evicted().is_cancelled()).collect()
    }

    #[test]
    fn an_address_above_its_limit_loses_its_inactive_connections_first() {
        let slots = slots();
        let peer = take(&slots, "192.0.2.2");
        let (first, second, third) =
            (take(&slots, "192.0.2.1"), take(&slots, "192.0.2.1"), take(&slots, "::ffff:192.0.2.1"));
        first.mark_active();
        assert_eq!(are_kept(&[&peer, &first, &second, &third]), [true; 4]);
        let fourth = take(&slots, "192.0.2.1");
        assert_eq!(are_kept(&[&peer, &first, &second, &third, &fourth]), [true, true, false, true, true]);
        fourth.mark_active();
        third.mark_active();
        let fifth = take(&slots, "192.0.2.1");
        assert_eq!(are_kept(&[&peer, &first, &third, &fourth, &fifth]), [true, false, true, true, true]);
        // A slot that is free again goes to the next connection, and no other one is closed.
        drop(third);
        let sixth = take(&slots, "192.0.2.1");
        assert_eq!(are_kept(&[&fourth, &fifth, &sixth]), [true; 3]);
    }

    #[test]
    fn above_the_total_limit_the_address_with_the_most_connections_loses_one() {
        let slots = slots();
        let peer = take(&slots, "192.0.2.2");
        let others = ["2001:db8:0:1::1", "2001:db8:0:1::2", "2001:db8:0:1::3", "198.51.100.1", "198.51.100.2"];
        let others = others.map(|address| take(&slots, address));
        let new = take(&slots, "198.51.100.3");
        assert!(are_kept(&[&peer, &new]) == [true; 2] && others[0].evicted().is_cancelled());
        assert_eq!(are_kept(&others.iter().skip(1).collect::<Vec<_>>()), [true; 4]);
    }
}
