//! Lists the containers and volumes of several nodes.

use axum::Json;
use axum::extract::{FromRequestParts, Request};
use axum::response::Response;
use futures::future::join_all;
use serde_json::{Value, json};

use super::Forwarder;
use super::connection::{document, get};
use crate::facilities::EngineNode;
use crate::params::Params;
use crate::warning::with_warning;
use crate::{ApiError, ApiVersion};

/// Label in lists: the host name of the container's node.
pub(super) const NODE_LABEL: &str = "skep.node";

/// The containers of these nodes, the newest first.
pub(super) async fn containers(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let limit = Params::from_request_parts(&mut parts, &()).await?.text("limit").parse();
    let gathered = gather(forwarder, version, nodes, Request::from_parts(parts, body), |answer| answer);
    let (mut all, missing) = gathered.await?;
    for (node, container) in &mut all {
        let names = container["Names"].as_array_mut().into_iter().flatten();
        names.for_each(|name| *name = json!(format!("/{}", full_name(node, name).trim_start_matches('/'))));
        container["Labels"][NODE_LABEL] = json!(node.name);
    }
    let mut all: Vec<Value> = all.into_iter().map(|(_, container)| container).collect();
    all.sort_by_key(|container| std::cmp::Reverse(container["Created"].as_i64()));
    if let Ok(limit @ 1..) = limit {
        all.truncate(limit);
    }
    Ok(list(json!(all), &missing))
}

/// The volumes of these nodes.
pub(super) async fn volumes(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
) -> Result<Response, ApiError> {
    let volumes = |mut answer: Value| answer["Volumes"].take();
    let (all, missing) = gather(forwarder, version, nodes, request, volumes).await?;
    let named = all.into_iter().map(|(node, mut volume)| {
        volume["Name"] = json!(full_name(&node, &volume["Name"]));
        volume["Labels"][NODE_LABEL] = json!(node.name);
        volume
    });
    let all: Vec<Value> = named.collect();
    Ok(list(json!({ "Volumes": all, "Warnings": missing }), &missing))
}

/// The resource usage of the containers of all nodes.
pub(super) async fn usage(forwarder: &Forwarder, version: ApiVersion, request: Request) -> Result<Response, ApiError> {
    let nodes = forwarder.others.nodes();
    let (all, missing) = gather(forwarder, version, nodes, request, |answer| answer).await?;
    let with_node = all.into_iter().map(|(node, mut entry)| {
        entry["Node"] = json!(node.name);
        entry
    });
    Ok(list(with_node.collect(), &missing))
}

/// The name of a container or volume in lists of several nodes: `n2/web.1.…`. Those of this node keep their names.
fn full_name(node: &EngineNode, name: &Value) -> String {
    let name = name.as_str().unwrap_or_default();
    if node.is_self { name.to_owned() } else { format!("{}/{}", node.name, name.trim_start_matches('/')) }
}

/// Collects the elements of a list from these nodes. Also returns why nodes are missing. Fails if the only node can't answer.
async fn gather(
    forwarder: &Forwarder,
    version: ApiVersion,
    nodes: Vec<EngineNode>,
    request: Request,
    elements: impl Fn(Value) -> Value,
) -> Result<(Vec<(EngineNode, Value)>, Vec<String>), ApiError> {
    let (uri, is_only) = (request.uri().clone(), nodes.len() == 1);
    let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.is_self);
    let mut answers = Vec::new();
    // An invalid request fails here, with an error.
    if let Some(node) = own.into_iter().next() {
        answers.push((node, Ok(document(forwarder.here(request).await).await?)));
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
        match answer.map(&elements) {
            Ok(Value::Array(found)) => all.extend(found.into_iter().map(|element| (node.clone(), element))),
            Ok(_) => missing.push(format!("node {} did not send a list", node.name)),
            Err(error) if is_only => return Err(error),
            Err(error) => missing.push(error.message),
        }
    }
    Ok((all, missing))
}

/// A response with a list, and a warning that names what is missing.
fn list(all: Value, missing: &[String]) -> Response {
    let warning = format!("the list is not complete: {}", missing.join("; "));
    with_warning(Json(all), (!missing.is_empty()).then_some(&warning))
}
