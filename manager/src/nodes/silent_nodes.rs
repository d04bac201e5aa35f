//! Probes nodes whose heartbeats are missing: opens a TCP connection to the node, which its kernel answers even if the
//! daemon hangs. Runs on the leader. The planner decides from the results whether a node is down
//! (`skep_domain::nodes`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt};
use itertools::Itertools as _;
use parking_lot::Mutex;
use skep_common::phrases::NodeProblem;
use skep_common::timer;
use skep_domain::defaults;
use skep_domain::round::inputs::Inputs;
use skep_plan::cluster::clocks::Verdict;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::v1::{Action, Node, NodeState, PortAnswer, ProbeNodeRequest, Reachability, Role, action};
use skep_proto::v1::{DownCause, peers_client::PeersClient};
use skep_state::State;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use crate::clocks;
use crate::control::Control;
use crate::dialer::NODE_PORT;
use crate::dialer::NodeClock;
use crate::nodes::announcement::announce_leader;
use crate::side_runtime::SideRuntime;

/// Long enough for the kernel to repeat a lost SYN packet once, after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1200);
/// Without an answer after this time, the leader also asks other managers to probe the node.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(300);
/// The number of other managers that the leader asks.
const OTHERS_ASKED: usize = 2;
/// The channels to these managers are replaced after this time, in case one has stopped working.
const CHANNEL_LIFETIME: Duration = Duration::from_secs(10);
/// Shortest time between two probes of a node. The interval doubles while the result stays the same: the connections
/// stay in the accept queue of a daemon that hangs, and with a full queue the node would look like one that is down.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30);
const PROBE_BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(PROBE_INTERVAL).with_max_delay(PROBE_INTERVAL_MAX).without_max_times();
/// The time between two searches for silent nodes. The leader wakes at these moments anyway, for Raft's heartbeats.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The number of nodes that are probed at a time. The others wait for their turn.
const MAX_PROBED: usize = 1000;
/// The number of slow nodes with which the leader talks in a period of heartbeats. Each costs two TLS handshakes, and
/// many are slow when the leader is. The others try again after their next probe.
const MAX_EXAMINED: usize = 32;

/// Probes would add to an overload of the managers, so for some time they begin later.
const OVERLOAD_TIME: Duration = Duration::from_secs(20);
const OVERLOAD_FACTOR: u32 = 4;
/// An overload delays many heartbeats alike. Up to this many nodes with a longer silence than the others are probed in
/// time: they may be lost, and the replacement of the tasks of other lost nodes may be the cause of the overload.
const MAX_OUTLIERS: usize = 100;

/// A cluster with more nodes probes them on [`PROBE_RUNTIME`]. When all nodes reconnect, all become silent within a few
/// seconds.
const NODES_ON_MAIN_RUNTIME: usize = 200;
/// Not the runtime of the nodes' connections: a probe that waits among those may come too late to keep its node from
/// being down.
static PROBE_RUNTIME: SideRuntime = SideRuntime::new("probes");

/// The silent nodes, each with a task that probes it.
#[derive(Debug)]
struct SilentNodes {
    probes: BTreeMap<OwnedNodeId, AbortOnDropHandle<()>>,
    last_overload: Option<Instant>,
    turns: Arc<Turns>,
}

/// Limits the work that silent nodes cause.
#[derive(Debug)]
struct Turns {
    probes: Semaphore,
    examinations: Arc<Semaphore>,
    /// The channels to other managers by address, with their age. With a handshake for each probe, a thousand silent
    /// nodes would keep all managers too busy for Raft.
    channels: Mutex<BTreeMap<String, (Instant, Channel)>>,
}

impl Turns {
    fn channel(&self, control: &Control, address: String) -> Option<Channel> {
        let mut channels = self.channels.lock();
        channels.retain(|_, (opened, _)| opened.elapsed() < CHANNEL_LIFETIME);
        if let Some((_, channel)) = channels.get(&address) {
            return Some(channel.clone());
        }
        let channel = control.dialer.channel(&address).ok()?;
        channels.insert(address, (Instant::now(), channel.clone()));
        Some(channel)
    }
}

impl Default for SilentNodes {
    fn default() -> Self {
        let turns = Turns {
            probes: Semaphore::new(MAX_PROBED),
            examinations: Arc::new(Semaphore::new(MAX_EXAMINED)),
            channels: Mutex::default(),
        };
        Self { probes: BTreeMap::new(), last_overload: None, turns: Arc::new(turns) }
    }
}

/// Probes silent nodes until it is dropped. Not part of the plan loop, because the plan for one lost node would delay
/// the probes of the next.
pub(crate) async fn run(control: &Control) {
    let mut silent_nodes = SilentNodes::default();
    loop {
        silent_nodes.update(control).await;
        tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), SEARCH_INTERVAL).into()).await;
    }
}

impl SilentNodes {
    /// Starts to probe nodes that have become silent, and stops for those that send heartbeats again.
    async fn update(&mut self, control: &Control) {
        let is_large = control.store.view().state.node_count() > NODES_ON_MAIN_RUNTIME;
        let Some(runtime) = is_large.then(|| PROBE_RUNTIME.handle()).flatten() else { return self.search(control) };
        let (mut this, control) = (std::mem::take(self), control.clone());
        let search = runtime.spawn_blocking(move || {
            this.search(&control);
            this
        });
        match search.await {
            Ok(this) => *self = this,
            Err(panic) => {
                tracing::error!(error = %panic, "the node heartbeat check panicked; this is a bug, please report it")
            }
        }
    }

    /// New probes run on the caller's runtime.
    fn search(&mut self, control: &Control) {
        let now = Instant::now();
        let (view, inputs) = (control.store.view(), control.liveness.inputs(now));
        if control.liveness.is_overloaded() {
            self.last_overload = Some(now);
        }
        let factor = if self.last_overload.is_some_and(|at| now - at < OVERLOAD_TIME) { OVERLOAD_FACTOR } else { 1 };
        let silent = silent(&view.state, &inputs, factor);
        self.probes.retain(|id, _| {
            let is_silent = silent.binary_search_by(|node| node.id().cmp(id)).is_ok();
            if !is_silent {
                control.liveness.set_answer(id, None);
            }
            is_silent
        });
        if silent.is_empty() {
            self.turns.channels.lock().clear();
        }
        for node in silent {
            if !self.probes.contains_key(node.id()) {
                let task =
                    tokio::spawn(probe_repeatedly(control.clone(), node.id().to_owned(), Arc::clone(&self.turns)));
                self.probes.insert(node.id().to_owned(), AbortOnDropHandle::new(task));
            }
        }
    }
}

/// Nodes that have had a session and have missed a heartbeat. A node that was not probed yet may be late by `factor`,
/// except for [`MAX_OUTLIERS`]. Sorted by id.
fn silent(state: &State, inputs: &Inputs, factor: u32) -> Vec<Arc<Node>> {
    let [period, configured] = [defaults::heartbeat(state), defaults::configured_heartbeat(state)];
    let timeout = period.max(defaults::HEARTBEAT) + configured.max(defaults::HEARTBEAT) / 2;
    // Both are sorted by id, so the search needs no lookup for each node.
    let pairs = state.node_ids().merge_join_by(&inputs.heartbeats, |id, (other, _)| id.cmp(&&***other));
    let late = pairs.filter_map(move |pair| {
        let (id, heartbeat) = pair.left_and_right();
        let (id, heartbeat) = (id?, heartbeat.map(|(_, heartbeat)| heartbeat));
        let silence = inputs.now.since(heartbeat.map_or(inputs.elected_at, |heartbeat| heartbeat.at));
        let is_late = silence > timeout && !heartbeat.is_some_and(|heartbeat| heartbeat.left);
        is_late.then_some((silence, id))
    });
    let late: Vec<_> = late.collect();
    let is_due = |(silence, id): &(Duration, &NodeId)| {
        *silence > timeout.saturating_mul(factor) || inputs.answers.contains_key(*id)
    };
    let delayed = late.iter().filter(|node| !is_due(node)).map(|(silence, _)| *silence);
    let usual = delayed.k_largest(MAX_OUTLIERS + 1).nth(MAX_OUTLIERS).unwrap_or_default();
    let chosen = late.iter().filter(|node @ (silence, _)| is_due(node) || *silence > usual + SEARCH_INTERVAL);
    chosen.filter_map(|(_, id)| state.node(id)).filter(|node| node.status().state() != NodeState::Unknown).collect()
}

/// Whether the machine of `node` has joined the swarm again as another node, or another node has got its address. Then
/// the other node would answer the probe.
fn has_successor(state: &State, node: &Node) -> bool {
    let created = |node: &Node| node.meta().created_at();
    let is_ready = |node: &Node| node.status().state() == NodeState::Ready;
    let is_later = |other: &Node| is_ready(other) || created(other) > created(node);
    // With the encrypted data path, any node may report any address.
    let is_there = |other: &Node| !defaults::is_encrypted(state) || other.reachability() == Reachability::Direct;
    state.nodes_at(&node.call_address()).any(|other| other.id != node.id && is_later(other) && is_there(other))
}

/// Probes a node until it is removed, and stores each answer in `control.liveness`.
async fn probe_repeatedly(control: Control, id: OwnedNodeId, turns: Arc<Turns>) {
    let (mut intervals, mut last) = (PROBE_BACKOFF.build(), None);
    // A function, so that no state is kept during a probe.
    let current = || control.store.view().state.node(&id);
    while let Some(node) = current() {
        let is_replaced = has_successor(&control.store.view().state, &node);
        let (answer, mut stream) = if is_replaced {
            (PortAnswer::None, None)
        } else {
            let _turn = turns.probes.acquire().await;
            // On the heap, like the examination, so that the thousands of tasks that wait are small.
            Box::pin(probe_from_managers(&control, &node, &turns)).await
        };
        if last.replace(answer) != Some(answer) {
            intervals = PROBE_BACKOFF.build();
        }
        let period = defaults::heartbeat(&control.store.view().state);
        let interval = intervals.next().unwrap_or(PROBE_INTERVAL_MAX);
        let is_large = defaults::slowdown(&control.store.view().state) > 1;
        let interval = if is_large { interval.max(period * 2) } else { interval };
        control.liveness.set_answer(&id, Some(answer));
        if answer == PortAnswer::Accepted
            && let Ok(turn) = Arc::clone(&turns.examinations).try_acquire_owned()
        {
            let announced = Box::pin(announce_leader(&control, &node));
            let (is_in_other_swarm, ()) = tokio::join!(announced, Box::pin(check_certificate(&control, &node)));
            if is_in_other_swarm {
                control.liveness.set_answer(&id, Some(PortAnswer::OtherSwarm));
            }
            tokio::spawn(tokio::time::sleep(period).map(|()| drop(turn)));
        } else {
            // A connection for each node of a large cluster would use up the descriptors.
            stream = None;
        }
        let closed = async {
            match &stream {
                // The connection closes when the daemon stops: do not wait for the whole interval then.
                Some(stream) => drop(stream.readable().await),
                None => std::future::pending().await,
            }
        };
        let _ = tokio::time::timeout(interval, closed).await;
        // A running daemon may close each connection immediately.
        tokio::time::sleep(PROBE_INTERVAL.min(interval / 2)).await;
    }
}

/// Finds out whether the certificate or the clock of a silent node prevents a session, and stores that in
/// `control.liveness`.
async fn check_certificate(control: &Control, node: &Node) {
    let Some(clock) = clocks::comparison::read_node(&*control.dialer, node).await else { return };
    let Some(cluster) = control.store.view().state.cluster() else { return };
    let is_disputed = matches!(control.clocks.verdict(), Verdict::Disputed(_));
    let lockout = Lockout::of(clock, control.clocks.now(), is_disputed, cluster.certificate_lifetime());
    control
        .liveness
        .set_locked_out(node.id(), lockout.map(|lockout| (lockout.cause(), lockout.message(node.spec().role()))));
}

/// Why a node whose daemon runs can't open a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lockout {
    /// Its certificate expired at this time.
    Expired(SystemTime),
    /// By its clock, its own certificate or those of the managers have expired.
    ClockAhead,
}

impl Lockout {
    /// `now`: the time of the leader. `is_disputed`: other nodes contradict that time.
    fn of(node: NodeClock, now: SystemTime, is_disputed: bool, lifetime: Duration) -> Option<Self> {
        let expiry = node.certificate_expiry;
        let is_expired_there = node.time.is_some_and(|time| time > expiry);
        // Managers renew their certificates when at least a fifth of the lifetime is left.
        let is_far_ahead = node.time.is_some_and(|time| time > now + lifetime / 5);
        if now > expiry && (is_expired_there || !is_disputed) {
            return Some(Self::Expired(expiry));
        }
        (is_expired_there || is_far_ahead && !is_disputed).then_some(Self::ClockAhead)
    }

    fn cause(self) -> DownCause {
        match self {
            Self::Expired(_) => DownCause::CertificateExpired,
            Self::ClockAhead => DownCause::ClockDiffers,
        }
    }

    /// The message of the node's status. It has no current time, because each change is a log entry.
    fn message(self, role: Role) -> String {
        match self {
            Self::Expired(at) => NodeProblem::CertificateExpired.message(format_args!(
                "at {}; run `skep swarm leave --force` on it, and then the command that \
                 `skep swarm join-token {}` prints",
                clocks::text(at),
                role.word()
            )),
            Self::ClockAhead => NodeProblem::ClockDiffers
                .message("so far ahead of the leader's that certificates look expired there; set it with NTP"),
        }
    }
}

/// Probes a node from this manager and, if it does not answer soon, also from other managers: only the network between
/// the node and this manager may be broken.
async fn probe_from_managers(control: &Control, node: &Node, turns: &Turns) -> (PortAnswer, Option<TcpStream>) {
    // The leader's own daemon runs. Behind NAT, a machine often can't reach its own address.
    if node.raft_id() == Some(control.raft.id()) {
        return (PortAnswer::Accepted, None);
    }
    let from_others = async {
        tokio::time::sleep(ASK_OTHERS_AFTER).await;
        let view = control.store.view();
        let others = view.state.managers().filter(|other| other.id != node.id).filter_map(|other| {
            let manager = other.manager.as_ref()?;
            let can_ask = manager.raft_id != control.raft.id() && control.raft.is_reachable(manager.raft_id);
            can_ask.then(|| turns.channel(control, manager.address.clone()))?
        });
        let mut answers: FuturesUnordered<_> =
            others.take(OTHERS_ASKED).map(|channel| probe_from(channel, node.id())).collect();
        drop(view);
        while let Some(answer) = answers.next().await {
            if !matches!(answer, PortAnswer::None | PortAnswer::Unknown) {
                return answer;
            }
        }
        PortAnswer::None
    };
    let (from_here, from_others) = (pin!(probe(control, node)), pin!(from_others));
    match select(from_here, from_others).await {
        Either::Left(((PortAnswer::None, _), from_others)) => (from_others.await, None),
        Either::Left((answer, _)) => answer,
        Either::Right((PortAnswer::None, from_here)) => from_here.await,
        Either::Right((answer, _)) => (answer, None),
    }
}

/// Has another manager probe a node.
async fn probe_from(channel: Channel, node_id: &NodeId) -> PortAnswer {
    let mut client = PeersClient::new(channel);
    let call = client.probe_node(ProbeNodeRequest { node_id: node_id.to_string() });
    match tokio::time::timeout(CONNECT_TIMEOUT * 2, call).await {
        Ok(Ok(response)) => response.into_inner().answer(),
        _ => PortAnswer::Unknown,
    }
}

/// Opens a TCP connection to a node, and returns it if the node accepts.
pub(crate) async fn probe(control: &Control, node: &Node) -> (PortAnswer, Option<TcpStream>) {
    let Ok(address) = node.call_address().parse() else { return (PortAnswer::None, None) };
    probe_at(control, address).await
}

/// The same for an address.
pub(super) async fn probe_at(control: &Control, address: IpAddr) -> (PortAnswer, Option<TcpStream>) {
    let connect = control.dialer.connect(&SocketAddr::new(address, NODE_PORT).to_string());
    match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
        Ok(Ok(stream)) => (PortAnswer::Accepted, Some(stream)),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => (PortAnswer::Refused, None),
        Ok(Err(_)) | Err(_) => (PortAnswer::None, None),
    }
}

/// Logs the changes of node states among the planned actions.
pub(crate) fn log_state_changes(actions: &[Action]) {
    for action in actions {
        let Some(action::Kind::Node(change)) = &action.kind else { continue };
        let Some(status) = &change.status else { continue };
        if status.message.is_empty() {
            tracing::info!(node.id = change.id, "the node sends heartbeats again");
        } else {
            tracing::warn!(
                node.id = change.id,
                state = status.state().as_str_name(),
                reason = status.message,
                "the node sends no heartbeats"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_domain::round::inputs::{Heartbeat, LeaderTime};
    use skep_proto::v1::{Command, NodeStatus};

    use super::*;

    #[test]
    fn an_overload_delays_new_probes_except_of_outliers_and_ends_none() {
        let status = NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() };
        let ids: Vec<OwnedNodeId> = (0..200).map(|number| format!("n{number}").into()).collect();
        let node = |id: &OwnedNodeId| {
            Action::put(Node { id: id.to_string(), status: Some(status.clone()), ..Node::default() })
        };
        let mut state = State::default();
        state.apply(1, &Command { at_ns: 1, actions: ids.iter().map(node).collect(), ..Command::default() });
        let (lost, probed) = (&ids[150], &ids[170]);
        let heard = Heartbeat { at: LeaderTime(defaults::HEARTBEAT), ..Heartbeat::default() };
        let heartbeats = ids.iter().filter(|id| *id != lost).map(|id| (id.clone(), heard)).collect();
        let mut inputs = Inputs { heartbeats, ..Inputs::default() };
        inputs.answers.insert(probed.clone(), PortAnswer::Accepted);
        for (periods, factor, expected) in [
            (1, 1, vec![]),
            (2, OVERLOAD_FACTOR, vec![lost]),
            (3, 1, ids.iter().sorted().collect()),
            (3, OVERLOAD_FACTOR, vec![lost, probed]),
            (8, OVERLOAD_FACTOR, ids.iter().sorted().collect()),
        ] {
            inputs.now = LeaderTime(defaults::HEARTBEAT * periods);
            let found: Vec<_> = silent(&state, &inputs, factor).iter().map(|node| node.id().to_owned()).collect();
            assert!(found.iter().eq(expected), "after {periods} periods, with the factor {factor}: {found:?}");
        }
    }

    /// The test never yields while it waits, so its own runtime runs no task.
    #[tokio::test]
    async fn the_probes_of_a_large_cluster_do_not_need_the_runtime_of_raft() {
        let status = Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() });
        let node =
            |number: usize| Action::put(Node { id: format!("n{number}"), status: status.clone(), ..Node::default() });
        let (_dir, manager) =
            crate::testing::start_single_manager((0..=NODES_ON_MAIN_RUNTIME).map(node).collect()).await;
        let answers = || manager.control.liveness.inputs(Instant::now()).answers.len();
        let (mut silent_nodes, deadline) = (SilentNodes::default(), Instant::now() + Duration::from_secs(60));
        while answers() <= NODES_ON_MAIN_RUNTIME {
            assert!(Instant::now() < deadline, "only {} nodes were probed", answers());
            futures::executor::block_on(tokio::task::coop::unconstrained(silent_nodes.update(&manager.control)));
            std::thread::yield_now();
        }
        manager.shutdown().await;
    }

    #[test]
    fn only_a_known_cause_locks_a_node_out() {
        let day = |day: u32| SystemTime::UNIX_EPOCH + Duration::from_secs(86_400) * day;
        let (expired, ahead) = (Some(Lockout::Expired(day(90))), Some(Lockout::ClockAhead));
        for (what, there, leader, is_disputed, expected) in [
            ("only slow", Some(10), 10, false, None),
            ("slow, and a day ahead", Some(11), 10, false, None),
            ("expired", Some(91), 91, false, expired),
            ("expired by both clocks", Some(91), 95, true, expired),
            ("expired, and behind", Some(10), 91, false, expired),
            ("expired, and tells no time", None, 91, false, expired),
            ("the leader may be ahead", Some(10), 91, true, None),
            ("ahead of its certificate", Some(91), 10, true, ahead),
            ("ahead of the managers' certificates", Some(60), 10, false, ahead),
            ("the leader may be behind", Some(60), 10, true, None),
        ] {
            let node = NodeClock { time: there.map(day), certificate_expiry: day(90) };
            assert_eq!(
                Lockout::of(node, day(leader), is_disputed, Duration::from_secs(90 * 86_400)),
                expected,
                "{what}"
            );
        }
    }
}
