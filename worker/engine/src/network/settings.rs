//! Settings of a node for its bridge networks. Pure.

use std::collections::BTreeMap;

use skep_common::Subnet;
use skep_net_plan::Ipv4Net;
use skep_proto::v1::{Ipv6, LocalNetwork};

use crate::network::record::{DEFAULT_NETWORK, NewAddresses, NewNetwork};

/// Defaults for bridge networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkSettings {
    /// Where new networks take their subnets from; empty: from private addresses.
    pub pools: Vec<Pool>,
    /// Options that bridge networks have besides their own.
    pub options: BTreeMap<String, String>,
    /// Address of the default network's bridge, with the prefix length of the subnet; `None` = in a subnet of the
    /// pools.
    pub default_gateway: Option<Ipv4Net>,
    /// Where containers of the default network get their addresses from; `None` = from all of its subnet.
    pub default_range: Option<Ipv4Net>,
    /// Whether containers of the default network have IPv6 addresses, too.
    pub default_ipv6: bool,
}

/// Addresses that are divided into subnets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool {
    /// The whole range.
    pub base: Ipv4Net,
    /// Prefix length of the subnets.
    pub size: u8,
}

impl Pool {
    fn has(&self, subnet: &Ipv4Net) -> bool {
        self.base.contains(&subnet.trunc()) && subnet.prefix_len() == self.size
    }
}

impl NetworkSettings {
    /// The default network for these settings. `current`: the current one, whose subnet is kept if the settings allow
    /// it.
    pub(crate) fn default_network(&self, current: Option<&LocalNetwork>) -> NewNetwork {
        let current = current.and_then(|network| network.gateway.parse::<Ipv4Net>().ok());
        let kept = current.filter(|subnet| self.pools.is_empty() || self.pools.iter().any(|pool| pool.has(subnet)));
        let gateway = self.default_gateway.or(kept);
        let addresses = NewAddresses {
            subnet: gateway.map(|gateway| gateway.trunc()),
            gateway: gateway.map(|gateway| gateway.host()),
            range: self.default_range,
            ipv6: self.default_ipv6.then(Ipv6::default),
            ..NewAddresses::default()
        };
        NewNetwork { name: DEFAULT_NETWORK.to_owned(), addresses, ..NewNetwork::default() }
    }
}
