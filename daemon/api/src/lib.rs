//! The Docker Engine API, which the `docker` command, its SDKs and `skep` use.
//!
//! This crate parses requests and formats responses; the facilities of [`facilities`] do the work. Each module implements one
//! resource. [`convert`] converts between the API's objects and the cluster's messages. The daemon opens the listeners and
//! passes them to [`serve`].
#![forbid(unsafe_code)]

mod archive;
mod attach;
mod body;
mod build;
mod buildkit;
mod clock;
mod containers;
pub mod convert;
mod detach;
mod disk_usage;
mod errors;
mod event_hub;
mod events;
mod exec;
pub mod facilities;
mod filters;
mod forward;
mod images;
pub mod import;
mod info;
mod json;
mod lifecycle;
mod limits;
mod local;
mod logs;
mod names;
mod negotiate;
mod networks;
mod nodes;
mod params;
mod ping;
mod pipe;
mod port_forward;
mod program;
mod registries;
mod secrets_configs;
mod serve;
mod service_image;
mod services;
mod swarm;
mod swarm_backup;
mod system;
mod tasks;
mod top;
pub mod unlock_key;
mod unsupported;
mod usage;
mod version;
mod volume_backups;
mod volumes;
mod warning;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::FromRequestParts;
use futures::future::BoxFuture;
use skep_engine::Engine;
use skep_proto::{AUTHOR, DRAINING};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

pub use clock::human_duration;
pub use errors::ApiError;
pub use event_hub::{EventHub, follow_cluster};
pub use facilities::Backend;
pub use local::{Images, Local};
pub use negotiate::{ApiVersion, MAX_VERSION, MIN_VERSION};
pub use program::{ManagerFacts, Program, ProgramFacts, ProgramVersion};
pub use serve::serve;
pub use usage::record_usage;

use event_hub::Follower;
use facilities::{Control, SwarmFacts, SwarmState};
use local::Container;
use serve::Caller;

/// How long a removal waits for tasks that are stopping: longer than most stop grace periods.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The API of one node. Cheap to clone; clones share their state.
#[derive(Clone, Debug)]
pub struct Api {
    backend: Backend,
    /// Cancelled when the daemon stops; ends streams that have no end of their own.
    ending: CancellationToken,
    /// State of the subscription to the swarm's events.
    follower: Follower,
    /// Builds and sessions of BuildKit clients.
    buildkit: buildkit::ActiveBuilds,
    /// The nodes of processes in containers of other nodes.
    execs: forward::ExecNodes,
    silent_nodes: forward::SilentNodes,
    /// Resource usage of this node's containers during the last hour.
    usage: usage::History,
    /// Whether managers call this API. Their requests are about this node.
    for_managers: bool,
    /// On a manager, lists of containers have those of all nodes unless the client asks for another scope.
    list_all_containers: bool,
}

impl Api {
    /// Creates the API. Cancelling `ending` stops [`serve`] and ends streams of events and logs.
    pub fn new(backend: Backend, ending: CancellationToken) -> Self {
        Self {
            backend,
            ending,
            follower: Follower::default(),
            buildkit: buildkit::ActiveBuilds::default(),
            execs: forward::ExecNodes::default(),
            silent_nodes: forward::SilentNodes::default(),
            usage: usage::History::default(),
            for_managers: false,
            list_all_containers: false,
        }
    }

    /// Sets whether a manager lists the containers of all nodes without being asked to.
    #[must_use]
    pub fn list_all_containers(self, list_all_containers: bool) -> Self {
        Self { list_all_containers, ..self }
    }

    /// The same API for managers that ask about the containers of this node: it passes on no request.
    #[must_use]
    pub fn for_managers(&self) -> Self {
        Self { for_managers: true, ..self.clone() }
    }

    /// The facilities of the node.
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// All routes, without the version prefix, which [`serve`] removes from the path. Routers for an optional facility have
    /// the whole API as their state, so that they answer with 503 instead of 404 without it.
    fn routes(&self) -> Router {
        Router::new()
            .merge(ping::routes().with_state(Arc::clone(&self.backend.node)))
            .merge(version::routes().with_state(Arc::clone(&self.backend.node)))
            .merge(info::routes())
            .merge(system::routes())
            .merge(events::routes())
            .merge(swarm::routes())
            .merge(import::routes())
            .merge(swarm_backup::routes())
            .merge(program::routes())
            .merge(nodes::routes())
            .merge(services::routes())
            .merge(tasks::routes())
            .merge(networks::routes())
            .merge(secrets_configs::secrets::routes())
            .merge(secrets_configs::configs::routes())
            .merge(images::routes())
            .merge(registries::routes())
            .merge(build::routes())
            .merge(buildkit::routes())
            .merge(containers::routes())
            .merge(lifecycle::routes())
            .merge(attach::routes())
            .merge(exec::routes())
            .merge(archive::routes())
            .merge(top::routes())
            .merge(port_forward::routes())
            .merge(usage::routes())
            .merge(volumes::routes())
            .merge(volume_backups::routes())
            .merge(unsupported::routes())
            .method_not_allowed_fallback(unsupported::page_not_found)
            .fallback(unsupported::page_not_found)
            .with_state(self.clone())
    }

    /// The node's builds, registries and containers.
    fn local(&self) -> Result<&Local, ApiError> {
        self.backend.local.as_ref().ok_or_else(|| ApiError::unavailable("this node runs no containers"))
    }

    /// The node's container engine.
    fn engine(&self) -> Result<&Engine, ApiError> {
        Ok(&self.local()?.engine)
    }

    /// All containers of the node, including stopped ones.
    async fn containers(&self) -> Vec<Container> {
        match &self.backend.local {
            Some(local) => local.containers.list().await,
            None => Vec::new(),
        }
    }

    /// The cluster's API; an error if this node is not a manager.
    async fn control(&self) -> Result<Arc<Control>, ApiError> {
        match self.backend.cluster.control() {
            Some(control) => Ok(control),
            None => Err(no_manager(&self.backend.node.facts().await.swarm)),
        }
    }

    /// Creates a gRPC request that is marked as coming from this node.
    fn call<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.backend.cluster.mark(request.extensions_mut());
        request
    }

    /// Like [`Self::call`], for a change whose author is recorded.
    async fn call_by<T>(&self, caller: &Caller, message: T) -> Request<T> {
        let mut request = self.call(message);
        if !caller.0.is_empty() {
            let author = format!("{}@{}", caller.0, self.backend.node.facts().await.hostname);
            // Metadata has printable ASCII characters only.
            if let Ok(author) = author.escape_default().to_string().parse() {
                request.metadata_mut().insert(AUTHOR, author);
            }
        }
        request
    }

    /// Repeats a call while it is refused because tasks are still stopping. Clients often remove a service, and immediately
    /// afterwards the networks, secrets and configs that it used.
    async fn retry_while_draining<'a, T>(
        &self,
        remove: impl Fn() -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let until = Instant::now() + DRAIN_TIMEOUT;
        loop {
            match remove().await {
                Err(status) if status.metadata().contains_key(DRAINING) && Instant::now() < until => {
                    tokio::select! {
                        () = self.ending.cancelled() => return Err(status),
                        () = tokio::time::sleep(DRAIN_POLL_INTERVAL) => {}
                    }
                }
                done => return done,
            }
        }
    }
}

/// A handler that needs only the engine takes it as a parameter.
impl FromRequestParts<Api> for Engine {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut http::request::Parts, api: &Api) -> Result<Self, ApiError> {
        api.engine().cloned()
    }
}

/// The error on a node that is not an active manager, with Docker's texts.
fn no_manager(swarm: &SwarmFacts) -> ApiError {
    let text = match swarm.state {
        SwarmState::Active if !swarm.manager => {
            "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run \
             this command on a manager node or promote the current node to a manager."
        }
        SwarmState::Active | SwarmState::Pending => {
            "This node is a member of a swarm, but is not connected to a manager yet. Wait a moment and try again."
        }
        SwarmState::Error => {
            return ApiError::unavailable(format!("This node can't connect to its swarm any more: {}", swarm.error));
        }
        SwarmState::Locked => {
            "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock \
             it."
        }
        SwarmState::Inactive => {
            "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node \
             to swarm and try again."
        }
    };
    ApiError::unavailable(text)
}
