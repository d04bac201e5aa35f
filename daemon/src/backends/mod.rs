//! The API's backend traits, implemented by this node. Each file translates; none decides.

mod authority;
mod cluster;
mod engines;
mod events;
mod info;
mod logs;
mod metrics;
mod ports;
mod swarm_images;

pub(crate) use cluster::ClusterBackend;
pub(crate) use events::{EventsBackend, reloaded};
pub(crate) use info::InfoBackend;
pub(crate) use logs::LogsBackend;
