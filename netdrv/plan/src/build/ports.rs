//! Filters the frames of containers at their ports of an overlay's bridge and of the gateway bridge.
//!
//! A container can skip or remove the rules of its own namespace, but each of its frames passes the bridge. So all
//! other rules may trust the source addresses of these frames. A port that is not in the sets yet passes nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use skep_common::Mac;
use skep_nftables::{Chain, ChainType, Chains, Elements, Family, Hook, Set, Table, Type, Value, link_name};

use super::set_element;
use crate::namespace::{NamespaceState, ObservedState};
use crate::nft::rules::ports::{self as rules, OWN_IPV4, OWN_IPV6, OWN_LINK_LOCAL, OWN_MAC};
use crate::nft::{key, table_id};

/// Before connection tracking and address translation, where the kernel applies those to bridges.
const PRIORITY: i32 = -360;
/// Otherwise, a forged fragment could become part of another packet.
const BEFORE_REASSEMBLY: i32 = -450;

/// The bridge table for the ports whose names start with `ports`. `discovers`: see [`rules::own_sources`].
pub(super) fn table(ports: &str, discovers: bool) -> Table {
    let sets = [(OWN_MAC, Type::Mac), (OWN_IPV4, Type::Ipv4), (OWN_IPV6, Type::Ipv6), (OWN_LINK_LOCAL, Type::Ipv6)];
    let chain = |hook, rules| Chain::base(ChainType::Filter, hook, PRIORITY, rules);
    Table {
        sets: sets.map(|(name, address)| (name.to_owned(), Set::keys(&[Type::LinkName, address]))).into(),
        chains: Chains::from_iter([
            ("sources", chain(Hook::Prerouting, rules::own_sources(ports, discovers))),
            ("destinations", chain(Hook::Postrouting, vec![rules::other_destination(ports)])),
        ]),
    }
}

/// The chain of an IP table that keeps the containers at these kinds of ports from bypassing their bridge.
pub(super) fn no_bypass(ports: &[&str]) -> (&'static str, Chain) {
    let rules = ports.iter().copied().map(rules::reserved_destination).collect();
    ("no-bypass", Chain::base(ChainType::Filter, Hook::Prerouting, BEFORE_REASSEMBLY, rules))
}

/// Lets the container at `port` use these addresses, and the MAC of its `allocated` one.
pub(super) fn open(namespace: &mut NamespaceState, port: &str, allocated: Ipv4Addr, own: impl Iterator<Item = IpAddr>) {
    set_element(namespace, Family::Bridge, OWN_MAC, key::link_mac(port, Mac::of(allocated)), Some(Value::None));
    for address in own {
        let set = if address.is_ipv4() { OWN_IPV4 } else { OWN_IPV6 };
        set_element(namespace, Family::Bridge, set, key::link_addr(port, address), Some(Value::None));
        if address.is_ipv6() {
            let key = key::link_addr(port, link_local(Mac::of(allocated)).into());
            set_element(namespace, Family::Bridge, OWN_LINK_LOCAL, key, Some(Value::None));
        }
    }
}

/// The address that the kernel derives from a MAC (RFC 4291, appendix A).
fn link_local(Mac(mac): Mac) -> Ipv6Addr {
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]])
}

/// Removes all addresses of `port`.
pub(super) fn close(namespace: &mut NamespaceState, port: &str) {
    let Some(table) = namespace.tables.get_mut(&table_id(Family::Bridge)) else { return };
    for set in table.sets.values_mut() {
        while let Some(key) = first_key(&set.elements, port) {
            set.elements.remove(&key);
        }
    }
}

/// The address that was allocated to the container at `port` of an observed namespace.
#[must_use]
pub fn allocated_at(observed: &ObservedState, port: &str) -> Option<Ipv4Addr> {
    let key = first_key(observed.tables.get(&table_id(Family::Bridge))?.sets.get(OWN_MAC)?, port)?;
    // The end of the MAC, and two bytes of padding.
    let [a, b, c, d, _, _] = *key.last_chunk()?;
    Some(Ipv4Addr::new(a, b, c, d))
}

fn first_key(elements: &Elements, port: &str) -> Option<Vec<u8>> {
    let name = link_name(port).to_vec();
    elements.get_next(&name).map(|(key, _)| key).filter(|key| key.starts_with(&name)).cloned()
}
