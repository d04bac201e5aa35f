//! Asks the nodes to measure their network paths, and explains the results with the state of the swarm.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::future::join_all;
use http::Uri;
use skep_common::Hinted;
use skep_model::paths::{MeasuredPath, NodePath, PathKind};
use skep_proto::v1::{Node, NodeState};

use super::answer::invalid;
use super::connection::{document, get};
use super::forwarder::Forwarder;
use super::lists::failure;
use crate::backends::{EngineNode, SwarmTopology};
use crate::protocol::query::parameter;
use crate::protocol::warning::with_warning;
use crate::{ApiError, MAX_VERSION};

/// The most nodes that measure for one request, all at the same time. They give 4,032 rows.
const MAX_NODES: usize = 64;
/// The longest round trip that is shown. Nodes wait less for an answer, but one may report any number.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(60);

/// Why a node has no measurements.
#[derive(Debug, thiserror::Error)]
enum MeasurementError {
    #[error("{} is down", .0.name)]
    NodeDown(EngineNode),
    #[error("not measured: {}", failure(.node, .error))]
    Request { node: EngineNode, error: Box<ApiError> },
}

/// The paths from the node in the query, or from all `nodes`.
pub(super) async fn of_nodes(forwarder: &Forwarder, nodes: Vec<EngineNode>, uri: &Uri) -> Result<Response, ApiError> {
    let nodes = match parameter(uri, "node").filter(|name| !name.is_empty()) {
        Some(name) => vec![forwarder.others.node(&name)?],
        None => nodes,
    };
    if nodes.len() > MAX_NODES {
        let refusal = format!("the paths were not measured: the swarm has more than {MAX_NODES} nodes");
        return Err(ApiError::bad_request(Hinted::new(refusal, "name one node: skep node paths NODE")));
    }
    let answers = join_all(nodes.iter().map(|node| ask(forwarder, node))).await;
    let topology = forwarder.others.topology().ok_or_else(ApiError::only_managers_forward)?;
    let mut paths = Vec::new();
    for (node, answer) in nodes.iter().zip(&answers) {
        let Some(from) = topology.nodes.iter().find(|from| node.id == from.id()) else { continue };
        let others = topology.nodes.iter().filter(|to| to.id != from.id);
        paths.extend(others.map(|to| Pair::of(&topology, from, to).path(answer.as_deref())));
    }
    let unmeasured = paths.iter().filter(|path| path.is_none()).count();
    let warning =
        format!("{unmeasured} paths were not measured: their nodes share no overlay network, or the time ran out");
    let mut paths: Vec<NodePath> = paths.into_iter().flatten().collect();
    paths.sort_by(|a, b| (&a.from, &a.to).cmp(&(&b.from, &b.to)));
    Ok(with_warning(Json(paths), (unmeasured > 0).then_some(&warning)))
}

/// The measurements of a node. The table of routes limits the time.
async fn ask(forwarder: &Forwarder, node: &EngineNode) -> Result<Vec<MeasuredPath>, MeasurementError> {
    if node.is_down {
        return Err(MeasurementError::NodeDown(node.clone()));
    }
    let uri = Uri::from_static("/paths");
    let answer = if node.is_self {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = uri;
        document(node, forwarder.here(request).await).await
    } else {
        get(forwarder, node, MAX_VERSION, &uri).await
    };
    let parse = |answer| serde_json::from_value(answer).map_err(|_| invalid(node, format_args!("it is not a list")));
    answer.and_then(parse).map_err(|error| MeasurementError::Request { node: node.clone(), error: Box::new(error) })
}

/// Two nodes, as the managers know them.
struct Pair<'a> {
    from: &'a Node,
    to: &'a Node,
    /// The name of the manager that relays.
    relay: Option<String>,
    /// The UDP port between nodes.
    port: u32,
}

impl<'a> Pair<'a> {
    fn of(topology: &SwarmTopology, from: &'a Node, to: &'a Node) -> Self {
        let name = |id: &String| {
            let relay = topology.nodes.iter().find(|node| node.id == *id);
            relay.map_or_else(|| id.clone(), |relay| relay.name().to_owned())
        };
        Self { from, to, relay: from.relays.get(&to.id).map(name), port: topology.port }
    }

    /// `answer`: the measurements of the first node, or why it has none. Returns `None` if it has left this path out.
    fn path(&self, answer: Result<&[MeasuredPath], &MeasurementError>) -> Option<NodePath> {
        let measured = match answer {
            Ok(all) => all.iter().find(|path| path.node_id == self.to.id),
            Err(error) => return Some(self.row(PathKind::Broken, error.to_string())),
        };
        if let Some(MeasuredPath { round_trip_ns: Some(round_trip_ns), mtu, .. }) = measured {
            let row = match self.relay {
                Some(_) => self.row(PathKind::Relayed, self.obstacle()),
                None if *mtu == 0 => self.row(PathKind::Direct, "only small packets arrived".to_owned()),
                None => self.row(PathKind::Direct, String::new()),
            };
            let longest = skep_proto::time::duration_ns(MAX_ROUND_TRIP).cast_unsigned();
            return Some(NodePath { round_trip_ns: longest.min(*round_trip_ns), mtu: *mtu, ..row });
        }
        if self.to.status().state() == NodeState::Down {
            return Some(self.row(PathKind::Broken, format!("{} is down", self.to.name())));
        }
        measured.map(|_| self.row(PathKind::Broken, self.why_broken()))
    }

    fn row(&self, path: PathKind, problem: String) -> NodePath {
        let (from, to) = (self.from.name().to_owned(), self.to.name().to_owned());
        NodePath { from, to, path, relay: self.relay.clone().unwrap_or_default(), problem, ..NodePath::default() }
    }

    /// What blocks the direct path.
    fn obstacle(&self) -> String {
        let port = self.port;
        match (self.from.is_behind_nat(), self.to.is_behind_nat()) {
            (true, true) => "both nodes are behind NAT".to_owned(),
            (false, true) => {
                let (name, address) = (self.to.name(), &self.from.description().data_path_address);
                format!("{name} does not reach {address} on {port}/udp: check the firewalls of both nodes")
            }
            (_, false) => {
                let address = &self.to.description().data_path_address;
                format!("no answer from {address} on {port}/udp: check the firewalls of both nodes")
            }
        }
    }

    fn why_broken(&self) -> String {
        match &self.relay {
            Some(relay) => format!("no answer through the relay {relay}; {}", self.obstacle()),
            None if self.from.is_behind_nat() && self.to.is_behind_nat() => {
                format!("{}, and no manager relays", self.obstacle())
            }
            None => self.obstacle(),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{NodeDescription, NodeStatus, Reachability};

    use super::PathKind::{Broken, Direct, Relayed};
    use super::*;

    fn node(number: u8, reachability: Reachability, state: NodeState) -> Node {
        let data_path_address = format!("203.0.113.{number}");
        Node {
            id: format!("n{number}"),
            description: Some(NodeDescription { data_path_address, ..NodeDescription::default() }),
            status: Some(NodeStatus { state: state.into(), ..NodeStatus::default() }),
            reachability: reachability.into(),
            ..Node::default()
        }
    }

    #[test]
    fn a_path_says_what_blocks_it() {
        let [n1, n2] = [1, 2].map(|number| node(number, Reachability::Direct, NodeState::Ready));
        let [n3, n4] = [3, 4].map(|number| node(number, Reachability::BehindNat, NodeState::Ready));
        let down = node(5, Reachability::Direct, NodeState::Down);
        for (from, to, relay, round_trip_ns, kind, problem) in [
            (&n1, &n3, None, Some(7), Direct, ""),
            (&n3, &n4, Some("n1"), Some(7), Relayed, "both nodes are behind NAT"),
            (&n3, &n4, None, None, Broken, "both nodes are behind NAT, and no manager relays"),
            (&n3, &n4, Some("n1"), None, Broken, "no answer through the relay n1; both nodes are behind NAT"),
            (&n3, &n2, None, None, Broken, "no answer from 203.0.113.2 on 4790/udp"),
            (&n2, &n3, None, None, Broken, "n3 does not reach 203.0.113.2 on 4790/udp"),
            (&n1, &down, None, None, Broken, "n5 is down"),
        ] {
            let pair = Pair { from, to, relay: relay.map(str::to_owned), port: 4790 };
            let measured = [MeasuredPath { node_id: to.id.clone(), round_trip_ns, mtu: 1390 }];
            let path = pair.path(Ok(&measured)).unwrap_or_default();
            assert_eq!((path.path, path.problem.split(':').next()), (kind, Some(problem)));
        }
    }

    #[test]
    fn a_node_reports_only_numbers_for_known_nodes() {
        let [from, to] = [1, 2].map(|number| node(number, Reachability::Direct, NodeState::Ready));
        let pair = Pair { from: &from, to: &to, relay: None, port: 4789 };
        let report = |id: &str| [MeasuredPath { node_id: id.into(), round_trip_ns: Some(u64::MAX), mtu: 0 }];
        assert_eq!(pair.path(Ok(&report("other"))), None);
        assert_eq!(pair.path(Ok(&report("n2"))).map(|path| path.round_trip_ns), Some(60_000_000_000));
        let down = EngineNode { name: "n1".into(), ..EngineNode::default() };
        assert_eq!(
            pair.path(Err(&MeasurementError::NodeDown(down))).map(|path| path.problem).as_deref(),
            Some("n1 is down")
        );
    }
}
