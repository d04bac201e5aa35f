//! The API's facility traits, implemented by this node. Each file translates; none decides.

mod authority;
mod cluster;
mod engines;
mod events;
mod info;
mod logs;
mod metrics;
mod ports;
mod swarm_images;

pub(crate) use cluster::ClusterFacility;
pub(crate) use events::{EventsFacility, reloaded};
pub(crate) use info::InfoFacility;
pub(crate) use logs::LogsFacility;
pub(crate) use swarm_images::in_process;
