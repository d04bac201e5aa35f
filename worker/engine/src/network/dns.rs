//! How the node itself resolves names.

use std::net::SocketAddr;

/// DNS settings of the node, and the defaults for containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeDns {
    /// Resolvers.
    pub resolvers: Vec<SocketAddr>,
    /// Search domains.
    pub search: Vec<String>,
    /// Options of resolv.conf.
    pub options: Vec<String>,
}
