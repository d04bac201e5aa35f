//! The network driver of a node: a loop that reads the desired state, compares it with the kernel's state, and applies
//! the difference. It manages containers' namespaces, the gateway bridge, overlay networks with their balancers,
//! published ports, virtual addresses and names.
//!
//! `skep-net-plan` makes the decisions, and `skep-net-kernel` accesses the kernel. A restart doesn't interrupt
//! connections. Generation 0 means that the desired state is unknown, not that it is empty. The worker runs the driver;
//! the doctor and the daemon also call the functions of [`firewall`] that only read.
//!
//! The driver changes no objects of other programs, except that [`firewall`] adds Skep's own rules to their firewalls.

#![forbid(unsafe_code)]

mod apply;
mod bridges;
mod driver;
mod error;
pub mod firewall;
pub mod floating;
mod gateway;
mod machine_probe;
mod observe;
mod open_namespace;
mod path_test;
mod paths;
mod peer_probe;
mod pins;
mod reconcile;
mod resets;
mod status;
mod tables;
mod tunnel;
mod vlan;
mod watches;

use std::path::PathBuf;
use std::time::Duration;

pub use bridges::links_of_others;
pub use driver::Driver;
pub use error::{Error, Result};
pub use machine_probe::probe_machines;
pub use path_test::{PathMetrics, PathTest};
pub use peer_probe::{PeerProbe, SilentPeers};
pub use skep_net_kernel::ns::{Error as NamespaceError, Namespace};
pub use skep_net_plan as plan;
pub use skep_net_plan::{
    Attachment, Balancing, BoundPort, Bridge, Desired, Endpoint, HostPort, Ipv4Net, Network, Overlay, Peer, Protocol,
    PublishedPort, Sandbox, Service, ServiceNetwork, Underlay, Upstream,
};
pub use skep_resolver::{Host as ResolverHost, PROXY_OWNER};
pub use skep_tunnel::Key;
pub use status::{SandboxState, Status};
pub use tunnel::{BlockedPeers, Encryption, TunnelSockets};
pub use vlan::parts as vlan_parts;

/// Paths and names for a driver.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory for pinned namespaces (`netns/SANDBOX`, `balancers/NETWORK`). Must be on a file system that a reboot
    /// clears.
    pub run_dir: PathBuf,
    /// Name of the gateway bridge, at most 15 characters.
    pub gateway_bridge: String,
    /// Prefix of the names of all other links in the node's namespace, 1 to 4 characters.
    pub prefix: String,
    /// Subnet of the link between the node and its first ingress balancer. Only used inside the node.
    pub ingress_subnet: Ipv4Net,
    /// The node's namespace; `None`: that of the calling thread.
    pub node_ns: Option<Namespace>,
    /// The interval of scheduled resyncs; up to eight times as long while they find nothing to repair.
    pub verify: Duration,
    /// The interval in which paths to other nodes are measured.
    pub measure: Duration,
    /// How connections to services are balanced. If the kernel has no IPVS, nftables is used.
    pub balancing: Balancing,
    /// Settings for encrypted networks; `None`: the node doesn't support them.
    pub encryption: Option<Encryption>,
    /// Where the DNS resolver and the proxy for IPv6 clients run.
    pub resolver: ResolverHost,
    /// Whether iptables and firewalld get rules for Skep's links. If not, earlier ones are removed.
    pub manage_firewall: bool,
}

impl Config {
    /// The default configuration, with namespaces below `run_dir`.
    #[must_use]
    pub fn new(run_dir: impl Into<PathBuf>) -> Self {
        let names = plan::Config::default();
        Self {
            run_dir: run_dir.into(),
            gateway_bridge: names.gateway_bridge,
            prefix: names.prefix,
            ingress_subnet: names.ingress_subnet,
            node_ns: None,
            verify: Duration::from_secs(2),
            measure: Duration::from_secs(30),
            balancing: names.balancing,
            encryption: None,
            resolver: ResolverHost::default(),
            manage_firewall: true,
        }
    }

    /// Validates the configuration, and returns the part that the plan needs.
    fn names(&self) -> Result<plan::Config> {
        let word = |text: &str, most: usize| {
            (1..=most).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        };
        if !word(&self.prefix, 4) {
            return Err(Error::Config(format!("link prefix {:?} must have 1 to 4 letters or digits", self.prefix)));
        }
        if !word(&self.gateway_bridge, 15) {
            return Err(Error::Config(format!(
                "bridge name {:?} must have 1 to 15 letters or digits",
                self.gateway_bridge
            )));
        }
        if self.ingress_subnet.prefix_len() > 30 {
            return Err(Error::Config(format!(
                "the subnet {} for the ingress interface is too small for two addresses; use a /30",
                self.ingress_subnet
            )));
        }
        Ok(plan::Config {
            prefix: self.prefix.clone(),
            gateway_bridge: self.gateway_bridge.clone(),
            ingress_subnet: self.ingress_subnet,
            balancing: self.balancing,
        })
    }
}
