//! On a manager, requests about a container or volume of another node go to that node.
//!
//! The manager finds the node, and passes the request and the validated response on. The node accepts such requests
//! from managers only, and answers for its own containers.

mod answer;
mod connection;
mod entries;
mod events;
mod lists;
mod search;
mod target;

use std::collections::VecDeque;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, FromRequest, Request, State};
use axum::response::{IntoResponse, Response};
use http::{Method, StatusCode, Uri, header};
use parking_lot::Mutex;
use serde_json::Value;
use skep_common::Hinted;
use skep_engine::Engine;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::facilities::{EngineNode, OtherNodes};
use crate::protocol::body::JsonBody;
use crate::{ApiError, ApiVersion};
use connection::{SilentNodes, forward};
use target::{
    ContainerPath, exec_id, is_id, is_network_change, parameter, set_parameter, split_node, take_filter, volume_path,
    with_path,
};

/// Lists, removals of unused objects, and requests about the daemon's program: with the filter `node`, another node answers them, as
/// all requests about one volume. The lists of containers and volumes are in [`lists`].
const NODE_PATHS: [&str; 8] = [
    "/build/prune",
    "/containers/prune",
    "/images/json",
    "/images/prune",
    "/networks/prune",
    "/program",
    "/system/df",
    "/volumes/prune",
];
/// The value of the filter `scope` that selects the containers of all nodes. Lists accept `swarm` too, but for events Docker has given
/// that value another meaning.
const CLUSTER_SCOPE: &str = "cluster";
/// The most processes of other nodes' containers whose node is remembered.
const MAX_EXECS: usize = 1000;
/// The most names of tasks in a hint; more would not fit on a line or two.
const MAX_LISTED_TASKS: usize = 10;

/// The nodes of the newest processes that were created through this manager. Other processes are looked up on all nodes.
#[derive(Clone, Debug, Default)]
struct ExecNodes(Arc<Mutex<VecDeque<(String, String)>>>);

impl ExecNodes {
    /// Returns `false` if another node has a process with this id.
    fn insert(&self, exec_id: &str, node_id: &str) -> bool {
        let mut known = self.0.lock();
        if known.iter().any(|(id, owner)| id == exec_id && owner != node_id) {
            return false;
        }
        known.truncate(MAX_EXECS - 1);
        known.push_front((exec_id.to_owned(), node_id.to_owned()));
        true
    }

    fn get(&self, exec_id: &str) -> Option<String> {
        let known = self.0.lock();
        known.iter().find(|(id, _)| id == exec_id).map(|(_, node_id)| node_id.clone())
    }
}

/// Where a request is answered.
enum Destination {
    /// On this node, perhaps under another path.
    Here(Option<Uri>),
    Node(EngineNode, Uri),
}

/// The state of the router that passes requests on. Clones share it.
#[derive(Clone)]
struct Forwarder {
    /// The routes that answer on this node.
    local: Router,
    engine: Engine,
    others: Arc<dyn OtherNodes>,
    /// Lists of containers have those of all nodes unless the client asks for another scope.
    list_all_containers: bool,
    execs: ExecNodes,
    silent_nodes: SilentNodes,
    /// Cancelled when the daemon stops; closes the connections to other nodes.
    ending: CancellationToken,
}

impl Forwarder {
    /// Answers a request on this node.
    async fn here(&self, request: Request) -> Response {
        self.local.clone().oneshot(request).await.into_response()
    }
}

pub(crate) fn routes(
    local: Router,
    engine: Engine,
    others: Arc<dyn OtherNodes>,
    list_all_containers: bool,
    ending: CancellationToken,
) -> Router {
    let (execs, silent_nodes) = (ExecNodes::default(), SilentNodes::default());
    let forwarder = Forwarder { local, engine, others, list_all_containers, execs, silent_nodes, ending };
    Router::new().fallback(answer).with_state(forwarder)
}

/// Answers a request on this node, or passes it on to the node that it is about.
async fn answer(
    State(forwarder): State<Forwarder>,
    Extension(version): Extension<ApiVersion>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let forwarder = &forwarder;
    let nodes = forwarder.others.nodes();
    let uri = request.uri().clone();
    let is_list = request.method() == Method::GET && ["/containers/json", "/volumes"].contains(&uri.path());
    let scope = take_filter(&uri, "scope");
    let all_nodes = match &scope {
        Some((scopes, _)) => scopes.iter().any(|scope| scope == CLUSTER_SCOPE || is_list && scope == "swarm"),
        None => uri.path() == "/containers/json" && !nodes.is_empty() && forwarder.list_all_containers,
    };
    if is_list && let Some((_, without_scope)) = scope {
        *request.uri_mut() = without_scope;
    }
    if nodes.is_empty() {
        let asks_all_nodes = all_nodes && (is_list || uri.path() == "/events");
        if asks_all_nodes || uri.path() == "/system/df" && take_filter(&uri, "node").is_some() {
            return Err(ApiError::unavailable(
                "This node is not a swarm manager. Only managers answer for the containers and volumes of other nodes.",
            ));
        }
        if let Some(object) = named_with_node(request.method(), &uri) {
            // 404, because clients try the names of images as containers and volumes, too.
            let text = format!("No such {object}. Only managers answer for the objects of other nodes.");
            return Err(ApiError::not_found(text));
        }
        return Ok(forwarder.here(request).await);
    }
    let of_node = take_filter(request.uri(), "node").filter(|_| is_list);
    let listed = match of_node {
        Some((names, uri)) => {
            *request.uri_mut() = uri;
            names.iter().map(|name| forwarder.others.node(name)).collect::<Result<_, _>>()?
        }
        None if is_list && all_nodes => nodes,
        None => Vec::new(),
    };
    match (request.method(), uri.path()) {
        (&Method::GET, "/events") if all_nodes => return events::events(forwarder, version, &uri, request).await,
        (&Method::GET, "/usage") => return lists::usage(forwarder, version, request).await,
        (&Method::POST, path) if is_network_change(path) => return change_network(forwarder, version, request).await,
        (_, "/volumes") if !listed.is_empty() => return lists::volumes(forwarder, version, listed, request).await,
        _ if !listed.is_empty() => return lists::containers(forwarder, version, listed, request).await,
        _ => {}
    }
    let uri = request.uri().clone();
    match place(forwarder, version, request.method(), &uri).await? {
        Destination::Here(renamed) => {
            if let Some(renamed) = renamed {
                *request.uri_mut() = renamed;
            }
            Ok(forwarder.here(request).await)
        }
        Destination::Node(node, renamed) => {
            let named = volume_path(request.method(), uri.path()).filter(|_| request.method() == Method::GET);
            let response = forward(forwarder, &node, version, &renamed, request).await?;
            let Some((node_name, path)) = named else { return Ok(response) };
            let Some(name) = path.strip_prefix("/volumes/").filter(|name| !name.contains('/')) else {
                return Ok(response);
            };
            // SDKs use the name in the answer for their next request. Without the node, it would select a volume of this node.
            let mut volume = connection::document(&node, response).await?;
            debug_assert!(volume.is_object(), "`answer::check` has validated the volume");
            volume["Name"] = format!("{node_name}/{name}").into();
            Ok(axum::Json(volume).into_response())
        }
    }
}

/// Finds the node that answers a request.
async fn place(
    forwarder: &Forwarder,
    version: ApiVersion,
    method: &Method,
    uri: &Uri,
) -> Result<Destination, ApiError> {
    if (NODE_PATHS.contains(&uri.path()) || uri.path().starts_with("/volumes/"))
        && let Some((names, uri)) = take_filter(uri, "node")
    {
        let [name] = names.as_slice() else {
            return Err(ApiError::bad_request("invalid filter 'node': name one node"));
        };
        let node = forwarder.others.node(name)?;
        return Ok(if node.is_self { Destination::Here(Some(uri)) } else { Destination::Node(node, uri) });
    }
    if let Some((name, path)) = volume_path(method, uri.path()) {
        let node = forwarder.others.node(&name)?;
        let uri = with_path(uri, &path).ok_or_else(|| ApiError::bad_request("invalid volume name"))?;
        return Ok(if node.is_self { Destination::Here(Some(uri)) } else { Destination::Node(node, uri) });
    }
    if method == Method::POST && uri.path() == "/commit" {
        return commit_place(forwarder, version, uri).await;
    }
    if let Some(id) = exec_id(uri.path()) {
        return exec_place(forwarder, version, id, uri).await;
    }
    let Some(path) = ContainerPath::parse(method, uri.path()) else { return Ok(Destination::Here(None)) };
    if path.action == "/json" && path.node.is_none() && is_task_id(forwarder, &path.container) {
        // `docker inspect` tries a name as a container first, and goes on to tasks only after "not found".
        return Ok(Destination::Here(None));
    }
    // Only for `exec`: `rm web` or `kill web` must not reach a task by mistake.
    let is_exec = path.action == "/exec" && path.node.is_none();
    let task = if is_exec { only_task(forwarder, &path.container)? } else { None };
    let wanted = task.as_ref().unwrap_or(&path.container);
    let (node, container) = locate(forwarder, version, path.node.as_deref(), wanted).await?;
    let uri = with_path(uri, &path.with_container(&container));
    let uri = uri.ok_or_else(|| ApiError::bad_request(format!("invalid container name {container:?}")))?;
    Ok(match node {
        Some(node) => Destination::Node(node, uri),
        None => Destination::Here(Some(uri)),
    })
}

/// The name of the only running task of a service; `None` if the name is not that of a service, or is that of a container of this node.
fn only_task(forwarder: &Forwarder, name: &str) -> Result<Option<String>, ApiError> {
    // The name must be exact: `db` is also the beginning of some ids.
    if forwarder.engine.inspect(name).is_ok_and(|container| container.record.name == name) {
        return Ok(None);
    }
    let Some(tasks) = forwarder.others.running_tasks(name) else { return Ok(None) };
    let refusal = match tasks.as_slice() {
        [only] => return Ok(Some(only.clone())),
        [] => Hinted::new(format!("service {name} has no running task"), format!("see why: skep service ps {name}")),
        several => {
            let names = several[..several.len().min(MAX_LISTED_TASKS)].join(", ");
            let more = if several.len() > MAX_LISTED_TASKS { ", …" } else { "" };
            Hinted::new(
                format!("service {name} has {} running tasks", several.len()),
                format!("name one: {names}{more}"),
            )
        }
    };
    Err(ApiError::new(StatusCode::CONFLICT, refusal))
}

/// Whether a text is the id of a task or its beginning, and neither the task's name, which has dots, nor its container's id.
fn is_task_id(forwarder: &Forwarder, text: &str) -> bool {
    !text.contains('.')
        && forwarder.others.task_container(text).is_some_and(|task| !task.container_id.starts_with(text))
}

/// Finds the node of a container, and the id or name by which that node knows it. The node is `None` if it is this one, or if no
/// node has the container. `node_name`: the node that the client has named.
async fn locate(
    forwarder: &Forwarder,
    version: ApiVersion,
    node_name: Option<&str>,
    container: &str,
) -> Result<(Option<EngineNode>, String), ApiError> {
    let other = |node: EngineNode| (!node.is_self).then_some(node);
    let task = forwarder.others.task_container(container);
    if let Some(name) = node_name {
        let node = forwarder.others.node(name)?;
        let task = task.filter(|task| task.node_id == node.id);
        return Ok((other(node), task.map_or_else(|| container.to_owned(), |task| task.container_id)));
    }
    if !matches!(forwarder.engine.inspect(container), Err(skep_engine::Error::NotFound { .. })) {
        return Ok((None, container.to_owned()));
    }
    if let Some(task) = task {
        return Ok((other(forwarder.others.node(&task.node_id)?), task.container_id));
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
        let (node_name, container) = split_node(name);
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

/// Places a commit. It is not forwarded: the image would be on the other node, and the client's next `run` or `push` would use an
/// older image of this node with the same name.
async fn commit_place(forwarder: &Forwarder, version: ApiVersion, uri: &Uri) -> Result<Destination, ApiError> {
    let name = parameter(uri, "container").unwrap_or_default();
    let (node_name, container) = split_node(&name);
    match locate(forwarder, version, node_name, container).await? {
        (None, container) => Ok(Destination::Here(set_parameter(uri, "container", &container))),
        (Some(node), container) => Err(ApiError::bad_request(Hinted::new(
            format!("container {name} is on node {}, and only that node can make an image of it", node.name),
            format!("run on {}: skep commit {container} IMAGE", node.name),
        ))),
    }
}

async fn exec_place(forwarder: &Forwarder, version: ApiVersion, id: &str, uri: &Uri) -> Result<Destination, ApiError> {
    if forwarder.engine.inspect_exec(id).await.is_ok() {
        return Ok(Destination::Here(None));
    }
    let node = match forwarder.execs.get(id) {
        Some(node_id) => Some(forwarder.others.node(&node_id)?),
        None => search::exec(forwarder, version, id).await?,
    };
    Ok(node.map_or(Destination::Here(None), |node| Destination::Node(node, uri.clone())))
}

/// The kind and name of the object that a request is about, if the name contains that of its node: `container: n2/web`.
fn named_with_node(method: &Method, uri: &Uri) -> Option<String> {
    if let Some((node, path)) = volume_path(method, uri.path()) {
        return Some(format!("volume: {node}/{}", path.trim_start_matches("/volumes/")));
    }
    let ContainerPath { node, container, .. } = ContainerPath::parse(method, uri.path())?;
    node.map(|node| format!("container: {node}/{container}"))
}
