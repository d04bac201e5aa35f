//! Lists the containers and volumes of several nodes.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Request};
use axum::response::Response;
use futures::future::join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_model::usage::ContainerUsage;
use skep_model::volume::VolumeList;

use super::answer::invalid;
use super::connection::{document, get};
use super::entries::{self, MAX_ENTRIES, Owners};
use super::forwarder::Forwarder;
use crate::backends::EngineNode;
use crate::containers::ListQuery;
use crate::protocol::body::SortedJson;
use crate::protocol::params::Params;
use crate::protocol::warning::with_warning;
use crate::{ApiError, ApiVersion};

/// Label in lists: the host name of the container's node.
pub(super) const NODE_LABEL: &str = skep_common::labels::NODE.name;

/// The most characters of a node's error in the warning of a list.
const MAX_ERROR_CHARS: usize = 300;

/// The node of some elements of a list.
struct ListedNode {
    node: EngineNode,
    /// What names start with: the node's host name, or its id if that name is ambiguous.
    prefix: String,
}

/// The containers of these nodes, the newest first.
pub(super) async fn containers(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let limit = ListQuery::parse(&Params::from_request_parts(&mut parts, &()).await?, &[])?.limit;
    let owners = Owners::of(forwarder);
    let check = |node: &EngineNode, entry| entries::container(&owners, node, entry);
    let gathered = gather(forwarder, version, nodes, Request::from_parts(parts, body), "", &check);
    let (mut all, missing) = gathered.await?;
    for (listed, container) in &mut all {
        let names = container["Names"].as_array_mut().into_iter().flatten();
        for name in names {
            let full = full_name(listed, name.as_str().unwrap_or_default());
            *name = json!(format!("/{}", full.trim_start_matches('/')));
        }
        container["Labels"][NODE_LABEL] = json!(listed.node.name);
    }
    let mut all: Vec<Value> = all.into_iter().map(|(_, container)| container).collect();
    all.sort_by_key(|container| std::cmp::Reverse(container["Created"].as_i64()));
    if let Some(limit) = limit {
        all.truncate(limit);
    }
    Ok(list(all, &missing))
}

/// The volumes of these nodes.
pub(super) async fn volumes(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
) -> Result<Response, ApiError> {
    let check = |_: &EngineNode, entry| entries::volume(entry);
    let (all, missing) = gather(forwarder, version, nodes, request, "/Volumes", &check).await?;
    let named = all.into_iter().map(|(listed, mut volume)| {
        volume.name = full_name(&listed, &volume.name);
        volume.labels.get_or_insert_default().insert(NODE_LABEL.to_owned(), listed.node.name.clone());
        volume
    });
    Ok(list(VolumeList { volumes: named.collect(), warnings: Some(missing.clone()) }, &missing))
}

/// The resource usage of the containers of these nodes.
pub(super) async fn usage(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
) -> Result<Response, ApiError> {
    let owners = Owners::of(forwarder);
    let check = |node: &EngineNode, entry| entries::usage(&owners, node, entry);
    let (all, missing) = gather(forwarder, version, nodes, request, "", &check).await?;
    let with_node =
        all.into_iter().map(|(listed, usage)| ContainerUsage { node: Some(listed.prefix.clone()), ..usage });
    Ok(list(with_node.collect::<Vec<_>>(), &missing))
}

/// The name of a container or volume in lists of several nodes: `n2/web.1.…`. Those of this node keep their names.
fn full_name(listed: &ListedNode, name: &str) -> String {
    if listed.node.is_self { name.to_owned() } else { format!("{}/{}", listed.prefix, name.trim_start_matches('/')) }
}

/// Collects the elements of a list from these nodes. Also returns why nodes are missing. Fails if the only node can't
/// answer. `pointer`: where the list is in an answer. `check` validates an element of another node.
async fn gather<T: DeserializeOwned>(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
    pointer: &str,
    check: &(dyn Fn(&EngineNode, Value) -> Option<T> + Sync),
) -> Result<(Vec<(Arc<ListedNode>, T)>, Vec<String>), ApiError> {
    let (uri, is_only) = (request.uri().clone(), nodes.len() == 1);
    let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.is_self);
    let mut answers = Vec::new();
    // An invalid request fails here, with an error.
    if let Some(node) = own.into_iter().next() {
        let answer = document(&node, forwarder.here(request).await).await?;
        answers.push((node, Ok(answer)));
    }
    answers.extend(
        join_all(others.into_iter().map(async |node| {
            let answer = get(forwarder, &node, version, &uri).await;
            (node, answer)
        }))
        .await,
    );
    let (mut all, mut missing) = (Vec::new(), Vec::new());
    for (node, answer) in answers {
        let found = match answer.map(|mut answer| answer.pointer_mut(pointer).map(Value::take)) {
            Ok(Some(Value::Array(found))) if found.len() <= MAX_ENTRIES => Ok(found),
            Ok(_) => Err(invalid(&node, format_args!("it is not a list of at most {MAX_ENTRIES} elements"))),
            Err(error) => Err(error),
        };
        match found {
            Ok(found) => {
                let is_unique = forwarder.others.node(&node.name).is_ok_and(|named| named.id == node.id);
                let prefix = if is_unique { node.name.clone() } else { node.id.to_string() };
                let (listed, expected) = (Arc::new(ListedNode { node, prefix }), all.len() + found.len());
                let check = |entry| {
                    if listed.node.is_self { serde_json::from_value(entry).ok() } else { check(&listed.node, entry) }
                };
                all.extend(found.into_iter().filter_map(check).map(|entry| (Arc::clone(&listed), entry)));
                if all.len() < expected {
                    missing.push(format!("node {} sent {} invalid elements", listed.node.name, expected - all.len()));
                }
            }
            Err(error) if is_only => return Err(error),
            Err(error) => missing.push(failure(&node, &error)),
        }
    }
    Ok((all, missing))
}

/// Why a node is missing in a list or a stream. The text starts with the node's name, also if the node has written it.
pub(super) fn failure(node: &EngineNode, error: &ApiError) -> String {
    let (named, message) = (format!("node {} ", node.name), skep_common::text::line(&error.message, MAX_ERROR_CHARS));
    if message.starts_with(&named) { message } else { format!("{named}answered: {message}") }
}

/// A response with a list, and a warning that names what is missing.
fn list(all: impl Serialize, missing: &[String]) -> Response {
    let warning = format!("the list is not complete: {}", missing.join("; "));
    with_warning(SortedJson(all), (!missing.is_empty()).then_some(&warning))
}
