//! Assigns an address on the gateway bridge to each sandbox. Pure. After a restart, the driver reads the assigned
//! addresses from the kernel ([`Leases::adopt`]).
//!
//! Addresses are assigned in ascending order, so that a free address is not reused soon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use skep_common::Subnet;
use skep_net_plan::Ipv4Net;

use crate::error::{Error, Result};

/// The assigned addresses of one gateway subnet.
#[derive(Debug)]
pub(crate) struct Leases {
    subnet: Ipv4Net,
    last: u32,
    held: BTreeMap<String, Ipv4Addr>,
}

impl Leases {
    pub(crate) fn new(subnet: Ipv4Net) -> Self {
        Self { subnet, last: 0, held: BTreeMap::new() }
    }

    /// Changes the subnet. All sandboxes then get new addresses. Does nothing if the subnet is the same.
    pub(crate) fn set_subnet(&mut self, subnet: Ipv4Net) {
        if subnet != self.subnet {
            *self = Self::new(subnet);
        }
    }

    /// Stores the address that a sandbox already has, unless it is outside of the subnet, the gateway's, or in use.
    pub(crate) fn adopt(&mut self, sandbox: &str, address: Ipv4Addr) {
        let free = self.subnet.contains(&address)
            && address != self.subnet.host()
            && !self.held.values().any(|held| *held == address);
        if free && !self.held.contains_key(sandbox) {
            self.last = self.last.max(u32::from(address) - u32::from(self.subnet.network()));
            self.held.insert(sandbox.to_owned(), address);
        }
    }

    /// The sandbox's address, if it has one.
    pub(crate) fn held(&self, sandbox: &str) -> Option<Ipv4Addr> {
        self.held.get(sandbox).copied()
    }

    /// The sandbox's address. The first call assigns it.
    pub(crate) fn lease(&mut self, sandbox: &str) -> Result<Ipv4Addr> {
        if let Some(address) = self.held.get(sandbox) {
            return Ok(*address);
        }
        let taken: BTreeSet<_> = self.held.values().copied().chain([self.subnet.host()]).collect();
        let hosts = self.subnet.host_count();
        // Among n + 1 candidates, at least one is not one of the n addresses in use.
        let tries = u32::try_from(taken.len()).unwrap_or(u32::MAX).saturating_add(1).min(hosts);
        let candidate = |attempt: u32| (self.last.wrapping_add(attempt) % hosts.max(1)) + 1;
        let found = (0..tries).map(candidate).find_map(|offset| {
            Some((offset, self.subnet.nth(offset)?)).filter(|(_, address)| !taken.contains(address))
        });
        let (n, address) = found.ok_or(Error::GatewayFull(self.subnet))?;
        self.last = n;
        self.held.insert(sandbox.to_owned(), address);
        Ok(address)
    }

    /// Removes the leases of all other sandboxes.
    pub(crate) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.held.retain(|sandbox, _| keep(sandbox));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn ip(n: u8) -> Ipv4Addr {
        Ipv4Addr::new(172, 19, 0, n)
    }

    #[test]
    fn free_addresses_are_reused_late() {
        let mut leases = Leases::new("172.19.0.0/29".parse().unwrap());
        let given: Vec<_> = ["a", "b", "c"].iter().map(|sandbox| leases.lease(sandbox).unwrap()).collect();
        assert_eq!(given, [ip(2), ip(3), ip(4)]);
        assert_eq!(leases.lease("b").unwrap(), ip(3));
        leases.retain(|sandbox| sandbox != "a");
        assert_eq!(leases.lease("d").unwrap(), ip(5), "the freed one rests");
        assert_eq!((leases.lease("e").unwrap(), leases.lease("f").unwrap()), (ip(6), ip(2)));
        assert!(matches!(leases.lease("g"), Err(Error::GatewayFull(_))));
    }

    #[test]
    fn existing_addresses_are_adopted() {
        let mut leases = Leases::new("172.19.0.1/24".parse().unwrap());
        leases.adopt("a", ip(9));
        leases.adopt("b", ip(9));
        leases.adopt("c", ip(1));
        leases.adopt("d", Ipv4Addr::new(10, 0, 0, 1));
        assert_eq!(leases.lease("a").unwrap(), ip(9));
        assert_eq!(["b", "c", "d"].map(|sandbox| leases.lease(sandbox).unwrap()), [ip(10), ip(11), ip(12)]);
        leases.set_subnet("172.19.0.1/24".parse().unwrap());
        assert_eq!(leases.lease("a").unwrap(), ip(9));
    }
}
