//! Interprets the options and addresses of a network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use skep_common::{Ipv6Range, Subnet};

use crate::v1::Ipv6;

/// The option of overlay networks that asks for encryption.
pub const ENCRYPTED: &str = "encrypted";

/// The IPv6 addresses of a network with this IPv4 subnet; `None` if it has none.
pub fn ipv6_range(ipv6: Option<&Ipv6>, subnet: Ipv4Net) -> Option<Ipv6Range> {
    let all = Ipv6Range::new(ipv6?.prefix.parse().ok()?, subnet)?;
    // A network of one node can have a smaller range: its node stores each address that it allocates.
    Some(ipv6?.range.parse().ok().and_then(|part| all.within(part)).unwrap_or(all))
}

/// Derives a container's addresses from its allocated IPv4 address: IPv4, IPv6 or both, in this order. Empty if the
/// address is invalid.
pub fn shown(ipv6: Option<&Ipv6>, subnet: &str, address: &str) -> Vec<IpNet> {
    let (Ok(subnet), Ok(address)) = (subnet.parse::<Ipv4Net>(), address.parse::<Ipv4Addr>()) else { return Vec::new() };
    let v4 = ipv6.is_none_or(|ipv6| !ipv6.only).then(|| IpNet::from(subnet.with_addr(address)));
    let v6 = ipv6_range(ipv6, subnet)
        .map(|range| IpNet::new_assert(IpAddr::from(range.address(address)), range.prefix().prefix_len()));
    v4.into_iter().chain(v6).collect()
}

/// Like [`shown`], for a container or gateway that may have another IPv6 address than the derived one. `chosen`: that
/// address, or empty.
pub fn shown_with(ipv6: Option<&Ipv6>, subnet: &str, address: &str, chosen: &str) -> Vec<IpNet> {
    let replace = |derived: IpNet| match (derived, chosen.parse()) {
        (IpNet::V6(_), Ok(chosen)) => IpNet::new_assert(IpAddr::V6(chosen), derived.prefix_len()),
        _ => derived,
    };
    shown(ipv6, subnet, address).into_iter().map(replace).collect()
}

/// The subnet of a network that holds an address: one of `more`, or else the first one.
pub fn subnet_of(first: &str, more: &[String], address: &str) -> String {
    let address = address.parse::<Ipv4Addr>().ok();
    let mut subnets = more.iter().filter_map(|subnet| subnet.parse::<Ipv4Net>().ok());
    let holds = subnets.find(|subnet| address.is_some_and(|address| subnet.contains(&address)));
    holds.map_or_else(|| first.to_owned(), |subnet| subnet.trunc().to_string())
}

/// The option that limits the size of packets.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// The valid MTUs: IPv6 needs 1280 bytes, and IPv4 works with less.
const MTUS: std::ops::RangeInclusive<u32> = 576..=65_535;

/// The value of the option [`MTU`] is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid MTU {0:?}: use {min} to {max}", min = MTUS.start(), max = MTUS.end())]
pub struct InvalidMtu(String);

/// The largest packet of a network in bytes, as its options limit it.
///
/// # Errors
/// The value is not a valid MTU.
pub fn mtu(options: &BTreeMap<String, String>) -> Result<Option<u32>, InvalidMtu> {
    let Some(text) = options.get(MTU) else { return Ok(None) };
    let mtu = text.parse().ok().filter(|mtu| MTUS.contains(mtu));
    mtu.map(Some).ok_or_else(|| InvalidMtu(text.clone()))
}

/// Whether a network is encrypted: the option is present and not false.
pub fn is_encrypted(options: &BTreeMap<String, String>) -> bool {
    options.get(ENCRYPTED).is_some_and(|value| !["0", "f", "false"].contains(&value.to_lowercase().as_str()))
}
