//! Functions for IPv4 subnets that `ipnet` does not have, such as addresses by number.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// Addresses of a subnet. The subnet can contain the address of a host, as in `10.0.0.2/24`.
pub trait Subnet: Sized {
    /// The `n`th address; 0 is the network address. `None` if it is outside of the subnet.
    fn nth(&self, n: u32) -> Option<Ipv4Addr>;
    /// Number of addresses for hosts.
    fn host_count(&self) -> u32;
    /// The host's address in `10.0.0.2/24`; the first host address if there is only the network address.
    fn host(&self) -> Ipv4Addr;
    /// The same subnet with the address of another host.
    fn with_addr(&self, addr: Ipv4Addr) -> Self;
    /// Whether the subnets have common addresses.
    fn overlaps(&self, other: &Self) -> bool;
}

impl Subnet for Ipv4Net {
    fn nth(&self, n: u32) -> Option<Ipv4Addr> {
        let addr = Ipv4Addr::from(u32::from(self.network()).checked_add(n)?);
        self.contains(&addr).then_some(addr)
    }

    fn host_count(&self) -> u32 {
        u32::from(self.hostmask()).saturating_sub(1)
    }

    fn host(&self) -> Ipv4Addr {
        if self.network() == self.addr() { self.nth(1).unwrap_or(self.addr()) } else { self.addr() }
    }

    fn with_addr(&self, addr: Ipv4Addr) -> Self {
        Self::new_assert(addr, self.prefix_len())
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.contains(&other.network()) || other.contains(&self.network())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn addresses_are_found_by_number() {
        let s: Ipv4Net = "10.0.0.0/24".parse().unwrap();
        assert_eq!((s.host_count(), s.nth(255), s.nth(256)), (254, Some(Ipv4Addr::new(10, 0, 0, 255)), None));
        assert_eq!(s.host(), Ipv4Addr::new(10, 0, 0, 1));
        assert_eq!("10.0.0.7/24".parse::<Ipv4Net>().unwrap().host(), Ipv4Addr::new(10, 0, 0, 7));
    }

    #[test]
    fn overlaps_is_symmetric_and_false_for_adjacent_subnets() {
        let s = |text: &str| text.parse::<Ipv4Net>().unwrap();
        for (a, b, expected) in [
            ("10.0.0.0/8", "10.9.0.0/16", true),
            ("10.0.0.0/24", "10.0.1.0/24", false),
            ("10.0.0.0/24", "10.0.0.0/24", true),
        ] {
            assert_eq!(s(a).overlaps(&s(b)), expected, "{a} {b}");
            assert_eq!(s(b).overlaps(&s(a)), expected, "{b} {a}");
        }
    }
}
