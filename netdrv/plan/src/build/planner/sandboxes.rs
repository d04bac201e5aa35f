//! The planner's work for sandboxes that changed: their links and ports, and their own namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use skep_nftables::Family;

use super::State;
use crate::build::{Facts, balancer, bridge, host, sandbox, substitute};
use crate::desired::{BoundPort, Bridge, Callers, Desired, NodePort, Overlay, Sandbox};
use crate::namespace::NamespaceId;
use crate::owners::OwnerId;

/// An open sandbox with its networks and ports.
#[derive(Debug, Clone)]
pub(super) struct AttachedSandbox {
    sandbox: Arc<Sandbox>,
    /// Its address on the gateway bridge.
    lease: Option<Ipv4Addr>,
    bound_ports: Vec<BoundPort>,
    callers: Option<Callers>,
}

impl AttachedSandbox {
    fn is_same(&self, other: &Self) -> bool {
        let sandbox = Arc::ptr_eq(&self.sandbox, &other.sandbox) || self.sandbox == other.sandbox;
        sandbox && (self.lease, &self.bound_ports, &self.callers) == (other.lease, &other.bound_ports, &other.callers)
    }

    /// The node's ports that are forwarded to this sandbox, each with the port in the container.
    fn published_ports(&self) -> impl Iterator<Item = (NodePort, u16)> + '_ {
        let on_all_addresses = self.sandbox.host_ports.iter().map(|port| (None, port));
        let bound = self.bound_ports.iter().map(|bound| (Some(bound.address), &bound.port));
        on_all_addresses.chain(bound).map(|(address, port)| (port.on(address), port.target))
    }

    /// Its address on the gateway bridge, if the sandbox uses that bridge.
    fn gateway_lease(&self) -> Option<Ipv4Addr> {
        self.lease.filter(|_| self.sandbox.gateway)
    }
}

impl State {
    /// Detaches and attaches sandboxes that changed. Returns those whose own namespace must be planned again.
    pub(super) fn change_sandboxes(&mut self, desired: &Desired, facts: &Facts) -> BTreeSet<String> {
        let attached = |id: &String, lease: Option<Ipv4Addr>| {
            let sandbox = desired.attachments.get(id)?.clone();
            let bound_ports = desired.bound_ports.get(id).cloned().unwrap_or_default();
            let callers = desired.callers.get(id).cloned();
            Some(AttachedSandbox { sandbox, lease, bound_ports, callers })
        };
        let open: BTreeMap<_, _> =
            facts.sandboxes.iter().map(|(id, lease)| (id.clone(), attached(id, *lease))).collect();
        let last = std::mem::replace(&mut self.sandboxes, open.clone());
        let mut changed = BTreeSet::new();
        for (id, old) in &last {
            match open.get(id) {
                Some(Some(new)) if old.as_ref().is_some_and(|old| old.is_same(new)) => {}
                Some(None) if old.is_none() => {}
                new => {
                    old.iter().for_each(|old| self.detach(id, old));
                    if new.is_none() {
                        self.namespaces.planned.remove(&NamespaceId::Sandbox(id.clone()));
                    } else {
                        changed.insert(id.clone());
                    }
                }
            }
        }
        changed.extend(open.keys().filter(|id| !last.contains_key(*id)).cloned());
        for id in &changed {
            if let Some(Some(attached)) = open.get(id) {
                self.attach(id, attached);
            }
        }
        let first_plan = !self.namespaces.planned.contains_key(&NamespaceId::Host);
        if last.len() != open.len() || !changed.is_empty() || first_plan {
            let gateway = open.values().flatten().any(|attached| attached.sandbox.gateway);
            let needed = gateway || !self.topology.ingress.is_empty() || !self.topology.bridges.is_empty();
            let topology = self.topology.clone();
            self.edit(&NamespaceId::Host, |host| host::set_forwarding(&topology, host, needed));
        }
        changed
    }

    /// The container's addresses that published ports of the node are forwarded to: those on the gateway bridge, or
    /// those on the bridge networks of its default routes.
    fn forwarding_targets(&self, attached: &AttachedSandbox) -> Vec<IpAddr> {
        if let Some(lease) = attached.gateway_lease() {
            let own = sandbox::gateway_addresses(&self.topology, &attached.sandbox, lease);
            // Without IPv6 on its networks, a server may listen on IPv4 only. The port proxy serves its IPv6 clients.
            let serves_ipv6 = sandbox::has_ipv6_overlay(&self.topology, &attached.sandbox);
            let addresses = own.into_iter().map(|address| address.addr());
            return addresses.filter(|address| address.is_ipv4() || serves_ipv6).collect();
        }
        self.addresses_on_bridges(attached, bridge::publishes_at_node)
    }

    /// The container's addresses on the bridge networks of its default routes, for each family where `wanted` is true.
    fn addresses_on_bridges(&self, attached: &AttachedSandbox, wanted: fn(&Bridge, Family) -> bool) -> Vec<IpAddr> {
        let address = |family| {
            let route = bridge::default_route(sandbox::bridges(&self.topology, &attached.sandbox), family)?;
            wanted(route.bridge, family).then_some(route.own)
        };
        [Family::Ip, Family::Ip6].into_iter().filter_map(address).collect()
    }

    /// Ports that other machines reach at the container's own addresses.
    fn open_ports_of(&self, attached: &AttachedSandbox) -> Vec<host::OpenPort> {
        if attached.gateway_lease().is_some() {
            return Vec::new();
        }
        let ports = |address: IpAddr| {
            attached.published_ports().map(move |(NodePort { protocol, .. }, port)| host::OpenPort {
                address,
                protocol,
                port,
            })
        };
        self.addresses_on_bridges(attached, bridge::opens_ports).into_iter().flat_map(ports).collect()
    }

    fn attach(&mut self, id: &str, attached: &AttachedSandbox) {
        let (owner, topology) = (OwnerId::Sandbox(id.to_owned()), self.topology.clone());
        for (network, attachment) in sandbox::overlays(&topology, &attached.sandbox) {
            let own = topology.vtep;
            self.vteps.get_mut(&network.id).into_iter().for_each(|vteps| vteps.insert(attachment.address, &owner, own));
            self.edit(&NamespaceId::Balancer(network.id.clone()), |balancer| {
                balancer::attach(&topology, balancer, id, network, attachment);
            });
        }
        for (network, attachment) in sandbox::bridges(&topology, &attached.sandbox) {
            let link = bridge::container_link(network, attachment);
            self.edit(&NamespaceId::Host, |host| bridge::attach(&topology, host, id, link, network, attachment));
        }
        if let Some(lease) = attached.gateway_lease() {
            self.edit(&NamespaceId::Host, |host| host::attach(&topology, host, id, &attached.sandbox, lease));
        }
        let container = self.forwarding_targets(attached);
        for (port, target) in attached.published_ports() {
            self.host_ports.insert(port, &owner, (container.clone(), target));
        }
        for port in self.open_ports_of(attached) {
            self.open_ports.insert(port, &owner, ());
        }
    }

    fn detach(&mut self, id: &str, attached: &AttachedSandbox) {
        let (owner, topology) = (OwnerId::Sandbox(id.to_owned()), self.topology.clone());
        for (Overlay { id: network, .. }, attachment) in sandbox::overlays(&topology, &attached.sandbox) {
            self.vteps.get_mut(network).into_iter().for_each(|vteps| vteps.remove(&attachment.address, &owner));
            self.edit(&NamespaceId::Balancer(network.clone()), |balancer| balancer::detach(balancer, id, attachment));
        }
        for (network, _) in sandbox::bridges(&topology, &attached.sandbox) {
            self.edit(&NamespaceId::Host, |host| bridge::detach(&topology, host, id, network));
        }
        if let Some(lease) = attached.gateway_lease() {
            self.edit(&NamespaceId::Host, |host| host::detach(&topology, host, id, lease));
        }
        for (port, _) in attached.published_ports() {
            self.host_ports.remove(&port, &owner);
        }
        for port in self.open_ports_of(attached) {
            self.open_ports.remove(&port, &owner);
        }
    }

    pub(super) fn write_sandboxes(&mut self, mut changed: BTreeSet<String>) {
        let tasks = self.reply_from_ingress.take_changed();
        changed.extend(tasks.into_iter().filter(|task| self.sandboxes.contains_key(task)));
        for id in changed {
            let reply_from_ingress = self.reply_from_ingress.has(&id);
            let attached = self.sandboxes.get(&id).and_then(Option::as_ref);
            let namespace = attached.map(|attached| {
                let AttachedSandbox { sandbox, lease, callers, .. } = attached;
                let mut namespace = sandbox::namespace(&self.topology, sandbox, *lease, reply_from_ingress);
                let host_ports = attached.published_ports().next().is_some();
                substitute::in_sandbox(&self.topology, sandbox, host_ports, &mut namespace);
                if let Some(callers) = callers {
                    sandbox::limit_callers(&self.topology, sandbox, &mut namespace, callers);
                }
                namespace
            });
            self.namespaces.edited.insert(NamespaceId::Sandbox(id), namespace.unwrap_or_default());
        }
    }
}
