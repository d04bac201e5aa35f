//! Plans the network of a node: [`plan()`] computes the state of the kernel ([`NodePlan`]) from a versioned [`Desired`]
//! value, and [`diff()`] computes the steps ([`Op`]) from the observed state to the planned one.
//!
//! Pure: no sockets, clock, files or async runtime. The driver (`skep-netdrv`) observes the kernel, calls these
//! functions and executes the steps. This crate makes no decisions about containers, images or readiness: they are
//! input in [`Desired`].

#![forbid(unsafe_code)]

mod build;
mod desired;
mod diff;
pub mod firewall;
mod flush;
pub mod lost;
mod names;
mod namespace;
mod nft;
mod owners;
mod slots;
pub mod sysctl;

pub use build::{
    Balancing, Config, DNS_ADDRESS, DNS_PORT, Encapsulation, Facts, NodePlan, PlannedNamespace, Planner, allocated_at,
    is_confined_entry, may_forward_dns, plan,
};
pub use desired::{
    Attachment, BoundPort, Bridge, BridgeLink, Callers, ConfinedSandbox, Desired, Direct, Endpoint, HostPort, Ipv6,
    IpvlanMode, MacvlanMode, NODE_PORT, Naming, Network, NodePort, Nodes, Overlay, Peer, Protocol, PublishedPort,
    ROUTER_PORTS, ROUTER_USER, Reached, RouterAccess, Routing, Sandbox, Service, ServiceNetwork, Sharing,
    SourceAddress, Sources, Tunnel, TunnelPeer, Underlay, Upstream,
};
pub use diff::{Op, Phase, Step, VirtualServiceChange, diff};
pub use flush::{CalledAddress, Flush, flushes};
pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};
pub use names::{LookupResult, NameChanges, NameTable, Scope};
pub use namespace::{
    Destinations, Fdb, FdbKey, Link, LinkKind, NamespaceId, NamespaceState, Neighbours, ObservedLink, ObservedLinkKind,
    ObservedState, PeerEnd, PolicyRule, PortFlags, Route, RouteKey, VirtualServices,
};
pub use nft::{ObservedTable, diff_tables, has_set_ip_forward, key, slots_of, table_id};
pub use skep_common::{Ipv6Range, Subnet};
pub use skep_nftables::Family;
pub use slots::{Backend, Frontend, FrontendKey, Slots, assign_slots};
