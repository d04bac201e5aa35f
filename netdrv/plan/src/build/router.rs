//! The place of the router of host names. It runs in the namespace of the ingress balancer, and connects to tasks from the balancer's
//! address. It reaches routed tasks only, and on the ingress network these accept no other container: that one would bypass the
//! authentication of the route, and the list of callers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_nftables::{Chain, ChainType, Family, Hook, Set, Type, Value};

use super::{Topology, sandbox};
use crate::desired::{Desired, Overlay, RouterAccess, Sandbox, addresses, interfaces};
use crate::namespace::NamespaceState;
use crate::nft::rules::router::{self as rules, BALANCERS, ROUTED};
use crate::nft::{key, table_id};

/// Limits the connections of the router in the balancer of an ingress network.
pub(super) fn confine(network: &Overlay, namespace: &mut NamespaceState, access: Option<&RouterAccess>) {
    for family in [Family::Ip, Family::Ip6] {
        let Some(table) = namespace.tables.get_mut(&table_id(family)) else { continue };
        if let Some(RouterAccess { user, tasks }) = access {
            table.sets.insert(ROUTED.into(), set(network, tasks, family));
            let rules = vec![rules::routed_only(family, *user)];
            table.chains.insert(ROUTED, Chain::base(ChainType::Filter, Hook::Output, 0, rules));
        } else {
            table.sets.remove(ROUTED);
            table.chains.remove(ROUTED);
        }
    }
}

/// The addresses from which routers connect to a sandbox. `None`: it has no routed task.
pub(super) fn sources(desired: &Desired, sandbox: &Sandbox) -> Option<BTreeSet<Ipv4Addr>> {
    let routed = &desired.router.as_ref()?.tasks;
    sandbox.networks.iter().filter(|(_, at)| routed.contains(&at.address)).find_map(|(id, _)| {
        let ingress = desired.networks.get(id)?.overlay().filter(|network| network.ingress)?;
        Some(ingress.peers.values().map(|peer| peer.balancer).chain([ingress.balancer]).collect())
    })
}

/// Drops the connections of other containers on the ingress network.
pub(super) fn shield(
    topology: &Topology,
    sandbox: &Sandbox,
    namespace: &mut NamespaceState,
    sources: &BTreeSet<Ipv4Addr>,
) {
    for (network, at) in sandbox::overlays(topology, sandbox).filter(|(network, _)| network.ingress) {
        for subnet in interfaces(network.subnet, at.address, network.ipv6.as_ref()) {
            let family = Family::of(subnet.addr());
            let Some(table) = namespace.tables.get_mut(&table_id(family)) else { continue };
            table.sets.insert(BALANCERS.into(), set(network, sources, family));
            let rules = rules::balancers_only(&sandbox::link_name(at), subnet.trunc());
            table.chains.insert(BALANCERS, Chain::base(ChainType::Filter, Hook::Prerouting, -140, rules));
        }
    }
}

fn set(network: &Overlay, allocated: &BTreeSet<Ipv4Addr>, family: Family) -> Set {
    let shown = allocated.iter().flat_map(|address| addresses(*address, network.ipv6.as_ref()));
    let elements =
        shown.filter(|address| Family::of(*address) == family).map(|address| (key::addr(address), Value::None));
    Set { elements: elements.collect(), ..Set::keys(&[Type::address(family)]) }
}
