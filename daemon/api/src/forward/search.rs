//! Finds the node of a container or process that the managers do not know, by asking all nodes. A hostile node may say
//! that it has everything, to get the files and the input that were meant for another one.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use http::{StatusCode, Uri};
use serde_json::json;
use skep_common::Hinted;

use super::connection::get;
use super::forwarder::Forwarder;
use super::lists::failure;
use crate::backends::EngineNode;
use crate::protocol::query::set_parameter;
use crate::{ApiError, ApiVersion};

/// The characters of a container's id that nodes learn from a search. They can't guess the other 40 bits of a short id.
const REVEALED: usize = 2;
/// How long the other nodes have to contradict the first one that has the container.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The other node with a container whose id starts with `id`. Nodes list their containers, and do not learn which one
/// is wanted.
///
/// # Errors
/// Several nodes have it, or none that has answered.
pub(super) async fn container(
    forwarder: &Forwarder,
    version: ApiVersion,
    id: &str,
) -> Result<Option<EngineNode>, ApiError> {
    let filters = json!({ "id": [id.get(..REVEALED)] }).to_string();
    let Some(uri) = set_parameter(&Uri::from_static("/containers/json?all=1"), "filters", &filters) else {
        return Ok(None);
    };
    let ask = async |node: EngineNode| {
        let has_it = get(forwarder, &node, version, &uri).await.map(|list| {
            let mut ids = list.as_array().into_iter().flatten().filter_map(|container| container["Id"].as_str());
            ids.any(|listed| listed.starts_with(id))
        });
        (node, has_it)
    };
    let mut answers: FuturesUnordered<_> = others(forwarder).into_iter().map(ask).collect();
    let mut missing = Vec::new();
    let first = loop {
        match answers.next().await {
            Some((node, Ok(true))) => break node,
            Some((_, Ok(false))) => {}
            Some((node, Err(error))) => missing.push(failure(&node, &error)),
            None if missing.is_empty() => return Ok(None),
            // 404, because clients try the ids of images as containers, too.
            None => {
                return Err(ApiError::not_found(format!(
                    "No such container: {id}; not all nodes were searched: {}",
                    missing.join("; ")
                )));
            }
        }
    };
    let deadline = tokio::time::Instant::now() + CONTRADICTION_TIMEOUT;
    while let Ok(Some((node, has_it))) = tokio::time::timeout_at(deadline, answers.next()).await {
        if has_it == Ok(true) {
            let text =
                format!("container {id} is ambiguous: nodes {} and {} have one with this id", first.name, node.name);
            return Err(ApiError::bad_request(Hinted::new(text, format!("name its node: NODE/{id}"))));
        }
    }
    Ok(Some(first))
}

/// The other node with a process that was not created through this manager. Nodes can't list their processes and learn
/// the id, so all others must answer that they do not have it.
///
/// # Errors
/// Several nodes have it, or one did not answer.
pub(super) async fn exec(forwarder: &Forwarder, version: ApiVersion, id: &str) -> Result<Option<EngineNode>, ApiError> {
    let Ok(uri) = format!("/exec/{id}/json").parse::<Uri>() else { return Ok(None) };
    let ask = async |node: EngineNode| {
        let answer = get(forwarder, &node, version, &uri).await.map(drop);
        (node, answer)
    };
    let (mut found, mut doubts) = (None::<EngineNode>, Vec::new());
    for (node, answer) in join_all(others(forwarder).into_iter().map(ask)).await {
        match (answer, &found) {
            (Ok(()), None) => found = Some(node),
            (Ok(()), Some(first)) => {
                doubts.push(format!("both node {} and node {} report this id", first.name, node.name))
            }
            (Err(error), _) if error.status == StatusCode::NOT_FOUND => {}
            (Err(error), _) => doubts.push(failure(&node, &error)),
        }
    }
    if doubts.is_empty() {
        return Ok(found);
    }
    Err(ApiError::not_found(format!("No such exec instance: {id}; not all nodes were searched: {}", doubts.join("; "))))
}

fn others(forwarder: &Forwarder) -> Vec<EngineNode> {
    forwarder.others.nodes().into_iter().filter(|node| !node.is_self).collect()
}
