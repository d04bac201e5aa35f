//! IPv6 addresses on the networks of this node. Pure.
//!
//! A container gets the address that its user chose. Otherwise it gets the one with the host part of its IPv4 address,
//! or, if that one is not available, the first free one.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use skep_net_plan::Ipv6Net;
use skep_proto::network::shown_with;
use skep_proto::v1::{Ipv6, LocalAttachment, LocalNetwork};

use crate::error::{Error, Result};
use crate::network::record::{DEFAULT_NETWORK, gateway_of, shown_ipv6};

/// The addresses of a container on a network with IPv6.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Allocated {
    pub(crate) network_id: String,
    pub(crate) ipv4: Ipv4Addr,
    pub(crate) ipv6: Ipv6Addr,
}

impl Allocated {
    /// The addresses of an attachment. `None` if it has no IPv6 address.
    pub(crate) fn of(network: &LocalNetwork, at: &LocalAttachment) -> Option<Self> {
        let shown = shown_with(network.ipv6.as_ref(), &network.gateway, &at.address, &at.ipv6_address);
        let ipnet::IpNet::V6(ipv6) = shown.last()? else { return None };
        Some(Self { network_id: network.id.clone(), ipv4: at.address.parse().ok()?, ipv6: ipv6.addr() })
    }
}

/// Checks the gateway, the range and the reserved addresses of a new network.
pub(crate) fn check(ipv6: &Ipv6, prefix: Ipv6Net) -> Result<()> {
    let gateway = Some(&ipv6.gateway).filter(|gateway| !gateway.is_empty());
    if let Some(text) = gateway.into_iter().chain(ipv6.reserved.values()).find(|text| usable(text, prefix).is_none()) {
        return Err(Error::Invalid(format!("{text:?} is not a usable address in subnet {prefix}")));
    }
    if !ipv6.range.is_empty() && !ipv6.range.parse().is_ok_and(|range: Ipv6Net| prefix.contains(&range)) {
        return Err(Error::Invalid(format!("range {} is not in subnet {prefix}", ipv6.range)));
    }
    Ok(())
}

fn usable(text: &str, prefix: Ipv6Net) -> Option<Ipv6Addr> {
    text.parse().ok().filter(|address: &Ipv6Addr| prefix.contains(address) && *address != prefix.network())
}

/// Allocates the address of an attachment that has its IPv4 address. `taken`: the addresses of other containers.
/// Returns an empty text on a network without IPv6.
pub(crate) fn allocate(network: &LocalNetwork, at: &LocalAttachment, mut taken: BTreeSet<Ipv6Addr>) -> Result<String> {
    let (name, wanted) = (&network.name, &at.wanted_ipv6_address);
    if !wanted.is_empty() && name == DEFAULT_NETWORK {
        return Err(Error::Invalid("user specified IP address is supported on user defined networks only".to_owned()));
    }
    let (Some(config), Some(ipv6)) = (&network.ipv6, shown_ipv6(network)?) else {
        if wanted.is_empty() {
            return Ok(String::new());
        }
        return Err(Error::Invalid(format!("network {name} has no IPv6 addresses: create it with --ipv6")));
    };
    let prefix = ipv6.range.prefix();
    taken.extend([prefix.network(), ipv6.address(gateway_of(network)?.addr())]);
    taken.extend(config.reserved.values().filter_map(|text| usable(text, prefix)));
    if !wanted.is_empty() {
        return match usable(wanted, prefix) {
            None => Err(Error::Invalid(format!("address {wanted} is not a usable one of network {name} ({prefix})"))),
            Some(address) if taken.contains(&address) => {
                Err(Error::Conflict(format!("address {address} of network {name} is already in use")))
            }
            Some(address) => Ok(address.to_string()),
        };
    }
    let range = config.range.parse().unwrap_or(prefix);
    let derived = at.address.parse().ok().map(|address| ipv6.range.address(address));
    // The address of the container's last run comes before any other free one.
    let preferred = derived.into_iter().chain(usable(&at.ipv6_address, prefix));
    let mut candidates = preferred.filter(|address| range.contains(address)).chain(range.hosts());
    let free = candidates.find(|address| !taken.contains(address));
    free.map(|address| address.to_string())
        .ok_or_else(|| Error::Conflict(format!("no free address is left in {range}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_container_gets_the_chosen_address_or_one_that_is_free() {
        for (gateway, range, wanted, ipv4, expected) in [
            ("", "", "", "10.1.0.5", Some("fd00::5")),
            ("", "", "fd00::abcd:1", "10.1.0.5", Some("fd00::abcd:1")),
            ("", "", "", "10.1.0.2", Some("fd00::4")),
            ("", "", "", "10.1.0.3", Some("fd00::4")),
            ("fd00::5", "", "", "10.1.0.5", Some("fd00::1")),
            ("fd00::5", "", "fd00::1", "10.1.0.5", Some("fd00::1")),
            ("", "fd00::7:0/112", "", "10.1.0.5", Some("fd00::7:5")),
            ("", "fd00::7:0/126", "", "10.1.0.5", Some("fd00::7:0")),
            ("", "fd00::2/127", "", "10.1.0.5", None),
            ("", "", "fd00::1", "10.1.0.5", None),
            ("", "", "fd00::2", "10.1.0.5", None),
            ("", "", "fd00::3", "10.1.0.5", None),
            ("", "", "fd01::5", "10.1.0.5", None),
        ] {
            let reserved = [("router".to_owned(), "fd00::3".to_owned())].into();
            let ipv6 = Ipv6 {
                prefix: "fd00::/64".into(),
                only: false,
                gateway: gateway.into(),
                range: range.into(),
                reserved,
            };
            let network = LocalNetwork { gateway: "10.1.0.1/24".into(), ipv6: Some(ipv6), ..LocalNetwork::default() };
            let at = LocalAttachment { address: ipv4.into(), wanted_ipv6_address: wanted.into(), ..Default::default() };
            let given = allocate(&network, &at, ["fd00::2".parse().unwrap()].into()).ok();
            assert_eq!(given.as_deref(), expected, "{gateway} {range} {wanted} {ipv4}");
        }
    }
}
