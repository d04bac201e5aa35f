//! The addresses of nodes inside the encrypted tunnel.
//!
//! They are in 240.0.0.0/8, which is reserved (RFC 1112) and exists only in the tunnel's network namespace. So an
//! address alone says whether a connection has to go through the tunnel.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

const FIRST: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
/// Why a node without a tunnel key can't be in an encrypted swarm.
pub const NO_ENCRYPTION: &str = "this node can't encrypt its traffic: its kernel has neither WireGuard nor /dev/net/tun. \
                                 Run `modprobe wireguard` or `modprobe tun`, and restart its daemon";

/// Set in probe addresses, which are the upper half of the range.
const PROBE_BIT: u32 = 1 << 23;

/// The tunnel address with this number. `None`: the number is 0, which stands for no address, or too large.
///
/// ```
/// assert_eq!(skep_common::tunnel::address(258), Some([240, 0, 1, 2].into()));
/// assert_eq!(skep_common::tunnel::address(0), None);
/// ```
pub fn address(number: u32) -> Option<Ipv4Addr> {
    (1..PROBE_BIT).contains(&number).then(|| Ipv4Addr::from_bits(FIRST.to_bits() + number))
}

/// The second address of a node. Packets between two such addresses never use a relay, so they test the direct path.
pub fn probe_address(address: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(address.to_bits() | PROBE_BIT)
}

/// Whether an address exists only inside the tunnel.
pub fn is_tunnel_address(address: IpAddr) -> bool {
    matches!(address.to_canonical(), IpAddr::V4(address) if address.octets()[0] == FIRST.octets()[0])
}

/// The socket address in `host:port`, if it is inside the tunnel.
pub fn socket_address(text: &str) -> Option<SocketAddr> {
    text.parse().ok().filter(|address: &SocketAddr| is_tunnel_address(address.ip()))
}
