//! Published ports of services.

use std::net::IpAddr;

use skep_common::labels::{self, InvalidLabel, Labels};

use crate::v1::{PortConfig, Protocol, ServiceAssignment, TaskAssignment};

impl Protocol {
    /// The lower-case name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A port of a node. Two services, or two tasks on one node, can't publish the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    /// The number of the port.
    pub number: u32,
    /// Its protocol.
    pub protocol: Protocol,
}

impl PortConfig {
    /// The published port. `None`: it is not allocated yet.
    pub fn published(&self) -> Option<PublishedPort> {
        (self.published_port != 0).then(|| PublishedPort { number: self.published_port, protocol: self.protocol() })
    }

    /// Whether the port is published on some addresses of the nodes only.
    pub fn is_bound(&self) -> bool {
        !self.host_ips.is_empty()
    }

    /// The addresses on which the port is published. `None` stands for all addresses. An invalid address is left out,
    /// so the port stays closed.
    pub fn addresses(&self) -> impl Iterator<Item = Option<IpAddr>> + '_ {
        let bound = self.host_ips.iter().filter_map(|address| address.parse().ok()).map(Some);
        bound.chain((!self.is_bound()).then_some(None))
    }
}

impl ServiceAssignment {
    /// All ingress ports of the service.
    pub fn all_ports(&self) -> impl Iterator<Item = &PortConfig> + Clone {
        self.ports.iter().chain(&self.bound_ports)
    }
}

impl TaskAssignment {
    /// All host-mode ports of the task.
    pub fn host_ports(&self) -> impl Iterator<Item = &PortConfig> + Clone {
        self.task.iter().flat_map(|task| &task.host_ports).chain(&self.bound_ports)
    }
}

/// Sets the addresses of a service's ports from its labels.
///
/// # Errors
/// A label is invalid, or applies to no port.
pub fn set_host_ips(ports: &mut [PortConfig], labels: &Labels) -> Result<(), InvalidLabel> {
    let all = labels::ports::addresses(labels, &numbers(ports))?;
    for (port, addresses) in ports.iter_mut().zip(all) {
        port.host_ips = addresses.0.iter().map(ToString::to_string).collect();
    }
    Ok(())
}

/// Sets the subnets of the allowed clients of ports from the labels of their service or container.
///
/// # Errors
/// A label is invalid, or applies to no port.
pub fn set_sources(ports: &mut [PortConfig], labels: &Labels) -> Result<(), InvalidLabel> {
    let all = labels::ports::clients(labels, &numbers(ports))?;
    for (port, subnets) in ports.iter_mut().zip(all) {
        port.sources = subnets.0.iter().map(ToString::to_string).collect();
    }
    Ok(())
}

fn numbers(ports: &[PortConfig]) -> Vec<labels::ports::Port<'static>> {
    let number = |port: &PortConfig| labels::ports::Port {
        published: port.published_port,
        target: port.target_port,
        protocol: port.protocol().word(),
    };
    ports.iter().map(number).collect()
}
