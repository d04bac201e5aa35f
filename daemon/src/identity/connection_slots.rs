//! Limits the connections without a certificate of this cluster, in total and for each address.
//!
//! A new connection is never refused. Above a limit, another connection is closed: one from the same address or from the address
//! with the most connections, inactive ones first, then the oldest. A node sends data at once and needs only one or two
//! connections, so it can always connect, even if a task on the same machine opens many.

use std::collections::{BTreeMap, HashMap};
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
    /// The number of connections of each origin; never zero.
    counts: HashMap<IpAddr, usize>,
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
            counts: HashMap::new(),
            next_id: 0,
        })))
    }

    /// Whether a connection from this address has a slot.
    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.0.lock().counts.contains_key(&origin(address))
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
        *self.counts.entry(new.origin).or_default() += 1;
        self.connections.insert(id, new);
        id
    }

    fn remove(&mut self, id: u64) -> Option<SlotEntry> {
        let removed = self.connections.remove(&id)?;
        match self.counts.get_mut(&removed.origin) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.counts.remove(&removed.origin)),
        }
        Some(removed)
    }

    /// The connection that must be closed before a new one from `new` is added; `None` below the limits.
    fn connection_to_evict(&self, new: IpAddr) -> Option<u64> {
        let same_origin = self.counts.get(&new).copied().unwrap_or_default();
        let from = if same_origin >= self.limits.per_address {
            new
        } else if self.connections.len() >= self.limits.total {
            // Compares the address too, so that the choice does not depend on the order of the map.
            *self.counts.iter().max_by_key(|(origin, count)| (**count, **origin))?.0
        } else {
            return None;
        };
        let candidates = self.connections.iter().filter(|(_, connection)| connection.origin == from);
        candidates.min_by_key(|(id, connection)| (connection.is_active, **id)).map(|(id, _)| *id)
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
