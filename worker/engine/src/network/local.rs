//! The part of the desired network configuration that this node decides by itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use skep_net_plan::{Attachment, BoundPort, ConfinedSandbox, HostPort, Network, Protocol, Sandbox};
use skep_proto::id::{OwnedNetworkId, OwnedServiceId, OwnedTaskId};

use crate::network::ipv6;

/// Networks and containers of this node alone.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Local {
    /// Bridge networks that a container is attached to, by id.
    pub(crate) networks: BTreeMap<String, Arc<Network>>,
    /// Sandboxes of users' containers, by container id.
    pub(crate) sandboxes: BTreeMap<String, Arc<Sandbox>>,
    /// Published ports that are bound to one address of the node, by container id.
    pub(crate) bound_ports: BTreeMap<String, Vec<BoundPort>>,
    /// The allowed client subnets of published ports, by container id.
    pub(crate) sources: BTreeMap<String, skep_net_plan::Sources>,
    /// The grants of confined build steps, by container id.
    pub(crate) confined: BTreeMap<String, ConfinedSandbox>,
    /// For containers on overlay networks: the hidden services that hold their addresses, by container id.
    pub(crate) swarm_attachments: BTreeMap<String, BTreeMap<OwnedNetworkId, OwnedServiceId>>,
    /// Attachments of tasks to networks whose addresses this node chooses, by task id and network id.
    pub(crate) tasks: BTreeMap<OwnedTaskId, BTreeMap<String, Attachment>>,
    /// Task ids by container id, for tasks whose networks a user has changed. Their entries in `sandboxes` extend the
    /// task's sandbox.
    pub(crate) task_ids: BTreeMap<String, OwnedTaskId>,
    /// Addresses on the node's networks with IPv6, by the key of the container in `sandboxes` or `tasks`.
    pub(crate) ipv6_addresses: BTreeMap<String, Vec<ipv6::Allocated>>,
}

impl Local {
    /// Ports of the node that lead to containers, each with the address that it is bound to (`None` = all).
    pub(crate) fn ports(&self) -> impl Iterator<Item = (&Arc<Sandbox>, Option<IpAddr>, HostPort)> {
        self.sandboxes.iter().flat_map(move |(id, sandbox)| {
            let bound = self.bound_ports.get(id).into_iter().flatten().map(|bound| (Some(bound.address), bound.port));
            let everywhere = sandbox.host_ports.iter().map(|port| (None, *port));
            everywhere.chain(bound).map(move |(address, port)| (sandbox, address, port))
        })
    }
}

/// Returns the service or task that publishes a port of this node.
pub(crate) type Publisher<'a> = &'a dyn Fn(Protocol, u16) -> Option<String>;

/// The name of a user's container for error messages: its first alias.
pub(crate) fn owner(sandbox: &Sandbox) -> String {
    let name = sandbox.networks.values().find_map(|attachment| attachment.aliases.first());
    format!("container {}", name.unwrap_or(&sandbox.hostname))
}
