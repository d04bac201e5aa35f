//! What the containers of a restricted stack reach only with a grant. Managers check the grants, and nodes apply them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use ipnet::IpNet;

/// The metadata services of clouds: the link-local ranges, Azure, Alibaba, Oracle, and with IPv6 AWS, Google, Oracle,
/// Akamai and Scaleway.
pub const METADATA: [IpNet; 10] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)), 32),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)), 32),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 0, 0, 192)), 32),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0)), 112),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1)), 128),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42)), 128),
];

/// The most addresses that a node reports as its own: a whole /24.
pub const MAX_NODE_ADDRESSES: usize = 256;

/// The destinations that were granted to a stack.
pub type Reach = BTreeSet<Destination>;

/// Something that a grant opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Destination {
    /// All of [`METADATA`].
    Metadata,
    /// A port of all nodes, with all protocols.
    NodePort(u16),
}

impl Destination {
    /// Reads `metadata` or `nodes:PORT`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.strip_prefix("nodes:") {
            Some(port) => port.parse::<NonZeroU16>().ok().map(|port| Self::NodePort(port.get())),
            None => (text == "metadata").then_some(Self::Metadata),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Metadata => f.write_str("metadata"),
            Self::NodePort(port) => write!(f, "nodes:{port}"),
        }
    }
}

/// Whether an address may be routed on the internet: it is not private, shared (RFC 6598), link-local or loopback.
///
/// ```
/// use skep_common::reach::is_public;
///
/// assert!(is_public([203, 0, 113, 5].into()));
/// assert!(!is_public([192, 168, 1, 5].into()) && !is_public([100, 100, 0, 1].into()));
/// ```
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    let is_private = match address.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    !is_private && !is_node_only(address)
}

/// Whether only a node itself reaches what has this address: its own services, and the metadata service of its cloud.
#[must_use]
pub fn is_node_only(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address.is_loopback()
        || address.is_unspecified()
        || METADATA.iter().any(|range| range.contains(&address))
        || matches!(address, IpAddr::V4(address) if address.octets()[0] == 0)
}
