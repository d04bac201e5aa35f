//! The loop in which each manager reads the clocks of other nodes, and gives up leadership if its own clock is wrong.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use jiff::SignedDuration;
use skep_common::timer;
use skep_plan::cluster::clocks::{Verdict, agree};
use skep_proto::v1::{Node, NodeState, Role};
use tokio_util::sync::CancellationToken;

use super::{ClockReading, ClockReadings, Clocks, ReadingsById};
use crate::dialer::{Dialer, NODE_PORT, NodeClock};
use crate::raft::Raft;
use crate::store::Store;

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

/// What the loop works with.
pub(crate) struct Comparison {
    pub(crate) raft: Arc<Raft>,
    pub(crate) store: Arc<Store>,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) clocks: Clocks,
}

/// Asks the daemon of a node for its clock, at the port that all nodes have.
pub(crate) async fn read_node(dialer: &dyn Dialer, node: &Node) -> Option<NodeClock> {
    let address: IpAddr = node.call_address().parse().ok()?;
    read(dialer, &SocketAddr::new(address, NODE_PORT).to_string(), node).await
}

async fn read(dialer: &dyn Dialer, address: &str, node: &Node) -> Option<NodeClock> {
    tokio::time::timeout(READ_DEADLINE, dialer.read_clock(address, node.id())).await.ok()?
}

/// Compares the clocks until `stop` is cancelled.
pub(crate) async fn run(comparison: Comparison, stop: CancellationToken) {
    stop.run_until_cancelled(compare_repeatedly(&comparison)).await;
    // The node may continue as a worker, with the same source of time.
    *comparison.clocks.0.lock() = ClockReadings::default();
}

async fn compare_repeatedly(comparison: &Comparison) {
    let mut was_right = true;
    loop {
        let group = || (comparison.raft.leadership().borrow().term, comparison.store.view().state.managers().count());
        let (own, compared_group) = (ClockReading::new(SystemTime::now()), group());
        let all_answered = compare(comparison).await;
        let problem = comparison.clocks.problem();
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
                step_down_if_wrong(comparison).await;
            }
            tokio::time::sleep_until(timer::aligned(timer::epoch(), Instant::now(), CHECK_INTERVAL).into()).await;
            if has_jumped() || own.at.elapsed() >= interval || group() != compared_group {
                break;
            }
        }
    }
}

/// Reads the clocks of the other managers, and those of some workers if the managers can't decide. Returns whether all
/// other managers have answered.
async fn compare(comparison: &Comparison) -> bool {
    let (state, started) = (comparison.store.view().state, Instant::now());
    let is_other = |node: &&Arc<Node>| node.manager.as_ref().is_some_and(|own| own.raft_id != comparison.raft.id());
    let others: Vec<_> = state.managers().filter(is_other).cloned().collect();
    let (other_count, last) = (others.len(), comparison.clocks.0.lock().managers.clone());
    let managers = read_all(comparison, others, &last).await;
    let all_answered = managers.values().filter(|reading| reading.at >= started).count() == other_count;
    let (have_majority, last) = {
        let mut readings = comparison.clocks.0.lock();
        (readings.managers, readings.manager_count) = (managers, other_count + 1);
        (readings.have_majority(), readings.workers.clone())
    };
    let is_ready_worker = |node: &&Arc<Node>| node.manager.is_none() && node.status().state() == NodeState::Ready;
    let wanted = if have_majority { 0 } else { MAX_WORKERS };
    let workers: Vec<_> = state.nodes().filter(is_ready_worker).take(wanted).cloned().collect();
    let workers = read_all(comparison, workers, &last).await;
    comparison.clocks.0.lock().workers = workers;
    all_answered
}

/// Reads the clocks of nodes. A node that does not answer keeps its `last` reading for some time.
async fn read_all(comparison: &Comparison, nodes: Vec<Arc<Node>>, last: &ReadingsById) -> ReadingsById {
    let read_one = |node: Arc<Node>| async move {
        let clock = match &node.manager {
            Some(manager) => read(&*comparison.dialer, &manager.address, &node).await,
            None => read_node(&*comparison.dialer, &node).await,
        };
        let last = last.get(node.id()).copied().filter(|last| last.at.elapsed() < READING_LIFETIME);
        Some((node.id().to_owned(), clock.and_then(|clock| clock.time).map(ClockReading::new).or(last)?))
    };
    futures::future::join_all(nodes.into_iter().map(read_one)).await.into_iter().flatten().collect()
}

/// Transfers leadership to a manager whose clock is right, if this one leads and its clock is wrong.
async fn step_down_if_wrong(comparison: &Comparison) {
    let Verdict::Wrong(right) = comparison.clocks.verdict() else { return };
    debug_assert!(!agree(right, SignedDuration::ZERO), "a leader whose clock is right would transfer leadership");
    if !comparison.raft.leadership().borrow().is_self {
        return;
    }
    let (state, readings) = (comparison.store.view().state, comparison.clocks.0.lock().managers.clone());
    let successor = state.managers().find_map(|node| {
        let raft_id = node.raft_id()?;
        let is_right = agree(readings.get(node.id())?.offset(), right);
        (is_right && node.spec().role() == Role::Manager && comparison.raft.is_reachable(raft_id)).then_some(raft_id)
    });
    let Some(successor) = successor else { return };
    match comparison.raft.transfer_leadership_to(successor).await {
        Ok(()) => tracing::warn!("this manager has transferred leadership, because its clock is wrong"),
        Err(error) => tracing::warn!(%error, "this manager has a wrong clock, and could not transfer leadership"),
    }
}
