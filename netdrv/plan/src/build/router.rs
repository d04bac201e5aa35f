//! The place of the router of host names. It runs in the namespace of the ingress balancer, and connects to tasks from
//! the balancer's address. It reaches routed tasks only.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use skep_nftables::{Chain, ChainType, Family, Hook, Set, Type, Value};

use crate::desired::{Overlay, RouterAccess, addresses};
use crate::namespace::NamespaceState;
use crate::nft::rules::router::{self as rules, ROUTED};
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

fn set(network: &Overlay, allocated: &BTreeSet<Ipv4Addr>, family: Family) -> Set {
    let shown = allocated.iter().flat_map(|address| addresses(*address, network.ipv6.as_ref()));
    let elements =
        shown.filter(|address| Family::of(*address) == family).map(|address| (key::addr(address), Value::None));
    Set { elements: elements.collect(), ..Set::keys(&[Type::address(family)]) }
}
