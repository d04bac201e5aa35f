//! What a user asks of a network of this node, and what follows from its record. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_net_plan::Ipv4Net;
use skep_proto::v1::{Ipv6, LocalNetwork};

use crate::error::{Error, Result};

/// The network of containers that are created without `--network`.
pub const DEFAULT_NETWORK: &str = "bridge";

/// A network of this node to be created.
#[derive(Debug, Clone, Default)]
pub struct NewNetwork {
    /// Unique on this node: 1 to 255 printable characters without `/`.
    pub name: String,
    /// `macvlan` or `ipvlan`; empty: `bridge`.
    pub driver: String,
    /// Its addresses.
    pub addresses: NewAddresses,
    /// Other networks take subnet and options from it; no container joins it.
    pub config_only: bool,
    /// The network from which this one takes subnet and options; empty: none.
    pub config_from: String,
    /// Whether its containers have no external connectivity.
    pub internal: bool,
    /// Only for `inspect`: containers can join any network of their node.
    pub attachable: bool,
    /// IPAM options. Only for `inspect`.
    pub ipam_options: BTreeMap<String, String>,
    /// The user's labels, for `inspect` and filters.
    pub labels: BTreeMap<String, String>,
    /// Options of the driver, as they were given.
    pub options: BTreeMap<String, String>,
}

/// The addresses that a new network is to have.
#[derive(Debug, Clone, Default)]
pub struct NewAddresses {
    /// Subnet; `None` = a free one.
    pub subnet: Option<Ipv4Net>,
    /// Address of the bridge; `None` = the first one of the subnet.
    pub gateway: Option<Ipv4Addr>,
    /// Where containers get their addresses from; `None` = all of the subnet.
    pub range: Option<Ipv4Net>,
    /// Addresses that no container gets, by name.
    pub reserved: BTreeMap<String, String>,
    /// The IPv6 configuration; an empty prefix is generated. `None`: IPv6 is disabled.
    pub ipv6: Option<Ipv6>,
}

/// The gateway's address on a network, with the prefix length of the subnet.
pub(crate) fn gateway_of(network: &LocalNetwork) -> Result<Ipv4Net> {
    network.gateway.parse().map_err(|error| Error::failed(&format!("the record of network {}", network.name), &error))
}

pub(crate) fn shown_ipv6(network: &LocalNetwork) -> Result<Option<skep_net_plan::Ipv6>> {
    let only = network.ipv6.as_ref().is_some_and(|ipv6| ipv6.only);
    let range = skep_proto::network::ipv6_range(network.ipv6.as_ref(), gateway_of(network)?);
    let gateway = gateway_of(network)?.addr();
    let chosen = network.ipv6.iter().filter_map(|ipv6| Some((gateway, ipv6.gateway.parse().ok()?))).collect();
    Ok(range.map(|range| skep_net_plan::Ipv6 { range, only, chosen }))
}
