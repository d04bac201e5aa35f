//! The endpoints of containers on networks, as the API shows them. Pure.

use std::collections::BTreeMap;

use serde::Serialize;
use skep_proto::network::shown_with;
use skep_proto::v1::{Ipv6, LocalAttachment, LocalNetwork};

use super::Container;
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

/// `EndpointSettings` of the Engine API. Empty lists are `null`, as in Docker.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EndpointSettings<'a> {
    #[serde(rename = "IPAMConfig")]
    ipam_config: Option<WantedAddresses<'a>>,
    links: Option<&'a [String]>,
    aliases: Option<&'a [String]>,
    #[serde(rename = "NetworkID")]
    network_id: &'a str,
    #[serde(rename = "EndpointID")]
    endpoint_id: &'a str,
    gateway: &'a str,
    #[serde(rename = "IPAddress")]
    address: &'a str,
    #[serde(rename = "IPPrefixLen")]
    prefix_len: u8,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: &'a str,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6_address: &'a str,
    #[serde(rename = "GlobalIPv6PrefixLen")]
    ipv6_prefix_len: u8,
    mac_address: &'a str,
    driver_opts: Option<&'a BTreeMap<String, String>>,
    #[serde(rename = "DNSNames")]
    dns_names: Vec<&'a str>,
}

#[derive(Default, PartialEq, Serialize)]
struct WantedAddresses<'a> {
    #[serde(rename = "IPv4Address", skip_serializing_if = "str::is_empty")]
    ipv4: &'a str,
    #[serde(rename = "IPv6Address", skip_serializing_if = "str::is_empty")]
    ipv6: &'a str,
    #[serde(rename = "LinkLocalIPs", skip_serializing_if = "<[_]>::is_empty")]
    link_local: &'a [String],
}

impl<'a> EndpointSettings<'a> {
    pub(super) fn of(container: &'a Container, network: &'a ContainerNetwork) -> Self {
        let list = |items: &'a [String]| (!items.is_empty()).then_some(items);
        let wanted = WantedAddresses {
            ipv4: &network.wanted_address,
            ipv6: &network.wanted_ipv6_address,
            link_local: &network.link_local_addresses,
        };
        let id = container.record.id.as_str();
        let own = [container.record.name.as_str(), id.get(..12).unwrap_or(id), container.hostname.as_str()];
        let mut dns_names = Vec::new();
        for name in own.into_iter().chain(network.aliases.iter().map(String::as_str)) {
            if !name.is_empty() && !dns_names.contains(&name) {
                dns_names.push(name);
            }
        }
        let (ipv6_address, ipv6_prefix_len) = network.ipv6_address.split_once('/').unwrap_or_default();
        Self {
            ipam_config: (wanted != WantedAddresses::default()).then_some(wanted),
            links: list(&network.links),
            aliases: list(&network.aliases),
            network_id: &network.id,
            // A container has one endpoint on a network, so its own id identifies the endpoint.
            endpoint_id: if network.address.is_empty() && network.ipv6_address.is_empty() { "" } else { id },
            gateway: &network.gateway,
            address: &network.address,
            prefix_len: network.prefix_len,
            ipv6_gateway: &network.ipv6_gateway,
            ipv6_address,
            ipv6_prefix_len: ipv6_prefix_len.parse().unwrap_or(0),
            mac_address: &network.mac,
            driver_opts: (!network.driver_options.is_empty()).then_some(&network.driver_options),
            dns_names,
        }
    }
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

/// The IPv4 address of a container, and its IPv6 address with the prefix length. Empty: it has none. `chosen`: see
/// [`shown_with`].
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
