//! Options of bridge networks, with the names and semantics of Docker's bridge driver. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use skep_net_plan::{Bridge, BridgeLink, Reached, Routing, SourceAddress};
use skep_proto::v1::LocalNetwork;

use crate::error::{Error, Result};
use crate::network::record::{DEFAULT_NETWORK, gateway_of, shown_ipv6};

const MTU: &str = "com.docker.network.driver.mtu";
/// Limits of the kernel for links with IPv4.
const SMALLEST_MTU: u32 = 68;
const LARGEST_MTU: u32 = 65_535;
const NAME: &str = "com.docker.network.bridge.name";
const CONNECTED: &str = "com.docker.network.bridge.enable_icc";
const MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
const PUBLISH_AT: &str = "com.docker.network.bridge.host_binding_ipv4";
const WITHOUT_GATEWAY: &str = "com.docker.network.bridge.inhibit_ipv4";
const TRUSTED_LINKS: &str = "com.docker.network.bridge.trusted_host_interfaces";
const DEFAULT: &str = "com.docker.network.bridge.default_bridge";
const MODES: [&str; 2] = ["com.docker.network.bridge.gateway_mode_ipv4", "com.docker.network.bridge.gateway_mode_ipv6"];
const SOURCES: [&str; 2] = ["com.docker.network.host_ipv4", "com.docker.network.host_ipv6"];
const CONTAINER_LINKS: &str = "com.docker.network.container_iface_prefix";
const ALL: [&str; 8] =
    [NAME, CONNECTED, MASQUERADE, PUBLISH_AT, WITHOUT_GATEWAY, TRUSTED_LINKS, DEFAULT, CONTAINER_LINKS];

/// Maximum length of a link name, and the part of it that is reserved for a number.
const MAX_NAME: usize = 15;
const NUMBER: usize = 3;

/// Names with a special meaning in `/proc/sys/net/ipv4/conf`.
const NO_LINKS: [&str; 4] = [".", "..", "all", "default"];

type Options = BTreeMap<String, String>;

/// Whether a bridge network can have this option.
#[must_use]
pub fn is_bridge_option(name: &str) -> bool {
    ALL.iter().chain(&MODES).chain(&SOURCES).any(|known| *known == name)
}

/// Whether several bridge networks can have this option with the same value.
#[must_use]
pub fn is_common_option(name: &str) -> bool {
    name == MTU || (is_bridge_option(name) && ![NAME, DEFAULT].contains(&name))
}

fn invalid(name: &str, value: &str, use_this: &str) -> Error {
    Error::Invalid(format!("invalid option {name}={value}: {use_this}"))
}

fn flag(options: &Options, name: &str, default: bool) -> Result<bool> {
    match options.get(name).map(String::as_str) {
        None => Ok(default),
        Some("true" | "1") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(other) => Err(invalid(name, other, "use true or false")),
    }
}

fn address<A: FromStr>(options: &Options, name: &str) -> Result<Option<A>> {
    let Some(text) = options.get(name) else { return Ok(None) };
    text.parse().map(Some).map_err(|_| invalid(name, text, "give an address of this node"))
}

fn is_link_name(name: &str, longest: usize) -> bool {
    let allowed = |byte: u8| byte.is_ascii_graphic() && !b"/:%".contains(&byte);
    (1..=longest).contains(&name.len()) && !NO_LINKS.contains(&name) && name.bytes().all(allowed)
}

/// Validates the values of options.
///
/// # Errors
/// The first option with an invalid value.
pub fn check_options(options: &Options) -> Result<()> {
    mtu(options)?;
    connected(options)?;
    let gateway = "10.0.0.1/24".to_owned();
    bridge(&LocalNetwork { gateway, options: options.clone(), ..LocalNetwork::default() }).map(drop)
}

/// The largest packet in bytes; `None` = the default.
pub(crate) fn mtu(options: &Options) -> Result<Option<u32>> {
    let Some(text) = options.get(MTU) else { return Ok(None) };
    let mtu = text.parse().ok().filter(|mtu| *mtu == 0 || (SMALLEST_MTU..=LARGEST_MTU).contains(mtu));
    let mtu: u32 = mtu.ok_or_else(|| invalid(MTU, text, "give a number of bytes from 68 to 65535"))?;
    Ok(Some(mtu).filter(|mtu| *mtu != 0))
}

/// Whether containers reach each other.
pub(crate) fn connected(options: &Options) -> Result<bool> {
    flag(options, CONNECTED, true)
}

/// The name that a user chose for the Linux bridge.
pub(crate) fn link_name(options: &Options) -> Option<&str> {
    options.get(NAME).map(String::as_str).filter(|name| !name.is_empty())
}

/// The default host address for published ports of a network; `None` = all addresses of the node.
pub(crate) fn publishes_at(network: &LocalNetwork) -> Result<Option<Ipv4Addr>> {
    Ok(address(&network.options, PUBLISH_AT)?.filter(|address: &Ipv4Addr| !address.is_unspecified()))
}

/// Converts a bridge network to the network driver's form.
pub(crate) fn bridge(network: &LocalNetwork) -> Result<Bridge> {
    let options = &network.options;
    if flag(options, DEFAULT, false)? {
        return Err(invalid(DEFAULT, "true", &format!("the default network exists already: {DEFAULT_NETWORK}")));
    }
    publishes_at(network)?;
    let link = match link_name(options) {
        None => BridgeLink::Unnamed,
        Some(name) if !is_link_name(name, MAX_NAME) => {
            return Err(invalid(NAME, name, "give a name for a network interface, of at most 15 characters"));
        }
        Some(name) if network.existing_bridge => BridgeLink::Existing(name.to_owned()),
        Some(name) => BridgeLink::Named(name.to_owned()),
    };
    let container_links = options.get(CONTAINER_LINKS).filter(|prefix| !prefix.is_empty());
    if let Some(prefix) = container_links.filter(|prefix| !is_link_name(prefix, MAX_NAME - NUMBER)) {
        return Err(invalid(CONTAINER_LINKS, prefix, "give the first letters of names, at most 12"));
    }
    let trusted = options.get(TRUSTED_LINKS).map_or("", String::as_str);
    let trusted_links: Vec<String> = trusted.split(':').filter(|name| !name.is_empty()).map(str::to_owned).collect();
    if let Some(name) = trusted_links.iter().find(|name| !is_link_name(name, MAX_NAME)) {
        return Err(invalid(TRUSTED_LINKS, name, "give names of network interfaces with colons between them"));
    }
    let [mut ipv4_routing, ipv6_routing] = [
        routing(network, 0, address(options, SOURCES[0])?.map(|address: Ipv4Addr| address.into()))?,
        routing(network, 1, address(options, SOURCES[1])?.map(|address: Ipv6Addr| address.into()))?,
    ];
    ipv4_routing.without_gateway |= flag(options, WITHOUT_GATEWAY, false)? || network.existing_gateway;
    Ok(Bridge {
        id: network.id.clone(),
        name: network.name.clone(),
        gateway: gateway_of(network)?,
        ipv6: shown_ipv6(network)?,
        mtu: network.mtu,
        internal: network.internal,
        connected: !network.isolated,
        names: network.name != DEFAULT_NETWORK,
        link,
        container_links: container_links.map_or("eth", String::as_str).to_owned(),
        ipv4_routing,
        ipv6_routing,
        trusted_links,
    })
}

/// `family`: 0 for IPv4, 1 for IPv6. `chosen`: the address of the node that containers have outside.
fn routing(network: &LocalNetwork, family: usize, chosen: Option<IpAddr>) -> Result<Routing> {
    let translated = match chosen {
        _ if !flag(&network.options, MASQUERADE, true)? => SourceAddress::Container,
        Some(address) => SourceAddress::Address(address),
        None => SourceAddress::Link,
    };
    let nat = Routing { source: translated, ..Routing::default() };
    let name = MODES[family];
    match network.options.get(name).map_or("nat", String::as_str) {
        "nat" => Ok(nat),
        "nat-unprotected" => Ok(Routing { reached: Reached::Everything, ..nat }),
        "routed" => Ok(Routing { source: SourceAddress::Container, reached: Reached::AtContainer, ..nat }),
        "isolated" if network.internal => Ok(Routing { without_gateway: true, ..nat }),
        "isolated" => Err(invalid(name, "isolated", "the network has to be an internal one: add --internal")),
        other => Err(invalid(name, other, "use nat, nat-unprotected, routed or isolated")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn with(options: &[(&str, &str)], internal: bool) -> Result<Bridge> {
        let options = options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        mtu(&options)?;
        connected(&options)?;
        bridge(&LocalNetwork { gateway: "10.1.0.1/24".into(), internal, options, ..LocalNetwork::default() })
    }

    #[test]
    fn options_say_how_a_network_is_connected() {
        let plain = with(&[], false).unwrap();
        assert_eq!((plain.is_named(), plain.container_links.as_str()), (false, "eth"));
        assert_eq!((plain.ipv4_routing, plain.ipv6_routing), Default::default());
        let routed = with(&[(MODES[0], "routed"), (SOURCES[1], "fd00::1")], false).unwrap();
        assert_eq!(routed.ipv4_routing.reached, Reached::AtContainer);
        assert_eq!(routed.ipv4_routing.source, SourceAddress::Container);
        assert_eq!(routed.ipv6_routing.source, SourceAddress::Address("fd00::1".parse().unwrap()));
        assert!(with(&[(MODES[1], "isolated")], true).unwrap().ipv6_routing.without_gateway);
        let named = with(&[(NAME, "br-lan"), (WITHOUT_GATEWAY, "true"), (TRUSTED_LINKS, "eth1:eth2")], false).unwrap();
        assert_eq!(named.link, BridgeLink::Named("br-lan".to_owned()));
        assert!(named.ipv4_routing.without_gateway && !named.ipv6_routing.without_gateway);
        assert_eq!(named.trusted_links, ["eth1", "eth2"]);
    }

    #[test]
    fn invalid_options_are_named() {
        for (name, value) in [
            (NAME, "a/b"),
            (NAME, "sixteen-letters."),
            (NAME, "all"),
            (NAME, "br%d"),
            (CONTAINER_LINKS, "thirteen-long"),
            (TRUSTED_LINKS, "eth0:e th1"),
            (MASQUERADE, "perhaps"),
            (CONNECTED, "perhaps"),
            (MTU, "20"),
            (MTU, "large"),
            (DEFAULT, "true"),
            (PUBLISH_AT, "fd00::1"),
            (SOURCES[0], "here"),
            (MODES[0], "isolated"),
            (MODES[1], "bridge"),
        ] {
            let error = with(&[(name, value)], false).map(drop).map_err(|error| error.to_string());
            assert!(error.as_ref().is_err_and(|error| error.contains(name)), "{name}={value}: {error:?}");
        }
    }
}
