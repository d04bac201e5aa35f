//! How the node itself resolves names.

use std::net::SocketAddr;

/// DNS settings of the node, and the defaults for containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeDns {
    /// The servers to which the node's resolver forwards queries.
    pub resolvers: Vec<SocketAddr>,
    /// For the line `search` of resolv.conf.
    pub search: Vec<String>,
    /// Options of resolv.conf.
    pub options: Vec<String>,
}
