//! On a manager, requests about a container or volume of another node go to that node.
//!
//! The manager finds the node, and passes the request and the validated response on. The node accepts such requests
//! from managers only, and answers for its own containers. The table of routes declares how each route is forwarded.

mod answer;
mod connection;
mod entries;
mod events;
mod forwarder;
mod history;
mod lists;
mod paths;
mod search;

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, FromRequest, Request, State};
use axum::response::{IntoResponse, Response};
use futures::StreamExt as _;
use http::{Method, Uri, header};
use serde_json::Value;
use skep_common::Hinted;
use skep_engine::Engine;
use skep_model::volume::{BackupMessage, BackupRequest, BackupRun};
use skep_proto::v1::BackupPlanRequest;
use tokio_util::sync::CancellationToken;

use crate::backends::{EngineNode, OtherNodes, RepositoryUse};
use crate::protocol::body::JsonBody;
use crate::protocol::clock;
use crate::protocol::query::{parameter, set_parameter, take_filter, with_path};
use crate::protocol::route::{Forwarding, Merged, Reply, Route};
use crate::protocol::target::{Target, split_container};
use crate::volumes::backups;
use crate::{ApiError, ApiVersion};
use connection::forward;
use entries::is_id;
use forwarder::{ExecNodes, Forwarder, SilentNodes};

/// The value of the filter `scope` that selects the containers of all nodes. Lists accept `swarm` too, but for events
/// Docker has given that value another meaning.
const CLUSTER_SCOPE: &str = "cluster";

/// Where a request is answered.
enum Destination {
    /// On this node, perhaps under another path.
    Here(Option<Uri>),
    Node(EngineNode, Uri),
}

impl Destination {
    fn of(node: EngineNode, uri: Uri) -> Self {
        if node.is_self { Self::Here(Some(uri)) } else { Self::Node(node, uri) }
    }
}

/// A router that passes requests on as `table` declares, and gives the others to `local`.
pub(crate) fn router(
    local: Router,
    table: Arc<[Route]>,
    engine: Engine,
    others: Arc<dyn OtherNodes>,
    list_all_containers: bool,
    ending: CancellationToken,
) -> Router {
    let (execs, relay, silent_nodes) = (ExecNodes::default(), skep_proto::id::new(), SilentNodes::default());
    let forwarder = Forwarder { local, table, engine, others, list_all_containers, execs, relay, silent_nodes, ending };
    Router::new().fallback(answer).with_state(Arc::new(forwarder))
}

/// Answers a request on this node, or passes it on to the node that it is about.
async fn answer(
    State(forwarder): State<Arc<Forwarder>>,
    Extension(version): Extension<ApiVersion>,
    request: Request,
) -> Result<Response, ApiError> {
    let (forwarder, uri) = (&*forwarder, request.uri().clone());
    let Some(target) = Target::find(&forwarder.table, request.method(), uri.path()) else {
        return Ok(forwarder.here(request).await);
    };
    let is_get = request.method() == Method::GET;
    let mut destination = match target.route.forwarding {
        Forwarding::Merged(merged) if is_get => return merge(forwarder, version, merged, request).await,
        Forwarding::Never | Forwarding::Merged(_) => Destination::Here(None),
        _ if !forwarder.others.are_known() => without_manager(&target)?,
        Forwarding::Node(..) => filter_place(forwarder, &uri)?.unwrap_or(Destination::Here(None)),
        Forwarding::Container(reply, _) => container_place(forwarder, version, &target, reply, &uri).await?,
        Forwarding::Exec(..) => exec_place(forwarder, version, &target.name, &uri).await?,
        Forwarding::Volume(..) => volume_place(forwarder, &target, &uri)?,
        Forwarding::ContainerInBody => return change_network(forwarder, version, request).await,
        Forwarding::OwnContainer => commit_place(forwarder, version, &uri).await?,
    };
    let (mut request, is_swarm_backup) = complete_backup_request(forwarder, &target, &mut destination, request).await?;
    let started_ns = clock::now_ns();
    let response = match destination {
        Destination::Here(renamed) => {
            if let Some(renamed) = renamed {
                *request.uri_mut() = renamed;
            }
            forwarder.here(request).await
        }
        Destination::Node(node, renamed) => {
            let response = forward(forwarder, &node, version, &renamed, request).await?;
            let describes_volume =
                is_get && matches!(target.route.forwarding, Forwarding::Volume(Reply::VolumeDetails, _));
            if let Some(node_name) = target.node.as_ref().filter(|_| describes_volume) {
                // SDKs use the name in the answer for their next request. Without the node, it would select a volume of
                // this node.
                let mut volume = connection::document(&node, response).await?;
                debug_assert!(volume.is_object(), "`answer::check` has validated the volume");
                volume["Name"] = format!("{node_name}/{}", target.name).into();
                return Ok(axum::Json(volume).into_response());
            }
            response
        }
    };
    if is_swarm_backup && response.status().is_success() {
        return Ok(response.map(|body| note_snapshot(Arc::clone(&forwarder.others), target.name, started_ns, body)));
    }
    Ok(response)
}

/// Passes on the lines of a backup, and tells the leader its result first. A recovery takes no other snapshot of the
/// swarm's backups.
fn note_snapshot(others: Arc<dyn OtherNodes>, volume: String, started_ns: i64, lines: Body) -> Body {
    let mut unnoted = Some((others, volume));
    Body::from_stream(lines.into_data_stream().then(move |line| {
        let result = match line.as_ref().map(|line| serde_json::from_slice::<BackupMessage<BackupRun>>(line)) {
            Ok(Ok(BackupMessage::Done(run))) => unnoted.take().map(|(others, volume)| (others, volume, run)),
            _ => None,
        };
        async move {
            if let Some((others, volume, run)) = result
                && let Err(error) = others.note_swarm_backup(volume, started_ns, run).await
            {
                let error = format!("the managers have not recorded the snapshot: {}", error.message);
                return Ok(Bytes::from(format!("{}\n", serde_json::json!({ "error": error }))));
            }
            line
        }
    }))
}

/// Adds what the swarm knows to a request about the backups of a volume, and tells the leader which plan it saves. The
/// node's own report of that plan would not be enough for another node to run it. Also returns whether the request
/// has become a backup to the swarm's repository.
async fn complete_backup_request(
    forwarder: &Forwarder,
    target: &Target,
    destination: &mut Destination,
    request: Request,
) -> Result<(Request, bool), ApiError> {
    let purpose = match target.route.path {
        backups::PATH => RepositoryUse::Backup,
        backups::LIST_PATH => RepositoryUse::List,
        backups::RESTORE_PATH => RepositoryUse::Restore,
        _ => return Ok((request, false)),
    };
    if request.method() != Method::POST || !forwarder.others.are_known() {
        return Ok((request, false));
    }
    let (mut parts, body) = request.into_parts();
    let JsonBody::<BackupRequest>(mut body) =
        JsonBody::from_request(Request::from_parts(parts.clone(), body), &()).await?;
    let (node, uri) = match &*destination {
        Destination::Node(node, uri) => (Some(node), uri.clone()),
        Destination::Here(uri) => (None, uri.clone().unwrap_or_else(|| parts.uri.clone())),
    };
    if node.is_some()
        && purpose == RepositoryUse::Backup
        && let Some(labels) = backups::saved_labels(&body)?
    {
        forwarder.others.note_backup_plan(BackupPlanRequest { volume: target.name.clone(), labels }).await?;
    }
    let may_become_swarm_backup = purpose == RepositoryUse::Backup && !body.is_of_swarm;
    if let Some(other) = forwarder.others.complete_backup_request(&target.name, node, purpose, &mut body).await? {
        *destination = Destination::of(forwarder.others.node(other.as_str())?, uri);
    }
    parts.headers.remove(header::CONTENT_LENGTH);
    let request = Request::from_parts(parts, serde_json::json!(body).to_string().into());
    Ok((request, may_become_swarm_backup && body.is_of_swarm))
}

/// Answers a request for a list or for events with those of the nodes that it selects.
async fn merge(
    forwarder: &Forwarder,
    version: ApiVersion,
    merged: Merged,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (is_manager, uri) = (forwarder.others.are_known(), request.uri().clone());
    let is_list = matches!(merged, Merged::Containers | Merged::Volumes);
    let all_nodes = match (merged, take_filter(&uri, "scope")) {
        (Merged::Usage | Merged::History | Merged::Paths, _) => is_manager,
        (_, Some((scopes, without_scope))) => {
            if is_list {
                let known = ["local", "swarm", CLUSTER_SCOPE];
                if let Some(scope) = scopes.iter().find(|scope| !known.contains(&scope.as_str())) {
                    let text = format!("invalid filter 'scope={scope}': give one of {}", known.join(", "));
                    return Err(ApiError::bad_request(text));
                }
                *request.uri_mut() = without_scope;
            }
            scopes.iter().any(|scope| scope == CLUSTER_SCOPE || is_list && scope == "swarm")
        }
        (_, None) => merged == Merged::Containers && is_manager && forwarder.list_all_containers,
    };
    if all_nodes && !is_manager {
        return Err(ApiError::only_managers_forward());
    }
    let selected = match take_filter(request.uri(), "node").filter(|_| is_list && is_manager) {
        Some((names, uri)) => {
            *request.uri_mut() = uri;
            names.iter().map(|name| forwarder.others.node(name)).collect::<Result<_, _>>()?
        }
        None if all_nodes => forwarder.others.nodes(),
        None => Vec::new(),
    };
    match merged {
        _ if selected.is_empty() => Ok(forwarder.here(request).await),
        Merged::Containers => lists::containers(forwarder, version, selected, request).await,
        Merged::Volumes => lists::volumes(forwarder, version, selected, request).await,
        Merged::Usage => lists::usage(forwarder, version, selected, request).await,
        Merged::History => Ok(axum::Json(history::of_nodes(forwarder, selected, &uri).await?).into_response()),
        Merged::Paths => paths::of_nodes(forwarder, selected, &uri).await,
        Merged::Events => events::events(forwarder, version, &uri, request).await,
    }
}

/// Places a request on a node that is not a manager. Such a node answers only for its own objects.
fn without_manager(target: &Target) -> Result<Destination, ApiError> {
    let Some(node) = &target.node else { return Ok(Destination::Here(None)) };
    let object = match target.route.forwarding {
        Forwarding::Volume(..) => {
            format!("volume: {node}/{}", target.path_with(&target.name).trim_start_matches("/volumes/"))
        }
        _ => format!("container: {node}/{}", target.name),
    };
    // 404, because clients try the names of images as containers and volumes, too.
    Err(ApiError::not_found(format!("No such {object}. Only managers answer for the objects of other nodes.")))
}

/// Places a request on the node that the filter `node` names. `None`: the request has no such filter.
fn filter_place(forwarder: &Forwarder, uri: &Uri) -> Result<Option<Destination>, ApiError> {
    let Some((names, uri)) = take_filter(uri, "node") else { return Ok(None) };
    let [name] = names.as_slice() else {
        return Err(ApiError::bad_request("invalid filter 'node': this request accepts exactly one node"));
    };
    Ok(Some(Destination::of(forwarder.others.node(name)?, uri)))
}

fn volume_place(forwarder: &Forwarder, target: &Target, uri: &Uri) -> Result<Destination, ApiError> {
    if let Some(destination) = filter_place(forwarder, uri)? {
        return Ok(destination);
    }
    let Some(name) = &target.node else { return Ok(Destination::Here(None)) };
    let node = forwarder.others.node(name)?;
    let uri = with_path(uri, &target.path_with(&target.name));
    Ok(Destination::of(node, uri.ok_or_else(|| ApiError::bad_request("invalid volume name"))?))
}

async fn container_place(
    forwarder: &Forwarder,
    version: ApiVersion,
    target: &Target,
    reply: Reply,
    uri: &Uri,
) -> Result<Destination, ApiError> {
    if reply == Reply::ContainerDetails && target.node.is_none() && is_other_object(forwarder, &target.name).await {
        // `docker inspect` tries a name as a container first, and goes on to other objects only after "not found".
        return Ok(Destination::Here(None));
    }
    // Only for `exec`: `rm web` or `kill web` must not reach a task by mistake.
    let is_exec = reply == Reply::NewExec && target.node.is_none();
    let task = if is_exec { task_of_service(forwarder, &target.name)? } else { None };
    let wanted = task.as_ref().unwrap_or(&target.name);
    let (node, container) = locate(forwarder, version, target.node.as_deref(), wanted).await?;
    let uri = with_path(uri, &target.path_with(&container));
    let uri = uri.ok_or_else(|| ApiError::bad_request(format!("invalid container name {container:?}")))?;
    Ok(match node {
        Some(node) => Destination::Node(node, uri),
        None => Destination::Here(Some(uri)),
    })
}

/// The name of a running task of a service; `None` if the name is not that of a service, or is that of a
/// container of this node.
fn task_of_service(forwarder: &Forwarder, name: &str) -> Result<Option<String>, ApiError> {
    // The name must be exact: `db` is also the beginning of some ids.
    if forwarder.engine.containers().inspect(name).is_ok_and(|container| container.record.name == name) {
        return Ok(None);
    }
    forwarder.others.task_for_exec(name).transpose()
}

/// Whether a text is the id of something else than a container. A search on all nodes would wait for a silent one.
async fn is_other_object(forwarder: &Forwarder, text: &str) -> bool {
    is_task_id(forwarder, text) || (is_id(text) && forwarder.engine.has_other_object(text).await)
}

/// Whether a text is the id of a task or its beginning, and neither the task's name, which has dots, nor its
/// container's id.
fn is_task_id(forwarder: &Forwarder, text: &str) -> bool {
    !text.contains('.')
        && forwarder.others.task_container(text).is_some_and(|task| !task.container_id.starts_with(text))
}

/// Finds the node of a container, and the id or name by which that node knows it. The node is `None` if it is this one,
/// or if no node has the container. `node_name`: the node that the client has named.
async fn locate(
    forwarder: &Forwarder,
    version: ApiVersion,
    node_name: Option<&str>,
    container: &str,
) -> Result<(Option<EngineNode>, String), ApiError> {
    let other = |node: EngineNode| (!node.is_self).then_some(node);
    let task = || forwarder.others.task_container(container);
    if let Some(name) = node_name {
        let node = forwarder.others.node(name)?;
        let task = task().filter(|task| task.node_id == node.id);
        return Ok((other(node), task.map_or_else(|| container.to_owned(), |task| task.container_id)));
    }
    if !matches!(forwarder.engine.containers().inspect(container), Err(skep_engine::Error::NotFound { .. })) {
        return Ok((None, container.to_owned()));
    }
    if let Some(task) = task() {
        return Ok((other(forwarder.others.node(task.node_id.as_str())?), task.container_id));
    }
    if !is_id(container) {
        return Ok((None, container.to_owned()));
    }
    // A container that a user created on another node.
    Ok((search::container(forwarder, version, container).await?, container.to_owned()))
}

/// Answers `network connect` and `disconnect` on the node of the container, which the request's body names.
async fn change_network(forwarder: &Forwarder, version: ApiVersion, request: Request) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let JsonBody::<Value>(mut body) = JsonBody::from_request(Request::from_parts(parts.clone(), body), &()).await?;
    let mut node = None;
    let mut fields = body.as_object_mut().into_iter().flatten();
    if let Some((_, Value::String(name))) = fields.find(|(field, _)| field.eq_ignore_ascii_case("Container")) {
        let (node_name, container) = split_container(name);
        (node, *name) = locate(forwarder, version, node_name, container).await?;
    }
    parts.headers.remove(header::CONTENT_LENGTH);
    let uri = parts.uri.clone();
    let request = Request::from_parts(parts, body.to_string().into());
    match node {
        Some(node) => forward(forwarder, &node, version, &uri, request).await,
        None => Ok(forwarder.here(request).await),
    }
}

/// Places a commit. It is not forwarded: the image would be on the other node, and the client's next `run` or `push`
/// would use an older image of this node with the same name.
async fn commit_place(forwarder: &Forwarder, version: ApiVersion, uri: &Uri) -> Result<Destination, ApiError> {
    let name = parameter(uri, "container").unwrap_or_default();
    let (node_name, container) = split_container(&name);
    match locate(forwarder, version, node_name, container).await? {
        (None, container) => Ok(Destination::Here(set_parameter(uri, "container", &container))),
        (Some(node), container) => Err(ApiError::bad_request(Hinted::new(
            format!("container {name} is on node {}, and only that node can make an image of it", node.name),
            format!("run on {}: skep commit {container} IMAGE", node.name),
        ))),
    }
}

async fn exec_place(forwarder: &Forwarder, version: ApiVersion, id: &str, uri: &Uri) -> Result<Destination, ApiError> {
    if !is_id(id) || forwarder.engine.containers().inspect_exec(id).await.is_ok() {
        return Ok(Destination::Here(None));
    }
    match forwarder.execs.get(id) {
        // Clients ask for the exit code next. They would report success for a process that still runs, or whose output
        // is lost.
        Some(exec) if exec.is_interrupted => {
            let node = forwarder.others.node(exec.node_id.as_str())?.name;
            Err(ApiError::unavailable(Hinted::new(
                format!(
                    "the connection to node {node} was lost during exec, so its input and output may be incomplete"
                ),
                "the process may still run; check that before you start it again",
            )))
        }
        Some(exec) => Ok(Destination::Node(forwarder.others.node(exec.node_id.as_str())?, uri.clone())),
        None => {
            let Some(node) = search::exec(forwarder, version, id).await? else { return Ok(Destination::Here(None)) };
            Ok(Destination::Node(node, uri.clone()))
        }
    }
}
