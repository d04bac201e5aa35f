//! Descriptions, logs and resource usage of this node's containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_engine::{ContainerInfo, ContainerLog, Engine, Owner, Phase, spec};
use skep_proto::v1::{
    LocalAttachment, LocalContainer, LocalNetworkMode, LogBatch, LogOptions, Mount, MountType, PortConfig, Protocol,
    SwarmAttachment, TaskNetwork,
};
use skep_runtime::{ContainerSpec, Names, ProcessSpec, Stats as Usage};

use super::described::{addresses, local_network, mac, network_use, plain_network, status, system_cpu_ns};
use super::{Container, ContainerNetwork, ContainerProcess, MountPoint, NetworkUse, Node, Stats};
use crate::ApiError;
use crate::facilities::BoxStream;

/// The node's containers. A `name` is an id, an unambiguous prefix of one, or a name.
#[derive(Clone)]
pub(crate) struct Containers(pub(super) Arc<Node>);

impl Containers {
    /// All containers, including stopped ones.
    pub(crate) async fn list(&self) -> Vec<Container> {
        let mut all = Vec::new();
        for container in self.engine().list() {
            all.push(self.describe(container).await);
        }
        all
    }

    /// Describes the container with this name.
    pub(crate) async fn inspect(&self, name: &str) -> Result<Container, ApiError> {
        Ok(self.describe(self.engine().inspect(name)?).await)
    }

    /// Output of a container. `task_id` and `node_id` of the lines are not used.
    pub(crate) async fn logs(
        &self,
        name: &str,
        options: LogOptions,
    ) -> Result<BoxStream<Result<LogBatch, ApiError>>, ApiError> {
        let container = self.engine().inspect(name)?.record;
        if container.log_driver.as_ref().is_some_and(|driver| driver.name == "none") {
            return Err(ApiError::bad_request("configured logging driver does not support reading"));
        }
        let log = ContainerLog::open(self.engine().runtime(), &container.id, &options);
        Ok(Box::pin(futures::stream::unfold(log, |mut log| async move {
            let batch = match log.next().await? {
                Ok(line) => Ok(LogBatch { lines: vec![line], ..LogBatch::default() }),
                Err(message) => Err(ApiError::internal(message)),
            };
            Some((batch, log))
        })))
    }

    /// CPU time, memory and traffic of each running container, by id. Needs much less than [`Containers::stats`].
    pub(crate) async fn usage(&self) -> Vec<(String, Usage, BTreeMap<String, NetworkUse>)> {
        let mut all = Vec::new();
        for container in self.engine().list() {
            // A container may end meanwhile.
            if let Phase::Running { pid, .. } = container.life.phase
                && let Ok(usage) = self.engine().runtime().stats(&container.record.id).await
            {
                all.push((container.record.id.clone(), usage, network_use(pid)));
            }
        }
        all
    }

    /// Current resource usage; `None` when the container is not running.
    pub(crate) async fn stats(&self, name: &str) -> Result<Option<Stats>, ApiError> {
        self.stats_of(&self.inspect(name).await?).await
    }

    /// Like [`Containers::stats`], for a container that was described already.
    pub(crate) async fn stats_of(&self, container: &Container) -> Result<Option<Stats>, ApiError> {
        if !container.status.state.runs() {
            return Ok(None);
        }
        let used = self.engine().runtime().stats(&container.id).await.map_err(|e| ApiError::internal(e.to_string()))?;
        let of_machine = u64::try_from(self.0.info.facts().await.resources.memory_bytes).unwrap_or_default();
        Ok(Some(Stats {
            cpu_ns: used.cpu_ns,
            system_cpu_ns: system_cpu_ns(),
            cpus: u32::try_from(std::thread::available_parallelism().map_or(1, usize::from)).unwrap_or(1),
            memory_bytes: used.memory_bytes,
            memory_limit_bytes: used.memory_limit.unwrap_or(of_machine),
            pids: used.pids,
            networks: network_use(container.status.pid),
            devices: used.devices,
        }))
    }
}

/// The ports of a running container: those that are published, and the others that it exposes. `ipv6`: the ports at which the
/// node also answers IPv6 clients.
fn with_exposed(record: &LocalContainer, ipv6: &BTreeSet<u16>) -> Vec<PortConfig> {
    let port = |port: &PortConfig| (port.target_port, port.protocol);
    let published: BTreeSet<_> = record.ports.iter().map(port).collect();
    let others = record.exposed_ports.iter().filter(|other| !published.contains(&port(other)));
    let answers = |port: &PortConfig| {
        let number = u16::try_from(port.published_port).unwrap_or(0);
        port.host_address.is_empty() && port.protocol() == Protocol::Tcp && ipv6.contains(&number)
    };
    let published = record.ports.iter().flat_map(|port| {
        let also = answers(port).then(|| PortConfig { host_address: "::".to_owned(), ..port.clone() });
        std::iter::once(port.clone()).chain(also)
    });
    published.chain(others.cloned()).collect()
}

impl Containers {
    fn engine(&self) -> &Engine {
        &self.0.engine
    }

    fn mount_points(&self, mounts: &[Mount]) -> Vec<MountPoint> {
        let path = |name: &str| self.engine().use_of_volume(name).0.display().to_string();
        let point = |mount: &Mount| {
            let volume_path = (mount.r#type() == MountType::Volume).then(|| path(&mount.source));
            MountPoint { mount: mount.clone(), volume_path }
        };
        mounts.iter().map(point).collect()
    }

    /// A container as the API shows it.
    async fn describe(&self, container: ContainerInfo) -> Container {
        let ContainerInfo { owner, record, life } = &container;
        let wanted = record.spec.clone().unwrap_or_default();
        let made = self.engine().runtime().inspect(&record.id).await.ok().map(|made| made.spec);
        let made = made.unwrap_or_else(|| {
            let process = ProcessSpec { args: record.command.clone(), ..ProcessSpec::default() };
            let names = Names { hostname: spec::hostname(record), ..Names::default() };
            ContainerSpec { process, names, ..ContainerSpec::default() }
        });
        let selinux = self.engine().runtime().labels(&made);
        let networks = self.engine().networks();
        let running = matches!(life.phase, Phase::Running { .. });
        let paused = running && self.engine().runtime().is_paused(&record.id);
        let attached = |attachment: &LocalAttachment| {
            if let Owner::Task(task_id) = owner
                && let Some((address, network)) = self.engine().node_address_of_task(task_id, &attachment.network_id)
            {
                return Some(local_network(&network, &LocalAttachment { address, ..attachment.clone() }, running));
            }
            if *owner != Owner::User && !skep_engine::is_local(&attachment.network_id) {
                return Some(self.network(&TaskNetwork {
                    network_id: attachment.network_id.clone(),
                    address: attachment.address.clone(),
                    aliases: attachment.aliases.clone(),
                    config: None,
                }));
            }
            let network = networks.iter().find(|network| network.id == attachment.network_id)?;
            Some(local_network(network, attachment, running))
        };
        Container {
            id: record.id.clone(),
            name: record.name.clone(),
            image: wanted.image,
            image_id: record.image_id.clone(),
            labels: wanted.labels,
            status: status(record, life, paused, self.engine().health(&record.id), self.engine().execs_of(&record.id)),
            process: ContainerProcess {
                command: made.process.args,
                hostname: made.names.hostname,
                tty: wanted.tty,
                selinux,
            },
            networks: match record.network_mode() {
                LocalNetworkMode::Host => vec![plain_network("host")],
                LocalNetworkMode::None => vec![plain_network("none")],
                _ => {
                    let on_swarm = record.swarm_networks.iter().map(|place| self.on_swarm(place));
                    record.networks.iter().filter_map(attached).chain(on_swarm).collect()
                }
            },
            ports: if running { with_exposed(record, &self.engine().network().ipv6_ports()) } else { Vec::new() },
            mounts: self.mount_points(&wanted.mounts),
            record: Arc::clone(record),
        }
    }

    /// A user's container on a network of the swarm; it has an address while it runs.
    fn on_swarm(&self, place: &SwarmAttachment) -> ContainerNetwork {
        let address = self.engine().network().address_of(place);
        let attached = TaskNetwork {
            network_id: place.network_id.clone(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            aliases: place.aliases.clone(),
            config: None,
        };
        let network = ContainerNetwork { wanted_address: place.wanted_address.clone(), ..self.network(&attached) };
        // While the container does not run, the node may not know the network.
        let name = if attached.network_id.is_empty() { place.network.clone() } else { network.name };
        ContainerNetwork { name, ..network }
    }

    fn network(&self, attached: &TaskNetwork) -> ContainerNetwork {
        let network = self.0.cluster.network(&attached.network_id);
        let subnet = skep_proto::network::subnet_of(&network.subnet, &network.more_subnets, &attached.address);
        let (address, ipv6_address) = addresses(network.ipv6.as_ref(), &subnet, &attached.address);
        ContainerNetwork {
            name: network.name,
            id: attached.network_id.clone(),
            address,
            prefix_len: subnet.rsplit_once('/').and_then(|(_, length)| length.parse().ok()).unwrap_or(0),
            gateway: String::new(),
            ipv6_address,
            ipv6_gateway: String::new(),
            wanted_address: String::new(),
            mac: mac(&attached.address),
            aliases: attached.aliases.clone(),
            ..ContainerNetwork::default()
        }
    }
}
