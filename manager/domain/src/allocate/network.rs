//! Chooses the subnet, the gateway and the VNI of a new network.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use skep_common::{Hinted, Subnet};
use skep_proto::v1::{IpamConfig, Network, Node};
use skep_state::State;
use skep_state::subnet::{format_address, parse_address, parse_subnet, subnets_of};

/// Smallest VNI of networks.
const FIRST_VNI: u32 = 4096;
/// VNIs have 24 bits.
const LAST_VNI: u32 = 0x00ff_ffff;
/// Pool for subnets if the cluster's settings have none.
const DEFAULT_POOL: &str = "10.0.0.0/8";
const DEFAULT_SIZE: u8 = 24;

/// The properties of a network that are fixed when it is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedProperties {
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The range from which tasks get their addresses.
    pub subnet: Ipv4Net,
    /// The gateway's address in the subnet.
    pub gateway: String,
    /// Further subnets, each with its gateway's address.
    pub more: Vec<Ipv4Net>,
}

/// Why the network can't be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("subnet {wanted} overlaps with {other} of network {network}")]
    Overlap { wanted: Ipv4Net, other: Ipv4Net, network: String, removing: bool },
    #[error(
        "subnet {wanted} holds {address}, the address of node {node}: the network would cut that node off from the others"
    )]
    NodeInside { wanted: Ipv4Net, address: String, node: String },
    #[error("subnet {wanted} overlaps with {other}, through which the containers of node {node} reach the outside")]
    Gateway { wanted: Ipv4Net, other: Ipv4Net, node: String },
    #[error(
        "subnet {wanted} overlaps with {other}, a local subnet of node {node}, which its containers could not reach any \
         more"
    )]
    Machine { wanted: Ipv4Net, other: Ipv4Net, node: String },
    #[error(
        "this machine's subnet {machine} overlaps with {other} of network {network}, whose containers could not reach \
         the machines there"
    )]
    Joining { machine: Ipv4Net, other: Ipv4Net, network: String },
    #[error("subnets {wanted} and {other} of the network overlap")]
    Twice { wanted: Ipv4Net, other: Ipv4Net },
    #[error("no subnet is left in the default address pools")]
    NoSubnet,
    #[error(
        "no subnet is left in the default address pools: {pool} overlaps with {other}, a local subnet of node {node}"
    )]
    CoveredPool { pool: Ipv4Net, other: Ipv4Net, node: String },
    #[error("all {} VXLAN network identifiers are in use", LAST_VNI - FIRST_VNI + 1)]
    NoVni,
}

impl Error {
    /// The message for users, with what they can do about it.
    pub fn with_hint(&self) -> String {
        let hint = match self {
            Self::Overlap { removing: true, .. } | Self::NoVni => return self.to_string(),
            Self::Overlap { .. } | Self::Machine { .. } => "choose another subnet",
            Self::NodeInside { .. } => "choose a subnet without addresses of hosts",
            Self::Gateway { .. } => "choose another subnet, or give that node another gateway-subnet",
            Self::Joining { .. } => "remove that network, or create it with another subnet, before this machine joins",
            Self::Twice { .. } => "choose others",
            Self::NoSubnet => "name one, or remove networks",
            Self::CoveredPool { .. } => "initialize the swarm with another address pool, or specify a subnet",
        };
        Hinted::new(self.to_string(), hint).into()
    }
}

/// Chooses the properties that `config` does not set. `more`: the configurations of further subnets. The caller has
/// validated both.
pub fn plan(state: &State, config: &IpamConfig, more: &[IpamConfig]) -> Result<FixedProperties, Error> {
    let used: Vec<(Ipv4Net, &Network)> =
        state.networks().flat_map(|network| subnets_of(network).map(|subnet| (subnet, network.as_ref()))).collect();
    let subnet = match parse_subnet(&config.subnet) {
        Ok(wanted) => {
            check_free(state, wanted, &used)?;
            wanted
        }
        Err(_) => free_subnet(state, default_size(state)..=default_size(state)).ok_or_else(|| no_subnet(state))?,
    };
    let gateway = match parse_address(&config.gateway) {
        Some(gateway) => format_address(gateway),
        None => subnet.host().to_string(),
    };
    let mut vnis: Vec<u32> = state.networks().map(|network| network.vni).collect();
    vnis.sort_unstable();
    let vni = (FIRST_VNI..=LAST_VNI).find(|vni| vnis.binary_search(vni).is_err()).ok_or(Error::NoVni)?;
    let mut further: Vec<Ipv4Net> = Vec::new();
    for config in more {
        let Ok(wanted) = parse_subnet(&config.subnet) else { continue };
        check_free(state, wanted, &used)?;
        if let Some(other) = [subnet].iter().chain(&further).find(|other| other.overlaps(&wanted)) {
            return Err(Error::Twice { wanted, other: other.trunc() });
        }
        let gateway = config.gateway.parse().unwrap_or_else(|_| wanted.host());
        further.push(Ipv4Net::new_assert(gateway, wanted.prefix_len()));
    }
    Ok(FixedProperties { vni, subnet, gateway, more: further })
}

/// The first free subnet of the pools, with the shortest of these prefix lengths for which there is one.
pub(super) fn free_subnet(state: &State, sizes: RangeInclusive<u8>) -> Option<Ipv4Net> {
    let hosts = node_addresses(state).map(|(address, _)| Ipv4Net::from(address));
    let gateways = gateways(state).map(|(subnet, _)| subnet);
    let taken: Vec<Ipv4Net> =
        state.networks().flat_map(|network| subnets_of(network)).chain(hosts).chain(gateways).collect();
    let all = taken.iter().copied().chain(host_networks(state).map(|(subnet, _)| subnet)).collect();
    let avoiding = |used: &Vec<Ipv4Net>| {
        let used = Ipv4Net::aggregate(used);
        sizes.clone().find_map(|size| allocate_subnet(state, &used, size))
    };
    // The network of a host may include the whole default pool. Then only the addresses of nodes are avoided.
    avoiding(&all).or_else(|| if pools(state) == default_pools() { avoiding(&taken) } else { None })
}

/// The prefix length of the subnets that new networks get.
pub(super) fn default_size(state: &State) -> u8 {
    let size = state.cluster().map_or(0, |cluster| cluster.subnet_size);
    u8::try_from(size).ok().filter(|size| (1..=29).contains(size)).unwrap_or(DEFAULT_SIZE)
}

/// Checks that no network and no node has addresses in a subnet.
fn check_free(state: &State, wanted: Ipv4Net, used: &[(Ipv4Net, &Network)]) -> Result<(), Error> {
    if let Some((other, network)) = used.iter().find(|(other, _)| other.overlaps(&wanted)) {
        let (network, removing) = (network_name(network).to_owned(), network.removing);
        return Err(Error::Overlap { wanted, other: *other, network, removing });
    }
    if let Some((address, node)) = node_addresses(state).find(|(address, _)| wanted.contains(address)) {
        return Err(Error::NodeInside { wanted, address: address.to_string(), node: node.name().to_owned() });
    }
    if let Some((other, node)) = gateways(state).find(|(other, _)| other.overlaps(&wanted)) {
        return Err(Error::Gateway { wanted, other, node: node.name().to_owned() });
    }
    match host_networks(state).find(|(other, _)| other.overlaps(&wanted)) {
        Some((other, node)) => Err(Error::Machine { wanted, other, node: node.name().to_owned() }),
        None => Ok(()),
    }
}

/// Checks that the networks of a host that wants to join do not overlap with networks of the cluster. Networks that
/// other nodes have as well were accepted before.
pub fn can_join(state: &State, networks: &[String]) -> Result<(), Error> {
    for machine in networks.iter().filter_map(|subnet| parse_subnet(subnet).ok()) {
        let mut used = state.networks().flat_map(|network| subnets_of(network).map(move |subnet| (subnet, network)));
        if let Some((other, network)) = used.find(|(other, _)| other.overlaps(&machine))
            && host_networks(state).all(|(known, _)| known != machine)
        {
            return Err(Error::Joining { machine, other, network: network_name(network).to_owned() });
        }
    }
    Ok(())
}

/// The error if the pools have no free subnet.
fn no_subnet(state: &State) -> Error {
    for pool in pools(state) {
        if let Some((other, node)) = host_networks(state).find(|(other, _)| other.contains(&pool)) {
            return Error::CoveredPool { pool, other, node: node.name().to_owned() };
        }
    }
    Error::NoSubnet
}

/// The subnets of the nodes' gateway bridges.
fn gateways(state: &State) -> impl Iterator<Item = (Ipv4Net, &Node)> {
    let gateway = |node: &Node| parse_subnet(&node.description().gateway_subnet).ok();
    state.nodes().filter_map(move |node| Some((gateway(node)?, node.as_ref())))
}

/// The subnets of the nodes' network interfaces and routes.
fn host_networks(state: &State) -> impl Iterator<Item = (Ipv4Net, &Node)> {
    state.nodes().flat_map(|node| {
        let subnets = node.description().networks.iter().filter_map(|subnet| parse_subnet(subnet).ok());
        subnets.map(move |subnet| (subnet, node.as_ref()))
    })
}

/// The addresses that nodes use to reach each other.
fn node_addresses(state: &State) -> impl Iterator<Item = (Ipv4Addr, &Node)> {
    state.nodes().flat_map(|node| {
        let manager = node.manager.iter().map(|manager| &manager.address);
        let texts = [&node.status().address, &node.description().data_path_address].into_iter().chain(manager);
        let host = |text: &str| text.rsplit_once(':').map_or(text, |(host, _)| host).parse::<Ipv4Addr>().ok();
        texts.filter_map(move |text| Some((host(text)?, node.as_ref())))
    })
}

fn network_name(network: &Network) -> &str {
    if network.name().is_empty() { &network.id } else { network.name() }
}

fn default_pools() -> Vec<Ipv4Net> {
    DEFAULT_POOL.parse().into_iter().collect()
}

/// The address pools of the cluster.
pub(super) fn pools(state: &State) -> Vec<Ipv4Net> {
    let cluster = state.cluster();
    let texts = cluster.iter().flat_map(|cluster| &cluster.default_address_pools);
    let pools: Vec<Ipv4Net> = texts.filter_map(|pool| parse_subnet(pool).ok()).collect();
    if pools.is_empty() { default_pools() } else { pools }
}

/// The first subnet of the pools that does not overlap with a used one.
fn allocate_subnet(state: &State, used: &[Ipv4Net], size: u8) -> Option<Ipv4Net> {
    for pool in pools(state) {
        let mut base = pool.network();
        loop {
            let candidate = Ipv4Net::new(base, size.max(pool.prefix_len())).ok()?.trunc();
            // Continue after the used subnet, which may be larger than the candidate.
            let end = match used.iter().find(|other| other.overlaps(&candidate)) {
                Some(other) => other.broadcast().max(candidate.broadcast()),
                None => {
                    debug_assert!(pool.contains(&candidate), "{candidate} is outside of the pool {pool}");
                    return Some(candidate);
                }
            };
            match u32::from(end).checked_add(1).map(Ipv4Addr::from) {
                Some(next) if pool.contains(&next) => base = next,
                _ => break,
            }
        }
    }
    None
}
