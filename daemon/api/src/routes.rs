//! The routers, grouped by what they depend on. The daemon mounts all groups, and a test mounts those that it needs. The paths
//! have no version prefix: [`serve`](crate::serve()) removes it.

use std::sync::Arc;

use axum::Router;
use skep_backup::Backups;

use crate::build::Builder;
use crate::containers::Containers;
use crate::facilities::{ImageResolver, NodeInfo, TaskLogs};
use crate::{Images, Swarm, UsageHistory};

pub use crate::events::routes as events;
pub use crate::system::program::routes as program;

/// `/_ping` and `/version`.
pub fn node(node: Arc<dyn NodeInfo>) -> Router {
    crate::system::ping::routes(Arc::clone(&node)).merge(crate::system::version::routes(node))
}

/// `/info`, the node's membership, and the swarm's objects except networks. These routers need no container engine.
pub fn swarm(swarm: &Swarm, logs: Arc<dyn TaskLogs>, resolver: Arc<dyn ImageResolver>) -> Router {
    Router::new()
        .merge(crate::system::info::routes(swarm.clone()))
        .merge(crate::swarm::routes(swarm.clone()))
        .merge(crate::swarm::backup::routes(swarm.clone()))
        .merge(crate::nodes::routes(swarm.clone()))
        .merge(crate::services::routes(swarm.clone(), Arc::clone(&logs), resolver))
        .merge(crate::tasks::routes(swarm.clone(), logs))
        .merge(crate::secrets_configs::secrets::routes(swarm.clone()))
        .merge(crate::secrets_configs::configs::routes(swarm.clone()))
}

/// The routers that need the container engine: images, builds, containers, networks and volumes.
pub fn engine(swarm: &Swarm, images: &Images, backups: &Backups, usage: UsageHistory) -> Router {
    let (Swarm { node, cluster, ending, .. }, Images { engine, events, .. }) = (swarm, images);
    let containers = Containers { engine: engine.clone(), cluster: Arc::clone(cluster) };
    let builder = Builder::new(images.clone(), ending.clone());
    Router::new()
        .merge(crate::images::routes(images.clone()))
        .merge(crate::images::registries::routes(images.clone()))
        .merge(crate::images::commit::routes(images.clone()))
        .merge(crate::swarm::import::routes(swarm.clone(), images.clone()))
        .merge(crate::build::routes(builder.clone()))
        .merge(crate::buildkit::routes(builder))
        .merge(crate::containers::routes(containers.clone(), images.clone()))
        .merge(crate::containers::lifecycle::routes(engine.clone(), images.clone(), Arc::clone(events)))
        .merge(crate::containers::attach::routes(engine.clone(), ending.clone()))
        .merge(crate::containers::exec::routes(engine.clone(), ending.clone()))
        .merge(crate::containers::logs::routes(engine.clone(), ending.clone()))
        .merge(crate::containers::archive::routes(engine.clone()))
        .merge(crate::containers::top::routes(engine.clone()))
        .merge(crate::containers::stats::routes(engine.clone(), Arc::clone(node), ending.clone()))
        .merge(crate::system::usage::routes(engine.clone(), Arc::clone(node), usage))
        .merge(crate::containers::port_forward::routes(containers.clone(), ending.clone()))
        .merge(crate::networks::routes(swarm.clone(), containers.clone(), Arc::clone(events)))
        .merge(crate::volumes::routes(engine.clone(), backups.clone(), Arc::clone(events)))
        .merge(crate::volumes::backups::routes(engine.clone(), backups.clone()))
        .merge(crate::system::routes(containers, images.clone(), backups.clone()))
}
