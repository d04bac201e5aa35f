//! Decides which published TCP ports need the proxy for IPv6 clients. Pure. The kernel forwards a port in one address
//! family only; containers usually have IPv4 addresses, and nothing can be forwarded from `::1`. As Docker's proxy
//! does, this one listens on IPv6 addresses of the node and connects to the port's IPv4 side. The network driver runs
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use skep_net_plan::{BoundPort, Desired, Protocol, PublishedPort};

use crate::network::local::Local;

/// The address at which the proxy connects to a published port. Not 127.0.0.1: while a service has no ready task, the
/// kernel does not forward its port, and other machines would reach a program that listens there.
const RELAY: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 6, 1));

/// IPv6 addresses with ports on which the node answers, each with the IPv4 address to connect to.
type Forwards = BTreeMap<SocketAddr, SocketAddr>;

/// The ports of services and of their tasks, each with its address (`None` = all) and number. Also has the ports that
/// users' containers publish on all addresses.
fn tcp_ports<'a>(desired: &'a Desired, local: &'a Local) -> impl Iterator<Item = (Option<IpAddr>, u16)> + 'a {
    let ingress = desired.services.values().flat_map(|service| &service.ports);
    let ingress = ingress.map(|port| (port.address, port.protocol, port.published));
    let unbound = desired.attachments.values().flat_map(|sandbox| &sandbox.host_ports);
    let unbound = unbound.map(|port| (None, port.protocol, port.published));
    let of_tasks = desired.bound_ports.iter().filter(|(id, _)| !local.bound_ports.contains_key(*id));
    let bound = of_tasks.flat_map(|(_, ports)| ports).map(|at| (Some(at.address), at.port.protocol, at.port.published));
    let all = ingress.chain(unbound).chain(bound);
    all.filter(|(_, protocol, _)| *protocol == Protocol::Tcp).map(|(address, _, port)| (address, port))
}

/// Publishes the TCP ports that services have on an IPv6 address on [`RELAY`] too, so that the proxy reaches them.
pub(super) fn add_relay_ports(desired: &mut Desired) {
    let needs_relay = |address: IpAddr, protocol| address.is_ipv6() && protocol == Protocol::Tcp;
    for service in desired.services.values_mut() {
        let ports = service.ports.iter().filter(|port| port.address.is_some_and(|at| needs_relay(at, port.protocol)));
        let relays: BTreeSet<_> = ports.map(|port| PublishedPort { address: Some(RELAY), ..*port }).collect();
        if !relays.is_empty() {
            Arc::make_mut(service).ports.extend(relays);
        }
    }
    for ports in desired.bound_ports.values_mut() {
        let relays = ports.iter().filter(|bound| needs_relay(bound.address, bound.port.protocol));
        let relays: BTreeSet<_> = relays.map(|bound| BoundPort { address: RELAY, ..*bound }).collect();
        ports.extend(relays);
    }
}

/// The published ports that need a proxy.
pub(super) fn wanted(local: &Local, desired: &Desired) -> Forwards {
    let mut forwards = Forwards::new();
    let is_open = |(_, port): &(_, u16)| !desired.sources.contains_key(&(Protocol::Tcp, *port));
    for (address, port) in tcp_ports(desired, local).filter(is_open) {
        if let from @ IpAddr::V6(_) = address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()) {
            forwards.insert((from, port).into(), (RELAY, port).into());
        }
    }
    for (id, sandbox) in &local.sandboxes {
        // A source filter would see the proxy's address instead of the client's.
        let limited = local.sources.get(id);
        let is_open = |published| limited.is_none_or(|limited| !limited.contains_key(&(Protocol::Tcp, published)));
        for port in sandbox.host_ports.iter().filter(|port| port.protocol == Protocol::Tcp && is_open(port.published)) {
            let from = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port.published));
            forwards.insert(from, (RELAY, port.published).into());
        }
        let address = sandbox.networks.values().map(|at| at.address).find(|address| !address.is_unspecified());
        for bound in local.bound_ports.get(id).into_iter().flatten() {
            if let (IpAddr::V6(from), Some(to)) = (bound.address, address)
                && bound.port.protocol == Protocol::Tcp
                && is_open(bound.port.published)
            {
                forwards.insert((from, bound.port.published).into(), (to, bound.port.target).into());
            }
        }
    }
    forwards
}
