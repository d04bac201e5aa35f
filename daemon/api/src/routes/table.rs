//! The table of routes: method, path, handler, kind of access, and which node answers. The paths have no version
//! prefix.
//!
//! `docs/reference/api.md` is generated from this table. A route of Skep's own also needs a description in
//! `reference.rs`.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::context::{AccessContext, EngineContext, RecoveryContext, SharedContext, SwarmContext};
use crate::access::handlers as access;
use crate::backends::NodeInfo;
use crate::build::buildkit;
use crate::containers::{archive, attach, exec, lifecycle, logs, port_forward, stats, top};
use crate::images::{commit, registries};
use crate::protocol::route::Access::{Administration, Change, Delegation, ExecAndFiles, Following, Logs, Read};
use crate::protocol::route::Forwarding::{Container, ContainerInBody, Exec, Merged, Never, Node, OwnContainer, Volume};
use crate::protocol::route::Merged::{Containers, Events, History, Paths, Usage, Volumes};
use crate::protocol::route::On;
use crate::protocol::route::Reply::{
    Bytes, ContainerDetails, Details, Json, JsonLines, NewExec, Report, ReportLines, VolumeDetails,
};
use crate::protocol::route::TimeLimit::{Client, Quick, Work};
use crate::protocol::route::Verb::{Any, Delete, Get, Head, Post, Put};
use crate::routes::row::{Row, docker, skep};
use crate::secrets_configs::{configs, secrets};
use crate::services::host_names;
use crate::swarm::{backup, changes, conditions, import, notifications, paths, recovery};
use crate::system::{binary, certificate, info, metrics, ping, unsupported, usage, version};
use crate::volumes::backups;
use crate::{
    Binary, EventHub, MetricsState, build, containers, events, images, networks, nodes, services, stacks, swarm,
    system, tasks, volumes,
};

pub(super) fn node() -> Vec<Row<Arc<dyn NodeInfo>>> {
    vec![
        docker(Get, "/_ping", ping::ping, Read(On::Nothing), Never),
        docker(Get, "/version", version::version, Read(On::Nothing), Never),
        skep(Get, "/certificate", certificate::inspect, Read(On::AllStacks), Node(Json, Quick)),
        skep(Get, "/paths", paths::measure, Read(On::AllStacks), Node(Json, Quick)),
    ]
}

pub(super) fn events() -> Vec<Row<(Arc<EventHub>, CancellationToken)>> {
    vec![docker(Get, "/events", events::events, Read(On::Listed), Merged(Events))]
}

pub(super) fn binary() -> Vec<Row<Arc<dyn Binary>>> {
    vec![
        skep(Get, "/program", binary::facts, Read(On::AllStacks), Node(Json, Quick)),
        skep(Post, "/program", binary::replace, Administration, Node(Json, Client)),
    ]
}

pub(super) fn recovery() -> Vec<Row<SharedContext<RecoveryContext>>> {
    vec![
        skep(Get, "/swarm/backups", recovery::inspect, Administration, Never),
        skep(Post, "/swarm/backups", recovery::enable, Administration, Never),
        skep(Delete, "/swarm/backups", recovery::disable, Administration, Never),
        skep(Post, "/swarm/backups/rounds", recovery::begin_round, Administration, Never),
        skep(Post, "/swarm/backups/save", recovery::save, Administration, Never),
        skep(Post, "/swarm/backups/snapshots", recovery::snapshots, Administration, Never),
        skep(Post, "/swarm/backups/restore", recovery::restore, Administration, Never),
        skep(Post, "/swarm/recoveries/{name}", recovery::recover, Administration, Never),
    ]
}

pub(super) fn metrics() -> Vec<Row<MetricsState>> {
    vec![
        skep(Get, "/metrics", metrics::metrics, Read(On::AllStacks), Never),
        skep(Get, "/history", metrics::history, Read(On::Listed), Merged(History)),
    ]
}

pub(super) fn access() -> Vec<Row<SharedContext<AccessContext>>> {
    vec![
        skep(Get, "/whoami", access::whoami, Read(On::Nothing), Never),
        skep(Get, "/tokens", access::list_tokens, Delegation, Never),
        skep(Post, "/tokens", access::create_token, Delegation, Never),
        skep(Delete, "/tokens/{name}", access::revoke_token, Delegation, Never),
        skep(Get, "/grants", access::list_grants, Read(On::Swarm), Never),
        skep(Get, "/quotas", access::list_quotas, Read(On::Swarm), Never),
        skep(Post, "/grants/{name}", access::change_grants, Administration, Never),
        skep(Post, "/quotas/{name}", access::change_quotas, Administration, Never),
        skep(Get, "/audit", access::audit, Delegation, Never),
    ]
}

#[rustfmt::skip]
pub(super) fn swarm() -> Vec<Row<SharedContext<SwarmContext>>> {
    vec![
        docker(Get, "/info", info::info, Read(On::Swarm), Never),

        // The answer has the join tokens.
        docker(Get, "/swarm", swarm::inspect, Administration, Never),
        docker(Post, "/swarm/init", swarm::init, Administration, Never),
        docker(Post, "/swarm/join", swarm::join, Administration, Never),
        docker(Post, "/swarm/leave", swarm::leave, Administration, Never),
        docker(Post, "/swarm/update", swarm::update, Administration, Never),
        docker(Get, "/swarm/unlockkey", swarm::unlock_key, Administration, Never),
        docker(Post, "/swarm/unlock", swarm::unlock, Administration, Never),
        skep(Post, "/swarm/settings", swarm::settings, Administration, Never),
        skep(Post, "/swarm/restore", backup::restore, Administration, Never),
        skep(Post, "/swarm/follow", backup::follow, Administration, Never),
        skep(Get, "/swarm/volumes", volumes::swarm::list, Read(On::Swarm), Never),
        skep(Get, "/swarm/paths", paths::list, Read(On::AllStacks), Merged(Paths)),
        skep(Get, "/swarm/changes", changes::follow, Read(On::Health), Never),
        skep(Get, "/conditions", conditions::list, Read(On::Health), Never),
        skep(Post, "/swarm/rebalance", services::rebalance_all, Change(On::Machine), Never),

        skep(Get, "/notifications", notifications::list, Administration, Never),
        skep(Post, "/notifications", notifications::add, Administration, Never),
        skep(Delete, "/notifications/{name}", notifications::remove, Administration, Never),
        skep(Post, "/notifications/{name}/test", notifications::test, Administration, Never),

        docker(Get, "/nodes", nodes::list, Read(On::Swarm), Never),
        docker(Get, "/nodes/{id}", nodes::inspect, Read(On::Swarm), Never),
        docker(Delete, "/nodes/{id}", nodes::remove, Administration, Never),
        docker(Post, "/nodes/{id}/update", nodes::update, Administration, Never),
        skep(Get, "/nodes/{id}/drain", nodes::forecast_drain, Read(On::AllStacks), Never),
        skep(Post, "/nodes/{id}/drain", nodes::drain, Administration, Never),
        skep(Delete, "/nodes/{id}/drain-order", nodes::reset_drain_order, Administration, Never),

        skep(Get, "/swarm/moves/{name}", volumes::moves::inspect, Read(On::AllStacks), Never),
        skep(Post, "/swarm/moves/{name}", volumes::moves::start, Change(On::Machine), Never),
        skep(Delete, "/swarm/moves/{name}", volumes::moves::cancel, Change(On::Machine), Never),

        docker(Get, "/services", services::list, Read(On::Swarm), Never),
        docker(Post, "/services/create", services::create, Change(On::Swarm), Never),
        docker(Get, "/services/{id}", services::inspect, Read(On::Service), Never),
        docker(Delete, "/services/{id}", services::remove, Change(On::Service), Never),
        docker(Post, "/services/{id}/update", services::update, Change(On::Service), Never),
        docker(Get, "/services/{id}/logs", logs::of_service, Logs(On::Service), Never),
        skep(Get, "/services/{id}/progress", services::progress, Read(On::Service), Never),
        skep(Get, "/services/{id}/history", services::history, Read(On::Service), Never),
        skep(Get, "/services/{id}/runs", services::runs, Read(On::Service), Never),
        skep(Get, "/services/{id}/failures", conditions::failures, Logs(On::Service), Never),
        skep(Post, "/services/{id}/rebalance", services::rebalance, Change(On::Service), Never),
        skep(Post, "/services/{id}/restart", services::restart, Change(On::Service), Never),
        skep(Post, "/services/{id}/run", services::one_off::run, ExecAndFiles(On::Service), Never),

        skep(Get, "/routes", host_names::list, Read(On::Swarm), Never),
        skep(Get, "/routes/ca", host_names::local_ca, Read(On::Swarm), Never),
        skep(Get, "/routes/settings", host_names::settings, Administration, Never),
        skep(Post, "/routes/settings", host_names::update_settings, Administration, Never),
        skep(Post, "/routes/{name}/renew", host_names::renew, Change(On::Swarm), Never),

        skep(Get, "/stacks", stacks::list, Read(On::Swarm), Never),
        skep(Get, "/stacks/{name}", stacks::inspect, Read(On::Stack), Never),
        skep(Delete, "/stacks/{name}", stacks::remove, Change(On::Stack), Never),
        // Also for a dry run, which tells whether a secret has some content.
        skep(Post, "/stacks/{name}/deploy", stacks::deploy, Change(On::Stack), Never),
        skep(Post, "/stacks/{name}/rollback", stacks::rollback, Change(On::Stack), Never),
        skep(Get, "/stacks/{name}/settings", stacks::settings, Read(On::Stack), Never),
        skep(Post, "/stacks/{name}/settings", stacks::set, Change(On::Stack), Never),
        skep(Post, "/stacks/{name}/source/pause", stacks::source::pause, Administration, Never),
        skep(Post, "/stacks/{name}/source", stacks::source::follow, Administration, Never),
        skep(Delete, "/stacks/{name}/source", stacks::source::unfollow, Administration, Never),
        skep(Post, "/stacks/{name}/source/look", stacks::source::poll, Following, Never),
        skep(Post, "/stacks/{name}/source/refusal", stacks::source::refuse, Following, Never),

        docker(Get, "/tasks", tasks::list, Read(On::Swarm), Never),
        docker(Get, "/tasks/{id}", tasks::inspect, Read(On::Task), Never),
        docker(Get, "/tasks/{id}/logs", logs::of_task, Logs(On::Task), Never),

        docker(Get, "/secrets", secrets::list, Read(On::Swarm), Never),
        docker(Post, "/secrets/create", secrets::create, Change(On::Swarm), Never),
        docker(Get, "/secrets/{id}", secrets::inspect, Read(On::Secret), Never),
        docker(Delete, "/secrets/{id}", secrets::remove, Change(On::Secret), Never),
        docker(Post, "/secrets/{id}/update", secrets::update, Change(On::Secret), Never),

        docker(Get, "/configs", configs::list, Read(On::Swarm), Never),
        docker(Post, "/configs/create", configs::create, Change(On::Swarm), Never),
        docker(Get, "/configs/{id}", configs::inspect, Read(On::Config), Never),
        docker(Delete, "/configs/{id}", configs::remove, Change(On::Config), Never),
        docker(Post, "/configs/{id}/update", configs::update, Change(On::Config), Never),
    ]
}

#[rustfmt::skip]
pub(super) fn engine() -> Vec<Row<SharedContext<EngineContext>>> {
    vec![
        docker(Get, "/containers/json", containers::list, Read(On::Listed), Merged(Containers)),
        docker(Post, "/containers/create", lifecycle::create, Change(On::Machine), Never),
        docker(Post, "/containers/prune", lifecycle::prune, Change(On::Machine), Node(Json, Work)),
        docker(Delete, "/containers/{id}", lifecycle::remove, Change(On::Machine), Container(Json, Work)),
        docker(Get, "/containers/{id}/json", containers::describe, Read(On::Container), Container(ContainerDetails, Quick)),
        docker(Get, "/containers/{id}/top", top::top, Read(On::Container), Container(Json, Quick)),
        docker(Get, "/containers/{id}/stats", stats::stats, Read(On::Container), Container(JsonLines, Quick)),
        docker(Post, "/containers/{id}/wait", lifecycle::wait, Read(On::Container), Container(JsonLines, Quick)),
        docker(Get, "/containers/{id}/logs", logs::of_container, Logs(On::Container), Container(Bytes, Quick)),
        docker(Post, "/containers/{id}/start", lifecycle::start, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/stop", lifecycle::stop, Change(On::Machine), Container(Json, Client)),
        docker(Post, "/containers/{id}/restart", lifecycle::restart, Change(On::Machine), Container(Json, Client)),
        docker(Post, "/containers/{id}/kill", lifecycle::kill, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/rename", lifecycle::rename, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/pause", lifecycle::pause, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/unpause", lifecycle::unpause, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/update", lifecycle::update, Change(On::Machine), Container(Json, Work)),
        docker(Post, "/containers/{id}/resize", lifecycle::resize, ExecAndFiles(On::Container), Container(Json, Work)),
        docker(Post, "/containers/{id}/attach", attach::attach, ExecAndFiles(On::Container), Container(Bytes, Work)),
        docker(Get, "/containers/{id}/attach/ws", attach::websocket, ExecAndFiles(On::Container), Container(Bytes, Quick)),
        docker(Get, "/containers/{id}/archive", archive::read, ExecAndFiles(On::Container), Container(Bytes, Quick)),
        docker(Head, "/containers/{id}/archive", archive::stat, ExecAndFiles(On::Container), Container(Bytes, Quick)),
        docker(Put, "/containers/{id}/archive", archive::write, ExecAndFiles(On::Container), Container(Json, Client)),
        docker(Get, "/containers/{id}/export", archive::export, ExecAndFiles(On::Container), Container(Bytes, Quick)),
        docker(Get, "/containers/{id}/changes", archive::changes, ExecAndFiles(On::Container), Container(Json, Work)),
        docker(Post, "/containers/{id}/exec", exec::create, ExecAndFiles(On::Container), Container(NewExec, Quick)),
        skep(Post, "/containers/{id}/port-forward", port_forward::connect, ExecAndFiles(On::Container), Container(Bytes, Work)),

        docker(Post, "/exec/{id}/start", exec::start, ExecAndFiles(On::Process), Exec(Bytes, Work)),
        docker(Post, "/exec/{id}/resize", exec::resize, ExecAndFiles(On::Process), Exec(Json, Work)),
        skep(Post, "/exec/{id}/kill", exec::kill, ExecAndFiles(On::Process), Exec(Json, Work)),
        docker(Get, "/exec/{id}/json", exec::inspect, ExecAndFiles(On::Process), Exec(Details, Quick)),

        docker(Get, "/images/json", images::list, Read(On::AllStacks), Node(Json, Quick)),
        docker(Get, "/images/search", registries::search, Read(On::Machine), Never),
        docker(Get, "/images/get", images::save, ExecAndFiles(On::Machine), Never),
        docker(Post, "/images/load", images::load, Change(On::Machine), Never),
        docker(Post, "/images/create", images::create, Change(On::Machine), Never),
        docker(Post, "/images/prune", images::prune, Change(On::Machine), Node(Json, Work)),
        docker(Get, "/images/", images::nameless, Read(On::Machine), Never),
        docker(Post, "/images/", images::nameless, Change(On::Machine), Never),
        docker(Delete, "/images/", images::nameless, Change(On::Machine), Never),
        // `json`, `history` and `get` share this route, and `get` returns the files of the image.
        docker(Get, "/images/{*name}", images::about, ExecAndFiles(On::Machine), Never),
        docker(Post, "/images/{*name}", images::change, Change(On::Machine), Never),
        docker(Delete, "/images/{*name}", images::remove, Change(On::Machine), Never),
        docker(Post, "/commit", commit::commit, Change(On::Machine), OwnContainer),
        // The node tries the credentials, and stores nothing.
        docker(Post, "/auth", registries::login, Change(On::Image), Never),
        // The node connects to the registry. Clients ask this before they change a service.
        docker(Get, "/distribution/{*name}", registries::distribution, Change(On::Image), Never),

        skep(Post, "/stacks/{name}/source/preview", stacks::source::preview, Administration, Never),
        skep(Get, "/stacks/{name}/source/files", stacks::source::files, Following, Never),
        docker(Post, "/build", build::build, Change(On::Image), Never),
        docker(Post, "/build/cancel", buildkit::query::cancel, Change(On::Machine), Never),
        docker(Post, "/build/prune", build::prune, Change(On::Machine), Node(Json, Work)),
        docker(Post, "/grpc", buildkit::grpc, Change(On::Machine), Never),
        docker(Post, "/session", buildkit::open_session, Change(On::Image), Never),

        docker(Get, "/networks", networks::list, Read(On::Swarm), Never),
        docker(Get, "/networks/", networks::list, Read(On::Swarm), Never),
        docker(Post, "/networks/create", networks::create, Change(On::Swarm), Never),
        docker(Post, "/networks/prune", networks::prune, Change(On::Machine), Node(Json, Work)),
        docker(Get, "/networks/{id}", networks::inspect, Read(On::Network), Never),
        docker(Delete, "/networks/{id}", networks::remove, Change(On::Network), Never),
        docker(Post, "/networks/{id}/connect", networks::connect, Change(On::Machine), ContainerInBody),
        docker(Post, "/networks/{id}/disconnect", networks::disconnect, Change(On::Machine), ContainerInBody),

        docker(Get, "/volumes", volumes::list, Read(On::Listed), Merged(Volumes)),
        docker(Post, "/volumes/create", volumes::create, Change(On::Machine), Node(Details, Work)),
        docker(Post, "/volumes/prune", volumes::prune, Change(On::Machine), Node(Details, Work)),
        docker(Get, "/volumes/{name}", volumes::inspect, Read(On::Listed), Volume(VolumeDetails, Quick)),
        docker(Delete, "/volumes/{name}", volumes::remove, Change(On::Machine), Volume(Details, Work)),
        skep(Post, backups::PATH, backups::back_up, ExecAndFiles(On::Machine), Volume(ReportLines, Work)),
        skep(Delete, backups::PATH, backups::remove_plan, Change(On::Machine), Volume(Report, Work)),
        // The node connects to the repository that the request names, with credentials from its own files.
        skep(Post, backups::LIST_PATH, backups::list, ExecAndFiles(On::Machine), Volume(Report, Work)),
        skep(Post, backups::RESTORE_PATH, backups::restore, ExecAndFiles(On::Machine), Volume(ReportLines, Work)),

        docker(Get, "/system/df", system::usage, Read(On::Machine), Node(Json, Work)),
        skep(Get, "/usage", usage::usage, Read(On::Listed), Merged(Usage)),
        skep(Post, "/page", services::dashboard::publish, Administration, Never),
        skep(Post, "/swarm/import", import::import, Administration, Never),
    ]
}

pub(super) fn unsupported() -> Vec<Row<()>> {
    vec![
        docker(Any, "/build/cancel", unsupported::cancel_build, Change(On::Machine), Never),
        docker(Get, "/plugins", unsupported::list_plugins, Read(On::AllStacks), Never),
        docker(Any, "/plugins", unsupported::plugins, Administration, Never),
        docker(Any, "/plugins/{*rest}", unsupported::plugins, Administration, Never),
    ]
}

/// All routes.
#[cfg(test)]
pub(super) fn all() -> Vec<crate::protocol::route::Route> {
    fn routes<S>(rows: Vec<Row<S>>) -> Vec<crate::protocol::route::Route> {
        rows.into_iter().map(|row| row.route).collect()
    }
    [
        routes(node()),
        routes(access()),
        routes(events()),
        routes(swarm()),
        routes(engine()),
        routes(recovery()),
        routes(metrics()),
        routes(binary()),
        routes(unsupported()),
    ]
    .concat()
}
