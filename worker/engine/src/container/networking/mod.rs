//! Connects containers to networks, and gives them names, resolvers and links.

pub(super) mod connections;
mod interfaces;
pub(super) mod links;
pub(super) mod port_forward;
pub(super) mod resolver;
pub(crate) mod swarm;
