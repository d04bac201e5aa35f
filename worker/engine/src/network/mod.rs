//! The networks of this node: bridge networks and the addresses on them, and the node's part of the swarm's networks.
//! Knows the records of containers, but not the containers themselves.

pub(crate) mod address;
pub(crate) mod attach;
pub(crate) mod bridge_options;
pub(crate) mod bridges;
pub(crate) mod dns;
mod ipv6;
pub mod listeners;
pub(crate) mod local;
pub(crate) mod managers;
pub(crate) mod naming;
pub(crate) mod networks;
pub(crate) mod node;
pub(crate) mod node_ipam;
mod proxy;
pub(crate) mod record;
pub(crate) mod settings;
pub(crate) mod task_attachments;
