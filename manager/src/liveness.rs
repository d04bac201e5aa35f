//! When each node last sent a heartbeat, and which generation its network configuration matches. The leader keeps this
//! in memory only: a new leader restarts the timeouts of all nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use imbl::OrdMap;
use parking_lot::Mutex;
use skep_domain::round::inputs::{Heartbeat, Inputs, LeaderTime};
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{DownCause, Node, NodeBeat, NodeState, PortAnswer};
use skep_state::Pair;
use tokio::sync::watch;

/// See [`Liveness::is_overloaded`].
const OVERLOAD_NODES: usize = 100;

/// The heartbeats that this leader has received.
#[derive(Debug, Default)]
struct Received {
    heartbeats: OrdMap<OwnedNodeId, Heartbeat>,
    /// Since when heartbeats are expected.
    since: LeaderTime,
}

/// The heartbeats and probe results of all nodes.
#[derive(Debug)]
pub struct Liveness {
    /// The start of [`LeaderTime`].
    epoch: Instant,
    known: Mutex<Received>,
    /// How nodes without heartbeats answer a TCP connection; see `silent_nodes`.
    answers: Mutex<OrdMap<OwnedNodeId, PortAnswer>>,
    /// See [`Inputs::locked_out`].
    locked_out: Mutex<OrdMap<OwnedNodeId, (DownCause, String)>>,
    /// See [`Inputs::disconnected`]. Followers keep this, too.
    disconnected: Mutex<OrdMap<OwnedNodeId, LeaderTime>>,
    changed: watch::Sender<u64>,
    /// See [`Self::leadership`].
    leadership: AtomicU64,
}

impl Default for Liveness {
    fn default() -> Self {
        Self {
            epoch: Instant::now(),
            known: Mutex::default(),
            answers: Mutex::default(),
            locked_out: Mutex::default(),
            disconnected: Mutex::default(),
            changed: watch::Sender::new(0),
            leadership: AtomicU64::default(),
        }
    }
}

impl Liveness {
    fn clock(&self, at: Instant) -> LeaderTime {
        LeaderTime(at.saturating_duration_since(self.epoch))
    }

    /// Forgets everything: called when leadership begins.
    pub fn reset(&self, now: Instant) {
        *self.known.lock() = Received { heartbeats: OrdMap::new(), since: self.clock(now) };
        self.answers.lock().clear();
        self.locked_out.lock().clear();
        self.leadership.store(rand::random::<u64>().max(1), Ordering::Release);
    }

    /// A number that changes whenever this manager has forgotten everything; never 0 afterwards.
    pub fn leadership(&self) -> u64 {
        self.leadership.load(Ordering::Acquire)
    }

    /// Stores how a silent node answers a TCP connection. `None`: the node sends heartbeats again.
    pub fn set_answer(&self, id: &NodeId, answer: Option<PortAnswer>) {
        let before = match answer {
            Some(answer) => self.answers.lock().insert(id.to_owned(), answer),
            None => self.answers.lock().remove(id),
        };
        if answer != Some(PortAnswer::Accepted) {
            self.set_locked_out(id, None);
        }
        if before != answer {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Whether so many living nodes are silent at once that the managers must be the cause.
    pub fn is_overloaded(&self) -> bool {
        self.answers.lock().values().filter(|answer| **answer == PortAnswer::Accepted).nth(OVERLOAD_NODES).is_some()
    }

    /// Stores why a silent node whose daemon runs can't open a session. `None`: no reason is known.
    pub fn set_locked_out(&self, id: &NodeId, reason: Option<(DownCause, String)>) {
        let before = match reason.clone() {
            Some(reason) => self.locked_out.lock().insert(id.to_owned(), reason),
            None => self.locked_out.lock().remove(id),
        };
        if before != reason {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Records which of the changed nodes are disconnected. Called on all managers, after each change of the state.
    pub fn follow(&self, now: Instant, changed: &[Pair<Node>]) {
        let now = self.clock(now);
        let mut disconnected = self.disconnected.lock();
        for (before, after) in changed {
            let is_disconnected = |node: &&Arc<Node>| {
                node.status.as_ref().is_some_and(|status| status.state() == NodeState::Disconnected)
            };
            match (after.as_ref().filter(is_disconnected), before) {
                (Some(node), _) if disconnected.contains_key(node.id()) => {}
                (Some(node), _) => drop(disconnected.insert(node.id().to_owned(), now)),
                (None, Some(node)) => drop(disconnected.remove(node.id())),
                (None, None) => {}
            }
        }
    }

    /// Restarts every node's timeout, because this manager was suspended and received no heartbeats.
    pub fn restart_timeouts(&self, now: Instant) {
        let now = self.clock(now);
        let mut known = self.known.lock();
        let heartbeats = known
            .heartbeats
            .iter()
            .map(|(id, last)| (id.clone(), Heartbeat { at: now, resumed_at: now, ..*last }))
            .collect();
        *known = Received { heartbeats, since: now };
        let mut disconnected = self.disconnected.lock();
        *disconnected = disconnected.keys().map(|id| (id.clone(), now)).collect();
    }

    /// Forgets removed nodes. Does nothing unless more nodes are known than `nodes`, the number that exists.
    pub fn retain(&self, nodes: usize, exists: impl Fn(&NodeId) -> bool) {
        let mut known = self.known.lock();
        if known.heartbeats.len() > nodes {
            known.heartbeats =
                known.heartbeats.iter().filter(|(id, _)| exists(id)).map(|(id, heard)| (id.clone(), *heard)).collect();
        }
    }

    /// Stores heartbeats. Wakes the planner if a node acknowledged a new generation, left, or is heard for the first
    /// time. `period`: the expected time between two heartbeats of a node.
    pub fn record(&self, now: Instant, beats: &[NodeBeat], period: Duration) {
        let now = self.clock(now);
        let mut has_news = false;
        let mut known = self.known.lock();
        for beat in beats {
            let entry = known.heartbeats.get_mut(beat.node_id());
            let before = entry.as_deref().copied();
            let mut heartbeat = match before {
                Some(before) => before,
                None if beat.heard || beat.left => Heartbeat { at: now, ..Heartbeat::default() },
                // An acknowledgement alone is no heartbeat.
                None => continue,
            };
            if beat.heard {
                heartbeat.receive(now, period);
            }
            heartbeat.acknowledged = heartbeat.acknowledged.max(beat.applied_generation);
            // Heartbeats are sent separately, and may arrive after the message that the node has left.
            heartbeat.left |= beat.left;
            has_news |= before
                .is_none_or(|before| before.acknowledged != heartbeat.acknowledged || before.left != heartbeat.left);
            match entry {
                Some(entry) => *entry = heartbeat,
                None => _ = known.heartbeats.insert(beat.node_id().to_owned(), heartbeat),
            }
        }
        drop(known);
        if has_news {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Whether this manager leads and has not received a heartbeat from the node since then.
    pub fn awaits(&self, id: &NodeId) -> bool {
        let known = self.known.lock();
        self.leadership() != 0 && !known.heartbeats.contains_key(id)
    }

    /// Wakes when the planner should run.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// These nodes have opened a session, so they have not left.
    pub fn registered<'a>(&self, nodes: impl Iterator<Item = &'a NodeId>) {
        let mut known = self.known.lock();
        for id in nodes {
            if let Some(heard) = known.heartbeats.get_mut(id) {
                heard.left = false;
            }
        }
    }

    /// The planner's input. Cheap: it shares memory with this value.
    pub fn inputs(&self, now: Instant) -> Inputs {
        let known = self.known.lock();
        let answers = self.answers.lock().clone();
        let disconnected = self.disconnected.lock().clone();
        let locked_out = self.locked_out.lock().clone();
        Inputs {
            heartbeats: known.heartbeats.clone(),
            answers,
            locked_out,
            disconnected,
            elected_at: known.since,
            now: self.clock(now),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use skep_domain::defaults::HEARTBEAT;

    use super::*;

    fn beat(node: &str, generation: u64) -> NodeBeat {
        NodeBeat { node_id: node.into(), applied_generation: generation, heard: true, left: false }
    }

    /// A node's entry, and the time since its last heartbeat.
    fn entry(liveness: &Liveness, now: Instant, id: &str) -> Option<(Heartbeat, Duration)> {
        let inputs = liveness.inputs(now);
        let heard = inputs.heartbeats.get(NodeId::new(id)).copied()?;
        Some((heard, inputs.now.since(heard.at)))
    }

    #[test]
    fn acknowledged_generations_never_decrease_and_are_no_heartbeats() {
        let liveness = Liveness::default();
        let start = Instant::now();
        liveness.reset(start);
        assert!(liveness.awaits(NodeId::new("a")));
        liveness.record(start + Duration::from_secs(1), &[beat("a", 7)], HEARTBEAT);
        assert!(!liveness.awaits(NodeId::new("a")));
        liveness.record(start + Duration::from_secs(2), &[beat("a", 5)], HEARTBEAT);
        assert_eq!(entry(&liveness, start, "a").unwrap().0.acknowledged, 7);
        let acknowledgement = |node: &str| NodeBeat { heard: false, ..beat(node, 9) };
        liveness.record(start + Duration::from_secs(4), &[acknowledgement("a"), acknowledgement("b")], HEARTBEAT);
        let (heard, silence) = entry(&liveness, start + Duration::from_secs(5), "a").unwrap();
        assert_eq!((heard.acknowledged, silence), (9, Duration::from_secs(3)));
        assert_eq!(entry(&liveness, start, "b"), None);
        let inputs = liveness.inputs(start + Duration::from_secs(5));
        assert_eq!(inputs.now.since(inputs.elected_at), Duration::from_secs(5));
    }

    #[test]
    fn the_end_of_a_gap_between_heartbeats_is_remembered() {
        let liveness = Liveness::default();
        let start = Instant::now();
        let resumed_after = |periods: u32| {
            liveness.record(start + HEARTBEAT * periods, &[beat("a", 7)], HEARTBEAT);
            entry(&liveness, start, "a").unwrap().0.resumed_at.since(liveness.clock(start))
        };
        assert_eq!([0, 1, 3, 6, 7].map(resumed_after), [0, 0, 0, 6, 6].map(|periods| HEARTBEAT * periods));
    }

    #[test]
    fn a_node_that_left_stays_marked_until_its_next_session() {
        let liveness = Liveness::default();
        let start = Instant::now();
        liveness.reset(start);
        let leaving = NodeBeat { heard: false, left: true, ..beat("a", 7) };
        let left = || entry(&liveness, start, "a").unwrap().0.left;
        liveness.record(start, &[beat("a", 7)], HEARTBEAT);
        assert!(!left());
        liveness.record(start, std::slice::from_ref(&leaving), HEARTBEAT);
        assert!(left());
        // A delayed heartbeat, an acknowledgement, and a suspended leader change nothing.
        liveness.record(start, &[beat("a", 7)], HEARTBEAT);
        liveness.record(start, &[NodeBeat { heard: false, ..beat("a", 8) }], HEARTBEAT);
        liveness.restart_timeouts(start);
        assert!(left());
        liveness.registered(["a", "b"].map(NodeId::new).into_iter());
        assert!(!left());
    }

    #[test]
    fn nodes_do_not_time_out_while_this_manager_was_suspended() {
        let liveness = Liveness::default();
        let start = Instant::now();
        liveness.reset(start);
        liveness.record(start, &[beat("a", 7), beat("gone", 7)], HEARTBEAT);
        liveness.retain(1, |id| id.as_str() != "gone");
        assert_eq!(entry(&liveness, start, "gone"), None);
        let woke = start + Duration::from_secs(60);
        liveness.restart_timeouts(woke);
        let (heard, silence) = entry(&liveness, woke + Duration::from_secs(2), "a").unwrap();
        assert_eq!((heard.acknowledged, silence), (7, Duration::from_secs(2)));
        assert_eq!(liveness.inputs(woke).elected_at, liveness.inputs(woke).now);
    }
}
