//! The routes of the API, in groups by what their handlers depend on. The daemon mounts all groups, and a test mounts
//! those that it needs. `table.rs` lists the routes.

mod context;
#[cfg(test)]
mod reference;
mod row;
mod table;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use skep_backup::Backups;
use tokio_util::sync::CancellationToken;

use crate::backends::{ImageResolver, NodeInfo, SwarmRecovery, TaskLogs};
use crate::build::builder::Builder;
use crate::containers::Containers;
use crate::protocol::route::Route;
use crate::routes::row::Row;
use crate::swarm_handle::NodeSwarm;
use crate::{Binary, EventHub, Gate, Images, MetricsState, Swarm, UsageHistory};
use context::{AccessContext, EngineContext, RecoveryContext, SwarmContext};

/// Routes whose handlers have their state.
#[derive(Clone, Debug, Default)]
pub struct Routes {
    pub(crate) router: Router,
    pub(crate) table: Vec<Route>,
}

impl Routes {
    fn mount<S: Clone + Send + Sync + 'static>(rows: Vec<Row<S>>, state: S) -> Self {
        let table = rows.iter().map(|row| row.route).collect();
        let router = rows.into_iter().fold(Router::new(), |router, row| router.route(row.route.path, row.handler));
        Self { router: router.with_state(state), table }
    }

    /// The routes of both.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.table.extend(other.table);
        Self { router: self.router.merge(other.router), table: self.table }
    }
}

/// `/_ping` and `/version`.
pub fn node(node: Arc<dyn NodeInfo>) -> Routes {
    Routes::mount(table::node(), node)
}

/// `/events`. Cancelling `ending` ends the streams.
pub fn events(hub: Arc<EventHub>, ending: CancellationToken) -> Routes {
    Routes::mount(table::events(), (hub, ending))
}

/// `/program`.
pub fn binary(binary: Arc<dyn Binary>) -> Routes {
    Routes::mount(table::binary(), binary)
}

/// `/metrics` and `/history`.
pub fn metrics(metrics: MetricsState) -> Routes {
    Routes::mount(table::metrics(), metrics)
}

/// Only `/metrics`, for a port whose clients are not authenticated. Serve it with
/// [`serve_metrics`](crate::serve_metrics).
pub(crate) fn public_metrics(metrics: MetricsState) -> Router {
    Router::new().route("/metrics", axum::routing::get(crate::system::metrics::metrics)).with_state(metrics)
}

/// `/info`, the node's membership, and the swarm's objects except networks. These routes need no container engine.
pub fn swarm(swarm: &Swarm, logs: Arc<dyn TaskLogs>, resolver: Arc<dyn ImageResolver>) -> Routes {
    Routes::mount(table::swarm(), SwarmContext { swarm: NodeSwarm(swarm.clone()), logs, resolver }.into())
}

/// Tokens, grants and the audit log.
pub fn access(swarm: &Swarm, gate: &Gate) -> Routes {
    Routes::mount(table::access(), AccessContext { swarm: NodeSwarm(swarm.clone()), gate: gate.clone() }.into())
}

/// The routes that need the container engine: images, builds, containers, networks and volumes.
pub fn engine(swarm: &Swarm, images: &Images, backups: &Backups, usage: UsageHistory) -> Routes {
    let context = EngineContext {
        swarm: NodeSwarm(swarm.clone()),
        containers: Containers { engine: images.engine.clone(), cluster: Arc::clone(&swarm.cluster) },
        builder: Builder::new(images.clone(), swarm.ending.clone()),
        backups: backups.clone(),
        usage,
    };
    Routes::mount(table::engine(), context.into())
}

/// The backups of the whole swarm, and recoveries of volumes.
pub fn recovery(swarm: &Swarm, recovery: Arc<dyn SwarmRecovery>) -> Routes {
    Routes::mount(table::recovery(), RecoveryContext { swarm: NodeSwarm(swarm.clone()), recovery }.into())
}

/// The routes of Docker that Skep refuses.
pub(crate) fn unsupported() -> Routes {
    Routes::mount(table::unsupported(), ())
}
