//! Plans each [`Desired`] value incrementally, from the previous plan.
//!
//! For every changed service, sandbox and peer, the planner removes its old entries from the [`OwnerMap`]s and inserts
//! the new ones. Then it writes each key that changed into the planned namespaces. The first plan takes the same path:
//! there, everything is new. When a network or a setting of the node changes (see [`Topology`]), the planner starts
//! again from an empty plan.
//!
//! The result depends only on the desired value and the [`Facts`], not on earlier plans. A property test checks this.

mod sandboxes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use skep_common::tunnel::is_tunnel_address;

use super::confinement::Confinement;
use super::senders::{self, Sender};
use super::{Balancing, Config, Facts, NodePlan, PlannedNamespace, Topology, balancer, host, ipvs, router};
use crate::desired::{Desired, Network, NodePort, Overlay, Protocol, PublishedPort, Service};
use crate::names::NameTable;
use crate::namespace::{NamespaceId, NamespaceState};
use crate::owners::{OwnerId, OwnerMap};
use crate::slots::{Backend, Frontend, FrontendKey, Slots, assign_slots};
use sandboxes::AttachedSandbox;

/// Plans the network of one node. It keeps the last plan, so that the next one costs only what changed.
#[derive(Debug)]
pub struct Planner {
    config: Config,
    state: Option<State>,
}

impl Planner {
    /// A planner without a last plan.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self { config, state: None }
    }

    /// The configuration that it was created with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the same result as [`plan`](super::plan), but processes only the changes since the last call.
    pub fn next(&mut self, desired: &Arc<Desired>, facts: &Facts) -> NodePlan {
        let topology = Topology::new(desired, &self.config, facts);
        let (state, replaced) = match self.state.take() {
            Some(state) if *state.topology == topology => (state, BTreeMap::new()),
            other => (State::new(topology), other.map(|state| state.namespaces.planned).unwrap_or_default()),
        };
        let state = self.state.insert(state);
        state.update(desired, facts);
        // `diff` skips a namespace that is the same allocation as before.
        for (id, planned) in &mut state.namespaces.planned {
            if let Some(before) = replaced.get(id).filter(|before| ***before == **planned) {
                *planned = before.clone();
            }
        }
        NodePlan {
            generation: desired.generation,
            namespaces: state.namespaces.planned.clone(),
            slots: state.slots.clone(),
            names: state.names.clone(),
        }
    }
}

#[derive(Debug)]
struct State {
    topology: Arc<Topology>,
    /// The desired value of the last plan.
    desired: Arc<Desired>,
    /// Open sandboxes; `None` = not attached to any network.
    sandboxes: BTreeMap<String, Option<AttachedSandbox>>,
    /// By network: the VTEP of the node that has each address.
    vteps: BTreeMap<String, OwnerMap<Ipv4Addr, IpAddr>>,
    /// Addresses of other nodes, owned by their networks or by the tunnel.
    peers: OwnerMap<IpAddr, ()>,
    senders: OwnerMap<Sender, ()>,
    /// Virtual addresses by network.
    vips: BTreeMap<String, OwnerMap<Ipv4Addr, ()>>,
    /// The endpoints of each frontend.
    frontends: OwnerMap<FrontendKey, Backends>,
    /// The node's ports that are forwarded to one container, or from one address to the ingress balancer: its addresses
    /// and port.
    host_ports: OwnerMap<NodePort, (Vec<IpAddr>, u16)>,
    /// Ports of services that are published on all addresses of the node.
    unbound_ports: OwnerMap<(Protocol, u16), ()>,
    /// Ports that other machines reach at the container's own address.
    open_ports: OwnerMap<host::OpenPort, ()>,
    /// Tasks of services with published UDP or SCTP ports. They must reply from their ingress address.
    reply_from_ingress: OwnerMap<String, ()>,
    slots: Slots,
    names: NameTable,
    confinement: Confinement,
    namespaces: Namespaces,
}

/// The node's namespaces.
#[derive(Debug, Default)]
struct Namespaces {
    planned: BTreeMap<NamespaceId, PlannedNamespace>,
    /// The namespaces that differ from `planned`, until the current plan is complete.
    edited: BTreeMap<NamespaceId, NamespaceState>,
}

/// The endpoints of a frontend.
#[derive(Debug, Default, PartialEq)]
struct Backends {
    ready: BTreeSet<Backend>,
    /// Endpoints that get no new connections. Used by IPVS only: the nftables maps hold ready endpoints only.
    draining: BTreeSet<Backend>,
}

/// The entries that one service adds to the [`OwnerMap`]s.
#[derive(Default)]
struct ServiceRoutes {
    vteps: Vec<(String, Ipv4Addr, IpAddr)>,
    vips: Vec<(String, Ipv4Addr)>,
    frontends: BTreeMap<FrontendKey, Backends>,
    reply_from_ingress: Vec<String>,
}

impl State {
    /// The state of a node without containers, services and peers.
    fn new(topology: Topology) -> Self {
        let mut edited = BTreeMap::from([(NamespaceId::Host, host::namespace(&topology))]);
        edited.extend(senders::tunnel_namespace(&topology).map(|namespace| (NamespaceId::Tunnel, namespace)));
        for (id, network) in &topology.networks {
            edited.insert(NamespaceId::Balancer(id.clone()), balancer::namespace(&topology, network));
        }
        Self {
            names: NameTable::without_names(
                topology.networks.values(),
                topology.bridges.values(),
                topology.directs.values(),
            ),
            vteps: topology.networks.keys().map(|id| (id.clone(), OwnerMap::default())).collect(),
            vips: topology.networks.keys().map(|id| (id.clone(), OwnerMap::default())).collect(),
            peers: OwnerMap::default(),
            senders: OwnerMap::default(),
            topology: Arc::new(topology),
            desired: Arc::default(),
            sandboxes: BTreeMap::new(),
            frontends: OwnerMap::default(),
            host_ports: OwnerMap::default(),
            unbound_ports: OwnerMap::default(),
            open_ports: OwnerMap::default(),
            reply_from_ingress: OwnerMap::default(),
            slots: Slots::new(),
            confinement: Confinement::default(),
            namespaces: Namespaces { planned: BTreeMap::new(), edited },
        }
    }

    fn update(&mut self, desired: &Arc<Desired>, facts: &Facts) {
        let last = std::mem::replace(&mut self.desired, desired.clone());
        for (_, old, new) in changes(&last.networks, &desired.networks) {
            self.change_peers(
                old.and_then(|network| Network::overlay(network)),
                new.and_then(|network| Network::overlay(network)),
            );
        }
        self.change_senders(&last, desired);
        self.change_tunnel_peers(&last, desired);
        for (_, old, new) in changes(&last.services, &desired.services) {
            self.change_service(old.map(Arc::as_ref), new.map(Arc::as_ref));
        }
        for (id, old, new) in changes(&last.attachments, &desired.attachments) {
            self.names.change_sandbox(id, old.map(Arc::as_ref), new.map(Arc::as_ref));
        }
        let changed_sandboxes = self.change_sandboxes(desired, facts);
        self.write_frontends(&facts.slots);
        self.write_networks();
        self.write_sandboxes(changed_sandboxes);
        self.write_host();
        for listener in last.listeners.symmetric_difference(&desired.listeners) {
            let exists = desired.listeners.contains(listener);
            self.edit(&NamespaceId::Host, |host| host::update_listener(host, *listener, exists));
        }
        self.write_peers();
        self.write_confinement(desired, facts);
        if last.router != desired.router {
            for network in Arc::clone(&self.topology).networks.values().filter(|network| network.ingress) {
                let id = NamespaceId::Balancer(network.id.clone());
                self.edit(&id, |balancer| router::confine(network, balancer, desired.router.as_ref()));
            }
        }
        for (id, namespace) in std::mem::take(&mut self.namespaces.edited) {
            if self.namespaces.planned.get(&id).is_none_or(|planned| **planned != namespace) {
                self.namespaces.planned.insert(id, PlannedNamespace::new(Arc::new(namespace)));
            }
        }
    }

    /// Changes the planned state of a namespace. Does nothing if the namespace is not planned.
    fn edit(&mut self, id: &NamespaceId, change: impl FnOnce(&mut NamespaceState)) {
        if !self.namespaces.edited.contains_key(id) {
            let Some(planned) = self.namespaces.planned.get(id) else { return };
            self.namespaces.edited.insert(id.clone(), NamespaceState::clone(planned));
        }
        if let Some(namespace) = self.namespaces.edited.get_mut(id) {
            change(namespace);
        }
    }

    fn change_peers(&mut self, old: Option<&Overlay>, new: Option<&Overlay>) {
        let Some(network) = new.or(old) else { return };
        let Some(vteps) = self.vteps.get_mut(&network.id) else { return };
        let others = |overlay: Option<&Overlay>| {
            let peers = overlay.map(|overlay| overlay.peers.clone()).unwrap_or_default();
            peers.into_iter().filter(|(_, peer)| peer.balancer != network.balancer)
        };
        for (id, peer) in others(old) {
            vteps.remove(&peer.balancer, &OwnerId::Peer(id));
        }
        for (id, peer) in others(new) {
            vteps.insert(peer.balancer, &OwnerId::Peer(id), peer.underlay);
        }
    }

    fn change_senders(&mut self, last: &Desired, desired: &Desired) {
        let ids: BTreeSet<&String> = if last.peer_sources == desired.peer_sources {
            changes(&last.networks, &desired.networks).into_iter().map(|(id, ..)| id).collect()
        } else {
            last.networks.keys().chain(desired.networks.keys()).collect()
        };
        for id in ids {
            let [old, new] = [last, desired].map(|value| {
                let network = value.networks.get(id).and_then(|network| network.overlay());
                network.map(|network| Sender::all(network, &value.peer_sources)).unwrap_or_default()
            });
            let owner = OwnerId::Peer(id.clone());
            for sender in old.difference(&new) {
                self.senders.remove(sender, &owner);
                self.peers.remove(&sender.address, &owner);
            }
            for sender in new.difference(&old) {
                self.senders.insert(*sender, &owner, ());
                if !is_tunnel_address(sender.address) {
                    self.peers.insert(sender.address, &owner, ());
                }
            }
        }
    }

    /// With the encrypted data path, the networks don't have the real addresses of the other nodes.
    fn change_tunnel_peers(&mut self, last: &Desired, desired: &Desired) {
        if last.tunnel == desired.tunnel {
            return;
        }
        let [old, new] = [last, desired].map(|value| {
            let peers = value.tunnel.iter().flat_map(|tunnel| tunnel.peers.values());
            peers.filter(|peer| !peer.behind_nat).filter_map(|peer| peer.endpoint).collect::<BTreeSet<_>>()
        });
        old.difference(&new).for_each(|address| self.peers.remove(address, &OwnerId::Tunnel));
        new.difference(&old).for_each(|address| self.peers.insert(*address, &OwnerId::Tunnel, ()));
    }

    fn change_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let Some(id) = new.or(old).map(|service| service.id.clone()) else { return };
        self.names.change_service(old, new);
        let owner = OwnerId::Service(id);
        self.change_ports(
            &owner,
            old.map_or(&[][..], |service| &service.ports),
            new.map_or(&[][..], |service| &service.ports),
        );
        let (old, new) = (old.map(|service| self.routes_of(service)), new.map(|service| self.routes_of(service)));
        let (old, new) = (old.unwrap_or_default(), new.unwrap_or_default());
        for (network, address, _) in &old.vteps {
            self.vteps.get_mut(network).into_iter().for_each(|vteps| vteps.remove(address, &owner));
        }
        for (network, address, vtep) in new.vteps {
            self.vteps.get_mut(&network).into_iter().for_each(|vteps| vteps.insert(address, &owner, vtep));
        }
        for (network, vip) in &old.vips {
            self.vips.get_mut(network).into_iter().for_each(|vips| vips.remove(vip, &owner));
        }
        for (network, vip) in new.vips {
            self.vips.get_mut(&network).into_iter().for_each(|vips| vips.insert(vip, &owner, ()));
        }
        old.frontends.keys().for_each(|key| self.frontends.remove(key, &owner));
        new.frontends.into_iter().for_each(|(key, backends)| self.frontends.insert(key, &owner, backends));
        old.reply_from_ingress.iter().for_each(|task| self.reply_from_ingress.remove(task, &owner));
        new.reply_from_ingress.into_iter().for_each(|task| self.reply_from_ingress.insert(task, &owner, ()));
    }

    /// A port of one address always leads to the balancer, which refuses connections while no endpoint is ready.
    fn change_ports(&mut self, owner: &OwnerId, old: &[PublishedPort], new: &[PublishedPort]) {
        if old == new {
            return;
        }
        for port in old {
            match port.address {
                None => self.unbound_ports.remove(&(port.protocol, port.published), owner),
                Some(_) => self.host_ports.remove(&port.on_node(), owner),
            }
        }
        let balancer = self.balancer_addresses(self.topology.ingress.last().map(|(id, _)| id));
        for port in new {
            match port.address {
                None => self.unbound_ports.insert((port.protocol, port.published), owner, ()),
                Some(_) => self.host_ports.insert(port.on_node(), owner, (balancer.clone(), port.published)),
            }
        }
    }

    /// The addresses at which the node reaches the balancer of an ingress network.
    fn balancer_addresses(&self, network: Option<&String>) -> Vec<IpAddr> {
        let links = network.map(|id| self.topology.uplink(id)).unwrap_or_default();
        links.into_iter().map(|[_, balancer]| balancer.addr()).collect()
    }

    fn routes_of(&self, service: &Service) -> ServiceRoutes {
        let mut routes = ServiceRoutes::default();
        for endpoint in &service.endpoints {
            let at = |(network, address): (&String, &Ipv4Addr)| (network.clone(), *address, endpoint.underlay);
            routes.vteps.extend(endpoint.addresses.iter().map(at));
        }
        let with_draining = self.topology.config.balancing == Balancing::Ipvs;
        for (id, network) in &self.topology.networks {
            let add = |backends: &mut Backends, port: u16| {
                for endpoint in service.endpoints.iter().filter(|endpoint| endpoint.ready || with_draining) {
                    let group = if endpoint.ready { &mut backends.ready } else { &mut backends.draining };
                    group.extend(endpoint.addresses.get(id).map(|address| Backend { address: *address, port }));
                }
            };
            let key = |frontend| FrontendKey { network: id.clone(), frontend };
            if let Some(vip) = service.networks.get(id).and_then(|on| on.vip) {
                routes.vips.push((id.clone(), vip));
                add(routes.frontends.entry(key(Frontend::Vip(vip))).or_default(), 0);
            }
            for port in service.ports.iter().filter(|_| network.ingress) {
                let frontend = key(Frontend::Port(port.protocol, port.published));
                add(routes.frontends.entry(frontend).or_default(), port.target);
            }
        }
        if service.ports.iter().any(|port| port.protocol != Protocol::Tcp) {
            routes.reply_from_ingress.extend(service.endpoints.iter().map(|endpoint| endpoint.task_id.clone()));
        }
        routes
    }

    /// Assigns slots to ready endpoints, starting from the slots in `previous`. A frontend without ready endpoints gets
    /// no slots, so that the node refuses its connections.
    fn write_frontends(&mut self, previous: &Slots) {
        for item in self.slots.diff(previous) {
            let (DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { new: (key, _), .. }) = item;
            self.frontends.mark_changed(key);
        }
        let mut ports = self.unbound_ports.take_changed();
        let topology = self.topology.clone();
        let by_ipvs = topology.config.balancing == Balancing::Ipvs;
        for key in self.frontends.take_changed() {
            let backends = || self.frontends.values(&key).map(|(_, backends)| backends);
            let ready: BTreeSet<Backend> = backends().flat_map(|backends| &backends.ready).copied().collect();
            let draining = backends().flat_map(|backends| &backends.draining).copied().collect();
            let balancer = NamespaceId::Balancer(key.network.clone());
            let network = topology.networks.get(&key.network);
            if let Some(network) = network.filter(|_| by_ipvs) {
                self.edit(&balancer, |balancer| {
                    ipvs::update_frontend(network, balancer, key.frontend, &ready, &draining);
                });
            }
            let planned = self.slots.get(&key).cloned().unwrap_or_default();
            let slots = assign_slots(previous.get(&key).map(Vec::as_slice).unwrap_or_default(), &ready);
            if planned == slots {
                continue;
            }
            if let Some(network) = network.filter(|_| !by_ipvs) {
                self.edit(&balancer, |balancer| {
                    balancer::update_frontend(network, balancer, key.frontend, &planned, &slots);
                });
            }
            if let Frontend::Port(protocol, port) = key.frontend {
                ports.insert((protocol, port));
            }
            if slots.is_empty() {
                self.slots.remove(&key);
            } else {
                self.slots.insert(key, slots);
            }
        }
        ports.into_iter().for_each(|(protocol, port)| self.write_published_port(protocol, port));
    }

    /// Sends a published port of the node to the balancer of the last ingress network that has ready endpoints for it.
    fn write_published_port(&mut self, protocol: Protocol, port: u16) {
        let has_endpoints = |network: &String| {
            let key = FrontendKey { network: network.clone(), frontend: Frontend::Port(protocol, port) };
            self.slots.contains_key(&key)
        };
        let network = self.topology.ingress.iter().map(|(id, _)| id).rfind(|id| has_endpoints(id));
        let balancer = self.balancer_addresses(network.filter(|_| self.unbound_ports.has(&(protocol, port))));
        self.edit(&NamespaceId::Host, |host| host::update_published_port(host, protocol, port, &balancer));
    }

    /// Writes neighbours, forwarding entries and virtual addresses.
    fn write_networks(&mut self) {
        let topology = self.topology.clone();
        let (mut all_vteps, mut all_vips) = (std::mem::take(&mut self.vteps), std::mem::take(&mut self.vips));
        for network in topology.networks.values() {
            let balancer = NamespaceId::Balancer(network.id.clone());
            let Some(vteps) = all_vteps.get_mut(&network.id) else { continue };
            for address in vteps.take_changed() {
                self.edit(&balancer, |balancer| {
                    balancer::update_address(&topology, network, balancer, address, vteps);
                });
            }
            let Some(vips) = all_vips.get_mut(&network.id) else { continue };
            for vip in vips.take_changed() {
                let used = vips.has(&vip);
                self.edit(&balancer, |balancer| balancer::update_vip(network, balancer, vip, used));
            }
        }
        (self.vteps, self.vips) = (all_vteps, all_vips);
    }

    fn write_confinement(&mut self, desired: &Desired, facts: &Facts) {
        let topology = self.topology.clone();
        let confinement = Confinement::of(&topology, desired, facts);
        if confinement != self.confinement {
            self.edit(&NamespaceId::Host, |host| confinement.write(&topology, host));
            self.confinement = confinement;
        }
    }

    /// Writes forwarded ports into the node's own namespace.
    fn write_host(&mut self) {
        for key in self.host_ports.take_changed() {
            let target = self.host_ports.values(&key).next_back().map(|(_, target)| target.clone());
            let (container, port) = target.unwrap_or_default();
            self.edit(&NamespaceId::Host, |host| host::update_host_port(host, key, &container, port));
        }
        for port in self.open_ports.take_changed() {
            let open = self.open_ports.has(&port);
            self.edit(&NamespaceId::Host, |host| host::update_open_port(host, port, open));
        }
    }

    /// Writes the addresses of other nodes into the namespaces that their packets reach.
    fn write_peers(&mut self) {
        for sender in self.senders.take_changed() {
            let is_allowed = self.senders.has(&sender);
            self.edit(&sender.namespace(), |namespace| sender.update(namespace, is_allowed));
        }
        for address in self.peers.take_changed() {
            let known = self.peers.has(&address);
            self.edit(&NamespaceId::Host, |host| host::update_peer(host, address, known));
            for (network, _) in &Arc::clone(&self.topology).ingress {
                let id = NamespaceId::Balancer(network.clone());
                self.edit(&id, |namespace| balancer::update_peer(namespace, address, known));
            }
        }
    }
}

/// Key, old value, new value.
type Changed<'a, V> = (&'a String, Option<&'a Arc<V>>, Option<&'a Arc<V>>);

/// The entries that differ between two maps. Values that both maps share are not compared.
fn changes<'a, V: PartialEq>(
    old: &'a BTreeMap<String, Arc<V>>,
    new: &'a BTreeMap<String, Arc<V>>,
) -> Vec<Changed<'a, V>> {
    let mut found = Vec::new();
    let (mut olds, mut news) = (old.iter().peekable(), new.iter().peekable());
    loop {
        match (olds.peek().copied(), news.peek().copied()) {
            (None, None) => return found,
            (Some((key, value)), other) if other.is_none_or(|(other_key, _)| key < other_key) => {
                found.push((key, Some(value), None));
                olds.next();
            }
            (Some((key, was)), Some((k, is))) if key == k => {
                if !Arc::ptr_eq(was, is) && was != is {
                    found.push((key, Some(was), Some(is)));
                }
                olds.next();
                news.next();
            }
            (_, Some((key, value))) => {
                found.push((key, None, Some(value)));
                news.next();
            }
            // The second arm takes every old value that has no partner.
            (Some(_), None) => {
                olds.next();
            }
        }
    }
}
