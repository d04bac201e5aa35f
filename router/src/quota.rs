//! Limits a resource so that one client can't take all of it.
//!
//! Many users may share an address, so any client may use three quarters. The last quarter is for clients that have
//! little.

use std::collections::hash_map::{Entry, HashMap};
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;

/// `C` identifies a client.
pub(crate) struct Quota<C = IpAddr> {
    limit: usize,
    shares: Mutex<Shares<C>>,
}

struct Shares<C> {
    total: usize,
    by_client: HashMap<C, usize>,
}

/// One unit of the resource, until it is dropped.
pub(crate) struct Share<C: Copy + Eq + Hash = IpAddr> {
    quota: Arc<Quota<C>>,
    client: Option<C>,
}

impl Quota {
    /// Without `client`, only the total is limited.
    pub(crate) fn take(self: &Arc<Self>, client: Option<IpAddr>) -> Option<Share> {
        self.take_for(client.map(subscriber))
    }
}

impl<C: Copy + Eq + Hash> Quota<C> {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, shares: Mutex::new(Shares { total: 0, by_client: HashMap::new() }) })
    }

    pub(crate) fn take_for(self: &Arc<Self>, client: Option<C>) -> Option<Share<C>> {
        let mut shares = self.shares.lock();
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

    pub(crate) fn used(&self) -> usize {
        self.shares.lock().total
    }

    pub(crate) fn is_scarce(&self) -> bool {
        self.used() >= self.unreserved()
    }

    fn unreserved(&self) -> usize {
        self.limit / 4 * 3
    }
}

impl<C: Copy + Eq + Hash> Drop for Share<C> {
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
pub(crate) fn subscriber(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}
