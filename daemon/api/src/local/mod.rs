//! This node's images, builds and containers: prepares what the handlers show, and calls the image store, the registries,
//! the builder and the container engine.

mod builder;
mod containers;
mod described;
mod download;
mod git;
mod images;
mod registries;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_engine::{Engine, Health};
use skep_image::Store;
use skep_proto::v1::LocalContainer;
use skep_runtime::DeviceUsage;

pub(crate) use builder::{BuildContext, Builder, Commit};
pub(crate) use containers::Containers;
pub use images::Images;
pub(crate) use images::Import;
pub(crate) use registries::{Pull, Registries};

use crate::EventHub;
use crate::facilities::{Cluster, NodeInfo};

/// The state that builds, registries and containers share.
struct Node {
    engine: Engine,
    store: Arc<Store>,
    images: Images,
    registries: Arc<skep_registry::Registries>,
    events: Arc<EventHub>,
    info: Arc<dyn NodeInfo>,
    cluster: Arc<dyn Cluster>,
}

/// Access to the parts of a node that runs containers.
#[derive(Clone)]
pub struct Local {
    /// Creates and changes containers, volumes and bridge networks.
    pub(crate) engine: Engine,
    /// Image transfers.
    pub(crate) registries: Registries,
    /// Builds images.
    pub(crate) builder: Builder,
    /// Descriptions of the containers.
    pub(crate) containers: Containers,
}

impl Local {
    pub(crate) fn new(
        engine: Engine,
        images: Images,
        registries: Arc<skep_registry::Registries>,
        events: Arc<EventHub>,
        info: Arc<dyn NodeInfo>,
        cluster: Arc<dyn Cluster>,
    ) -> Self {
        let store = Arc::clone(registries.store());
        let node = Arc::new(Node { engine: engine.clone(), store, images, registries, events, info, cluster });
        Self {
            engine,
            registries: Registries(Arc::clone(&node)),
            builder: Builder(Arc::clone(&node)),
            containers: Containers(node),
        }
    }
}

/// The state of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContainerState {
    /// Created, never started.
    #[default]
    Created,
    /// Running.
    Running,
    /// Running, with all processes paused.
    Paused,
    /// Exited, waiting for its restart.
    Restarting,
    /// Exited.
    Exited,
}

impl ContainerState {
    /// Whether the container has processes.
    pub(crate) fn runs(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

/// A container of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Container {
    /// Full id, 64 hexadecimal digits.
    pub(crate) id: String,
    /// Name without the leading slash.
    pub(crate) name: String,
    /// Image reference as given at creation.
    pub(crate) image: String,
    /// `sha256:…`.
    pub(crate) image_id: String,
    /// The stored specification of the container.
    pub(crate) record: Arc<LocalContainer>,
    /// Labels, including those of its task, such as `com.docker.swarm.task.id`.
    pub(crate) labels: BTreeMap<String, String>,
    /// Current state and last exit.
    pub(crate) status: ContainerStatus,
    /// The main process.
    pub(crate) process: ContainerProcess,
    /// Attached networks.
    pub(crate) networks: Vec<ContainerNetwork>,
    /// Ports of a running container. An exposed port that is not published has `published_port` 0.
    pub(crate) ports: Vec<skep_proto::v1::PortConfig>,
    /// Mounts.
    pub(crate) mounts: Vec<MountPoint>,
}

/// State of a container, and how it ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerStatus {
    /// State.
    pub(crate) state: ContainerState,
    /// Creation time. All three times are Unix nanoseconds; 0: not yet.
    pub(crate) created_ns: i64,
    /// Last start.
    pub(crate) started_ns: i64,
    /// Last exit.
    pub(crate) finished_ns: i64,
    /// How often this node restarted the container while no manager was reachable.
    pub(crate) restarts: u64,
    /// Exit code of the last run.
    pub(crate) exit_code: i32,
    /// Whether the kernel killed it because memory ran out.
    pub(crate) oom_killed: bool,
    /// Process id on the host; 0 when not running.
    pub(crate) pid: i32,
    /// Error of the last start or run.
    pub(crate) error: String,
    /// Result of the health check; `None`: no health check, or not running.
    pub(crate) health: Option<Health>,
    /// Ids of its exec instances.
    pub(crate) execs: Vec<String>,
}

/// Configuration of a container's main process.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerProcess {
    /// The full command line.
    pub(crate) command: Vec<String>,
    /// Host name.
    pub(crate) hostname: String,
    /// Whether it has a terminal. Its output is then one raw stream.
    pub(crate) tty: bool,
    /// SELinux labels, if the container has its own.
    pub(crate) selinux: Option<skep_runtime::Labels>,
}

/// A mount of a container.
#[derive(Clone, Debug, Default)]
pub(crate) struct MountPoint {
    /// The mount as specified.
    pub(crate) mount: skep_proto::v1::Mount,
    /// Host path of the volume, if it is one.
    pub(crate) volume_path: Option<String>,
}

/// A container's endpoint on a network.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerNetwork {
    /// Name of the network.
    pub(crate) name: String,
    /// Id of the network.
    pub(crate) id: String,
    /// Address without prefix length.
    pub(crate) address: String,
    /// Prefix length.
    pub(crate) prefix_len: u8,
    /// Gateway.
    pub(crate) gateway: String,
    /// Address that the user requested; empty: none.
    pub(crate) wanted_address: String,
    /// IPv6 address with its prefix length; empty: none.
    pub(crate) ipv6_address: String,
    /// IPv6 gateway.
    pub(crate) ipv6_gateway: String,
    /// MAC address.
    pub(crate) mac: String,
    /// DNS names on this network.
    pub(crate) aliases: Vec<String>,
    /// Other containers and their aliases, `NAME:ALIAS`.
    pub(crate) links: Vec<String>,
    /// Link-local addresses that the user gave.
    pub(crate) link_local_addresses: Vec<String>,
    /// The user's options for the network driver.
    pub(crate) driver_options: BTreeMap<String, String>,
}

/// Resource usage of one container.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stats {
    /// CPU time used so far, nanoseconds.
    pub(crate) cpu_ns: u64,
    /// CPU time of the host so far, nanoseconds, summed over all CPUs.
    pub(crate) system_cpu_ns: u64,
    /// Online CPUs.
    pub(crate) cpus: u32,
    /// Used memory in bytes, without page cache that can be reclaimed.
    pub(crate) memory_bytes: u64,
    /// Memory limit in bytes; without a limit, the host's memory.
    pub(crate) memory_limit_bytes: u64,
    /// Number of processes and threads.
    pub(crate) pids: u64,
    /// Traffic by interface.
    pub(crate) networks: BTreeMap<String, NetworkUse>,
    /// I/O by block device.
    pub(crate) devices: Vec<DeviceUsage>,
}

/// Traffic of an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkUse {
    /// Received bytes, packets, errors and drops.
    pub(crate) received: [u64; 4],
    /// Sent bytes, packets, errors and drops.
    pub(crate) sent: [u64; 4],
}
