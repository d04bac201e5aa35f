//! Keeps the containers on the ingress network from connecting to each other.
//!
//! Tasks of all stacks are on that network. A direct connection would reach ports that are not published, and bypass the addresses and
//! sources of those that are, the authentication of a route, and the list of callers. So tasks accept the frames of balancers only, and
//! balancers forward no connection of a container ([`super::balancer`]).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_nftables::{Chain, ChainType, Family, Hook, Set, Type, Value};

use super::{Topology, sandbox};
use crate::desired::{Desired, Sandbox, addresses};
use crate::namespace::NamespaceState;
use crate::nft::rules::sandbox::{self as rules, BALANCERS};
use crate::nft::{key, table_id};

/// The addresses of all ingress balancers. The sandboxes share them, so a comparison usually ends at the pointer.
pub(super) type Balancers = Arc<BTreeSet<Ipv4Addr>>;

/// The balancers of all nodes. `last` is returned if they have not changed.
pub(super) fn balancers(desired: &Desired, last: &Balancers) -> Balancers {
    let networks = desired.networks.values().filter_map(|network| network.overlay()).filter(|network| network.ingress);
    let all: BTreeSet<_> = networks
        .flat_map(|network| network.peers.values().map(|peer| peer.balancer).chain([network.balancer]))
        .collect();
    if all == **last { Arc::clone(last) } else { Arc::new(all) }
}

/// Whether a sandbox is on an ingress network.
pub(super) fn has(desired: &Desired, sandbox: &Sandbox) -> bool {
    sandbox.networks.keys().filter_map(|id| desired.networks.get(id)?.overlay()).any(|network| network.ingress)
}

/// Drops the connections of other containers on the ingress network.
pub(super) fn shield(topology: &Topology, sandbox: &Sandbox, namespace: &mut NamespaceState, balancers: &Balancers) {
    for (network, at) in sandbox::overlays(topology, sandbox).filter(|(network, _)| network.ingress) {
        for family in addresses(at.address, network.ipv6.as_ref()).map(Family::of) {
            let Some(table) = namespace.tables.get_mut(&table_id(family)) else { continue };
            let elements = balancers.iter().map(|address| (key::addr((*address).into()), Value::None)).collect();
            table.sets.insert(BALANCERS.into(), Set { elements, ..Set::keys(&[Type::Ipv4]) });
            let rules = vec![rules::balancers_only(&sandbox::link_name(at))];
            table.chains.insert(BALANCERS, Chain::base(ChainType::Filter, Hook::Prerouting, -140, rules));
        }
    }
}
