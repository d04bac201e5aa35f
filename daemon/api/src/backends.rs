//! The traits through which the API calls the daemon, which depends on this crate. The cluster's objects are the
//! messages of `skep.v1`, so a manager's gRPC service can be used directly as [`Control`].
//!
//! The methods return boxed futures instead of using `async_trait`: its `Send` bounds on every method made the compiler
//! check the whole manager again for each method, which doubled this crate's compile time.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use skep_admission::access::Permit;
use skep_admission::access::tokens::{Credential, Principal};
use skep_admission::untrusted::PortFacts;
use skep_backup::Snapshot;
use skep_common::token::TokenText;
use skep_image::{Digest, ImageConfig};
pub use skep_model::import::{ObjectKind, Refused};
use skep_model::paths::MeasuredPath;
use skep_model::recovery::{
    RecoveryPlan, RecoveryRequest, RepositoryAccess, SavedSwarm, SwarmBackupSettings, SwarmBackupStatus,
    SwarmRestoreRequest, SwarmSaveRequest,
};
pub use skep_model::swarm::Restored;
use skep_model::volume::{BackupRequest, BackupRun};
use skep_proto::id::{AuditEntryId, NetworkId, OwnedNodeId, OwnedServiceId, OwnedTaskId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    self, Availability, ClusterEvent, ClusterSpec, LogBatch, LogOptions, NetworkAssignment, Resources, control_server,
};
use skep_registry::Distribution;
use tokio::io::{AsyncRead, DuplexStream};
use tonic::Status;

use super::ApiError;

/// A boxed stream that owns its source.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// A streamed request body with backpressure.
pub type Upload = BoxStream<Result<Bytes, std::io::Error>>;

/// The cluster's API: a manager's gRPC service. It forwards calls to the leader and limits their time.
pub type Control = dyn control_server::Control<WatchEventsStream = BoxStream<Result<ClusterEvent, Status>>>;

// ---- node ---------------------------------------------------------------------------------------------------

/// Information about the node.
pub trait NodeInfo: Send + Sync + 'static {
    /// The node's current properties. Cheap, because each `docker info` calls it.
    fn facts(&self) -> BoxFuture<'_, NodeFacts>;

    /// [`NodeFacts::hostname`], for each change that is recorded.
    fn hostname(&self) -> &str;

    /// Warnings for `docker info`. Expensive, so only `/info` calls it.
    fn warnings(&self) -> BoxFuture<'_, Vec<String>>;

    /// Counts the node's containers and images for `docker info`.
    fn counts(&self) -> BoxFuture<'_, Result<Counts, ApiError>>;

    /// A warning that the advertised address must be forwarded to this node; `None` if the machine has that address.
    fn address_warning(&self) -> Option<String>;

    /// Warnings about ports between nodes that a firewall closes, and about nodes that a new one does not reach.
    /// `remote`: the manager at which this node has joined.
    fn port_warnings(&self, remote: Option<String>) -> BoxFuture<'_, Vec<String>>;

    /// Waits until this node uses a data path, and returns a warning if it does not reach the other nodes there.
    fn switch_warning(&self, is_encrypted: bool) -> BoxFuture<'_, Option<String>>;

    /// Measures the paths to the nodes that share an overlay network with this one. Takes seconds if one is broken.
    fn measure_paths(&self) -> BoxFuture<'_, Result<Vec<MeasuredPath>, ApiError>>;
}

/// Properties of the node at one moment.
#[derive(Clone, Debug, Default)]
pub struct NodeFacts {
    /// Id of this installation. It stays the same when the node joins or leaves a swarm.
    pub engine_id: String,
    /// Host name.
    pub hostname: String,
    /// Versions of the daemon, the kernel and the operating system.
    pub software: Software,
    /// As `uname -m` prints it.
    pub architecture: String,
    /// CPUs and memory of the host.
    pub resources: Resources,
    /// Engine labels, `name=value`.
    pub labels: Vec<String>,
    /// Data directory.
    pub data_dir: String,
    /// Paths of Docker's engine at which the node offers its socket and volumes.
    pub docker_paths: Vec<String>,
    /// Version of the cgroup hierarchy, 1 or 2.
    pub cgroup_version: u8,
    /// Active security modules besides seccomp, e.g. SELinux.
    pub confinement: Vec<&'static str>,
    /// When the daemon started, Unix nanoseconds.
    pub started_ns: i64,
    /// The node's gateway bridge, once it exists.
    pub gateway: Option<GatewayFacts>,
    /// Swarm membership.
    pub swarm: SwarmFacts,
}

/// The numbers of containers and images on a node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// All containers.
    pub containers: usize,
    /// Containers that run and are not paused.
    pub running: usize,
    /// All images.
    pub images: usize,
}

/// Versions of the software on a node.
#[derive(Clone, Debug, Default)]
pub struct Software {
    /// Version of Skep.
    pub version: String,
    /// Git commit of the build; empty when unknown.
    pub commit: String,
    /// `uname -r`.
    pub kernel: String,
    /// `PRETTY_NAME` of os-release, e.g. `Debian GNU/Linux 12 (bookworm)`.
    pub operating_system: String,
}

/// The bridge that connects containers on overlay networks to the outside.
#[derive(Clone, Debug, Default)]
pub struct GatewayFacts {
    /// Name of the interface.
    pub name: String,
    /// CIDR.
    pub subnet: String,
    /// The bridge's address.
    pub gateway: String,
}

/// State of the node's swarm membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SwarmState {
    /// Not in a swarm.
    #[default]
    Inactive,
    /// Joining, or restarted and not yet connected to a manager.
    Pending,
    /// A member.
    Active,
    /// No longer a member and unable to reconnect; [`SwarmFacts::error`] has the reason.
    Error,
    /// A manager that waits for the unlock key.
    Locked,
}

/// The node's swarm membership.
#[derive(Clone, Debug, Default)]
pub struct SwarmFacts {
    /// State of the membership.
    pub state: SwarmState,
    /// Node id; empty outside a swarm.
    pub node_id: OwnedNodeId,
    /// Advertised address without port.
    pub node_address: String,
    /// Whether the node is a manager.
    pub manager: bool,
    /// Reason for [`SwarmState::Error`].
    pub error: String,
    /// Known managers: node id and `host:port`.
    pub managers: Vec<(OwnedNodeId, String)>,
    /// When the certificate of a member expires.
    pub certificate_expiry: Option<UnixTime>,
}

// ---- cluster ------------------------------------------------------------------------------------------------

/// Swarm membership and the cluster's API.
pub trait Cluster: Send + Sync + 'static {
    /// The cluster's API; `None` when this node is not a manager.
    fn control(&self) -> Option<Arc<Control>>;

    /// Returns when [`Cluster::control`] has an API: at once on a manager.
    fn until_manager(&self) -> BoxFuture<'_, ()>;

    /// Has an item when objects of the swarm have changed since the item before. Empty on workers.
    fn changes(&self) -> BoxStream<()>;

    /// Marks a call of [`Cluster::control`] as local, for services that check who calls.
    fn mark(&self, extensions: &mut tonic::Extensions);

    /// Creates a swarm with this node as its only manager. Returns the node's id.
    fn init(&self, request: Init) -> BoxFuture<'_, Result<OwnedNodeId, ApiError>>;

    /// Creates a swarm with the objects of another one. Returns those that were left out. Changes nothing if there are
    /// some and `request.skip_refused` is false.
    fn import(&self, request: Import) -> BoxFuture<'_, Result<Vec<Refused>, ApiError>>;

    /// Creates a swarm with the state of a backup and this node as its only manager.
    fn restore(&self, request: Restore) -> BoxFuture<'_, Result<Restored, ApiError>>;

    /// Stops this old manager, so that its node joins the restored swarm as a worker.
    fn follow_successor(&self) -> Result<(), ApiError>;

    /// Joins a swarm. Returns when the node is a member, or when joining has failed.
    fn join(&self, request: Join) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Leaves the swarm. A manager needs `force`. Returns a warning for the user, if there is one.
    fn leave(&self, force: bool) -> BoxFuture<'_, Result<Option<String>, ApiError>>;

    /// Asks the nodes about the ports and paths that a service needs. Returns the answers that arrive in time.
    fn survey_nodes(&self, request: v1::FindPortOwnersRequest) -> BoxFuture<'_, Vec<NodeSurvey>>;

    /// The assignment of a network. If this node has none, an assignment with the id as the name.
    fn network(&self, id: &NetworkId) -> NetworkAssignment;

    /// The networks of the swarm that this node is on.
    fn assigned_networks(&self) -> Vec<NetworkAssignment>;

    /// Unlocks a locked manager.
    fn unlock(&self, unlock_key: String) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// The backups of the whole swarm, and the recovery from them.
pub trait SwarmRecovery: Send + Sync + 'static {
    /// The settings and the last results.
    fn backups(&self) -> BoxFuture<'_, Result<SwarmBackupStatus, ApiError>>;

    /// Returns when the managers have stored the change.
    fn change_backups(&self, order: BackupOrder) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Makes one snapshot of the state and the images. `user`: who asks for it.
    fn save_swarm(&self, request: SwarmSaveRequest, user: String) -> BoxFuture<'_, Result<SavedSwarm, ApiError>>;

    /// The snapshots of a swarm's state in a repository, oldest first.
    fn swarm_snapshots(&self, repository: RepositoryAccess) -> BoxFuture<'_, Result<Vec<Snapshot>, ApiError>>;

    /// Installs the images of a backup on this node, and returns its state for [`Cluster::restore`].
    fn load_swarm(&self, request: SwarmRestoreRequest) -> BoxFuture<'_, Result<Vec<u8>, ApiError>>;

    /// Plans the recovery of a volume. If that plan is confirmed, returns when the managers have stored it.
    fn recover(&self, volume: String, request: RecoveryRequest) -> BoxFuture<'_, Result<RecoveryPlan, ApiError>>;
}

/// What an administrator asks of the swarm's backups.
#[derive(Clone, Debug)]
pub enum BackupOrder {
    /// Changes the given settings, and begins a round.
    Enable(SwarmBackupSettings),
    /// No further round begins.
    Disable,
    /// Everything is backed up now.
    BeginRound,
}

/// What a request does with the repository of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepositoryUse {
    /// It adds a snapshot.
    Backup,
    /// It lists the snapshots.
    List,
    /// It restores one.
    Restore,
}

/// This manager's copy of the swarm's state, for the checks of tokens.
pub trait Authority: Send + Sync + 'static {
    /// Returns when the copy has all acknowledged changes, revocations included. Fails on workers, and without a
    /// quorum.
    fn confirm(&self) -> BoxFuture<'_, Result<(), ApiError>>;

    /// The caller with this credential. `None`: it is not valid, or this node is not a manager.
    fn authenticate(&self, credential: &Credential) -> Option<Principal>;

    /// Applies rights to the copy. `None` on workers.
    fn permit(&self, rights: &v1::Rights) -> Option<Permit>;

    /// Whether this node is a manager of a swarm that has an audit log.
    fn has_audit_log(&self) -> bool;

    /// Whether that log has the entry with this id.
    fn is_audited(&self, id: &AuditEntryId) -> bool;

    /// A random token for this swarm.
    ///
    /// # Errors
    /// This node is not a manager.
    fn new_token(&self) -> Result<TokenText, ApiError>;
}

/// What a manager adds to the metrics of its node.
pub trait ManagerMetricsSource: Send + Sync + 'static {
    /// `None` on workers. Answers also without a quorum.
    fn read(&self) -> BoxFuture<'_, Option<skep_metrics::ManagerMetrics>>;
}

/// The containers and images of the swarm's other nodes.
pub trait OtherNodes: Send + Sync + 'static {
    /// Whether this node is a manager, and so knows the others.
    fn are_known(&self) -> bool;

    /// The nodes of the swarm; empty on workers.
    fn nodes(&self) -> Vec<EngineNode>;

    /// What the managers know about the paths between nodes. `None` on workers.
    fn topology(&self) -> Option<SwarmTopology>;

    /// The node with this id or host name.
    ///
    /// # Errors
    /// No node has the name, or it is ambiguous.
    fn node(&self, name: &str) -> Result<EngineNode, ApiError>;

    /// The containers of tasks whose ids start with `prefix`.
    fn task_containers(&self, prefix: &str) -> Vec<TaskContainer>;

    /// Finds the container of a task by the task's id, by its name with or without the id, or by the container's id.
    fn task_container(&self, reference: &str) -> Option<TaskContainer>;

    /// The name of the task that `exec` enters for the service with this name; an error if none runs. `None`: there is
    /// no such service.
    fn task_for_exec(&self, service_name: &str) -> Option<Result<String, ApiError>>;

    /// Opens a connection to the Engine API of another node.
    fn connect<'a>(&'a self, node: &'a EngineNode) -> BoxFuture<'a, Result<NodeConnection, ApiError>>;

    /// Finds the newest image of this name that the other managers built or loaded. `None` on workers.
    fn find_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Option<Distribution>>;

    /// Copies an image from another manager to this node.
    fn fetch_image<'a>(&'a self, name: &'a str, digest: &'a Digest) -> BoxFuture<'a, Result<(), ApiError>>;

    /// The image that last got this name on a manager. `None` on workers.
    fn named_image<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<v1::NamedImage>, ApiError>>;

    /// The name of the node that has the only copy of a build, if that node is down or has left. `None` on workers.
    fn absent_holder(&self, image: &v1::NamedImage) -> Option<String>;

    /// Stores in the swarm what has happened to names of images on this node. Does nothing on workers.
    fn change_image_names(&self, changes: Vec<v1::ImageNameChange>) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Tells the leader that an administrator sends this plan for backups to a node. Does nothing on workers.
    fn note_backup_plan(&self, plan: v1::BackupPlanRequest) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Adds the repository that the swarm knows for a volume to a request. `node`: its destination, if not this one.
    /// Returns another node if that one has to answer.
    fn complete_backup_request<'a>(
        &'a self,
        volume: &'a str,
        node: Option<&'a EngineNode>,
        purpose: RepositoryUse,
        request: &'a mut BackupRequest,
    ) -> BoxFuture<'a, Result<Option<OwnedNodeId>, ApiError>>;

    /// Tells the leader of a snapshot that a user's request has added to the backups of the swarm.
    fn note_swarm_backup(&self, volume: String, started_ns: i64, run: BackupRun)
    -> BoxFuture<'_, Result<(), ApiError>>;

    /// Selects the digests and names of images that a service uses or a rollback needs. Empty outside of a swarm.
    fn used_images(&self, references: Vec<String>) -> BoxFuture<'_, Result<BTreeSet<String>, ApiError>>;
}

/// A node of the swarm whose containers a manager can reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineNode {
    /// Id of the node.
    pub id: OwnedNodeId,
    /// Host name of the node.
    pub name: String,
    /// Its address for other nodes, without port.
    pub address: String,
    /// Whether it is this node.
    pub is_self: bool,
    /// Whether the managers have declared it down.
    pub is_down: bool,
    /// When it joined the swarm with this id, Unix nanoseconds.
    pub joined_ns: i64,
}

/// The nodes of a swarm with their addresses and relays, and the port between them.
#[derive(Clone, Debug)]
pub struct SwarmTopology {
    /// The nodes that have joined.
    pub nodes: Vec<Arc<v1::Node>>,
    /// The UDP port of the swarm's data path.
    pub port: u32,
}

/// A connection to the Engine API of another node. Dropping it ends the call that carries it, whatever that node does.
pub type NodeConnection = tokio::io::Join<Pin<Box<dyn AsyncRead + Send>>, DuplexStream>;

/// The container of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskContainer {
    /// Id of the task's node.
    pub node_id: OwnedNodeId,
    /// Id of the container.
    pub container_id: String,
}

/// Addresses of a node in a swarm. An empty value means the daemon's setting, or an address that is detected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// Listen address, `host[:port]` or `interface[:port]`.
    pub listen: String,
    /// Address that is advertised to other nodes.
    pub advertise: String,
    /// Address for VXLAN traffic.
    pub data_path: String,
}

/// Parameters of a new swarm.
#[derive(Clone, Debug, Default)]
pub struct Init {
    /// Addresses of the first manager.
    pub addresses: Addresses,
    /// Replaces the value in `spec`; `None`: the daemon's setting.
    pub data_path: Option<v1::DataPath>,
    /// UDP port for VXLAN; 0: the default.
    pub data_path_port: u32,
    /// Address pools for networks, CIDR; empty: the default.
    pub default_address_pools: Vec<String>,
    /// Prefix length of the subnets that are taken from a pool; 0: the default.
    pub subnet_size: u32,
    /// Create a new cluster from this node's state, after the quorum was lost.
    pub force_new_cluster: bool,
    /// Availability of this node.
    pub availability: Availability,
    /// Settings; a field that is zero gets its default.
    pub spec: ClusterSpec,
}

/// The objects of another swarm, for a new one. Only the fields that are named here are set.
#[derive(Clone, Default)]
pub struct Import {
    /// Addresses and availability of the first manager. The settings are in `cluster`.
    pub init: Init,
    /// The id of the first manager; `None`: a new one.
    pub node_id: Option<OwnedNodeId>,
    /// Id, settings, root CA, join tokens, unlock key, pools and port.
    pub cluster: v1::Cluster,
    /// Ids, host names and specifications of the nodes.
    pub nodes: Vec<v1::Node>,
    /// The networks, each with its id and specification.
    pub networks: Vec<v1::Network>,
    /// The secrets, each with its id and specification.
    pub secrets: Vec<v1::Secret>,
    /// The configs, each with its id and specification.
    pub configs: Vec<v1::Config>,
    /// Ids, specifications, published ports and the nodes of volumes.
    pub services: Vec<v1::Service>,
    /// Objects that Skep does not support.
    pub refused: Vec<Refused>,
    /// Create the swarm also if objects are refused.
    pub skip_refused: bool,
}

impl std::fmt::Debug for Import {
    /// Shows only the id of the swarm, because the other fields contain secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Import").field("cluster", &self.cluster.id).finish_non_exhaustive()
    }
}

/// Parameters of a swarm that is restored from a backup.
#[derive(Clone, Default)]
pub struct Restore {
    /// Addresses of the first manager.
    pub addresses: Addresses,
    /// Availability of the first manager.
    pub availability: Availability,
    /// The encoded state.
    pub backup: Bytes,
    /// The repository from which it was read.
    pub target: Option<String>,
    /// Which nodes of the backup the swarm admits.
    pub nodes: NodeChoices,
}

/// Nodes of a backup, by id or host name.
#[derive(Clone, Debug, Default)]
pub struct NodeChoices {
    /// Nodes that may connect again, although they were removed after the backup.
    pub with: Vec<String>,
    /// Nodes that are removed from the restored swarm.
    pub without: Vec<String>,
}

/// Parameters for joining a swarm.
#[derive(Clone, Debug, Default)]
pub struct Join {
    /// Addresses of the new member.
    pub addresses: Addresses,
    /// Addresses of managers, `host[:port]`.
    pub remotes: Vec<String>,
    /// Join token, `SWMTKN-1-…`. It determines the role.
    pub token: String,
    /// Availability of the new member.
    pub availability: Availability,
}

// ---- services -----------------------------------------------------------------------------------------------

/// Logs of tasks anywhere in the cluster.
pub trait TaskLogs: Send + Sync + 'static {
    /// Output of the given tasks, with `follow` of later tasks of the service, and with `history` of its removed ones.
    /// The stream ends when all output was sent; with `follow`, when the tasks and the service are gone. A log that is
    /// unavailable is reported in [`LogBatch::failures`].
    fn task_logs(
        &self,
        task_ids: Vec<OwnedTaskId>,
        service_id: Option<OwnedServiceId>,
        options: LogOptions,
    ) -> BoxFuture<'_, Result<BoxStream<Result<LogBatch, ApiError>>, ApiError>>;
}

/// Resolves the image names of services.
pub trait ImageResolver: Send + Sync + 'static {
    /// The resolver for a caller. Registries can't lead one with limited rights to a node.
    fn for_caller(self: Arc<Self>, permit: Option<&skep_admission::access::Permit>) -> Arc<dyn ImageResolver>;

    /// The digest of an image name. `auth`: the client's header `X-Registry-Auth`; may be empty.
    fn digest<'a>(&'a self, name: &'a str, auth: &'a str) -> BoxFuture<'a, Result<ResolvedImage, ApiError>>;

    /// Whether the registry in a name has an address that the caller may not reach.
    fn is_registry_closed<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool>;

    /// Fails unless the image's registry shows it to a client with these credentials.
    fn confirm<'a>(&'a self, name: &'a str, auth: &'a str) -> BoxFuture<'a, Result<(), ApiError>>;

    /// The digest that an image name has on the managers. Asks no registry.
    fn known_digest<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<String>, ApiError>>;

    /// The configuration of a container's image. `None`: neither this node nor the registry has described the image.
    fn config<'a>(&'a self, container: &'a v1::ContainerSpec) -> BoxFuture<'a, Option<ImageConfig>>;

    /// The architectures for which a container's image exists. `None`: they are not known.
    fn architectures<'a>(&'a self, container: &'a v1::ContainerSpec) -> BoxFuture<'a, Option<Vec<String>>>;
}

/// What the name of an image means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// `sha256:…`.
    pub digest: String,
    /// Why the registry has not said whether it has a newer image. The digest is then the last one that the swarm
    /// knows.
    pub registry_failure: Option<String>,
}

/// What a node says about the ports and paths that a service needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSurvey {
    /// The node.
    pub node_id: OwnedNodeId,
    /// For messages: `this node`, or `node NAME`.
    pub place: String,
    /// Its answer.
    pub facts: PortFacts,
}
