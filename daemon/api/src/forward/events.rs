//! One stream with the swarm's events and those of the containers of all nodes.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::{self, SelectAll, StreamExt};
use http::Uri;
use serde_json::json;
use skep_proto::id::OwnedNodeId;
use tokio::time::{Instant, Interval};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::connection::forward;
use super::entries;
use super::forwarder::Forwarder;
use super::lists::{NODE_LABEL, failure};
use crate::backends::{BoxStream, EngineNode};
use crate::protocol::clock;
use crate::protocol::query::{change_filters, has_parameter, parameter, set_parameter, take_filter};
use crate::protocol::stream::json_stream;
use crate::protocol::warning::with_warning;
use crate::{ApiError, ApiVersion, EventKind};

/// The longest event, in bytes.
const MAX_EVENT: usize = 1 << 20;
/// How long the response waits for the nodes, so that its warning can name those that are missing. The events of slower
/// nodes follow later.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node may take to end its stream after the time `until`.
const END_TIMEOUT: Duration = Duration::from_secs(10);
/// The most events that a node can have stored or queued at that time.
const MAX_LATE_EVENTS: usize = 2048;
/// The interval between two attempts to reach a node again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between two searches for nodes that have joined.
const NODES_INTERVAL: Duration = Duration::from_secs(1);

/// Answers a request with the filter `scope=cluster`. `uri` is that of the request.
pub(super) async fn events(
    forwarder: &Forwarder,
    version: ApiVersion,
    uri: &Uri,
    mut request: Request,
) -> Result<Response, ApiError> {
    if let Some(of_swarm) = change_filters(uri, |filters| drop(filters.insert("scope".to_owned(), json!(["swarm"])))) {
        *request.uri_mut() = of_swarm;
    }
    let swarm = forwarder.here(request).await;
    if !swarm.status().is_success() {
        return Ok(swarm);
    }
    let swarm = lines(swarm).map(|line| Bytes::from(line + "\n"));
    let with_containers =
        take_filter(uri, "type").is_none_or(|(types, _)| types.iter().any(|kind| kind == EventKind::Container.name()));
    let local = change_filters(uri, |filters| {
        filters.insert("scope".to_owned(), json!(["local"]));
        filters.insert("type".to_owned(), json!([EventKind::Container.name()]));
    });
    let (true, Some(uri)) = (with_containers, local) else {
        return Ok(json_stream(swarm));
    };
    let since_ns = clock::now_ns();
    let nodes = forwarder.others.nodes();
    let answers = join_all(nodes.iter().map(async |node| {
        let mut answer = open(forwarder.clone(), node.clone(), version, uri.clone());
        match tokio::time::timeout(START_TIMEOUT, &mut answer).await {
            Ok(Ok(lines)) => (node, Some(lines), None),
            Ok(Err(error)) => (node, None, Some(failure(node, &error))),
            Err(_) => {
                let later = answer.map(|lines| lines.unwrap_or_else(|_| Box::pin(stream::empty()))).flatten_stream();
                (
                    node,
                    Some(Box::pin(later) as BoxStream<String>),
                    Some(format!("node {} has not answered yet", node.name)),
                )
            }
        }
    }));
    let mut sources = SelectAll::new();
    sources.push(Box::pin(swarm) as BoxStream<Bytes>);
    let mut missing = Vec::new();
    for (node, lines, problem) in answers.await {
        if let Some(error) = problem {
            tracing::warn!(
                node.name,
                error,
                "failed to get a node's events; they are left out until the node is reachable"
            );
            missing.push(error);
        }
        let node = NodeEvents { node: node.clone(), lines, latest_ns: since_ns };
        sources.push(node.stream(forwarder.clone(), version, uri.clone()));
    }
    let known = nodes.into_iter().map(|node| node.id).collect();
    let look_for_nodes = tokio::time::interval(NODES_INTERVAL);
    let all = AllEvents { forwarder: forwarder.clone(), version, uri, since_ns, known, look_for_nodes, sources };
    let all = stream::unfold(all, |mut all| async move { Some((all.next().await?, all)) });
    let warning = format!("events are missing: {}", missing.join("; "));
    Ok(with_warning(json_stream(all), (!missing.is_empty()).then_some(&warning)))
}

/// Requests the events of a node's containers.
fn open(
    forwarder: Forwarder,
    node: EngineNode,
    version: ApiVersion,
    uri: Uri,
) -> BoxFuture<'static, Result<BoxStream<String>, ApiError>> {
    Box::pin(async move {
        let mut request = Request::new(Body::empty());
        if !node.is_self {
            return forward(&forwarder, &node, version, &uri, request).await.map(lines);
        }
        *request.uri_mut() = uri;
        request.extensions_mut().insert(version);
        Ok(lines(forwarder.here(request).await))
    })
}

/// Ends the events of a node soon after the time `until` of the request, whether the node is silent or never stops.
fn until_end(events: BoxStream<Bytes>, uri: &Uri) -> BoxStream<Bytes> {
    let until_ns = parameter(uri, "until").and_then(|until| clock::parse("until", &until).ok());
    let Some(until_ns) = until_ns.filter(|until_ns| *until_ns != 0) else { return events };
    let end = Instant::now() + skep_proto::time::duration(until_ns.saturating_sub(clock::now_ns()));
    Box::pin(stream::unfold((events, 0), move |(mut events, late)| async move {
        // Events that have arrived are returned after the deadline too, because the client may be slow.
        let event = tokio::time::timeout_at(end + END_TIMEOUT, events.next()).await.ok()??;
        let late = late + usize::from(Instant::now() > end);
        (late <= MAX_LATE_EVENTS).then_some((event, (events, late)))
    }))
}

/// The events of a response, one JSON text each.
fn lines(response: Response) -> BoxStream<String> {
    let bytes = response.into_body().into_data_stream().map(|chunk| chunk.map_err(io::Error::other));
    let lines = FramedRead::new(StreamReader::new(bytes), LinesCodec::new_with_max_length(MAX_EVENT));
    Box::pin(lines.take_while(|line| std::future::ready(line.is_ok())).filter_map(async |line| line.ok()))
}

/// The swarm's events, and those of the containers of all nodes.
struct AllEvents {
    forwarder: Forwarder,
    version: ApiVersion,
    /// The request for the events of a node's containers.
    uri: Uri,
    /// When the client's request arrived, in Unix nanoseconds.
    since_ns: i64,
    /// Ids of the nodes whose events are in `sources`.
    known: HashSet<OwnedNodeId>,
    look_for_nodes: Interval,
    sources: SelectAll<BoxStream<Bytes>>,
}

impl AllEvents {
    /// The next event. `None`: there are no more, because the client gave an end, or this node is no longer a manager.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            tokio::select! {
                event = self.sources.next() => return event,
                _ = self.look_for_nodes.tick() => {
                    let nodes = self.forwarder.others.nodes();
                    if nodes.is_empty() && !self.known.is_empty() {
                        return None;
                    }
                    self.add_nodes(nodes);
                }
            }
        }
    }

    /// Adds the events of nodes that have joined, from that time on. The client may have got the earlier events of a
    /// machine already, while that had another node id.
    fn add_nodes(&mut self, nodes: Vec<EngineNode>) {
        self.known.retain(|id| nodes.iter().any(|node| node.id == *id));
        for node in nodes {
            if self.known.insert(node.id.clone()) {
                let latest_ns = self.since_ns.max(node.joined_ns);
                let node = NodeEvents { node, lines: None, latest_ns };
                self.sources.push(node.stream(self.forwarder.clone(), self.version, self.uri.clone()));
            }
        }
    }
}

/// The events of the containers of a node. They continue when its daemon has restarted.
struct NodeEvents {
    node: EngineNode,
    /// `None`: there is no connection to the node.
    lines: Option<BoxStream<String>>,
    /// The time of the last event, in Unix nanoseconds.
    latest_ns: i64,
}

impl NodeEvents {
    fn stream(self, forwarder: Forwarder, version: ApiVersion, uri: Uri) -> BoxStream<Bytes> {
        let events =
            Box::pin(stream::unfold((self, forwarder, uri.clone()), move |(mut events, forwarder, uri)| async move {
                let event = events.next(&forwarder, version, &uri).await?;
                Some((event, (events, forwarder, uri)))
            }));
        until_end(events, &uri)
    }

    /// The next event with the label of its node. `None`: there are no more, because the client gave an end or the node
    /// has left.
    async fn next(&mut self, forwarder: &Forwarder, version: ApiVersion, uri: &Uri) -> Option<Bytes> {
        loop {
            if let Some(lines) = &mut self.lines {
                // An invalid event closes the connection, so that a node can't keep the manager busy with them.
                let next = lines.next().await.and_then(|line| entries::event(forwarder, &self.node, &line));
                if let Some((mut event, at_ns)) = next {
                    self.latest_ns = at_ns.max(self.latest_ns);
                    event.attributes.insert(NODE_LABEL.to_owned(), self.node.name.clone());
                    return Some(Bytes::from(crate::events::out(&event).to_string() + "\n"));
                }
                self.lines = None;
                if self.node.is_self || has_parameter(uri, "until") {
                    return None;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            // The node may have another address now.
            self.node = forwarder.others.node(self.node.id.as_str()).ok()?;
            let since = set_parameter(uri, "since", &clock::rfc3339(self.latest_ns.saturating_add(1)))?;
            match forward(forwarder, &self.node, version, &since, Request::new(Body::empty())).await {
                Ok(answer) if answer.status().is_success() => self.lines = Some(lines(answer)),
                _ if has_parameter(uri, "until") => return None,
                _ => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }
}
