//! Which peer carries the packets of which address.
//!
//! WireGuard uses one table for both directions: it sends a packet to the peer that has its destination, and accepts
//! one only from the peer that has its source. That is why both ends of a path have to use the same relay.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::{Peer, PublicKey, probe_address};

/// The configuration of one peer in WireGuard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerRoute {
    /// Where a new session starts.
    pub endpoint: Option<SocketAddr>,
    /// The addresses inside the tunnel that are reached through this peer.
    pub allowed: Vec<IpAddr>,
}

/// The configuration of all peers.
pub type Routes = BTreeMap<PublicKey, PeerRoute>;

/// What a backend has to do for one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerChange {
    /// Remove it.
    Remove,
    /// Forget all about the peer, also its learned endpoint, and start a handshake.
    Create(PeerRoute),
    /// Replace the addresses. The session and the learned endpoint stay.
    Allow(Vec<IpAddr>),
}

/// In the order in which a backend applies them.
pub type Changes = Vec<(PublicKey, PeerChange)>;

/// `port`: the UDP port of all nodes.
pub fn routes(peers: &[Peer], port: u16) -> Routes {
    let keys: BTreeMap<IpAddr, PublicKey> = peers.iter().map(|peer| (peer.address, peer.key)).collect();
    let mut routes = Routes::new();
    for peer in peers {
        let direct = routes.entry(peer.key).or_default();
        direct.endpoint = peer.endpoint.map(|address| SocketAddr::new(address, port));
        direct.allowed.extend(probe_address(peer.address).map(IpAddr::from));
        let carrier = peer.relay.and_then(|relay| keys.get(&relay)).unwrap_or(&peer.key);
        routes.entry(*carrier).or_default().allowed.push(peer.address);
    }
    routes
}

/// The changes from one configuration to the next. Removals come first.
pub fn changes(current: &Routes, wanted: &Routes) -> Changes {
    let removed = current.keys().filter(|key| !wanted.contains_key(*key)).map(|key| (*key, PeerChange::Remove));
    let changed = wanted.iter().filter_map(|(key, route)| Some((*key, change(current.get(key), route)?)));
    removed.chain(changed).collect()
}

fn change(current: Option<&PeerRoute>, wanted: &PeerRoute) -> Option<PeerChange> {
    let Some(current) = current else { return Some(PeerChange::Create(wanted.clone())) };
    let has_moved = current.endpoint.zip(wanted.endpoint).is_some_and(|(old, new)| old != new);
    if has_moved {
        return Some(PeerChange::Create(wanted.clone()));
    }
    (current.allowed != wanted.allowed).then(|| PeerChange::Allow(wanted.allowed.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Nat;

    fn inner(number: u8) -> IpAddr {
        [240, 0, 0, number].into()
    }

    fn probe(number: u8) -> IpAddr {
        [240, 128, 0, number].into()
    }

    fn peer(number: u8) -> Peer {
        let endpoint = Some([192, 0, 2, number].into());
        Peer { key: [number; 32], address: inner(number), endpoint, relay: None, nat: Nat::Neither, is_down: false }
    }

    fn routes_of(peers: &[Peer]) -> Routes {
        routes(peers, 4790)
    }

    #[test]
    fn a_relay_gets_the_address_of_a_peer_but_not_its_probes() {
        let direct = routes_of(&[peer(1), peer(2)]);
        let relayed = routes_of(&[peer(1), Peer { relay: Some(inner(1)), ..peer(2) }]);
        let expected = [
            ([1; 32], PeerChange::Allow(vec![probe(1), inner(1), inner(2)])),
            ([2; 32], PeerChange::Allow(vec![probe(2)])),
        ];
        assert_eq!(changes(&direct, &relayed), expected);
        assert_eq!(routes_of(&[peer(1), Peer { relay: Some(inner(7)), ..peer(2) }]), direct, "an unknown relay");
    }

    #[test]
    fn only_a_new_data_path_address_resets_a_learned_endpoint() {
        let before = routes_of(&[peer(1)]);
        let behind_nat = routes_of(&[Peer { endpoint: None, nat: Nat::One, ..peer(1) }]);
        assert_eq!((changes(&before, &behind_nat), changes(&behind_nat, &before)), (vec![], vec![]));
        let moved = routes_of(&[Peer { endpoint: peer(2).endpoint, ..peer(1) }]);
        assert!(matches!(changes(&before, &moved)[..], [(_, PeerChange::Create(_))]));
        assert_eq!(changes(&before, &Routes::new()), [([1; 32], PeerChange::Remove)]);
    }
}
