//! Adds up the histories of the nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use futures::{StreamExt as _, stream};
use http::Uri;
use skep_metrics::Window;
use skep_model::history::{History, HistoryQuery, MAX_ROUTES, NodeHistory, RouteHistory, Series, ServiceHistory};

use super::answer::invalid;
use super::connection::{document, get};
use super::entries::{MAX_AMOUNT, is_name};
use super::forwarder::Forwarder;
use super::lists::failure;
use crate::backends::EngineNode;
use crate::system::metrics;
use crate::{ApiError, MAX_VERSION};

/// The most nodes that are asked at a time, because each answer is in memory until it is added.
const MAX_PARALLEL: usize = 32;
/// How long a node may take. The dashboard waits for the slowest one, and says which are missing.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The most services in the answer of a node.
const MAX_SERVICES: usize = 1000;
const MAX_ROUTE_BYTES: usize = 256;

/// Why the metrics of a node are missing.
#[derive(Debug, thiserror::Error)]
enum Gap {
    #[error("node {} is down", .0.name)]
    Down(EngineNode),
    #[error("node {} did not answer within {TIMEOUT:?}", .0.name)]
    Late(EngineNode),
    #[error("{}", failure(.0, .1))]
    Failed(EngineNode, Box<ApiError>),
}

/// The history of the node in the query, or of all `nodes`.
pub(super) async fn of_nodes(forwarder: &Forwarder, nodes: Vec<EngineNode>, uri: &Uri) -> Result<History, ApiError> {
    let (HistoryQuery { range, points, service, node, now }, window) = metrics::selection(uri)?;
    let nodes = if node.is_empty() { nodes } else { vec![forwarder.others.node(&node)?] };
    let service: String = form_urlencoded::byte_serialize(service.as_bytes()).collect();
    let uri = format!("/history?range={range}&points={points}&now={now}&service={service}");
    let uri: &Uri = &uri.parse().map_err(ApiError::bad_request)?;
    let mut answers = stream::iter(nodes).map(|node| ask(forwarder, node, uri, window)).buffer_unordered(MAX_PARALLEL);
    let mut all = History { start: window.start, step: window.step, ..History::default() };
    let mut services = BTreeMap::<String, ServiceHistory>::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((node, own)) => {
                all.nodes.push(node);
                for service in own {
                    add(services.entry(service.name.clone()).or_default(), service);
                }
            }
            Err(why) => all.missing.push(why.to_string()),
        }
    }
    all.nodes.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    all.missing.sort();
    services.values_mut().for_each(ServiceHistory::rank_routes);
    Ok(History { services: services.into_values().collect(), ..all })
}

async fn ask(
    forwarder: &Forwarder,
    node: EngineNode,
    uri: &Uri,
    window: Window,
) -> Result<(NodeHistory, Vec<ServiceHistory>), Gap> {
    if node.is_down {
        return Err(Gap::Down(node));
    }
    let read = async {
        let answer = if node.is_self {
            let mut request = Request::new(Body::empty());
            *request.uri_mut() = uri.clone();
            document(&node, forwarder.here(request).await).await?
        } else {
            get(forwarder, &node, MAX_VERSION, uri).await?
        };
        let history = serde_json::from_value(answer).ok().and_then(|history| checked(&node, window, history));
        history.ok_or_else(|| invalid(&node, format_args!("it is not the history that was asked for")))
    };
    match tokio::time::timeout(TIMEOUT, read).await {
        Ok(result) => result.map_err(|error| Gap::Failed(node, Box::new(error))),
        Err(_) => Err(Gap::Late(node)),
    }
}

/// A node may report any metrics for itself, but only in the right shape, and no sum of them overflows.
fn checked(node: &EngineNode, window: Window, history: History) -> Option<(NodeHistory, Vec<ServiceHistory>)> {
    let History { start, step, nodes, mut services, .. } = history;
    let [mut own]: [NodeHistory; 1] = nodes.try_into().ok()?;
    let is_valid = (start, step) == (window.start, window.step)
        && services.len() <= MAX_SERVICES
        && services.iter().all(|service| is_name(&service.name))
        && services.iter().map(|service| service.routes.len()).sum::<usize>() <= MAX_ROUTES
        && services.iter().flat_map(|service| &service.routes).all(|route| is_route(&route.name));
    let NodeHistory { id, name, cpu, cpus, memory, memory_total, disk, disk_total, received, sent } = &mut own;
    (*id, *name) = (node.id.to_string(), node.name.clone());
    let limit = |value: &mut f32| *value = value.clamp(0.0, MAX_AMOUNT as f32);
    [cpus, memory_total, disk_total].into_iter().for_each(limit);
    for series in [cpu, memory, disk, received, sent].into_iter().chain(services.iter_mut().flat_map(all_series)) {
        if series.0.len() != window.points as usize {
            return None;
        }
        series.0.iter_mut().flatten().for_each(limit);
    }
    is_valid.then_some((own, services))
}

fn is_route(name: &str) -> bool {
    name.len() <= MAX_ROUTE_BYTES && name.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// The series of the service itself, and then those of its routes.
fn all_series(service: &mut ServiceHistory) -> impl Iterator<Item = &mut Series> {
    let ServiceHistory { name: _, tasks, cpu, memory, received, sent, requests, errors, waiting, routes } = service;
    let own = [tasks, cpu, memory, received, sent, requests, errors, waiting];
    own.into_iter().chain(routes.iter_mut().flat_map(route_series))
}

fn route_series(route: &mut RouteHistory) -> [&mut Series; 4] {
    let RouteHistory { name: _, requests, client_errors, errors, waiting } = route;
    [requests, client_errors, errors, waiting]
}

fn add(sum: &mut ServiceHistory, mut other: ServiceHistory) {
    for route in std::mem::take(&mut other.routes) {
        add_route(&mut sum.routes, route);
    }
    for (sum, series) in all_series(sum).zip(all_series(&mut other)) {
        sum.add(series);
    }
    sum.name = other.name;
}

fn add_route(sums: &mut Vec<RouteHistory>, mut route: RouteHistory) {
    let Some(known) = sums.iter_mut().find(|known| known.name == route.name) else { return sums.push(route) };
    for (sum, series) in route_series(known).into_iter().zip(route_series(&mut route)) {
        sum.add(series);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_speaks_only_for_itself_and_in_the_requested_periods() -> anyhow::Result<()> {
        let window = Window::of(&HistoryQuery { range: 10, points: 1, now: 101, ..HistoryQuery::default() })?;
        let node = EngineNode { name: "n2".into(), ..EngineNode::default() };
        let of_node =
            json!({"Name": "n1", "CPU": [1e300], "Memory": [-1], "Disk": [0], "Received": [0], "Sent": [null]});
        let mut web = ServiceHistory { name: "web".into(), ..ServiceHistory::default() };
        web.routes.push(RouteHistory { name: "GET /".into(), ..RouteHistory::default() });
        all_series(&mut web).for_each(|series| series.0.push(None));
        let good = json!({"Start": 90, "Step": 10, "Nodes": [of_node], "Services": [web]});
        let (own, _) = checked(&node, window, serde_json::from_value(good.clone())?).unwrap_or_default();
        assert_eq!((own.name.as_str(), own.cpu.0[0], own.memory.0[0]), ("n2", Some(MAX_AMOUNT as f32), Some(0.0)));
        for (pointer, value) in [
            ("/Start", json!(80)),
            ("/Nodes", json!([of_node, of_node])),
            ("/Nodes/0/Disk", json!([0, 0])),
            ("/Services/0/CPU", json!([])),
            ("/Services/0/Name", json!("a\nb")),
            ("/Services/0/Routes/0/Name", json!("GET /\u{1b}")),
            ("/Services/0/Routes/0/Errors", json!([])),
            ("/Services/0/Routes", json!(vec![&web.routes[0]; MAX_ROUTES + 1])),
            ("/Services", json!(vec![&web; MAX_SERVICES + 1])),
        ] {
            let mut bad = good.clone();
            bad.pointer_mut(pointer).into_iter().for_each(|old| old.clone_from(&value));
            assert_eq!(checked(&node, window, serde_json::from_value(bad)?), None, "{pointer}");
        }
        Ok(())
    }
}
