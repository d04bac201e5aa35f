//! The containers in a [`Desired`](super::Desired) value, with their networks, ports and names.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_common::Mac;

use super::Protocol;

/// The networks of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sandbox {
    /// Host name of the container.
    pub hostname: String,
    /// Its networks, by network id.
    pub networks: BTreeMap<String, Attachment>,
    /// Ports of this node that are forwarded to the container. They need `gateway` or a bridge network.
    pub host_ports: Vec<HostPort>,
    /// Whether it is attached to the gateway bridge, which provides its default route.
    pub gateway: bool,
    /// Resolver settings.
    pub upstream: Upstream,
    /// What its names mean if several containers have them.
    pub naming: Naming,
}

/// The stack and the links of a container. They decide between several owners of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Naming {
    /// Its stack or Compose project.
    pub stack: Option<String>,
    /// Its service in a Compose project.
    pub service: Option<String>,
    /// The names of linked containers, by network id and alias. Names and aliases are in lower case.
    pub links: BTreeMap<String, BTreeMap<String, String>>,
}

impl Naming {
    /// Reads the labels of a container or service, as Docker's clients set them.
    #[must_use]
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Self {
        let label = |key: &str| labels.get(key).filter(|value| !value.is_empty()).cloned();
        Self {
            stack: label("com.docker.stack.namespace").or_else(|| label("com.docker.compose.project")),
            service: label("com.docker.compose.service"),
            links: BTreeMap::new(),
        }
    }
}

/// One container on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// Its address on the network.
    pub address: Ipv4Addr,
    /// Its Ethernet address; `None` = derived from the address. Ignored on overlay networks.
    pub mac: Option<Mac>,
    /// Number of its link in the container (`eth0`, `eth1`, …). It does not change when other networks are attached or
    /// detached.
    pub link: u32,
    /// Names of this container, resolved on this node only. Names of a service are in [`super::ServiceNetwork`].
    pub aliases: Vec<String>,
}

/// A port of one address of this node that is forwarded to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BoundPort {
    /// The address of the node. If it is in 127/8, only the node itself can use the port.
    pub address: IpAddr,
    /// The port on the node and in the container.
    pub port: HostPort,
}

/// A port of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePort {
    /// The address that it is bound to; `None`: all addresses.
    pub address: Option<IpAddr>,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Its number.
    pub port: u16,
}

/// A port of all addresses of this node that is forwarded to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// The port on the node.
    pub published: u16,
    /// The port in the container.
    pub target: u16,
}

impl HostPort {
    /// The node's side of it, on one address or on all.
    pub fn on(self, address: Option<IpAddr>) -> NodePort {
        NodePort { address, protocol: self.protocol, port: self.published }
    }
}

/// The DNS servers to which the resolver of a sandbox forwards queries for names outside the cluster. Queries are sent
/// from the node's own namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Upstream {
    /// The node's own servers, [`super::Desired::resolvers`].
    #[default]
    Node,
    /// These servers, in order.
    Servers(Vec<SocketAddr>),
    /// No server: such names do not exist.
    NoServer,
}
