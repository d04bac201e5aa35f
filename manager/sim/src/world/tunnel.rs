//! The encrypted paths between machines: their faults, their probes, and the way that a packet takes. Models the
//! tunnel's process and `worker/src/network_config/tunnel.rs`, without NAT.
//!
//! Like votes, the rounds of probes are no events of the simulation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use skep_net_paths::probes::{Echo, Probes};
use skep_net_paths::routes::{Routes, routes};
use skep_net_paths::{Nat, Peer, PublicKey, probe_address};
use skep_plan::assignment::network_items;
use skep_proto::id::NetworkId;
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::Role;
use skep_proto::v1::assignment::Kind;

use super::NodeMachine;
use crate::managers::INGRESS;
use crate::script::PathState;

/// A flapping path works for this time, and then fails as long.
const FLAP_TIME: Duration = Duration::from_secs(8);

/// The tunnel of one machine. It outlives the daemon.
#[derive(Default)]
pub(super) struct NodeTunnel {
    /// `None`: the data path is plain.
    address: Option<IpAddr>,
    is_relay: bool,
    /// By the name of the node.
    peers: BTreeMap<String, Peer>,
    routes: Routes,
    probes: Probes,
    /// Those that have arrived in this round.
    echoes: Vec<Echo>,
}

/// The network below the tunnels. Its faults concern only their port, and no calls between daemons.
#[derive(Default)]
pub(crate) struct Underlay {
    /// By sender and receiver, each with the time of its last change.
    paths: BTreeMap<(String, String), (PathState, UnixTime)>,
}

impl NodeTunnel {
    pub(super) fn blocked_nodes(&self) -> Vec<String> {
        let blocked = self.probes.blocked();
        self.peers.iter().filter(|(_, peer)| blocked.contains(&peer.address)).map(|(name, _)| name.clone()).collect()
    }
}

/// Applies the assignments of a machine to its tunnel.
pub(super) fn configure(machine: &mut NodeMachine) {
    let Some(assigned) = &machine.assignment.tunnel else { return };
    let items = network_items(&machine.balancer.applied, NetworkId::new(INGRESS));
    let on_networks = items.into_iter().filter_map(|item| match item.kind? {
        Kind::Peer(peer) => Some((peer.node_id, peer.vtep, peer.lost)),
        _ => None,
    });
    let additional = assigned.peers.iter().map(|peer| (peer.node_id.clone(), peer.address.clone(), peer.lost));
    let others = on_networks.chain(additional).filter(|(name, ..)| *name != machine.name);
    let known: BTreeMap<String, (IpAddr, bool)> =
        others.filter_map(|(name, address, is_down)| Some((name, (address.parse().ok()?, is_down)))).collect();

    let tunnel = &mut machine.tunnel;
    tunnel.peers.clear();
    for (name, &(address, is_down)) in &known {
        let relay = assigned.relays.get(name).and_then(|relay| known.get(relay)).map(|(address, _)| *address);
        let peer = Peer { key: key_of(name), address, endpoint: None, relay, nat: Nat::Neither, is_down };
        tunnel.peers.insert(name.clone(), peer);
    }
    let peers = Vec::from_iter(tunnel.peers.values().copied());
    tunnel.probes.set_peers(&peers);
    tunnel.routes = routes(&peers, 0);
    (tunnel.address, tunnel.is_relay) = (assigned.address.parse().ok(), machine.assignment.role() == Role::Manager);
}

fn key_of(node: &str) -> PublicKey {
    let mut key = PublicKey::default();
    key.iter_mut().zip(node.bytes()).for_each(|(byte, letter)| *byte = letter);
    key
}

impl Underlay {
    /// A repair concerns both directions.
    pub(super) fn set(&mut self, from: &str, to: &str, state: PathState, now: UnixTime) {
        let directions = if state == PathState::Working { 2 } else { 1 };
        for (from, to) in [(from, to), (to, from)].into_iter().take(directions) {
            if self.path(from, to).0 != state {
                self.paths.insert((from.to_owned(), to.to_owned()), (state, now));
            }
        }
    }

    pub(super) fn repair(&mut self, now: UnixTime) {
        let broken = self.paths.values_mut().filter(|(state, _)| *state != PathState::Working);
        broken.for_each(|path| *path = (PathState::Working, now));
    }

    /// Whether nothing was wrong between two machines since this moment.
    pub(crate) fn has_worked_since(&self, a: &str, b: &str, moment: UnixTime) -> bool {
        [self.path(a, b), self.path(b, a)].iter().all(|(state, since)| *state == PathState::Working && *since < moment)
    }

    /// Whether a direction between two machines works only at times.
    pub(crate) fn is_flapping(&self, a: &str, b: &str) -> bool {
        [self.path(a, b), self.path(b, a)].iter().any(|(state, _)| *state == PathState::Flapping)
    }

    fn path(&self, from: &str, to: &str) -> (PathState, UnixTime) {
        let found = self.paths.iter().find(|((sender, receiver), _)| sender == from && receiver == to);
        found.map_or((PathState::Working, UnixTime::EPOCH), |(_, path)| *path)
    }

    /// Whether a packet of one tunnel arrives at the other one, and is accepted.
    fn passes(&self, from: &NodeMachine, to: &NodeMachine, now: UnixTime) -> bool {
        let is_open = match self.path(&from.name, &to.name) {
            (PathState::Working, _) => true,
            (PathState::Blocked, _) => false,
            (PathState::Flapping, since) => (now.since(since).as_secs() / FLAP_TIME.as_secs()) % 2 == 1,
        };
        is_open && from.has_peer_network() && to.has_peer_network() && to.tunnel.peers.contains_key(&from.name)
    }

    /// Whether a packet for the tunnel address of `to` arrives there, directly or through a relay.
    pub(super) fn delivers(
        &self,
        from: &NodeMachine,
        to: &NodeMachine,
        machines: &BTreeMap<String, NodeMachine>,
        now: UnixTime,
    ) -> bool {
        // WireGuard accepts a source address only from the peer to which it sends that address.
        let hop = |sender: &NodeMachine, receiver: &NodeMachine| {
            carrier(sender, to) == Some(&receiver.name)
                && carrier(receiver, from) == Some(&sender.name)
                && self.passes(sender, receiver, now)
        };
        let relays = |relay: &NodeMachine| relay.tunnel.is_relay && hop(from, relay) && hop(relay, to);
        hop(from, to) || machines.values().any(relays)
    }

    /// Takes the rounds of probes at the full seconds after `since`.
    pub(super) fn catch_up(&self, machines: &mut BTreeMap<String, NodeMachine>, since: UnixTime, until: UnixTime) {
        if machines.values().all(|machine| machine.tunnel.address.is_none()) {
            return;
        }
        let mut machines = Vec::from_iter(machines.values_mut());
        for second in since.as_ns() / NS_PER_SECOND + 1..=until.as_ns() / NS_PER_SECOND {
            for own in 0..machines.len() {
                if machines[own].paused_since.is_none() {
                    self.probe(own, &mut machines, UnixTime::from_ns(second * NS_PER_SECOND));
                }
            }
        }
    }

    fn probe(&self, own: usize, machines: &mut [&mut NodeMachine], now: UnixTime) {
        let address_of = |machine: &NodeMachine| machine.tunnel.address.and_then(probe_address);
        let Some(source) = address_of(machines[own]) else { return };
        let tunnel = &mut machines[own].tunnel;
        for target in tunnel.probes.next_round(&std::mem::take(&mut tunnel.echoes)).probe {
            let Some(peer) = machines.iter().position(|machine| address_of(machine) == Some(target)) else { continue };
            if self.passes(machines[own], machines[peer], now) {
                machines[peer].tunnel.echoes.push(Echo::Request(source));
                if self.passes(machines[peer], machines[own], now) {
                    machines[own].tunnel.echoes.push(Echo::Reply(target));
                }
            }
        }
    }
}

/// The name of the peer to which a machine sends the packets for another one.
pub(crate) fn carrier<'a>(machine: &'a NodeMachine, other: &NodeMachine) -> Option<&'a String> {
    let (tunnel, address) = (&machine.tunnel, other.tunnel.address?);
    let (key, _) = tunnel.routes.iter().find(|(_, route)| route.allowed.contains(&address))?;
    tunnel.peers.iter().find(|(_, peer)| peer.key == *key).map(|(name, _)| name)
}
