//! The networks of this node: bridge networks and the addresses on them, networks of the swarm, and the containers that are
//! connected to them.

pub(crate) mod address;
pub(crate) mod attach;
pub(crate) mod bridge_options;
pub(crate) mod bridges;
mod connections;
mod ipv6;
mod links;
pub mod listeners;
pub(crate) mod node;
pub(crate) mod node_ipam;
mod proxy;
pub(crate) mod settings;
pub(crate) mod swarm;
