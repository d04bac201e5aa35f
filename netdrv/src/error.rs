//! Errors of the driver.

use std::path::PathBuf;
use std::sync::Arc;

use skep_common::Subnet;
use skep_net_kernel::{conntrack, ipvs, link, nft, ns};
use skep_net_plan::{Ipv4Net, NamespaceId};

/// Result of the driver.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the driver.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid.
    #[error("network configuration: {0}")]
    Config(String),
    /// An id is no valid file name.
    #[error("{0:?} can't name a namespace; ids have 1 to 128 letters, digits, '-', '_' and '.'")]
    BadId(String),
    /// A directory or file can't be changed.
    #[error("{}: {source}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: std::io::Error,
    },
    /// A network namespace.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
    /// Links, addresses, routes and neighbours.
    #[error(transparent)]
    Link(#[from] link::Error),
    /// nftables.
    #[error(transparent)]
    Nft(#[from] nft::Error),
    /// IPVS.
    #[error(transparent)]
    Ipvs(#[from] ipvs::Error),
    /// Connection tracking.
    #[error(transparent)]
    Conntrack(#[from] conntrack::Error),
    /// The resolver. One failure of its process affects all sandboxes.
    #[error("DNS resolver: {0}")]
    Dns(Arc<skep_resolver::Error>),
    /// The proxy for IPv6 clients.
    #[error("proxy for IPv6 clients of published ports: {0}")]
    Proxy(skep_resolver::Error),
    /// A step needs a link that doesn't exist.
    #[error("network interface {0} is missing; it will be recreated automatically")]
    NoLink(String),
    /// The parent link of a network doesn't exist.
    #[error("this node has no network interface {0}, which the container's network has as its parent")]
    NoParent(String),
    /// The namespace of a step is not open.
    #[error("{0}: the network namespace is not open")]
    NoNamespace(NamespaceId),
    /// Another program has the UDP port of VXLAN.
    #[error("overlay networks don't reach other nodes: another program uses UDP port {0}; stop that program")]
    VxlanPortInUse(u16),
    /// Another step for a VXLAN device failed.
    #[error("failed to connect an overlay network to other nodes: {0}")]
    Vxlan(Box<Error>),
    /// The encrypted tunnel.
    #[error(transparent)]
    Tunnel(#[from] skep_tunnel::Error),
    /// No gateway address is free.
    #[error("all {count} addresses of gateway subnet {0} are in use; choose a larger one", count = .0.host_count())]
    GatewayFull(Ipv4Net),
    /// Sandboxes of an earlier daemon could not be read yet.
    #[error("can't connect new containers yet: failed to read the IP addresses of running ones ({0}); retrying")]
    UnreadSandboxes(String),
    /// The rules of another program's firewall can't be changed.
    #[error("failed to update the firewall: {0}")]
    Firewall(String),
    /// An administrator's zone or policy of firewalld has the name of Skep's.
    #[error("rename the firewalld file {}: Skep needs that name for its own file", .0.display())]
    ForeignFile(PathBuf),
    /// The program of a firewall has failed.
    #[error("{command}: {reason}")]
    Program {
        /// The program with its arguments.
        command: String,
        /// Its exit status, if it has ended by itself.
        status: Option<i32>,
        /// Its message, or why it has none.
        reason: String,
    },
    /// A helper thread panicked or was cancelled.
    #[error("a helper thread of the network driver ended unexpectedly")]
    Lost(#[from] tokio::task::JoinError),
    /// The driver was stopped, or doesn't answer before the deadline.
    #[error("the network driver is not responding; it was stopped or is stuck")]
    Stopped,
}
