//! Compares this manager's clock with those of other nodes. [`skep_plan::cluster::clocks`] decides which one is right.
//!
//! A manager whose clock is wrong transfers leadership. It uses the time of the majority for certificates, so that it stays a
//! working member. The monotonic clock advances the readings, so a jump of the wall clock is noticed without a call.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use skep_common::timer;
use skep_plan::cluster::clocks::{Verdict, agree, judge};
use skep_proto::v1::{Node, NodeState, Role};
use tokio_util::sync::CancellationToken;

use crate::control::Control;
use crate::nodes::silent_nodes::NODE_PORT;

/// How often the own clock is checked for a jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often other nodes are asked: if all is well, and otherwise. Each answer costs a TLS handshake.
const COMPARE_INTERVAL: Duration = Duration::from_secs(20);
const COMPARE_INTERVAL_SHORT: Duration = Duration::from_secs(5);
/// How long a node may take to answer. Much less than the tolerance, because it limits the error of a reading.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// How long the last reading of a node counts while the node does not answer.
const READING_LIFETIME: Duration = Duration::from_secs(300);
/// The most workers that are asked.
const MAX_WORKERS: usize = 5;

/// What a node shows to a caller without a certificate, whatever the clocks say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClock {
    /// The time of its machine. `None`: a worker of an earlier version.
    pub time: Option<SystemTime>,
    /// When its certificate expires.
    pub certificate_expiry: SystemTime,
}

/// The time of a clock at one moment.
#[derive(Debug, Clone, Copy)]
struct ClockReading {
    time: SystemTime,
    at: Instant,
}

impl ClockReading {
    fn new(time: SystemTime) -> Self {
        Self { time, at: Instant::now() }
    }

    /// How far that clock is ahead of this machine's clock now.
    fn offset(self) -> SignedDuration {
        offset(self.time + self.at.elapsed(), SystemTime::now())
    }
}

/// The readings of other nodes' clocks, by node id.
type ReadingsById = BTreeMap<String, ClockReading>;

#[derive(Debug, Default)]
struct ClockReadings {
    managers: ReadingsById,
    workers: ReadingsById,
    manager_count: usize,
}

impl ClockReadings {
    fn verdict(&self) -> Verdict {
        let offsets = |readings: &ReadingsById| readings.values().map(|reading| reading.offset()).collect::<Vec<_>>();
        judge(&offsets(&self.managers), self.manager_count, &offsets(&self.workers))
    }

    /// Whether the managers alone can decide which clock is right.
    fn have_majority(&self) -> bool {
        let offsets: Vec<_> = self.managers.values().map(|reading| reading.offset()).collect();
        !offsets.is_empty() && !matches!(judge(&offsets, self.manager_count, &[]), Verdict::Disputed(_))
    }
}

/// The clocks of the swarm, as one manager knows them. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Clocks(Arc<Mutex<ClockReadings>>);

impl Clocks {
    /// The time of the swarm: that of this machine, unless a majority has another one.
    pub(crate) fn now(&self) -> SystemTime {
        match self.verdict() {
            Verdict::Wrong(offset) => shifted(offset),
            Verdict::Right | Verdict::Disputed(_) => SystemTime::now(),
        }
    }

    /// The times that may be right. The first one is [`Self::now`]. Without a majority, those of the other managers follow.
    pub(crate) fn candidates(&self) -> Vec<SystemTime> {
        let mut times = vec![self.now()];
        let readings = self.0.lock();
        if matches!(readings.verdict(), Verdict::Disputed(_)) {
            times.extend(readings.managers.values().map(|reading| shifted(reading.offset())));
        }
        times
    }

    /// The time at which certificates must be valid. Without a majority it is the earliest time of a manager, so that managers do
    /// not refuse each other.
    pub fn certificate_time(&self) -> SystemTime {
        self.candidates().into_iter().min().unwrap_or_else(SystemTime::now)
    }

    /// What the other clocks say about this manager's.
    pub fn verdict(&self) -> Verdict {
        self.0.lock().verdict()
    }

    /// What is wrong with this manager's clock, for users.
    pub fn problem(&self) -> Option<String> {
        Some(format!("the clock of this manager is {}", self.own_difference()?))
    }

    fn own_difference(&self) -> Option<String> {
        match self.verdict() {
            Verdict::Right => None,
            Verdict::Wrong(offset) => Some(outvoted(-offset, Role::Manager)),
            Verdict::Disputed(offset) => Some(format!(
                "{} that of another node, and no manager's clock has a majority; compare the clocks, and set them with NTP",
                difference(-offset)
            )),
        }
    }

    /// What is wrong with the clock of a node, for the list of nodes. `is_self`: the node is this manager.
    pub(crate) fn node_message(&self, node: &Node, is_self: bool) -> Option<String> {
        let of_other = || {
            let readings = self.0.lock();
            let offset = readings.managers.get(&node.id).or(readings.workers.get(&node.id))?.offset();
            let differs = !agree(offset, SignedDuration::ZERO) && readings.verdict() == Verdict::Right;
            differs.then(|| outvoted(offset, node.spec().role()))
        };
        let difference = if is_self { self.own_difference() } else { of_other() };
        Some(format!("its clock is {}", difference?))
    }
}

/// Describes a clock that is `offset` ahead of the majority.
fn outvoted(offset: SignedDuration, role: Role) -> String {
    let effect = if role == Role::Manager { ", so it does not lead" } else { "" };
    format!("{} those of most nodes{effect}; set it with NTP", difference(offset))
}

/// Describes a clock that is `offset` ahead of another one, to the minute: "24h ahead of", "5m behind".
pub fn difference(offset: SignedDuration) -> String {
    let minutes = SignedDuration::from_mins((offset.as_secs().abs() + 30) / 60);
    format!("{minutes:#} {}", if offset.is_negative() { "behind" } else { "ahead of" })
}

/// How far `time` is ahead of `reference`.
pub fn offset(time: SystemTime, reference: SystemTime) -> SignedDuration {
    SignedDuration::system_until(reference, time).unwrap_or_default()
}

/// Formats a time for messages: RFC 3339, whole seconds, UTC.
pub fn text(at: SystemTime) -> String {
    Timestamp::try_from(at).map_or_else(|_| "a time out of range".to_owned(), |at| format!("{at:.0}"))
}

/// The time of a clock that is `offset` ahead of this machine's.
fn shifted(offset: SignedDuration) -> SystemTime {
    let (now, by) = (SystemTime::now(), offset.unsigned_abs());
    if offset.is_negative() { now - by } else { now + by }
}

/// Asks the daemon of a node for its clock, at the port that all nodes have.
pub(crate) async fn read_node(control: &Control, node: &Node) -> Option<NodeClock> {
    let address: IpAddr = node.description().data_path_address.parse().ok()?;
    read(control, &SocketAddr::new(address, NODE_PORT).to_string(), node).await
}

async fn read(control: &Control, address: &str, node: &Node) -> Option<NodeClock> {
    tokio::time::timeout(READ_DEADLINE, control.dialer.read_clock(address, &node.id)).await.ok()?
}

/// Compares the clocks until `stop` is cancelled.
pub(crate) async fn run(control: Control, stop: CancellationToken) {
    stop.run_until_cancelled(compare_repeatedly(&control)).await;
    // The node may continue as a worker, with the same source of time.
    *control.clocks.0.lock() = ClockReadings::default();
}

async fn compare_repeatedly(control: &Control) {
    let mut was_right = true;
    loop {
        let group = || (control.raft.leadership().borrow().term, control.store.view().state.managers().count());
        let (own, compared_group) = (ClockReading::new(SystemTime::now()), group());
        let all_answered = compare(control).await;
        let problem = control.clocks.problem();
        match &problem {
            Some(problem) if was_right => tracing::warn!(problem, "the clocks of the nodes differ"),
            None if !was_right => tracing::info!("no other clock contradicts that of this manager any more"),
            _ => {}
        }
        was_right = problem.is_none();
        let has_jumped = || !agree(own.offset(), SignedDuration::ZERO);
        let interval = if was_right && all_answered { COMPARE_INTERVAL } else { COMPARE_INTERVAL_SHORT };
        loop {
            // After a jump or a suspend, the old readings must be confirmed first.
            if !has_jumped() {
                step_down_if_wrong(control).await;
            }
            tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), CHECK_INTERVAL).into()).await;
            if has_jumped() || own.at.elapsed() >= interval || group() != compared_group {
                break;
            }
        }
    }
}

/// Reads the clocks of the other managers, and those of some workers if the managers can't decide. Returns whether all other
/// managers have answered.
async fn compare(control: &Control) -> bool {
    let (state, started) = (control.store.view().state, Instant::now());
    let is_other = |node: &&Arc<Node>| node.manager.as_ref().is_some_and(|own| own.raft_id != control.raft.id());
    let others: Vec<_> = state.managers().filter(is_other).cloned().collect();
    let (other_count, last) = (others.len(), control.clocks.0.lock().managers.clone());
    let managers = read_all(control, others, &last).await;
    let all_answered = managers.values().filter(|reading| reading.at >= started).count() == other_count;
    let (have_majority, last) = {
        let mut readings = control.clocks.0.lock();
        (readings.managers, readings.manager_count) = (managers, other_count + 1);
        (readings.have_majority(), readings.workers.clone())
    };
    let is_ready_worker = |node: &&Arc<Node>| node.manager.is_none() && node.status().state() == NodeState::Ready;
    let wanted = if have_majority { 0 } else { MAX_WORKERS };
    let workers: Vec<_> = state.nodes().filter(is_ready_worker).take(wanted).cloned().collect();
    let workers = read_all(control, workers, &last).await;
    control.clocks.0.lock().workers = workers;
    all_answered
}

/// Reads the clocks of nodes. A node that does not answer keeps its `last` reading for some time.
async fn read_all(control: &Control, nodes: Vec<Arc<Node>>, last: &ReadingsById) -> ReadingsById {
    let read_one = |node: Arc<Node>| async move {
        let clock = match &node.manager {
            Some(manager) => read(control, &manager.address, &node).await,
            None => read_node(control, &node).await,
        };
        let last = last.get(&node.id).copied().filter(|last| last.at.elapsed() < READING_LIFETIME);
        Some((node.id.clone(), clock.and_then(|clock| clock.time).map(ClockReading::new).or(last)?))
    };
    futures::future::join_all(nodes.into_iter().map(read_one)).await.into_iter().flatten().collect()
}

/// Transfers leadership to a manager whose clock is right, if this one leads and its clock is wrong.
async fn step_down_if_wrong(control: &Control) {
    let Verdict::Wrong(right) = control.clocks.verdict() else { return };
    if !control.raft.leadership().borrow().is_self {
        return;
    }
    let (state, readings) = (control.store.view().state, control.clocks.0.lock().managers.clone());
    let successor = state.managers().find_map(|node| {
        let raft_id = node.manager.as_ref()?.raft_id;
        let is_right = agree(readings.get(&node.id)?.offset(), right);
        (is_right && node.spec().role() == Role::Manager && control.raft.is_reachable(raft_id)).then_some(raft_id)
    });
    let Some(successor) = successor else { return };
    match control.raft.transfer_leadership_to(successor).await {
        Ok(()) => tracing::warn!("this manager has transferred leadership, because its clock is wrong"),
        Err(error) => tracing::warn!(%error, "this manager has a wrong clock, and could not transfer leadership"),
    }
}
