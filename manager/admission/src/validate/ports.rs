//! Validates published ports: their range, and conflicts with other services and with ports of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use skep_common::Hinted;
use skep_domain::allocate::is_mesh;
use skep_domain::allocate::reserved::{self, Reserved};
use skep_proto::PublishedPort;
use skep_proto::id::ServiceId;
use skep_proto::v1::{EndpointSpec, PortConfig, Protocol, ResolutionMode, Service};
use skep_state::State;

use super::error::{Error, invalid};

/// Maximum number of ports of a service.
const MAX_PORTS: usize = 1000;

/// Validates the ports of a service. `own_id`: its id; `None` for a new one. `on_host`: its tasks use the network
/// `host`.
pub(super) fn check(
    state: &State,
    endpoint: &EndpointSpec,
    own_id: Option<&ServiceId>,
    on_host: bool,
) -> Result<(), Error> {
    if endpoint.ports.len() > MAX_PORTS {
        return Err(invalid("EndpointSpec.Ports", format!("a service can publish at most {MAX_PORTS} ports")));
    }
    let (mut seen, reserved) = (BTreeSet::new(), Reserved::of(state));
    for port in &endpoint.ports {
        check_port(&reserved, port)?;
        if is_mesh(port) && endpoint.mode() == ResolutionMode::Dnsrr {
            let why = "port published with ingress mode can't be used with dnsrr mode: use mode=host, or vip";
            return Err(invalid("EndpointSpec.Mode", why));
        }
        if is_mesh(port) && on_host {
            let why = "a port can't be published through the mesh for a service on the network host: its tasks listen on \
                       their nodes' ports; leave it out, or use mode=host";
            return Err(invalid("EndpointSpec.Ports", why));
        }
        if port.published_port != 0 && !seen.insert((port.published_port, port.protocol)) {
            let why = format!("port {}/{} is published twice", port.published_port, port.protocol().word());
            return Err(invalid("EndpointSpec.Ports", why));
        }
    }
    if endpoint.ports.iter().any(is_mesh) && state.ingress().is_none() {
        return Err(invalid(
            "EndpointSpec.Ports",
            Hinted::new("there is no ingress network", "create one, or publish with mode=host"),
        ));
    }
    for service in state.services().filter(|service| Some(service.id()) != own_id && !service.removing) {
        check_conflict(&endpoint.ports, service)?;
    }
    Ok(())
}

/// Sets the addresses of the ports from the labels of their service.
pub(super) fn set_addresses(
    ports: &mut [PortConfig],
    labels: &BTreeMap<String, String>,
    on_host: bool,
) -> Result<(), Error> {
    skep_proto::set_host_ips(ports, labels).map_err(|error| invalid("Labels", error.to_string()))?;
    let mut connectionless = ports.iter().filter(|port| port.protocol() != Protocol::Tcp);
    if connectionless.any(|port| port.addresses().any(|address| address == Some(Ipv6Addr::LOCALHOST.into()))) {
        return Err(invalid("Labels", Hinted::new("only TCP ports can be published on ::1", "use 127.0.0.1")));
    }
    if on_host && ports.iter().any(PortConfig::is_bound) {
        let why = "a service on the network host listens on the addresses that its program chooses";
        return Err(invalid(
            "Labels",
            Hinted::new(why, "configure the address in the program, or use another network"),
        ));
    }
    Ok(())
}

/// Refuses an address of a manager (`host:port`) whose port a service publishes. Connections to it would go to the
/// service.
pub fn manager_address(state: &State, address: &str) -> Result<(), Error> {
    let owner = |number| Some((number, state.port_owner(PublishedPort { number, protocol: Protocol::Tcp })?));
    let Some((port, owner)) = reserved::port(address).and_then(owner) else { return Ok(()) };
    let service = state.service(owner).unwrap_or_default();
    let why = format!("port {port}/tcp is published by service {}: no manager can listen there", service.name());
    Err(Error::InUse(Hinted::new(why, "choose another --listen-addr").into()))
}

fn check_port(reserved: &Reserved, port: &PortConfig) -> Result<(), Error> {
    if !(1..=65535).contains(&port.target_port) {
        return Err(invalid(
            "EndpointSpec.Ports.TargetPort",
            format!("invalid port {}: use 1 to 65535", port.target_port),
        ));
    }
    if port.published_port > 65535 {
        let why =
            format!("invalid port {}: use 1 to 65535, or 0 for one that the cluster chooses", port.published_port);
        return Err(invalid("EndpointSpec.Ports.PublishedPort", why));
    }
    match reserved.user_of(port.published_port, port.protocol()) {
        Some(user) => {
            let why = format!("port {}/{} is reserved for {user}", port.published_port, port.protocol().word());
            Err(invalid("EndpointSpec.Ports.PublishedPort", Hinted::new(why, "publish another port")))
        }
        None => Ok(()),
    }
}

/// Refuses a port that another service publishes. Two services can use the same port with mode=host, on different
/// nodes.
fn check_conflict(ports: &[PortConfig], other: &Service) -> Result<(), Error> {
    let (requested, allocated) = (&other.spec().endpoint().ports, &other.endpoint().ports);
    for other_port in requested.iter().chain(allocated).filter(|port| port.published_port != 0) {
        let same = |port: &&PortConfig| {
            (port.published_port, port.protocol) == (other_port.published_port, other_port.protocol)
                && (is_mesh(port) || is_mesh(other_port))
        };
        if let Some(port) = ports.iter().find(same) {
            let kind = if is_mesh(other_port) { "an ingress port" } else { "a host-published port" };
            let (port, name, id) = (port.published_port, other.name(), &other.id);
            let why = format!("port '{port}' is already in use by service '{name}' ({id}) as {kind}");
            let hint = match port {
                80 | 443 => "publish another port, or give both services host names with the label skep.http",
                _ => "publish another port",
            };
            return Err(Error::InUse(Hinted::new(why, hint).into()));
        }
    }
    Ok(())
}
