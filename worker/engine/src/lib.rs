//! The container engine of a node: runs the containers of users and of tasks, and owns the node's network.
//!
//! It starts and ends with the daemon, whether the node is in a swarm or not. Containers outlive it: the next engine
//! finds them and supervises them again. It knows no manager: the agent (`skep-worker`) tells it which containers the
//! tasks of the swarm want ([`Tasks`]), and the swarm's part of the node's network ([`NodeNetwork`]).
#![forbid(unsafe_code)]

mod container;
mod engine;
mod error;
mod events;
mod names;
mod network;
mod records;
mod tasks;
mod volumes;

pub use container::build::{BuildStep, StepLimits};
pub use container::exec::{ExecConfig, ExecInfo, ExecStreams};
pub use container::files::{FileChange, PathStat};
pub use container::health::HEALTH_LABEL;
pub use container::logs::ContainerLog;
pub use container::processes::{Process, ProcessMemory};
pub use container::state::{ContainerInfo, RunState};
pub use container::streams::Attachment;
pub use container::update::Update;
pub use container::{Containers, WaitCondition, spec};
pub use engine::{Config, Engine};
pub use error::{Error, Result};
pub use events::{Action, Event, NetworkAction, Observer, VolumeAction};
pub use network::attach::protocol;
pub use network::bridge_options::{check_options, is_bridge_option, is_common_option};
pub use network::bridges::check_own;
pub use network::dns::NodeDns;
pub use network::listeners;
pub use network::managers::SwarmNetworks;
pub use network::networks::Networks;
pub use network::node::{NodeNetwork, SwarmAddresses};
pub use network::record::{DEFAULT_NETWORK, NewAddresses, NewNetwork};
pub use network::settings::{NetworkSettings, Pool};
pub use skep_lifecycle::{Exit, Health, HealthStatus, Owner, Phase};
pub use tasks::{Agent, DiskLimit, TaskContainer, Tasks, task_container_id};
pub use volumes::{
    ANONYMOUS_LABEL, ContentUsage, DRIVER as VOLUME_DRIVER, IncomingVolume, LastBackup, NewVolume, PresentVolume,
    VOLUMES_LABEL, VolumeClaims, VolumeContent, VolumeInventory, VolumePlace, Volumes,
};

/// Whether an id belongs to a user's container or a network of this node. Ids that managers assign are shorter.
pub fn is_local(sandbox: &str) -> bool {
    sandbox.len() == ID_LENGTH && sandbox.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Length of the id of a container or network, in hexadecimal digits.
const ID_LENGTH: usize = 64;

/// A new random id.
fn new_id() -> String {
    hex::encode(rand::random::<[u8; ID_LENGTH / 2]>())
}
