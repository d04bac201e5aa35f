//! The state that a manager needs to pass requests on to other nodes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use skep_engine::Engine;
use skep_proto::id::{NodeId, OwnedNodeId};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::ApiError;
use crate::backends::OtherNodes;
use crate::protocol::route::Route;

/// The most processes of other nodes' containers whose node is remembered.
const MAX_EXECS: usize = 1000;
/// If a connection attempt took longer than this to fail, its error is cached for the same duration.
const SILENCE: Duration = Duration::from_millis(250);

/// The state of the router that passes requests on. Clones share it.
#[derive(Clone)]
pub(super) struct Forwarder {
    /// The routes that answer on this node.
    pub(super) local: Router,
    pub(super) table: Arc<[Route]>,
    pub(super) engine: Engine,
    pub(super) others: Arc<dyn OtherNodes>,
    /// Lists of containers have those of all nodes unless the client asks for another scope.
    pub(super) list_all_containers: bool,
    pub(super) execs: ExecNodes,
    /// A random id, by which other nodes recognise the manager that carries the streams of a process.
    pub(super) relay: String,
    pub(super) silent_nodes: SilentNodes,
    /// Cancelled when the daemon stops; closes the connections to other nodes.
    pub(super) ending: CancellationToken,
}

impl Forwarder {
    /// Answers a request on this node.
    pub(super) async fn here(&self, request: Request) -> Response {
        self.local.clone().oneshot(request).await.into_response()
    }
}

/// The nodes of the newest processes that were created through this manager. Other processes are looked up on all
/// nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct ExecNodes(Arc<Mutex<VecDeque<RemoteExec>>>);

#[derive(Clone, Debug)]
pub(super) struct RemoteExec {
    id: String,
    pub(super) node_id: OwnedNodeId,
    /// The connection that carried its streams has failed. For the client, that looks like the end of the output.
    pub(super) is_interrupted: bool,
}

impl ExecNodes {
    /// Returns `false` if another node has a process with this id.
    pub(super) fn insert(&self, exec_id: &str, node_id: &NodeId) -> bool {
        let mut known = self.0.lock();
        if known.iter().any(|exec| exec.id == exec_id && exec.node_id != node_id) {
            return false;
        }
        known.truncate(MAX_EXECS - 1);
        known.push_front(RemoteExec { id: exec_id.to_owned(), node_id: node_id.to_owned(), is_interrupted: false });
        true
    }

    pub(super) fn get(&self, exec_id: &str) -> Option<RemoteExec> {
        self.0.lock().iter().find(|exec| exec.id == exec_id).cloned()
    }

    /// Adds a new entry, because the list may have dropped the first one. [`Self::get`] finds the newest.
    pub(super) fn record_interruption(&self, exec_id: &str, node_id: &NodeId) {
        let mut known = self.0.lock();
        known.truncate(MAX_EXECS - 1);
        known.push_front(RemoteExec { id: exec_id.to_owned(), node_id: node_id.to_owned(), is_interrupted: true });
    }
}

/// The time and the error of recent failed connections. Commands such as `docker cp` ignore the error of
/// their first request, and would wait twice.
#[derive(Clone, Debug, Default)]
pub(super) struct SilentNodes(Arc<Mutex<HashMap<OwnedNodeId, (Instant, String)>>>);

impl SilentNodes {
    pub(super) fn check(&self, node_id: &NodeId, now: Instant) -> Result<(), ApiError> {
        let mut silent = self.0.lock();
        silent.retain(|_, (at, _)| now.duration_since(*at) < SILENCE);
        silent.get(node_id).map_or(Ok(()), |(_, error)| Err(ApiError::unavailable(error.clone())))
    }

    pub(super) fn record(&self, node_id: &NodeId, error: &str, began: Instant, now: Instant) {
        if now.duration_since(began) > SILENCE {
            self.0.lock().insert(node_id.to_owned(), (now, error.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_failure_is_remembered_and_only_for_a_moment() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        for (failed, asked, node, expected) in
            [(800, 810, "a", true), (800, 810, "b", false), (800, 1100, "a", false), (1, 2, "a", false)]
        {
            let nodes = SilentNodes::default();
            nodes.record(NodeId::new("a"), "no answer", began, at(failed));
            assert_eq!(nodes.check(NodeId::new(node), at(asked)).is_err(), expected, "{failed} {asked} {node}");
        }
    }
}
