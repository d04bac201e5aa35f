//! The services in a [`Desired`](super::Desired) value, with their ports and endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::NodePort;

/// One service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Id, unique in the cluster.
    pub id: String,
    /// Name that clients resolve.
    pub name: String,
    /// Its networks, by network id.
    pub networks: BTreeMap<String, ServiceNetwork>,
    /// Ports that all nodes publish.
    pub ports: Vec<PublishedPort>,
    /// Its tasks with addresses.
    pub endpoints: Vec<Endpoint>,
}

/// A service on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceNetwork {
    /// The virtual address; `None` = names resolve to the addresses of the endpoints (`dnsrr`).
    pub vip: Option<Ipv4Addr>,
    /// Further names of the service on this network.
    pub aliases: Vec<String>,
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
    /// SCTP.
    Sctp,
}

impl Protocol {
    /// Protocol number in the IP header.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// The protocol with this number.
    #[must_use]
    pub fn numbered(number: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.number() == number)
    }

    /// The lower-case name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A service's port that all nodes publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    /// The address of the nodes on which it is published; `None` = all. A port with several addresses has an entry for
    /// each.
    pub address: Option<IpAddr>,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port on the nodes.
    pub published: u16,
    /// The port in the container.
    pub target: u16,
}

impl PublishedPort {
    /// The node's side of it.
    pub fn on_node(self) -> NodePort {
        NodePort { address: self.address, protocol: self.protocol, port: self.published }
    }
}

/// A task of a service, on any node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Id of the task.
    pub task_id: String,
    /// Name of its container.
    pub name: String,
    /// Host name that the service gives it; empty if there is none.
    pub hostname: String,
    /// Id of its node.
    pub node_id: String,
    /// Data-path address of that node.
    pub underlay: IpAddr,
    /// Whether it receives new connections.
    pub ready: bool,
    /// Its address on each network, by network id.
    pub addresses: BTreeMap<String, Ipv4Addr>,
}
