//! The engine's state, start-up and shutdown.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_image::Store;
use skep_lifecycle::Owner;
use skep_net_plan::Ipv4Net;
use skep_proto::v1::{LocalContainer, PortConfig};
use skep_runtime::Runtime;
use tokio::sync::watch;

use crate::container::state::ContainerEntry;
use crate::container::tasks::TaskChanges;
use crate::container::{Containers, Inner, Jobs, exec, health};
use crate::error::Result;
use crate::events::Observer;
use crate::network::attach;
use crate::network::bridges::LocalNetworks;
use crate::network::dns::NodeDns;
use crate::network::networks::Networks;
use crate::network::node::NodeNetwork;
use crate::network::settings::NetworkSettings;
use crate::network::task_attachments::TaskAttachments;
use crate::records::Records;
use crate::volumes::{self, Volumes};

/// How long supervisors may take to end with the daemon.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The configuration of the engine.
#[derive(Debug)]
pub struct Config {
    /// Directory of the records.
    pub data_dir: PathBuf,
    /// An existing directory in memory, for what the next daemon needs although the disk is full.
    pub run_dir: PathBuf,
    /// How the node's network is set up.
    pub net: skep_netdrv::Config,
    /// Whether the node was in a swarm when the last daemon ended.
    pub in_swarm: bool,
    /// Subnets that no local network may take.
    pub reserved: Vec<Ipv4Net>,
    /// How the node itself resolves names.
    pub dns: NodeDns,
    /// Settings of bridge networks.
    pub networks: NetworkSettings,
}

/// The container engine of this node. A handle: clones are the same engine.
#[derive(Clone)]
pub struct Engine {
    containers: Containers,
    networks: Arc<Networks>,
    volumes: Volumes,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").finish_non_exhaustive()
    }
}

impl Engine {
    /// Reads the records and starts the network driver. Containers are supervised from [`Containers::recover`] on.
    ///
    /// Call inside a Tokio runtime.
    ///
    /// # Errors
    /// Records that can't be read, or a network that can't be managed.
    pub fn open(
        config: Config,
        images: Arc<Store>,
        runtime: Arc<Runtime>,
        observer: Arc<dyn Observer>,
    ) -> Result<Self> {
        let local = LocalNetworks::open(&config.data_dir, config.reserved, config.networks)?;
        let tasks = TaskAttachments::open(&config.data_dir)?;
        let (records, mut stored) =
            Records::<LocalContainer>::open(config.data_dir.join("containers"), |container| &container.id)?;
        let records = records.with_marks_in(config.run_dir.join("stopped"));
        let volumes = Volumes::open(&config.data_dir, &config.run_dir, Arc::clone(&observer))?;
        for record in &mut stored.found {
            // A marked container was stopped on a full disk.
            record.wanted &= !records.is_marked(&record.id);
            let mounts = record.spec.as_ref().map_or(&[][..], |spec| &spec.mounts);
            volumes.register_use(&record.id, volumes::names_of(mounts));
        }
        let containers = stored
            .found
            .into_iter()
            .map(|record| (record.id.clone(), Arc::new(ContainerEntry::new(Owner::User, record))));
        let node = NodeNetwork::start(config.net, config.in_swarm)?;
        let networks = Arc::new(Networks { local, node, tasks, observer: Arc::clone(&observer) });
        let containers = Containers(Arc::new(Inner {
            images,
            runtime,
            networks: Arc::clone(&networks),
            task_changes: TaskChanges::open(&config.data_dir)?,
            volumes: volumes.clone(),
            checks: health::Checks::default(),
            execs: exec::Execs::default(),
            records,
            lost: Mutex::new(stored.lost),
            containers: Mutex::new(containers.collect()),
            observer,
            dns: watch::Sender::default(),
            jobs: Jobs::default(),
        }));
        let (runtime, stop) = (Arc::clone(&containers.0.runtime), containers.0.jobs.stop.clone());
        containers.0.jobs.tasks.spawn(async move { stop.run_until_cancelled(runtime.adjust_cgroup_limits()).await });
        let (pooled, stop) = (volumes.clone(), containers.0.jobs.stop.clone());
        containers.0.jobs.tasks.spawn(async move { stop.run_until_cancelled(pooled.maintain_pool()).await });
        let engine = Self { containers, networks, volumes };
        engine.set_dns(config.dns);
        Ok(engine)
    }

    /// Sets how the node itself resolves names. Containers that run ask the new servers from now on; search domains and
    /// options are those of containers that start later.
    pub fn set_dns(&self, dns: NodeDns) {
        self.networks.node.set_resolvers(dns.resolvers.clone());
        self.containers.0.dns.send_replace(Arc::new(dns));
    }

    /// The containers of this node.
    pub fn containers(&self) -> &Containers {
        &self.containers
    }

    /// The volumes of this node.
    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// The networks of this node.
    pub fn networks(&self) -> &Networks {
        &self.networks
    }

    /// The desired network configuration of this node, and its driver.
    pub fn network(&self) -> &NodeNetwork {
        &self.networks.node
    }

    /// The user's container that publishes a port of this node.
    pub fn publisher(&self, port: &PortConfig) -> Option<String> {
        let (_, port) = attach::host_port(port)?;
        self.network().local_publisher(port.protocol, port.published)
    }

    /// Whether this is the id of an image, a network or an anonymous volume of this node. The first two may be cut.
    pub async fn has_other_object(&self, id: &str) -> bool {
        let (store, wanted) = (Arc::clone(&self.containers.0.images), id.to_owned());
        // Anybody who can tag an image could hide a container if its name counted.
        let is_image = move || store.resolve(&wanted).is_ok_and(|image| image.id.contains(&format!(":{wanted}")));
        // A volume with the short id of a container as its name would hide that, too.
        (crate::is_local(id)
            && self.volumes.find(id).is_ok_and(|volume| volume.labels.contains_key(volumes::ANONYMOUS_LABEL)))
            || self.networks.list().iter().any(|network| network.id.starts_with(id))
            || tokio::task::spawn_blocking(is_image).await.unwrap_or(false)
    }

    /// The container runtime of this node.
    pub fn runtime(&self) -> &Arc<Runtime> {
        &self.containers.0.runtime
    }

    /// Ends the supervisors and the network driver. Containers and their traffic go on.
    pub async fn shutdown(&self) {
        self.containers.0.jobs.stop.cancel();
        self.containers.0.jobs.tasks.close();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.containers.0.jobs.tasks.wait()).await.is_err() {
            tracing::warn!(
                tasks = self.containers.0.jobs.tasks.len(),
                "timed out while waiting for container supervisors to stop"
            );
        }
        self.networks.node.stop().await;
    }
}
