//! The container engine of a node: runs the containers of users and of tasks, and owns the node's network.
//!
//! It starts and ends with the daemon, whether the node is in a swarm or not. Containers outlive it: the next engine
//! finds them and supervises them again. It knows no manager: the agent (`skep-worker`) tells it which containers the
//! tasks of the swarm want ([`Tasks`]), and the swarm's part of the node's network ([`NodeNetwork`]).
//!
//! # Walk: `docker run`
//!
//! 1. `daemon/api/src/containers/lifecycle.rs` receives `POST /containers/create`, and
//!    `daemon/api/src/convert/local_container.rs` turns the JSON into a `LocalContainer`. A field that has no effect
//!    yet is refused by name. Under systemd, the API's sockets stay open while the daemon restarts
//!    (`daemon/src/listeners/api_socket.rs`).
//! 2. `worker/engine/src/container/mod.rs` checks image, name and networks and writes the record to disk. The container
//!    gets the same supervisor as a task, and waits for `POST /containers/{id}/start`.
//!    `worker/engine/src/container/supervisor/requests.rs` passes that request to the supervisor.
//! 3. To start it, `worker/engine/src/network/attach.rs` chooses the container's ports, and requests a free address
//!    from each network (`worker/engine/src/network/bridges.rs`). `worker/engine/src/network/node.rs` merges them with
//!    the swarm's part of the node's network configuration, and the network driver applies the result: a Linux bridge,
//!    a pair of links, one element of the map of published ports. On an attachable overlay network, the managers
//!    allocate the address: `worker/engine/src/container/networking/swarm.rs` requests it, and
//!    `manager/src/dispatch/attachments.rs` keeps it as a hidden service with one task, so that every node learns the
//!    container's address and names.
//! 4. The runtime creates the container, as it does for a task, and starts its process.
//! 5. When the process ends, `worker/lifecycle/src/restart.rs` decides from the container's restart policy whether it
//!    starts again. The supervisor releases its addresses and ports, waits for the delay, and continues with step 3.
//! 6. A daemon that starts reads the records, asks the runtime for the state of each container, and supervises it again
//!    (`worker/engine/src/container/recover/mod.rs`). The recovered state is decided in
//!    `worker/lifecycle/src/recovery.rs`.
//! 7. On a manager, a request about a container of another node goes to that node (`daemon/api/src/forward/`). The
//!    nodes' certificates protect the connection, and a node accepts it from managers only
//!    (`daemon/src/servers/engine.rs`).
//!
//! # Who allocates a container's address
//!
//! | network | who | where |
//! |---|---|---|
//! | overlay, for tasks and for users' containers | the leader | `manager/domain/src/allocate/mod.rs` |
//! | the gateway bridge of containers on overlays | the node's network driver | `netdrv/src/gateway.rs` |
//! | bridge, macvlan or ipvlan of one node | the node's engine | `worker/engine/src/network/attach.rs` |
//! | a swarm network with `--config-from` | the node's engine | `worker/engine/src/network/node_ipam.rs` |
#![forbid(unsafe_code)]

mod container;
mod engine;
mod error;
mod events;
mod names;
mod network;
mod records;
mod volumes;

pub use container::build::{BuildStep, StepLimits};
pub use container::exec::{ExecConfig, ExecGuard, ExecInfo, ExecStreams};
pub use container::files::{FileChange, PathStat};
pub use container::health::HEALTH_LABEL;
pub use container::logs::ContainerLog;
pub use container::processes::{Process, ProcessMemory};
pub use container::state::{ContainerInfo, RunState};
pub use container::streams::Attachment;
pub use container::tasks::admission::{check_http_port, check_image, missing_paths};
pub use container::tasks::{Agent, HttpEndpoint, TaskContainer, Tasks, task_container_id};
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
pub use volumes::{
    ANONYMOUS_LABEL, ContentUsage, DRIVER as VOLUME_DRIVER, IncomingVolume, LastBackup, NewVolume, PresentVolume,
    Reclaimable, StandbyStore, VOLUMES_LABEL, VolumeClaims, VolumeContent, VolumeInventory, VolumePlace,
    VolumeSnapshot, Volumes, unmount_pool,
};

/// Whether an id belongs to a user's container or a network of this node. Ids that managers assign are shorter.
pub fn is_local(sandbox: &str) -> bool {
    sandbox.len() == ID_LENGTH && sandbox.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Length of the id of a container or network, in hexadecimal digits.
const ID_LENGTH: usize = 64;

/// A new random id.
fn new_id() -> String {
    hex::encode(rand::random::<[u8; ID_LENGTH / 2]>())
}
