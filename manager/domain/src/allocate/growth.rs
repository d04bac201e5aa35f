//! Adds subnets to a network whose subnet the managers have chosen, before its addresses run out.
//!
//! Each new subnet is as large as all earlier ones together, so a network has few of them. Nodes route between the
//! subnets of a network, and no task or node changes its address. A network never gives a subnet back.

use ipnet::Ipv4Net;
use skep_common::Subnet;
use skep_proto::v1::Network;
use skep_state::State;
use skep_state::subnet::subnets_of;

use super::network::{default_size, free_subnet, pools};

/// A network grows when less than one in this many of its addresses is free.
const LOW_SHARE: u32 = 8;
/// Each subnet costs a route and some rules in each container. A /24 that doubles this often has 8 million addresses.
const MAX_SUBNETS: usize = 16;

/// Whether a network with so many free addresses should get more.
pub(super) fn is_low(free: u32, size: u32) -> bool {
    free < (size / LOW_SHARE).max(1)
}

/// The next subnet of a network, with the address of its gateway. `None`: the network can't grow.
pub(super) fn next_subnet(state: &State, network: &Network) -> Option<Ipv4Net> {
    // The IPv6 address of a task is derived from the position of its IPv4 address in one subnet.
    if network.removing || network.ipv6.is_some() || !is_automatic(state, network) {
        return None;
    }
    let sizes: Vec<u64> = subnets_of(network).map(|subnet| 1 << (32 - subnet.prefix_len())).collect();
    let bits = sizes.iter().sum::<u64>().checked_ilog2().filter(|_| sizes.len() < MAX_SUBNETS)?;
    let (doubling, usual) = (u8::try_from(32 - bits).ok()?, default_size(state));
    let subnet = free_subnet(state, doubling.min(usual)..=usual)?;
    Some(subnet.with_addr(subnet.host()))
}

/// Whether the user has left the choice of addresses to the managers.
pub(super) fn is_automatic(state: &State, network: &Network) -> bool {
    let spec = network.spec();
    // A swarm that was taken over from Docker names all subnets, also the one that Docker chose for the ingress
    // network.
    let is_first_of_pool = || {
        let first = pools(state).first().and_then(|pool| Ipv4Net::new(pool.network(), default_size(state)).ok());
        subnets_of(network).next() == first
    };
    match &spec.ipam().configs[..] {
        [] => true,
        [config] => config.range.is_empty() && (config.subnet.is_empty() || (spec.ingress && is_first_of_pool())),
        _ => false,
    }
}
