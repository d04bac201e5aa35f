//! Assigns endpoints to the slots of the balancing maps.
//!
//! nftables selects slot `counter modulo number of endpoints`, so the slots must be 0..n without gaps. When an endpoint
//! leaves, a new endpoint or the one of the last slot takes its slot. At most two elements of a map change.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use imbl::OrdMap;

use crate::desired::Protocol;

/// An address or port that clients connect to, and that is balanced to endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Frontend {
    /// A published port on any address of the node.
    Port(Protocol, u16),
    /// All ports of a virtual address.
    Vip(Ipv4Addr),
}

/// A frontend on one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FrontendKey {
    /// The network's id.
    pub network: String,
    /// The frontend.
    pub frontend: Frontend,
}

/// An endpoint that connections are forwarded to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Backend {
    /// The endpoint's address.
    pub address: Ipv4Addr,
    /// The endpoint's port; 0 = the port that the client connected to.
    pub port: u16,
}

/// The endpoints of each frontend, in the order of their slots.
pub type Slots = OrdMap<FrontendKey, Vec<Backend>>;

/// Assigns slots to the endpoints in `wanted`. Endpoints in `previous` keep their slots. New endpoints fill gaps first,
/// then endpoints of the last slots do.
#[must_use]
pub fn assign_slots(previous: &[Backend], wanted: &BTreeSet<Backend>) -> Vec<Backend> {
    let mut kept = BTreeSet::new();
    let mut slots: Vec<Option<Backend>> = previous
        .iter()
        .map(|backend| (wanted.contains(backend) && kept.insert(*backend)).then_some(*backend))
        .collect();
    let mut new = wanted.difference(&kept).copied();
    for slot in slots.iter_mut().filter(|slot| slot.is_none()) {
        *slot = new.next();
    }
    slots.extend(new.map(Some));
    let mut gap = 0;
    loop {
        while slots.last().is_some_and(Option::is_none) {
            slots.pop();
        }
        match slots.iter().skip(gap).position(Option::is_none) {
            // The last slot is in use, so it is after the gap.
            Some(offset) => {
                gap += offset;
                slots.swap_remove(gap);
            }
            None => return slots.into_iter().flatten().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn b(n: u8) -> Backend {
        Backend { address: Ipv4Addr::new(10, 0, 0, n), port: 80 }
    }

    #[test]
    fn table() {
        let cases: &[(&[u8], &[u8], &[u8])] = &[
            (&[], &[], &[]),
            (&[], &[1, 2], &[1, 2]),
            (&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]),
            (&[1, 2, 3], &[2, 3], &[3, 2]),
            (&[1, 2, 3], &[1, 2], &[1, 2]),
            (&[1, 2, 3], &[2, 3, 9], &[9, 2, 3]),
            (&[1, 2, 3, 4], &[4], &[4]),
            (&[1, 2, 3, 4], &[], &[]),
            (&[1, 1, 2], &[1, 2], &[1, 2]),
        ];
        for (previous, wanted, expected) in cases {
            let previous: Vec<_> = previous.iter().map(|number| b(*number)).collect();
            let wanted: BTreeSet<_> = wanted.iter().map(|number| b(*number)).collect();
            let expected: Vec<_> = expected.iter().map(|number| b(*number)).collect();
            assert_eq!(assign_slots(&previous, &wanted), expected, "{previous:?} -> {wanted:?}");
        }
    }
}
