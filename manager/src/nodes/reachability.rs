//! Finds out which nodes are behind NAT: the leader tries to reach each new node at its data-path address. It repeats
//! that for those that it has not reached, because an administrator may open the port later.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use skep_common::tunnel;
use skep_domain::defaults;
use skep_domain::facts::prevents_starts;
use skep_proto::id::NodeFactsId;
use skep_proto::v1::{Action, Node, NodeChange, NodeState, PortAnswer, Reachability};
use tokio::time::{sleep, timeout};

use super::silent_nodes::probe_at;
use crate::control::Control;
use crate::dialer::NODE_PORT;

/// The time between two tests of a node behind NAT.
const RETEST_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest time between two searches for new nodes, for each node of the cluster.
const SEARCH_PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// How long a node that has accepted the connection may take to show its certificate.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most tests at the same time, and the most results in one command.
const MAX_PARALLEL: usize = 128;
/// How long a leader behind NAT waits before each attempt to hand over.
const HANDOVER_DELAY: Duration = Duration::from_secs(3);

/// Runs on the leader until it is dropped.
pub(crate) async fn run(control: &Control) {
    // It would reach the nodes of its own private network, which other nodes can't.
    while is_behind_nat(control) {
        sleep(HANDOVER_DELAY).await;
        hand_over(control).await;
    }
    tokio::join!(test_new_nodes(control), retest(control));
}

async fn test_new_nodes(control: &Control) {
    let mut applied = control.store.needs_plan();
    loop {
        applied.borrow_and_update();
        let started = Instant::now();
        test_all(control, Reachability::Untested).await;
        let nodes = u32::try_from(control.store.view().state.node_count()).unwrap_or(u32::MAX);
        sleep((SEARCH_PAUSE_PER_NODE * nodes).saturating_sub(started.elapsed())).await;
        let _ = timeout(RETEST_INTERVAL, applied.changed()).await;
    }
}

async fn retest(control: &Control) {
    loop {
        test_all(control, Reachability::BehindNat).await;
        sleep(RETEST_INTERVAL).await;
    }
}

/// Tests the ready nodes that have this reachability, and stores what has changed.
async fn test_all(control: &Control, known: Reachability) {
    let state = control.store.view().state;
    let is_due = |node: &&Arc<Node>| node.reachability() == known && node.status().state() == NodeState::Ready;
    let due: Vec<Arc<Node>> =
        state.nodes().filter(|_| defaults::is_encrypted(&state)).filter(is_due).cloned().collect();
    drop(state);
    let tests = futures::stream::iter(due).map(|node| async move { (test(control, &node).await, node) });
    let mut results = tests.buffer_unordered(MAX_PARALLEL).ready_chunks(MAX_PARALLEL);
    while let Some(results) = results.next().await {
        let actions: Vec<_> = results.iter().filter_map(|(found, node)| change(control, node, *found)).collect();
        if !actions.is_empty()
            && let Err(status) = control.propose_to_leader(actions).await
        {
            tracing::debug!(error = status.message(), "the reachability of nodes was not stored");
        }
    }
}

/// `None`: the result is known already, or the node has moved during the test.
fn change(control: &Control, tested: &Node, found: Reachability) -> Option<Action> {
    let current = control.store.view().state.node(tested.id())?;
    let has_moved = current.description().data_path_address != tested.description().data_path_address;
    if has_moved || current.reachability() == found {
        return None;
    }
    if found == Reachability::BehindNat {
        tracing::info!(node.id = tested.id, "the node is behind NAT or a firewall; calls to it use the tunnel");
    }
    Some(Action::new(NodeChange { id: tested.id.clone(), reachability: Some(found.into()), ..NodeChange::default() }))
}

async fn test(control: &Control, node: &Node) -> Reachability {
    let is_reached = match (&node.manager, node.description().data_path_address.parse()) {
        // Raft has tested its address.
        (Some(manager), _) => tunnel::socket_address(&manager.address).is_none(),
        (None, Ok(address)) => answers_at(control, node, address).await,
        (None, Err(_)) => false,
    };
    if is_reached { Reachability::Direct } else { Reachability::BehindNat }
}

async fn answers_at(control: &Control, node: &Node, address: IpAddr) -> bool {
    let (answer, _) = probe_at(control, address).await;
    // Otherwise a router or another machine may have answered.
    let is_own = |text: &String| text.parse() == Ok(address);
    let has_address = is_own(&node.status().address) && node.description().addresses.iter().any(is_own);
    match answer {
        PortAnswer::Accepted | PortAnswer::Refused if has_address => true,
        PortAnswer::Accepted => {
            let handshake = control.dialer.read_clock(&SocketAddr::new(address, NODE_PORT).to_string(), node.id());
            timeout(HANDSHAKE_TIMEOUT, handshake).await.is_ok_and(|clock| clock.is_some())
        }
        _ => false,
    }
}

fn is_behind_nat(control: &Control) -> bool {
    let own = control.raft.members().into_iter().find(|member| member.id == control.raft.id());
    own.is_some_and(|own| tunnel::socket_address(&own.address).is_some())
}

/// Transfers leadership to a healthy manager that is not behind NAT, so that heartbeats don't depend on the tunnel.
async fn hand_over(control: &Control) {
    let state = control.store.view().state;
    let is_suitable = |node: &&Arc<Node>| {
        let has_fault = state.node_facts(NodeFactsId::new(&node.id)).is_some_and(|facts| prevents_starts(&facts));
        !node.is_behind_nat() && !has_fault && control.clocks.node_message(node, false).is_none()
    };
    let mut raft_ids = state.managers().filter(is_suitable).filter_map(|node| node.raft_id());
    let Some(successor) = raft_ids.find(|id| control.raft.is_reachable(*id)) else { return };
    if let Err(error) = control.raft.transfer_leadership_to(successor).await {
        tracing::debug!(%error, "this manager is behind NAT, and could not transfer leadership");
    }
}
