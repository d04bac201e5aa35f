//! The endpoints of containers on networks, as the API shows them. Pure.

use std::collections::BTreeMap;

use skep_proto::network::shown_with;
use skep_proto::v1::{Ipv6, LocalAttachment, LocalNetwork};

use crate::convert::network::predefined_network_id;

/// A container's endpoint on a network.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerNetwork {
    pub(crate) name: String,
    pub(crate) id: String,
    /// Address without prefix length.
    pub(crate) address: String,
    pub(crate) prefix_len: u8,
    pub(crate) gateway: String,
    /// Address that the user requested; empty: none.
    pub(crate) wanted_address: String,
    /// The same for IPv6.
    pub(crate) wanted_ipv6_address: String,
    /// IPv6 address with its prefix length; empty: none.
    pub(crate) ipv6_address: String,
    pub(crate) ipv6_gateway: String,
    pub(crate) mac: String,
    /// DNS names on this network.
    pub(crate) aliases: Vec<String>,
    /// Other containers and their aliases, `NAME:ALIAS`.
    pub(crate) links: Vec<String>,
    /// Link-local addresses that the user gave.
    pub(crate) link_local_addresses: Vec<String>,
    /// The user's options for the network driver.
    pub(crate) driver_options: BTreeMap<String, String>,
}

/// A network that gives no address.
pub(super) fn plain_network(name: &str) -> ContainerNetwork {
    ContainerNetwork { name: name.to_owned(), id: predefined_network_id(name), ..ContainerNetwork::default() }
}

/// A container's attachment to a bridge network. It has an address only while the container runs.
pub(super) fn local_network(network: &LocalNetwork, attachment: &LocalAttachment, running: bool) -> ContainerNetwork {
    let gateway: Option<skep_net_plan::Ipv4Net> = network.gateway.parse().ok();
    let allocated = if running { attachment.address.clone() } else { String::new() };
    let chosen = network.ipv6.as_ref().map_or("", |ipv6| &ipv6.gateway);
    let gateways =
        if running { shown_with(network.ipv6.as_ref(), &network.gateway, &host(gateway), chosen) } else { Vec::new() };
    let of_gateway =
        |v6: bool| gateways.iter().find(|net| net.addr().is_ipv6() == v6).map(|net| net.addr().to_string());
    let (address, ipv6_address) =
        addresses(network.ipv6.as_ref(), &network.gateway, &allocated, &attachment.ipv6_address);
    ContainerNetwork {
        name: network.name.clone(),
        id: network.id.clone(),
        mac: if attachment.mac.is_empty() { mac(&allocated) } else { attachment.mac.clone() },
        prefix_len: gateway.filter(|_| running).map_or(0, |subnet| subnet.prefix_len()),
        gateway: of_gateway(false).unwrap_or_default(),
        ipv6_gateway: of_gateway(true).unwrap_or_default(),
        address,
        ipv6_address,
        wanted_address: attachment.wanted_address.clone(),
        wanted_ipv6_address: attachment.wanted_ipv6_address.clone(),
        aliases: attachment.aliases.clone(),
        links: attachment.links.clone(),
        link_local_addresses: attachment.link_local_addresses.clone(),
        driver_options: attachment.driver_options.clone(),
    }
}

fn host(gateway: Option<skep_net_plan::Ipv4Net>) -> String {
    gateway.map(|gateway| gateway.addr().to_string()).unwrap_or_default()
}

/// The IPv4 address of a container, and its IPv6 address with the prefix length. Empty: it has none. `chosen`: see [`shown_with`].
pub(super) fn addresses(ipv6: Option<&Ipv6>, subnet: &str, allocated: &str, chosen: &str) -> (String, String) {
    let (mut v4, mut v6) = (String::new(), String::new());
    for address in shown_with(ipv6, subnet, allocated, chosen) {
        if address.addr().is_ipv4() {
            v4 = address.addr().to_string();
        } else {
            v6 = address.to_string();
        }
    }
    (v4, v6)
}

/// The Ethernet address of a container with this address; empty without one.
pub(super) fn mac(address: &str) -> String {
    let mac = address.parse::<std::net::Ipv4Addr>().map(|ip| skep_common::Mac::of(ip).to_string());
    mac.unwrap_or_default()
}
