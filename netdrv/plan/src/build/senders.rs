//! Which node may send into which overlay network. The kernel accepts a VXLAN packet from any sender that knows the
//! VNI, and a worker must not reach networks on which it has no container.
//!
//! The filter is where the packets end: in the node's namespace, or in that of the encrypted tunnel. There, WireGuard
//! has already checked the source address against the sender's key.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use skep_nftables::{Chain, ChainType, Chains, Family, Hook, Set, Table, Type, Value};

use super::{Topology, set_element};
use crate::desired::Overlay;
use crate::namespace::{NamespaceId, NamespaceState};
use crate::nft::rules::host::{SENDERS, vxlan_from_strangers};
use crate::nft::{key, table_id};

/// An address that may send into a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sender {
    pub(super) address: IpAddr,
    vni: u32,
    encrypted: bool,
}

impl Sender {
    /// The other nodes on a network. `sources`: see [`Desired::peer_sources`](crate::Desired::peer_sources).
    pub(super) fn all(network: &Overlay, sources: &BTreeMap<String, IpAddr>) -> BTreeSet<Self> {
        let peers = network.peers.iter().filter(|(_, peer)| peer.balancer != network.balancer);
        // Tasks can only reply on the ingress network. A lost node that still gets clients may pass them on.
        let peers = peers.filter(|(_, peer)| !peer.lost || network.ingress);
        // NAT does not change the packets inside the tunnel.
        let translated = |id: &String| sources.get(id).copied().filter(|_| !network.encrypted);
        let addresses = peers.flat_map(|(id, peer)| [peer.underlay].into_iter().chain(translated(id)));
        addresses.map(|address| Self { address, vni: network.vni, encrypted: network.encrypted }).collect()
    }

    /// The namespace in which its packets end.
    pub(super) fn namespace(self) -> NamespaceId {
        if self.encrypted { NamespaceId::Tunnel } else { NamespaceId::Host }
    }

    /// Adds it to that namespace, or removes it.
    pub(super) fn update(self, namespace: &mut NamespaceState, is_allowed: bool) {
        let key = key::addr_vni(self.address, self.vni);
        set_element(namespace, Family::of(self.address), SENDERS, key, is_allowed.then_some(Value::None));
    }
}

/// The empty set, with its name.
pub(super) fn set(family: Family) -> (String, Set) {
    (SENDERS.into(), Set::keys(&[Type::address(family), Type::Mark]))
}

/// The namespace of the tunnel without senders. `None`: the node needs no tunnel.
pub(super) fn tunnel_namespace(topology: &Topology) -> Option<NamespaceState> {
    let family = Family::of(topology.vtep);
    let rules = vec![vxlan_from_strangers(family, topology.underlay.port)];
    let chains = Chains::from_iter([("input", Chain::base(ChainType::Filter, Hook::Input, 0, rules))]);
    let tables = BTreeMap::from([(table_id(family), Table { sets: BTreeMap::from([set(family)]), chains })]);
    topology.needs_tunnel.then(|| NamespaceState { tables, ..NamespaceState::default() })
}
