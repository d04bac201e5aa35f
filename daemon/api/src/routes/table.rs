//! The table of routes: method, path, handler, kind of access, and which node answers. The paths have no version prefix.
//!
//! `docs/reference/api.md` is generated from this table. A route of Skep's own also needs a description in `reference.rs`.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::context::{EngineContext, SwarmContext};
use super::route::Access::{Administration, Change, ExecAndFiles, Logs, Read};
use super::route::Forwarding::{Container, ContainerInBody, Exec, Merged, Never, Node, OwnContainer, Volume};
use super::route::Merged::{Containers, Events, Usage, Volumes};
use super::route::Reply::{
    Bytes, ContainerDetails, Details, Json, JsonLines, NewExec, Report, ReportLines, VolumeDetails,
};
use super::route::TimeLimit::{Client, Quick, Work};
use super::route::Verb::{Any, Delete, Get, Head, Post, Put};
use super::route::{Row, docker, skep};
use crate::containers::{archive, attach, exec, lifecycle, logs, port_forward, stats, top};
use crate::facilities::NodeInfo;
use crate::images::{commit, registries};
use crate::secrets_configs::{configs, secrets};
use crate::swarm::{backup, conditions, import};
use crate::system::{info, ping, program, unsupported, usage, version};
use crate::volumes::backups;
use crate::{
    EventHub, Program, build, buildkit, containers, events, images, networks, nodes, services, stacks, swarm, system,
    tasks, volumes,
};

pub(super) fn node() -> Vec<Row<Arc<dyn NodeInfo>>> {
    vec![docker(Get, "/_ping", ping::ping, Read, Never), docker(Get, "/version", version::version, Read, Never)]
}

pub(super) fn events() -> Vec<Row<(Arc<EventHub>, CancellationToken)>> {
    vec![docker(Get, "/events", events::events, Read, Merged(Events))]
}

pub(super) fn program() -> Vec<Row<Arc<dyn Program>>> {
    vec![
        skep(Get, "/program", program::facts, Read, Node(Json, Quick)),
        skep(Post, "/program", program::replace, Administration, Node(Json, Client)),
    ]
}

#[rustfmt::skip]
pub(super) fn swarm() -> Vec<Row<SwarmContext>> {
    vec![
        docker(Get, "/info", info::info, Read, Never),

        // The answer has the join tokens.
        docker(Get, "/swarm", swarm::inspect, Administration, Never),
        docker(Post, "/swarm/init", swarm::init, Administration, Never),
        docker(Post, "/swarm/join", swarm::join, Administration, Never),
        docker(Post, "/swarm/leave", swarm::leave, Administration, Never),
        docker(Post, "/swarm/update", swarm::update, Administration, Never),
        docker(Get, "/swarm/unlockkey", swarm::unlock_key, Administration, Never),
        docker(Post, "/swarm/unlock", swarm::unlock, Administration, Never),
        skep(Post, "/swarm/settings", swarm::settings, Administration, Never),
        skep(Post, "/swarm/backup", backup::backup, Administration, Never),
        skep(Post, "/swarm/restore", backup::restore, Administration, Never),
        skep(Post, "/swarm/follow", backup::follow, Administration, Never),
        skep(Get, "/swarm/volumes", volumes::swarm::list, Read, Never),
        skep(Get, "/conditions", conditions::list, Read, Never),
        skep(Post, "/swarm/rebalance", services::rebalance_all, Change, Never),

        docker(Get, "/nodes", nodes::list, Read, Never),
        docker(Get, "/nodes/{id}", nodes::inspect, Read, Never),
        docker(Delete, "/nodes/{id}", nodes::remove, Administration, Never),
        docker(Post, "/nodes/{id}/update", nodes::update, Administration, Never),
        skep(Get, "/nodes/{id}/drain", nodes::forecast_drain, Read, Never),
        skep(Post, "/nodes/{id}/drain", nodes::drain, Administration, Never),
        skep(Delete, "/nodes/{id}/drain-order", nodes::reset_drain_order, Administration, Never),

        skep(Get, "/swarm/moves/{name}", volumes::moves::inspect, Read, Never),
        skep(Post, "/swarm/moves/{name}", volumes::moves::start, Change, Never),
        skep(Delete, "/swarm/moves/{name}", volumes::moves::cancel, Change, Never),

        docker(Get, "/services", services::list, Read, Never),
        docker(Post, "/services/create", services::create, Change, Never),
        docker(Get, "/services/{id}", services::inspect, Read, Never),
        docker(Delete, "/services/{id}", services::remove, Change, Never),
        docker(Post, "/services/{id}/update", services::update, Change, Never),
        docker(Get, "/services/{id}/logs", logs::of_service, Logs, Never),
        skep(Get, "/services/{id}/progress", services::progress, Read, Never),
        skep(Get, "/services/{id}/history", services::history, Read, Never),
        skep(Get, "/services/{id}/runs", services::runs, Read, Never),
        skep(Get, "/services/{id}/failures", conditions::failures, Logs, Never),
        skep(Post, "/services/{id}/rebalance", services::rebalance, Change, Never),

        skep(Get, "/stacks", stacks::list, Read, Never),
        skep(Get, "/stacks/{name}", stacks::inspect, Logs, Never),
        skep(Delete, "/stacks/{name}", stacks::remove, Change, Never),
        // Also for a dry run, which tells whether a secret has some content.
        skep(Post, "/stacks/{name}/deploy", stacks::deploy, Change, Never),
        skep(Post, "/stacks/{name}/rollback", stacks::rollback, Change, Never),

        docker(Get, "/tasks", tasks::list, Read, Never),
        docker(Get, "/tasks/{id}", tasks::inspect, Read, Never),
        docker(Get, "/tasks/{id}/logs", logs::of_task, Logs, Never),

        docker(Get, "/secrets", secrets::list, Read, Never),
        docker(Post, "/secrets/create", secrets::create, Change, Never),
        docker(Get, "/secrets/{id}", secrets::inspect, Read, Never),
        docker(Delete, "/secrets/{id}", secrets::remove, Change, Never),
        docker(Post, "/secrets/{id}/update", secrets::update, Change, Never),

        docker(Get, "/configs", configs::list, Read, Never),
        docker(Post, "/configs/create", configs::create, Change, Never),
        docker(Get, "/configs/{id}", configs::inspect, Read, Never),
        docker(Delete, "/configs/{id}", configs::remove, Change, Never),
        docker(Post, "/configs/{id}/update", configs::update, Change, Never),
    ]
}

#[rustfmt::skip]
pub(super) fn engine() -> Vec<Row<EngineContext>> {
    vec![
        docker(Get, "/containers/json", containers::list, Read, Merged(Containers)),
        docker(Post, "/containers/create", lifecycle::create, Change, Never),
        docker(Post, "/containers/prune", lifecycle::prune, Change, Node(Json, Work)),
        docker(Delete, "/containers/{id}", lifecycle::remove, Change, Container(Json, Work)),
        docker(Get, "/containers/{id}/json", containers::describe, Read, Container(ContainerDetails, Quick)),
        docker(Get, "/containers/{id}/top", top::top, Read, Container(Json, Quick)),
        docker(Get, "/containers/{id}/stats", stats::stats, Read, Container(JsonLines, Quick)),
        docker(Post, "/containers/{id}/wait", lifecycle::wait, Read, Container(JsonLines, Quick)),
        docker(Get, "/containers/{id}/logs", logs::of_container, Logs, Container(Bytes, Quick)),
        docker(Post, "/containers/{id}/start", lifecycle::start, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/stop", lifecycle::stop, Change, Container(Json, Client)),
        docker(Post, "/containers/{id}/restart", lifecycle::restart, Change, Container(Json, Client)),
        docker(Post, "/containers/{id}/kill", lifecycle::kill, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/rename", lifecycle::rename, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/pause", lifecycle::pause, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/unpause", lifecycle::unpause, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/update", lifecycle::update, Change, Container(Json, Work)),
        docker(Post, "/containers/{id}/resize", lifecycle::resize, ExecAndFiles, Container(Json, Work)),
        docker(Post, "/containers/{id}/attach", attach::attach, ExecAndFiles, Container(Bytes, Work)),
        docker(Get, "/containers/{id}/attach/ws", attach::websocket, ExecAndFiles, Container(Bytes, Quick)),
        docker(Get, "/containers/{id}/archive", archive::read, ExecAndFiles, Container(Bytes, Quick)),
        docker(Head, "/containers/{id}/archive", archive::stat, ExecAndFiles, Container(Bytes, Quick)),
        docker(Put, "/containers/{id}/archive", archive::write, ExecAndFiles, Container(Json, Client)),
        docker(Get, "/containers/{id}/export", archive::export, ExecAndFiles, Container(Bytes, Quick)),
        docker(Get, "/containers/{id}/changes", archive::changes, ExecAndFiles, Container(Json, Work)),
        docker(Post, "/containers/{id}/exec", exec::create, ExecAndFiles, Container(NewExec, Quick)),
        skep(Post, "/containers/{id}/port-forward", port_forward::connect, ExecAndFiles, Container(Bytes, Work)),

        docker(Post, "/exec/{id}/start", exec::start, ExecAndFiles, Exec(Bytes, Work)),
        docker(Post, "/exec/{id}/resize", exec::resize, ExecAndFiles, Exec(Json, Work)),
        docker(Get, "/exec/{id}/json", exec::inspect, ExecAndFiles, Exec(Details, Quick)),

        docker(Get, "/images/json", images::list, Read, Node(Json, Quick)),
        docker(Get, "/images/search", registries::search, Read, Never),
        docker(Get, "/images/get", images::save, ExecAndFiles, Never),
        docker(Post, "/images/load", images::load, Change, Never),
        docker(Post, "/images/create", images::create, Change, Never),
        docker(Post, "/images/prune", images::prune, Change, Node(Json, Work)),
        docker(Get, "/images/", images::nameless, Read, Never),
        docker(Post, "/images/", images::nameless, Change, Never),
        docker(Delete, "/images/", images::nameless, Change, Never),
        // `json`, `history` and `get` share this route, and `get` returns the files of the image.
        docker(Get, "/images/{*name}", images::about, ExecAndFiles, Never),
        docker(Post, "/images/{*name}", images::change, Change, Never),
        docker(Delete, "/images/{*name}", images::remove, Change, Never),
        docker(Post, "/commit", commit::commit, Change, OwnContainer),
        docker(Post, "/auth", registries::login, Read, Never),
        docker(Get, "/distribution/{*name}", registries::distribution, Read, Never),

        docker(Post, "/build", build::build, Change, Never),
        docker(Post, "/build/cancel", buildkit::query::cancel, Change, Never),
        docker(Post, "/build/prune", build::prune, Change, Node(Json, Work)),
        docker(Post, "/grpc", buildkit::grpc, Change, Never),
        docker(Post, "/session", buildkit::open_session, Change, Never),

        docker(Get, "/networks", networks::list, Read, Never),
        docker(Get, "/networks/", networks::list, Read, Never),
        docker(Post, "/networks/create", networks::create, Change, Never),
        docker(Post, "/networks/prune", networks::prune, Change, Node(Json, Work)),
        docker(Get, "/networks/{id}", networks::inspect, Read, Never),
        docker(Delete, "/networks/{id}", networks::remove, Change, Never),
        docker(Post, "/networks/{id}/connect", networks::connect, Change, ContainerInBody),
        docker(Post, "/networks/{id}/disconnect", networks::disconnect, Change, ContainerInBody),

        docker(Get, "/volumes", volumes::list, Read, Merged(Volumes)),
        docker(Post, "/volumes/create", volumes::create, Change, Node(Details, Work)),
        docker(Post, "/volumes/prune", volumes::prune, Change, Node(Details, Work)),
        docker(Get, "/volumes/{name}", volumes::inspect, Read, Volume(VolumeDetails, Quick)),
        docker(Delete, "/volumes/{name}", volumes::remove, Change, Volume(Details, Work)),
        skep(Post, "/volumes/{name}/backup", backups::back_up, ExecAndFiles, Volume(ReportLines, Work)),
        skep(Delete, "/volumes/{name}/backup", backups::remove_plan, Change, Volume(Report, Work)),
        // The node connects to the repository that the request names, with credentials from its own files.
        skep(Post, "/volumes/{name}/backups", backups::list, ExecAndFiles, Volume(Report, Work)),
        skep(Post, "/volumes/{name}/restore", backups::restore, ExecAndFiles, Volume(ReportLines, Work)),

        docker(Get, "/system/df", system::usage, Read, Node(Json, Work)),
        skep(Get, "/usage", usage::usage, Read, Merged(Usage)),
        skep(Post, "/swarm/import", import::import, Administration, Never),
    ]
}

pub(super) fn unsupported() -> Vec<Row<()>> {
    vec![
        docker(Any, "/build/cancel", unsupported::cancel_build, Change, Never),
        docker(Get, "/plugins", unsupported::list_plugins, Read, Never),
        docker(Any, "/plugins", unsupported::plugins, Administration, Never),
        docker(Any, "/plugins/{*rest}", unsupported::plugins, Administration, Never),
    ]
}

/// All routes.
#[cfg(test)]
pub(super) fn all() -> Vec<super::route::Route> {
    fn routes<S>(rows: Vec<Row<S>>) -> Vec<super::route::Route> {
        rows.into_iter().map(|row| row.route).collect()
    }
    [routes(node()), routes(events()), routes(swarm()), routes(engine()), routes(program()), routes(unsupported())]
        .concat()
}
