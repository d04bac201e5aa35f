//! Describes a container with what the engine, the runtime and the swarm know about it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_engine::{ContainerInfo, Engine, Health, Owner, Phase, RunState, spec};
use skep_proto::v1::{
    LocalAttachment, LocalContainer, LocalNetwork, LocalNetworkMode, Mount, MountType, PortConfig, Protocol,
    SwarmAttachment, TaskNetwork,
};
use skep_runtime::ContainerSpec;

use super::endpoints::{ContainerNetwork, addresses, local_network, mac, plain_network};
use crate::ApiError;
use crate::backends::Cluster;

/// Describes the node's containers. Handlers that need only a container's record ask the engine instead.
#[derive(Clone)]
pub(crate) struct Containers {
    pub(crate) engine: Engine,
    /// Knows the swarm's networks.
    pub(crate) cluster: Arc<dyn Cluster>,
}

/// A container of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Container {
    pub(crate) record: Arc<LocalContainer>,
    /// Image reference as given at creation.
    pub(crate) image: String,
    /// Labels, including those of its task, such as `com.docker.swarm.task.id`.
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) status: ContainerStatus,
    /// The full command line of the main process.
    pub(crate) command: Vec<String>,
    pub(crate) hostname: String,
    /// SELinux labels, if the container has its own. Lists leave them out.
    pub(crate) selinux: Option<skep_runtime::Labels>,
    pub(crate) networks: Vec<ContainerNetwork>,
    /// Ports of a running container. An exposed port that is not published has `published_port` 0.
    pub(crate) ports: Vec<PortConfig>,
    pub(crate) mounts: Vec<MountPoint>,
}

/// State of a container, and how it ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct ContainerStatus {
    pub(crate) state: ContainerState,
    /// Last start. Both times are Unix nanoseconds; 0: not yet.
    pub(crate) started_ns: i64,
    /// Last exit.
    pub(crate) finished_ns: i64,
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContainerState {
    /// Created, never started.
    #[default]
    Created,
    Running,
    /// Running, with all processes paused.
    Paused,
    /// Exited, waiting for its restart.
    Restarting,
    Exited,
}

impl ContainerState {
    /// Whether the container has processes.
    pub(crate) fn runs(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct MountPoint {
    pub(crate) mount: Mount,
    /// Host path of the volume, if it is one.
    pub(crate) volume_path: Option<String>,
}

/// What is the same for all containers of a list.
struct NodeNetworks {
    networks: Vec<Arc<LocalNetwork>>,
    /// The ports at which the node also answers IPv6 clients.
    ipv6_ports: BTreeSet<u16>,
}

impl Containers {
    /// All containers, including stopped ones.
    pub(crate) async fn list(&self) -> Vec<Container> {
        let (node, mut all) = (self.node_networks(), Vec::new());
        for container in self.engine.containers().list() {
            // The runtime's record is a file. Only the containers of tasks need it, for their commands.
            let made = if container.record.command.is_empty() { self.made(&container).await } else { None };
            all.push(self.describe(&container, made, &node));
        }
        all
    }

    /// Describes the container with this id, unambiguous prefix of an id, or name.
    pub(crate) async fn inspect(&self, name: &str) -> Result<Container, ApiError> {
        let container = self.engine.containers().inspect(name)?;
        let made = self.made(&container).await;
        let unknown = ContainerSpec::default();
        let selinux = self.engine.runtime().labels(made.as_ref().unwrap_or(&unknown));
        Ok(Container { selinux, ..self.describe(&container, made, &self.node_networks()) })
    }

    /// What the runtime has made of a container. `None`: nothing yet.
    async fn made(&self, container: &ContainerInfo) -> Option<ContainerSpec> {
        self.engine.runtime().inspect(&container.record.id).await.ok().map(|made| made.spec)
    }

    fn node_networks(&self) -> NodeNetworks {
        NodeNetworks { networks: self.engine.networks().list(), ipv6_ports: self.engine.network().ipv6_ports() }
    }

    fn mount_points(&self, mounts: &[Mount]) -> Vec<MountPoint> {
        let path = |name: &str| self.engine.volumes().mountpoint(name).display().to_string();
        let point = |mount: &Mount| {
            let volume_path = (mount.r#type() == MountType::Volume).then(|| path(&mount.source));
            MountPoint { mount: mount.clone(), volume_path }
        };
        mounts.iter().map(point).collect()
    }

    fn describe(&self, container: &ContainerInfo, made: Option<ContainerSpec>, node: &NodeNetworks) -> Container {
        let ContainerInfo { owner, record, run_state } = container;
        let wanted = record.spec.clone().unwrap_or_default();
        let (command, hostname) = match made {
            Some(made) => (made.process.args, made.names.hostname),
            None => (record.command.clone(), spec::hostname(record)),
        };
        let running = matches!(run_state.phase, Phase::Running { .. });
        let paused = running && self.engine.runtime().is_paused(&record.id);
        let attached = |attachment: &LocalAttachment| {
            if let Owner::Task(task_id) = owner
                && let Some((given, network)) = self.engine.networks().node_address_of_task(task_id, attachment)
            {
                let LocalAttachment { address, ipv6_address, .. } = given;
                return Some(local_network(
                    &network,
                    &LocalAttachment { address, ipv6_address, ..attachment.clone() },
                    running,
                ));
            }
            if *owner != Owner::User && !skep_engine::is_local(&attachment.network_id) {
                return Some(self.network(&TaskNetwork {
                    network_id: attachment.network_id.clone(),
                    address: attachment.address.clone(),
                    aliases: attachment.aliases.clone(),
                    ..Default::default()
                }));
            }
            let network = node.networks.iter().find(|network| network.id == attachment.network_id)?;
            Some(local_network(network, attachment, running))
        };
        Container {
            image: wanted.image,
            labels: wanted.labels,
            status: status(
                run_state,
                paused,
                self.engine.containers().health(&record.id),
                self.engine.containers().execs_of(&record.id),
            ),
            command,
            hostname,
            selinux: None,
            networks: match record.network_mode() {
                LocalNetworkMode::Host => vec![plain_network("host")],
                LocalNetworkMode::None => vec![plain_network("none")],
                _ => {
                    let on_swarm = record.swarm_networks.iter().map(|place| self.on_swarm(place));
                    record.networks.iter().filter_map(attached).chain(on_swarm).collect()
                }
            },
            ports: if running { with_exposed(record, &node.ipv6_ports) } else { Vec::new() },
            mounts: self.mount_points(&wanted.mounts),
            record: Arc::clone(record),
        }
    }

    /// A user's container on a network of the swarm; it has an address while it runs.
    fn on_swarm(&self, place: &SwarmAttachment) -> ContainerNetwork {
        let address = self.engine.network().address_of(place);
        let attached = TaskNetwork {
            network_id: place.network_id.clone(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            aliases: place.aliases.clone(),
            ipv6_address: place.wanted_ipv6_address.clone(),
            ..Default::default()
        };
        let network = ContainerNetwork {
            wanted_address: place.wanted_address.clone(),
            wanted_ipv6_address: place.wanted_ipv6_address.clone(),
            ..self.network(&attached)
        };
        // While the container does not run, the node may not know the network.
        let name = if attached.network_id.is_empty() { place.network.clone() } else { network.name };
        ContainerNetwork { name, links: place.links.clone(), ..network }
    }

    fn network(&self, attached: &TaskNetwork) -> ContainerNetwork {
        let network = self.cluster.network(attached.network_id());
        let subnet = skep_proto::network::subnet_of(&network.subnet, &network.more_subnets, &attached.address);
        let (address, ipv6_address) =
            addresses(network.ipv6.as_ref(), &subnet, &attached.address, &attached.ipv6_address);
        ContainerNetwork {
            name: network.name,
            id: attached.network_id.clone(),
            address,
            prefix_len: subnet.rsplit_once('/').and_then(|(_, length)| length.parse().ok()).unwrap_or(0),
            ipv6_address,
            mac: mac(&attached.address),
            aliases: attached.aliases.clone(),
            ..ContainerNetwork::default()
        }
    }
}

fn status(run_state: &RunState, paused: bool, health: Option<Health>, execs: Vec<String>) -> ContainerStatus {
    let mut status = ContainerStatus { error: run_state.error.clone(), health, execs, ..ContainerStatus::default() };
    if let Some(exit) = &run_state.exit {
        status.exit_code = exit.code;
        status.oom_killed = exit.oom_killed;
        status.started_ns = exit.started_ns;
        status.finished_ns = exit.at_ns;
    }
    match run_state.phase {
        Phase::Created => status.state = ContainerState::Created,
        Phase::Running { pid, started_ns } => {
            status.state = if paused { ContainerState::Paused } else { ContainerState::Running };
            (status.pid, status.started_ns, status.exit_code) = (pid, started_ns, 0);
        }
        Phase::Restarting => status.state = ContainerState::Restarting,
        Phase::Exited | Phase::Removed => status.state = ContainerState::Exited,
    }
    status
}

/// The ports of a running container: those that are published, and the others that it exposes. `ipv6`: the ports at
/// which the node also answers IPv6 clients.
fn with_exposed(record: &LocalContainer, ipv6: &BTreeSet<u16>) -> Vec<PortConfig> {
    let port = |port: &PortConfig| (port.target_port, port.protocol);
    let published: BTreeSet<_> = record.ports.iter().map(port).collect();
    let others = record.exposed_ports.iter().filter(|other| !published.contains(&port(other)));
    let answers = |port: &PortConfig| {
        let number = u16::try_from(port.published_port).unwrap_or(0);
        port.host_address.is_empty() && port.protocol() == Protocol::Tcp && ipv6.contains(&number)
    };
    // The port of a task has a list of addresses.
    let on_each_address = record.ports.iter().flat_map(|port| {
        port.addresses().map(|address| PortConfig {
            host_address: address.map_or_else(|| port.host_address.clone(), |address| address.to_string()),
            ..port.clone()
        })
    });
    let published = on_each_address.flat_map(|port| {
        let also = answers(&port).then(|| PortConfig { host_address: "::".to_owned(), ..port.clone() });
        std::iter::once(port).chain(also)
    });
    published.chain(others.cloned()).collect()
}
