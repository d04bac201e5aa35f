//! The manager's side of a session: sends a complete assignment to the node, and then the changes.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use prost::Message;
use skep_plan::assignment::NodeAssignments;
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{AssignmentChange, ManagerList, NodeBeat, Registered, RemovedNodes, SessionMessage};
use skep_state::State;
use tonic::Status;

use super::feed::Published;
use super::relay::Item;
use super::{Dispatcher, WorkerSession, generation_base};

/// A session is closed if the worker receives no message for this long.
const SEND_DEADLINE: Duration = Duration::from_secs(10);
/// Size limit of one message. An assignment with many secrets and configs may need several messages.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Limits the size of tonic's buffer for a session.
const PIECE_BYTES: usize = 7 << 10;

/// Serves a session until the worker closes it, the node opens a new session, or the manager stops.
pub(super) async fn serve(dispatcher: &Dispatcher, node_id: &NodeId, session: &WorkerSession) {
    let ended = tokio::select! {
        ended = send_assignments(dispatcher, node_id, session) => ended,
        () = session.cancel.cancelled() => Err(Ended::Cancelled),
        () = session.to_worker.closed() => Err(Ended::ClosedByWorker),
    };
    match ended {
        Ok(()) | Err(Ended::ClosedByWorker) => tracing::debug!("the worker closed its session"),
        Err(Ended::Cancelled) => {
            let _ =
                session.to_worker.try_send(Err(Status::unavailable("the manager closed its session with this node")));
        }
        Err(Ended::Removed) => {
            let _ = session
                .to_worker
                .try_send(Err(Status::permission_denied(format!("node {node_id} was removed from the cluster"))));
        }
        Err(Ended::TooSlow) => {
            tracing::warn!("disconnected a worker that accepted no messages for 10 s");
        }
    }
}

/// Why a session has ended.
#[derive(Debug)]
enum Ended {
    /// The manager stops, or the node has opened a new session.
    Cancelled,
    ClosedByWorker,
    /// The node was removed from the cluster.
    Removed,
    TooSlow,
}

async fn send_assignments(dispatcher: &Dispatcher, node_id: &NodeId, session: &WorkerSession) -> Result<(), Ended> {
    let mut sent = SentState { assignments: NodeAssignments::new(node_id), managers: None };
    loop {
        let (published, mut steps) = dispatcher.feed.subscribe(node_id, &session.generations);
        let mut messages = sent.advance(dispatcher, node_id, session, published, true)?;
        loop {
            for message in messages {
                send(session, message).await?;
            }
            let Some(published) = steps.recv().await else { break };
            messages = sent.advance(dispatcher, node_id, session, published, false)?;
        }
        tracing::info!("the session was too slow; the node gets a complete assignment");
    }
}

/// What a worker has received.
struct SentState {
    assignments: NodeAssignments,
    /// `None`: it has not received the registration.
    managers: Option<Arc<[String]>>,
}

impl SentState {
    /// The messages that bring the worker to a published state. `is_complete`: it may have missed earlier ones.
    fn advance(
        &mut self,
        dispatcher: &Dispatcher,
        node_id: &NodeId,
        session: &WorkerSession,
        published: Arc<Published>,
        is_complete: bool,
    ) -> Result<Vec<Kind>, Ended> {
        let (view, mut messages) = (&published.view, Vec::new());
        view.state.node(node_id).ok_or(Ended::Removed)?;
        let earlier = self.managers.replace(Arc::clone(&published.managers));
        if earlier.is_none() {
            let (heartbeat_ns, spread_ns) = (heartbeat_ns(&view.state), spread_ns(&view.state));
            messages.push(Kind::Registered(Registered { session_id: session.id.clone(), heartbeat_ns, spread_ns }));
        }
        if earlier.unwrap_or_default() != published.managers {
            messages.push(Kind::Managers(ManagerList { addresses: published.managers.to_vec() }));
        }
        let removed = if is_complete { view.state.removed_since(&State::default()) } else { published.removed.clone() };
        if !removed.is_empty() {
            messages.push(Kind::RemovedNodes(RemovedNodes { nodes: removed }));
        }
        let encoded = |id: &NetworkId, scope| dispatcher.feed.network(view, id, scope);
        let change = match is_complete {
            true => Some(self.assignments.complete(&view.state, encoded)),
            false => self.assignments.update(&view.state, &published.delta, encoded),
        };
        match change {
            Some(change) => {
                let change = AssignmentChange { generation: generation_base(&view.state) + view.index, ..change };
                session.generations.lock().record_sent(view.index);
                messages.extend(split_by_size(change, MAX_MESSAGE_BYTES).into_iter().map(Kind::Assignment));
            }
            None => acknowledge_unchanged(dispatcher, node_id, session, view.index),
        }
        Ok(messages)
    }
}

pub(super) fn heartbeat_ns(state: &State) -> i64 {
    skep_proto::time::duration_ns(skep_domain::defaults::heartbeat(state))
}

pub(super) fn spread_ns(state: &State) -> i64 {
    skep_proto::time::duration_ns(skep_domain::defaults::session_spread(state))
}

/// Acknowledges a generation for a node whose assignment it does not change.
fn acknowledge_unchanged(dispatcher: &Dispatcher, node_id: &NodeId, session: &WorkerSession, index: u64) {
    let (before, now) = {
        let mut generations = session.generations.lock();
        (generations.acknowledged(), generations.record_unchanged(index))
    };
    if before != now {
        let beat = NodeBeat { node_id: node_id.to_string(), applied_generation: now, heard: false, left: false };
        // If the queue is full, the worker's next report contains the generation.
        dispatcher.relay.try_send(Item::Beat(beat));
    }
}

/// Passes the messages of a session's queue to tonic in small pieces. Its buffer grows to the size of all messages that
/// are ready, and never shrinks: thousands of sessions would each keep the memory of their complete assignment.
pub(super) fn in_pieces(
    queue: impl Stream<Item = Result<SessionMessage, Status>>,
) -> impl Stream<Item = Result<SessionMessage, Status>> {
    let split = |message| match message {
        Ok(SessionMessage { kind: Some(Kind::Assignment(change)) }) => {
            let pieces = split_by_size(change, PIECE_BYTES).into_iter();
            pieces.map(|piece| Ok(SessionMessage { kind: Some(Kind::Assignment(piece)) })).collect()
        }
        other => vec![other],
    };
    queue.flat_map(move |message| stream::iter(split(message)).enumerate()).then(|(index, piece)| async move {
        if index > 0 {
            tokio::task::yield_now().await;
        }
        piece
    })
}

/// Splits a change, or a part of one, into messages of about `max_bytes` encoded bytes. A larger item is sent alone.
/// All messages except the last of the change have the flag `more`.
fn split_by_size(change: AssignmentChange, max_bytes: usize) -> Vec<AssignmentChange> {
    let AssignmentChange { generation, complete, put, remove, networks, more } = change;
    // Only the first message has the flag `complete` and the removed items.
    let mut messages = vec![AssignmentChange { generation, complete, remove, ..AssignmentChange::default() }];
    let mut size = 0;
    // The index of the message for an item of `len` bytes.
    let mut message_for = |messages: &mut Vec<AssignmentChange>, len: usize| {
        if size > 0 && size + len > max_bytes {
            messages.push(AssignmentChange { generation, ..AssignmentChange::default() });
            size = 0;
        }
        size += len;
        messages.len() - 1
    };
    for item in put {
        let at = message_for(&mut messages, item.encoded_len());
        messages[at].put.push(item);
    }
    for network in networks {
        let at = message_for(&mut messages, network.len());
        messages[at].networks.push(network);
    }
    let last = messages.len() - 1;
    messages[..last].iter_mut().for_each(|message| message.more = true);
    messages[last].more = more;
    messages
}

async fn send(session: &WorkerSession, kind: Kind) -> Result<(), Ended> {
    let message = Ok(SessionMessage { kind: Some(kind) });
    match tokio::time::timeout(SEND_DEADLINE, session.to_worker.send(message)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Ended::ClosedByWorker),
        Err(_) => Err(Ended::TooSlow),
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{Assignment, AssignmentKey, Config, ConfigSpec, assignment};

    use super::*;

    #[tokio::test]
    async fn one_piece_is_ready_at_a_time() {
        let change = AssignmentChange { networks: vec![vec![0; PIECE_BYTES].into(); 3], ..AssignmentChange::default() };
        let pieces = in_pieces(stream::iter([Ok(SessionMessage { kind: Some(Kind::Assignment(change)) })]));
        assert_eq!(pieces.ready_chunks(3).map(|ready| ready.len()).collect::<Vec<_>>().await, [1, 1, 1]);
    }

    #[test]
    fn large_changes_are_split_and_nothing_is_lost() {
        let config = |id: usize| Assignment {
            kind: Some(assignment::Kind::Config(Config {
                id: id.to_string(),
                spec: Some(ConfigSpec { data: vec![7; 1000].into(), ..ConfigSpec::default() }),
                ..Config::default()
            })),
        };
        let put: Vec<_> = (0..20).map(config).collect();
        let remove = vec![AssignmentKey { kind: 0, id: "removed".into() }];
        let networks: Vec<bytes::Bytes> = (0..20).map(|byte| vec![byte; 1000].into()).collect();
        let change = AssignmentChange {
            generation: 9,
            complete: true,
            put: put.clone(),
            remove,
            networks: networks.clone(),
            more: false,
        };
        assert_eq!(split_by_size(change.clone(), 1 << 20), std::slice::from_ref(&change));
        for max_bytes in [1, 3000] {
            let messages = split_by_size(change.clone(), max_bytes);
            assert_eq!(messages.len(), if max_bytes == 1 { 40 } else { 17 });
            let (last, rest) = messages.split_last().unwrap_or((&change, &[]));
            assert!(!last.more && rest.iter().all(|message| message.more));
            assert!(messages.iter().all(|message| message.generation == 9));
            let flags: Vec<_> = messages.iter().map(|message| (message.complete, message.remove.len())).collect();
            assert_eq!(flags[0], (true, 1));
            assert!(flags[1..].iter().all(|flags| *flags == (false, 0)));
            assert_eq!(messages.iter().flat_map(|message| message.networks.clone()).collect::<Vec<_>>(), networks);
            assert_eq!(messages.into_iter().flat_map(|message| message.put).collect::<Vec<_>>(), put);
        }
        let part = AssignmentChange { more: true, ..change };
        assert!(split_by_size(part, 3000).iter().all(|message| message.more));
        let empty = AssignmentChange { generation: 1, complete: true, ..AssignmentChange::default() };
        assert_eq!(split_by_size(empty.clone(), 1), [empty]);
    }
}
