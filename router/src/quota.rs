//! Limits a resource so that one client can't take all of it.
//!
//! Many users may share an address, so any client may use three quarters. The last quarter is for clients that have
//! little.

use std::collections::hash_map::{Entry, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

pub(super) struct Quota {
    limit: usize,
    shares: Mutex<Shares>,
}

#[derive(Default)]
struct Shares {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// One unit of the resource, until it is dropped.
pub(super) struct Share {
    quota: Arc<Quota>,
    client: Option<IpAddr>,
}

impl Quota {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, shares: Mutex::default() })
    }

    /// Without `client`, only the total is limited.
    pub(super) fn take(self: &Arc<Self>, client: Option<IpAddr>) -> Option<Share> {
        let (client, mut shares) = (client.map(subscriber), self.shares.lock());
        let has_much = |client| shares.by_client.get(&client).is_some_and(|held| *held > self.limit / 256);
        if shares.total >= self.limit || (shares.total >= self.unreserved() && client.is_some_and(has_much)) {
            return None;
        }
        shares.total += 1;
        if let Some(client) = client {
            *shares.by_client.entry(client).or_default() += 1;
        }
        Some(Share { quota: self.clone(), client })
    }

    pub(super) fn used(&self) -> usize {
        self.shares.lock().total
    }

    pub(super) fn is_scarce(&self) -> bool {
        self.used() >= self.unreserved()
    }

    fn unreserved(&self) -> usize {
        self.limit / 4 * 3
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut shares = self.quota.shares.lock();
        shares.total -= 1;
        if let Some(Entry::Occupied(mut held)) = self.client.map(|client| shares.by_client.entry(client)) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }
}

/// The part of an address that a client can't choose: with IPv6, it has a whole /64.
pub(super) fn subscriber(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}
