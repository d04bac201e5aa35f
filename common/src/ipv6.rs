//! IPv6 addresses of networks.

use std::hash::Hasher;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};

/// The IPv6 addresses of a network. Managers allocate IPv4 addresses only: each IPv6 address consists of the prefix and
/// the host part of an IPv4 address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ipv6Range {
    prefix: Ipv6Net,
    /// The first address of the part of the prefix that has these addresses.
    first: Ipv6Addr,
    subnet: Ipv4Net,
}

/// Why a network can't have an IPv6 prefix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PrefixError {
    /// The text is no prefix, or has a host part.
    #[error("invalid IPv6 subnet {0:?}: write it as fd00:1::/64")]
    Syntax(String),
    /// The prefix overlaps with the addresses for this purpose.
    #[error("{0} overlaps with {1} addresses: choose another prefix")]
    Reserved(Ipv6Net, &'static str),
    /// The prefix has no room for the host part of this IPv4 subnet.
    #[error("prefix {0} is too small to map IPv4 subnet {1}: use a prefix length of at most {max}", max = 96 + .1.prefix_len())]
    TooSmall(Ipv6Net, Ipv4Net),
}

impl Ipv6Range {
    /// The addresses in `prefix` for those in `subnet`. `None` if the prefix is too long for the host part.
    #[must_use]
    pub fn new(prefix: Ipv6Net, subnet: Ipv4Net) -> Option<Self> {
        let host_bits = u32::from(32 - subnet.prefix_len());
        let has_room = u32::from(prefix.prefix_len()) + host_bits <= 128;
        has_room.then(|| Self { prefix: prefix.trunc(), first: prefix.network(), subnet: subnet.trunc() })
    }

    /// The same prefix, with its addresses in `part`. `None` if that is outside of the prefix, or too small for the
    /// host part.
    #[must_use]
    pub fn within(self, part: Ipv6Net) -> Option<Self> {
        let first = Self::new(part, self.subnet)?.first;
        self.prefix.contains(&part).then_some(Self { first, ..self })
    }

    /// The addresses of a network. `wanted`: the prefix that the user chose; if it is empty, a unique one is derived
    /// from the id.
    pub fn of_network(id: &str, wanted: &str, subnet: Ipv4Net) -> Result<Self, PrefixError> {
        let prefix = if wanted.is_empty() {
            unique_local(id)
        } else {
            let prefix = wanted.parse().ok().filter(|prefix: &Ipv6Net| prefix.trunc() == *prefix);
            prefix.ok_or_else(|| PrefixError::Syntax(wanted.to_owned()))?
        };
        if let Some((_, what)) =
            RESERVED.iter().find(|(reserved, _)| reserved.contains(&prefix) || prefix.contains(reserved))
        {
            return Err(PrefixError::Reserved(prefix, what));
        }
        Self::new(prefix, subnet).ok_or(PrefixError::TooSmall(prefix, subnet))
    }

    /// The whole prefix of the network, also if the addresses are in a part of it.
    #[must_use]
    pub fn prefix(&self) -> Ipv6Net {
        self.prefix
    }

    /// The IPv6 address with the host part of this IPv4 address.
    #[must_use]
    pub fn address(&self, address: Ipv4Addr) -> Ipv6Addr {
        let host = u32::from(address) & u32::from(self.subnet.hostmask());
        Ipv6Addr::from(u128::from(self.first) | u128::from(host))
    }

    /// The IPv4 address with the host part of this IPv6 address; `None` if that address is not in the range.
    #[must_use]
    pub fn ipv4(&self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        let host = u128::from(address).checked_sub(u128::from(self.first))?;
        let host = u32::try_from(host).ok().filter(|host| *host <= u32::from(self.subnet.hostmask()))?;
        Some(Ipv4Addr::from(u32::from(self.subnet.network()) | host))
    }
}

/// Prefixes that are reserved for other purposes (RFC 6890).
const RESERVED: [(Ipv6Net, &str); 4] = [
    (Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 96), "special"),
    (Ipv6Net::new_assert(Ipv6Addr::new(0, 0, 0, 0, 0, 0xffff, 0, 0), 96), "IPv4-mapped"),
    (Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10), "link-local"),
    (Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8), "multicast"),
];

/// A unique local prefix (RFC 4193), derived from the network's id.
fn unique_local(id: &str) -> Ipv6Net {
    let mut hasher = fnv::FnvHasher::default();
    hasher.write(id.as_bytes());
    let prefix = (0xfd << 56) | (hasher.finish() >> 8);
    Ipv6Net::new_assert(Ipv6Addr::from(u128::from(prefix) << 64), 64)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_addresses_have_the_same_host_part() {
        let range = Ipv6Range::new("fd00:1::/64".parse().unwrap(), "172.20.0.1/16".parse().unwrap()).unwrap();
        for (v4, v6) in [("172.20.0.1", "fd00:1::1"), ("172.20.3.7", "fd00:1::307")] {
            assert_eq!(range.address(v4.parse().unwrap()), v6.parse::<Ipv6Addr>().unwrap());
            assert_eq!(range.ipv4(v6.parse().unwrap()), Some(v4.parse().unwrap()));
        }
        for foreign in ["fd00:1::1:0", "fd00:2::1", "fd00::1"] {
            assert_eq!(range.ipv4(foreign.parse().unwrap()), None, "{foreign}");
        }
    }

    #[test]
    fn a_network_has_the_wanted_prefix_or_a_unique_one() {
        let subnet: Ipv4Net = "10.0.0.0/24".parse().unwrap();
        let prefix = |id, wanted| Ipv6Range::of_network(id, wanted, subnet).map(|range| range.prefix());
        assert_eq!(prefix("a", "fd00:1::/64"), Ok("fd00:1::/64".parse().unwrap()));
        let own = prefix("a", "").unwrap();
        assert!(own.addr().is_unique_local() && own == prefix("a", "").unwrap() && own != prefix("b", "").unwrap());
        for wrong in ["fd00:1::1/64", "10.0.0.0/8", "fe80::/64", "ff02::/64", "::/64", "::/0", "fd00::/121"] {
            assert!(prefix("a", wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_prefix_needs_room_for_the_host_part() {
        let subnet = "10.0.0.0/24".parse().unwrap();
        assert!(Ipv6Range::new("fd00::/120".parse().unwrap(), subnet).is_some());
        assert!(Ipv6Range::new("fd00::/121".parse().unwrap(), subnet).is_none());
        let within = |part: &str| Ipv6Range::new("fd00::/64".parse().unwrap(), subnet)?.within(part.parse().unwrap());
        let address = within("fd00::7:0/112").map(|range| range.address(Ipv4Addr::new(10, 0, 0, 9)));
        assert_eq!(address, "fd00::7:9".parse().ok());
        assert_eq!((within("fd00::/121"), within("fd01::/112")), (None, None));
    }
}
