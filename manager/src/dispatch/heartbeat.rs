//! Forwards the heartbeats of this manager's nodes to the leader. They are sent separately from reports, because a
//! report may wait for a slow disk, and the node must not count as down during that time.
//!
//! Failed messages are not repeated, because the next heartbeat replaces them. This module also records since when no
//! leader could be reached; [`super::relay`] uses this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_common::debounce::Debounce;
use skep_common::timer;
use skep_domain::defaults;
use skep_plan::assignment;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{NodeBeat, RelayRequest};
use skep_state::State;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::leader_channel::LeaderChannel;
use crate::nodes::reports::ReportHandler;
use crate::raft::Raft;

/// Deadline for the leader's answer. Long, because the TLS handshake alone takes seconds on a busy machine. A change of
/// leader ends the wait earlier.
const DEADLINE: Duration = Duration::from_secs(5);

/// The pause after a message grows with the cluster, so that a heartbeat costs the leader no call of its own. Its limit
/// is well within the half period after which the leader probes a silent node.
const PAUSE_PER_NODE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// In a large cluster, the first heartbeat waits this long for those that were asked to arrive with it.
const GATHER_TIME: Duration = Duration::from_millis(10);
/// The heartbeats that arrive together are spread over this time for each node of the cluster, so that they overflow no
/// queue of a switch.
const SPREAD_PER_NODE: Duration = Duration::from_micros(20);

/// The heartbeats that were not sent to the leader yet. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Heartbeats(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Ids of nodes that have sent a heartbeat.
    pending: Mutex<BTreeSet<OwnedNodeId>>,
    has_pending: Notify,
    /// The generations that were reported to the leader; see [`Heartbeats::is_reported`].
    reported: Mutex<Reported>,
    /// Since when no leader could be reached; `None` while one can be reached.
    unreachable_since: Mutex<Option<Instant>>,
    /// See [`Heartbeats::slowdown`].
    slowdown: AtomicU32,
}

/// What the leader knows about the nodes of this manager.
#[derive(Debug, Default)]
struct Reported {
    /// See `RelayResponse`.
    leadership: u64,
    /// The applied generation by node.
    generations: BTreeMap<OwnedNodeId, u64>,
}

impl Heartbeats {
    /// Records a heartbeat of a node.
    pub(crate) fn record(&self, node_id: &NodeId) {
        self.0.pending.lock().insert(node_id.to_owned());
        self.0.has_pending.notify_one();
    }

    /// Records that the leader has received these generations. Generations without a heartbeat are skipped: a new
    /// leader ignores them if it has not heard of the node yet.
    pub(super) fn record_reported(&self, leadership: u64, beats: &[NodeBeat]) {
        let mut reported = self.0.reported.lock();
        if reported.leadership != leadership {
            *reported = Reported { leadership, ..Reported::default() };
        }
        let heard = beats.iter().filter(|beat| beat.heard);
        reported.generations.extend(heard.map(|beat| (beat.node_id().to_owned(), beat.applied_generation)));
    }

    /// Whether the leader knows that the node has applied `generation`. Then heartbeats are enough.
    pub(super) fn is_reported(&self, node_id: &NodeId, generation: u64) -> bool {
        let reported = self.0.reported.lock();
        reported.leadership != 0 && reported.generations.get(node_id) == Some(&generation)
    }

    /// Forgets a node whose session has ended.
    pub(super) fn forget(&self, node_id: &NodeId) {
        self.0.reported.lock().generations.remove(node_id);
    }

    /// How long no leader could be reached.
    pub(crate) fn leader_unreachable_for(&self) -> Option<Duration> {
        self.0.unreachable_since.lock().map(|since| since.elapsed())
    }

    /// The last known [`defaults::slowdown`].
    pub(super) fn slowdown(&self) -> u32 {
        self.0.slowdown.load(Ordering::Relaxed).max(1)
    }

    fn take(&self) -> Vec<NodeBeat> {
        let pending = std::mem::take(&mut *self.0.pending.lock());
        let beat =
            |id: OwnedNodeId| NodeBeat { node_id: id.to_string(), applied_generation: 0, heard: true, left: false };
        pending.into_iter().map(beat).collect()
    }

    /// Records the result of an attempt to reach the leader.
    fn record_attempt(&self, started: Instant, result: &Result<u64, Status>) {
        let mut unreachable_since = self.0.unreachable_since.lock();
        match result {
            Ok(leadership) => {
                *unreachable_since = None;
                self.record_reported(*leadership, &[]);
            }
            Err(status) => {
                unreachable_since.get_or_insert(started);
                tracing::debug!(error = status.message(), "heartbeats could not be sent to the leader");
            }
        }
    }
}

/// Sends heartbeats to the leader until `stop` is cancelled.
pub(crate) async fn run(
    heartbeats: Heartbeats,
    raft: Arc<Raft>,
    leader: LeaderChannel,
    reports: Arc<ReportHandler>,
    stop: CancellationToken,
) {
    let (mut debounce, mut pause_end) = (Debounce::default(), None::<Instant>);
    loop {
        tokio::select! {
            () = heartbeats.0.has_pending.notified() => {}
            () = stop.cancelled() => return,
        }
        if heartbeats.0.pending.lock().is_empty() {
            continue;
        }
        let now = Instant::now();
        let due = pause_end.map_or(debounce.next_run(now), |end| end.max(now + GATHER_TIME));
        tokio::time::sleep_until(due.into()).await;
        let (started, beats) = (Instant::now(), heartbeats.take());
        let result = tokio::select! {
            sent = tokio::time::timeout(DEADLINE, send(beats, &raft, &leader, &reports)) => {
                sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("the leader did not answer")))
            }
            () = stop.cancelled() => return,
        };
        if result.is_err() {
            leader.close();
        }
        heartbeats.record_attempt(started, &result);
        heartbeats.0.slowdown.store(defaults::slowdown(&reports.store.view().state), Ordering::Relaxed);
        debounce.finished(started, Instant::now());
        pause_end = pause(&reports).map(|pause| started + pause);
    }
}

/// The time until a node has to send its next heartbeat; zero in a small cluster, where the node chooses it. Most of
/// the cost of an idle manager is that of waking up, so all its nodes are asked for the same moments. `phase`: the
/// node's place among them, from 0 to 1.
pub(super) fn time_until_next(state: &State, phase: f32, now: Instant) -> Duration {
    if assignment::is_small(state) {
        return Duration::ZERO;
    }
    let spread = SPREAD_PER_NODE * u32::try_from(state.node_count()).unwrap_or(u32::MAX);
    timer::aligned(timer::epoch() + spread.mul_f32(phase), now, defaults::heartbeat(state)) - now
}

/// `None`: the cluster is small.
fn pause(reports: &ReportHandler) -> Option<Duration> {
    let state = reports.store.view().state;
    let pause = PAUSE_PER_NODE * u32::try_from(state.node_count()).unwrap_or(u32::MAX);
    (!assignment::is_small(&state)).then(|| pause.min(MAX_PAUSE).min(defaults::heartbeat(&state) / 5))
}

async fn send(
    beats: Vec<NodeBeat>,
    raft: &Raft,
    channel: &LeaderChannel,
    reports: &ReportHandler,
) -> Result<u64, Status> {
    let mut leadership = raft.leadership();
    let known = leadership.wait_for(|leadership| leadership.is_self || leadership.leader.is_some()).await;
    let current = known.map_err(|_| Status::unavailable("this manager is shutting down"))?.clone();
    let request = RelayRequest { beats, ..RelayRequest::default() };
    match current.leader {
        _ if current.is_self => reports.handle(Instant::now(), request).await,
        Some(leader) => {
            let channel = channel.to(&leader.address).map_err(|error| Status::unavailable(error.to_string()))?;
            let mut client = PeersClient::new(channel);
            tokio::select! {
                sent = client.relay(Request::new(request)) => sent.map(|answer| answer.into_inner().leadership),
                _ = leadership.wait_for(|now| now.leader.as_ref() != Some(&leader)) => {
                    Err(Status::unavailable("the leader changed before it answered"))
                }
            }
        }
        None => Err(Status::unavailable("no leader is known")),
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::{Action, Command, Node};

    use super::*;

    #[test]
    fn the_nodes_of_a_large_cluster_are_asked_for_the_same_moments_within_their_period() {
        let ms = Duration::from_millis;
        for (nodes, phase, answered_at, expected) in [
            (32, 0.0, 1003, 1003),
            (100, 0.0, 1003, 2000),
            (100, 0.0, 1499, 2000),
            (100, 0.0, 1500, 2500),
            (100, 0.5, 1003, 2001),
            (10_000, 0.5, 1103, 5100),
            (10_000, 0.5, 1099, 4600),
        ] {
            let mut state = State::default();
            let actions =
                (0..nodes).map(|number| Action::put(Node { id: format!("n{number}"), ..Node::default() })).collect();
            state.apply(1, &Command { actions, best_effort: true, ..Command::default() });
            let next = ms(answered_at) + time_until_next(&state, phase, timer::epoch() + ms(answered_at));
            assert!(next.abs_diff(ms(expected)) < Duration::from_micros(1), "{nodes} {phase} {answered_at}: {next:?}");
        }
    }

    #[test]
    fn nodes_are_reported_once_and_the_first_success_ends_an_outage() {
        let heartbeats = Heartbeats::default();
        for node in ["b", "a", "b"] {
            heartbeats.record(NodeId::new(node));
        }
        let taken: Vec<_> = heartbeats.take().into_iter().map(|beat| (beat.node_id, beat.heard)).collect();
        assert_eq!(taken, [("a".to_owned(), true), ("b".to_owned(), true)]);
        assert_eq!(heartbeats.take(), []);
        assert_eq!(heartbeats.leader_unreachable_for(), None);
        let failed = Err(Status::unavailable("there is no leader"));
        let start = Instant::now();
        heartbeats.record_attempt(start, &failed);
        heartbeats.record_attempt(start + Duration::from_secs(60), &failed);
        assert!(heartbeats.leader_unreachable_for().is_some_and(|duration| duration < Duration::from_secs(60)));
        heartbeats.record_attempt(start, &Ok(1));
        assert_eq!(heartbeats.leader_unreachable_for(), None);
    }

    #[test]
    fn a_generation_is_reported_again_to_a_leader_that_may_not_know_it() {
        let heartbeats = Heartbeats::default();
        let beat = |applied_generation| NodeBeat { node_id: "a".into(), applied_generation, heard: true, left: false };
        let is_reported = || [6, 7].map(|generation| heartbeats.is_reported(NodeId::new("a"), generation));
        heartbeats.record_reported(0, &[beat(7)]);
        assert_eq!(is_reported(), [false, false], "an older version");
        heartbeats.record_reported(1, &[NodeBeat { heard: false, ..beat(7) }]);
        assert_eq!(is_reported(), [false, false], "without a heartbeat");
        heartbeats.record_reported(1, &[beat(7)]);
        assert_eq!(is_reported(), [false, true]);
        heartbeats.record_attempt(Instant::now(), &Ok(1));
        assert_eq!(is_reported(), [false, true]);
        heartbeats.record_attempt(Instant::now(), &Ok(2));
        assert_eq!(is_reported(), [false, false], "another leader");
        heartbeats.record_reported(2, &[beat(7)]);
        heartbeats.forget(NodeId::new("a"));
        assert_eq!(is_reported(), [false, false]);
    }
}
