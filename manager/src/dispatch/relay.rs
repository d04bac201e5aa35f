//! Forwards the reports of this manager's nodes to the leader, in batches: task statuses, registrations, facts, and
//! acknowledged generations. Heartbeats are sent separately ([`super::heartbeat`]).
//!
//! The queue is limited: workers wait for the answer to their report while it is full. A batch is repeated until a
//! leader accepts it. Reports are lost only if this manager fails, and then its workers open new sessions and report
//! all statuses again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use skep_common::debounce::Debounce;
use skep_plan::assignment;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{NodeBeat, NodeChange, NodeFacts, RelayRequest, TaskStatusReport};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};

use super::heartbeat::Heartbeats;
use crate::leader_channel::LeaderChannel;
use crate::nodes::reports::ReportHandler;
use crate::raft::Raft;

/// Size limit of the queue, in items. More than the reports about all tasks of one plan for 10,000 nodes.
const QUEUE_SIZE: usize = 131_072;
/// Size limit of a batch, in items.
const BATCH_SIZE: usize = 1024;
/// A batch that is not full waits this long for each node of the cluster. Reports about neighbouring tasks then share
/// the copies of the state's tables, and all share one commit and one plan.
const GATHER_TIME_PER_NODE: Duration = Duration::from_micros(10);
/// Size limit for the facts in a batch, in bytes. Later heartbeats of their nodes forward the others.
const BATCH_FACTS_BYTES: usize = 4 * skep_proto::MAX_FACTS_BYTES;
/// Deadline for one batch. Long, because the leader's machine may be busy.
const DEADLINE: Duration = Duration::from_secs(20);
/// How long items may wait for space in the queue. Less than workers wait for the answer to their report, but long:
/// after a refusal, a worker opens a new session and reports all its tasks again, which adds to the overload.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(7);
/// Without a leader for this long, workers should connect to another manager. Longer than an election. It grows with
/// the period of heartbeats in a large cluster, where new sessions of all nodes take minutes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// An item to forward.
#[derive(Debug)]
pub(crate) enum Item {
    /// A heartbeat, and the generation that the node has applied.
    Beat(NodeBeat),
    /// The status of a task.
    Status(TaskStatusReport),
    /// A node has opened a session.
    Registration(Box<NodeChange>),
    /// The facts of a node.
    Facts(Arc<NodeFacts>),
}

/// The sending end of the queue.
#[derive(Debug, Clone)]
pub(crate) struct Relay {
    items: mpsc::Sender<Item>,
    pub(super) heartbeats: Heartbeats,
}

impl Relay {
    /// Returns an error if this manager can't reach the leader.
    pub(super) fn check_leader(&self) -> Result<(), Status> {
        let is_late = |duration| duration > LEADER_TIMEOUT * self.heartbeats.slowdown();
        if self.heartbeats.leader_unreachable_for().is_some_and(is_late) {
            return Err(Status::unavailable("this manager can't reach the leader; try another one"));
        }
        Ok(())
    }

    /// Adds an item to the queue; waits while the queue is full.
    pub(crate) async fn send(&self, item: Item) -> Result<(), Status> {
        self.send_all([item].into_iter()).await
    }

    /// Adds the items of one report. They wait together, so reports are forwarded in the order of their arrival.
    pub(super) async fn send_all(&self, items: impl ExactSizeIterator<Item = Item>) -> Result<(), Status> {
        self.check_leader()?;
        let added = async {
            let permits = self.items.reserve_many(items.len()).await?;
            permits.zip(items).for_each(|(permit, item)| permit.send(item));
            Ok::<_, mpsc::error::SendError<()>>(())
        };
        match tokio::time::timeout(QUEUE_TIMEOUT, added).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Status::unavailable("this manager is shutting down")),
            Err(_) => Err(Status::resource_exhausted(
                "this manager can't forward node reports to the leader fast enough; try another manager",
            )),
        }
    }

    /// Adds an item to the queue if it is not full.
    pub(crate) fn try_send(&self, item: Item) {
        let _ = self.items.try_send(item);
    }
}

/// Creates the queue. `heartbeats` tells whether a leader can be reached.
pub(crate) fn queue(heartbeats: Heartbeats) -> (Relay, Queue) {
    let (items, receiver) = mpsc::channel(QUEUE_SIZE);
    (Relay { items, heartbeats: heartbeats.clone() }, Queue { items: receiver, heartbeats })
}

/// The receiving end of the queue.
#[derive(Debug)]
pub(crate) struct Queue {
    items: mpsc::Receiver<Item>,
    heartbeats: Heartbeats,
}

/// Sends items to the leader until `stop` is cancelled.
pub(crate) async fn run(
    queue: Queue,
    raft: Arc<Raft>,
    leader: LeaderChannel,
    reports: Arc<ReportHandler>,
    stop: CancellationToken,
) {
    let Queue { mut items, heartbeats } = queue;
    let mut debounce = Debounce::default();
    loop {
        let mut batch = Vec::new();
        tokio::select! {
            n = items.recv_many(&mut batch, BATCH_SIZE) => if n == 0 { return },
            () = stop.cancelled() => return,
        }
        let now = Instant::now();
        tokio::time::sleep_until(debounce.next_run(now).into()).await;
        if let Some(time) = gather_time(&reports) {
            let _ = tokio::time::timeout_at((now + time).into(), fill(&mut batch, &mut items)).await;
        }
        let started = Instant::now();
        let room = BATCH_SIZE - batch.len();
        batch.extend(std::iter::from_fn(|| items.try_recv().ok()).take(room));
        let request = request_of(batch);
        tokio::select! {
            (leadership, beats) = deliver(request, &raft, &leader, &reports) => {
                heartbeats.record_reported(leadership, &beats);
            }
            () = stop.cancelled() => return,
        }
        debounce.finished(started, Instant::now());
    }
}

/// `None`: the cluster is small.
fn gather_time(reports: &ReportHandler) -> Option<Duration> {
    let state = reports.store.view().state;
    (!assignment::is_small(&state))
        .then(|| GATHER_TIME_PER_NODE * u32::try_from(state.node_count()).unwrap_or(u32::MAX))
}

/// Returns when the batch is full or the queue is closed.
async fn fill(batch: &mut Vec<Item>, items: &mut mpsc::Receiver<Item>) {
    while items.recv_many(batch, BATCH_SIZE - batch.len()).await > 0 {}
}

/// One request for all items of a batch. It has only one heartbeat and the newest facts of each node.
fn request_of(batch: Vec<Item>) -> RelayRequest {
    debug_assert!(batch.len() <= BATCH_SIZE, "the leader would get a batch of {} items", batch.len());
    let mut request = RelayRequest::default();
    let mut beats: BTreeMap<String, NodeBeat> = BTreeMap::new();
    let mut facts: BTreeMap<String, Arc<NodeFacts>> = BTreeMap::new();
    for item in batch {
        match item {
            Item::Beat(mut beat) => {
                let before = beats.get(&beat.node_id);
                beat.heard |= before.is_some_and(|before| before.heard);
                beat.left |= before.is_some_and(|before| before.left);
                beats.insert(beat.node_id.clone(), beat);
            }
            Item::Status(report) => request.reports.push(report),
            Item::Registration(change) => request.registrations.push(*change),
            Item::Facts(new) => drop(facts.insert(new.id.clone(), new)),
        }
    }
    request.beats.extend(beats.into_values());
    let mut room = BATCH_FACTS_BYTES;
    for facts in facts.into_values() {
        if let Some(left) = room.checked_sub(facts.encoded_len()) {
            room = left;
            request.facts.push(Arc::unwrap_or_clone(facts));
        }
    }
    request
}

/// Sends a request until a leader accepts it. Returns that leader's `RelayResponse::leadership`, and the heartbeats
/// that it got.
async fn deliver(
    mut request: RelayRequest,
    raft: &Raft,
    channel: &LeaderChannel,
    reports: &ReportHandler,
) -> (u64, Vec<NodeBeat>) {
    let mut leadership = raft.leadership();
    loop {
        let current = leadership.borrow_and_update().clone();
        let result = if current.is_self {
            reports.handle(Instant::now(), request.clone()).await
        } else if let Some(leader) = &current.leader {
            tokio::select! {
                sent = send_to(&leader.address, &request, channel) => sent,
                _ = leadership.changed() => Err(Status::unavailable("the leader changed before it answered")),
            }
        } else {
            Err(Status::unavailable("no leader"))
        };
        let status = match result {
            Ok(leadership) => return (leadership, request.beats),
            Err(status) => status,
        };
        if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange) {
            // Every leader would refuse the request, and it would block all later reports.
            tracing::warn!(error = status.message(), "dropped node reports that the leader rejected as invalid");
            return (0, Vec::new());
        }
        // In the next attempt, the heartbeats would be too old.
        request.beats.iter_mut().for_each(|beat| beat.heard = false);
        tracing::debug!(error = status.message(), "reports could not be sent to the leader; trying again");
        // Wait for a new leader, or a short time.
        let _ = tokio::time::timeout(Duration::from_millis(100), leadership.changed()).await;
    }
}

async fn send_to(address: &str, request: &RelayRequest, leader: &LeaderChannel) -> Result<u64, Status> {
    let channel = leader.to(address).map_err(|error| Status::unavailable(error.to_string()))?;
    let call = async { PeersClient::new(channel).relay(Request::new(request.clone())).await };
    let answer = tokio::time::timeout(DEADLINE, call).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the leader did not answer")));
    answer.map(|answer| answer.into_inner().leadership).inspect_err(|_| leader.close())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heartbeats_of_a_node_are_merged() {
        let beat = |node: &str, generation| {
            Item::Beat(NodeBeat { node_id: node.into(), applied_generation: generation, heard: true, left: false })
        };
        let request = request_of(vec![beat("a", 1), beat("b", 1), beat("a", 2)]);
        let beats: Vec<_> = request.beats.iter().map(|beat| (beat.node_id.as_str(), beat.applied_generation)).collect();
        assert_eq!(beats, [("a", 2), ("b", 1)]);
        let left = NodeBeat { node_id: "a".into(), applied_generation: 2, heard: false, left: true };
        let request = request_of(vec![beat("a", 1), Item::Beat(left.clone()), beat("a", 2)]);
        assert_eq!(request.beats, [NodeBeat { heard: true, ..left }], "`left` is kept");
    }
}
