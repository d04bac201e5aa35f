//! The desired network configuration of a node, as plain data. The worker builds it from its assignments, each value
//! with a higher generation.
//!
//! Successive values share the networks, services and sandboxes that did not change (`Arc`), so the planner can skip
//! them.

mod network;
mod sandbox;
mod service;
mod tunnel;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use skep_common::reach::Reach;

pub use network::{
    Bridge, BridgeLink, Direct, Ipv6, IpvlanMode, MacvlanMode, Network, Overlay, Peer, Reached, Routing, Sharing,
    SourceAddress,
};
pub(crate) use network::{addresses, interfaces};
pub use sandbox::{Attachment, BoundPort, HostPort, Naming, NodePort, Sandbox, Upstream};
pub use service::{Endpoint, Protocol, PublishedPort, Service, ServiceNetwork};
pub use tunnel::{Tunnel, TunnelPeer};

/// The desired network configuration of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    /// Version of this value. The driver's status contains it when the configuration is in force.
    pub generation: u64,
    /// The network between the nodes, which carries the overlay networks.
    pub underlay: Underlay,
    /// `None`: the swarm's data path is plain.
    pub tunnel: Option<Arc<Tunnel>>,
    /// By node id: the address from which its VXLAN packets arrive because of NAT, besides its data-path address.
    pub peer_sources: BTreeMap<String, IpAddr>,
    /// Id of the node's swarm; `None` = the node is in no swarm. Generations only increase within one swarm.
    pub swarm: Option<String>,
    /// Node-local subnet of the gateway bridge (for instance 172.19.0.0/16), with the address of the bridge, or without
    /// it: then the bridge gets the first one. Only a node in a swarm has this bridge.
    pub gateway: Ipv4Net,
    /// The node's own DNS servers, in order.
    pub resolvers: Vec<SocketAddr>,
    /// Networks by id.
    pub networks: BTreeMap<String, Arc<Network>>,
    /// Services by id.
    pub services: BTreeMap<String, Arc<Service>>,
    /// The sandboxes by id, each with its attachments to networks. The id is that of the task or container.
    pub attachments: BTreeMap<String, Arc<Sandbox>>,
    /// Ports that are published on one address of this node only, by sandbox id.
    pub bound_ports: BTreeMap<String, Vec<BoundPort>>,
    /// IPv6 addresses of this node at which a proxy accepts TCP connections, each with the address that it connects to.
    pub proxies: BTreeMap<SocketAddr, SocketAddr>,
    /// Programs of the node that listen on a loopback address at a published port. They keep the traffic to that
    /// address.
    pub listeners: BTreeSet<NodePort>,
    /// Allowed source addresses of requests to published ports.
    pub sources: Sources,
    /// Which containers may connect to the containers of this node, by sandbox id. Without an entry, all may.
    pub callers: BTreeMap<String, Callers>,
    /// What the routers of host names may connect to; `None` = the swarm has no routes.
    pub router: Option<RouterAccess>,
    /// The sandboxes of restricted stacks, by id.
    pub confined: BTreeMap<String, ConfinedSandbox>,
    /// The nodes of the swarm. Needed only for `confined`.
    pub nodes: Arc<Nodes>,
}

/// The TCP port at which the daemon of every node answers the others.
pub const NODE_PORT: u16 = 7946;

/// The TCP ports of the routers of host names.
pub const ROUTER_PORTS: [u16; 2] = [80, 443];
/// The user id of their processes, which also owns their listening sockets.
pub const ROUTER_USER: u32 = 65_443;

/// The nodes of a swarm, as destinations of confined containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nodes {
    /// The addresses of all nodes.
    pub addresses: BTreeSet<IpAddr>,
    /// The ports that single nodes open to everybody.
    pub open_ports: BTreeSet<(IpAddr, Protocol, u16)>,
    /// The host-mode ports that the tasks of this node publish to everybody.
    pub own_ports: BTreeSet<(Protocol, u16)>,
    /// The addresses of the nodes with a router. Empty unless this node has one, which answers in their place.
    pub routers: BTreeSet<IpAddr>,
}

/// The connections from the routers of host names to tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterAccess {
    /// The user id of the router's process.
    pub user: u32,
    /// The addresses of all routed tasks on the ingress network.
    pub tasks: BTreeSet<Ipv4Addr>,
}

/// Which containers may connect to a container on its overlay networks. Does not apply to published ports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Callers {
    /// Addresses of other containers.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Whether only these may connect (`true`), or all except these.
    pub only: bool,
}

/// Allowed source ranges by published port. A port without an entry accepts requests from everywhere.
pub type Sources = BTreeMap<(Protocol, u16), Vec<IpNet>>;

impl Desired {
    /// The address to which other nodes send this node's VXLAN packets.
    #[must_use]
    pub fn vtep(&self) -> IpAddr {
        self.tunnel.as_ref().map_or(self.underlay.address, |tunnel| tunnel.address.into())
    }

    /// Whether the node needs the tunnel: for all traffic, or for single networks.
    #[must_use]
    pub fn needs_tunnel(&self) -> bool {
        let mut overlays = self.networks.values().filter_map(|network| network.overlay());
        self.tunnel.is_some() || overlays.any(|network| network.encrypted)
    }

    /// Sets the IPv6 address of the container with this allocated address on a network.
    pub fn choose_ipv6(&mut self, network: &str, allocated: Ipv4Addr, address: Ipv6Addr) {
        let Some(network) = self.networks.get_mut(network) else { return };
        let (Network::Overlay(Overlay { ipv6, .. })
        | Network::Bridge(Bridge { ipv6, .. })
        | Network::Direct(Direct { ipv6, .. })) = &**network;
        // A changed network is planned again as a whole.
        if ipv6.as_ref().is_none_or(|ipv6| ipv6.address(allocated) == address) {
            return;
        }
        let (Network::Overlay(Overlay { ipv6, .. })
        | Network::Bridge(Bridge { ipv6, .. })
        | Network::Direct(Direct { ipv6, .. })) = Arc::make_mut(network);
        if let Some(ipv6) = ipv6 {
            ipv6.chosen.insert(allocated, address);
        }
    }
}

impl Default for Desired {
    fn default() -> Self {
        Self {
            generation: 0,
            underlay: Underlay { address: Ipv4Addr::UNSPECIFIED.into(), port: 4789, mtu: 0 },
            tunnel: None,
            peer_sources: BTreeMap::new(),
            swarm: None,
            gateway: Ipv4Net::new_assert(Ipv4Addr::new(172, 19, 0, 0), 16),
            resolvers: Vec::new(),
            networks: BTreeMap::new(),
            services: BTreeMap::new(),
            attachments: BTreeMap::new(),
            bound_ports: BTreeMap::new(),
            proxies: BTreeMap::new(),
            listeners: BTreeSet::new(),
            sources: Sources::new(),
            callers: BTreeMap::new(),
            router: None,
            confined: BTreeMap::new(),
            nodes: Arc::default(),
        }
    }
}

/// This node's side of the network that carries the overlay networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The node's data-path address.
    pub address: IpAddr,
    /// UDP port of VXLAN (RFC 7348 gives 4789).
    pub port: u16,
    /// MTU in bytes; 0 = that of the link which has the address, or behind NAT that of the default route.
    pub mtu: u32,
}

/// A sandbox of a restricted stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfinedSandbox {
    /// The metadata services and the nodes' own ports that it may call.
    pub reach: Reach,
}
