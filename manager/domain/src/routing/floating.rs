//! Chooses the voters for the floating IP. They grant its lease among themselves, so that it needs no manager.
//!
//! Two leases exclude each other if their majorities share a voter. So the list changes by one node at a time, and only
//! when a majority has known the current list for longer than a lease lasts. These voters refuse all earlier lists.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Availability, FloatingIp, FloatingReport, FloatingVoter, Node, NodeState, Routing};
use skep_state::State;

use super::record::stored;
use super::table::{router_fails_since, runs_router};
use crate::nodes::{has_registered, is_unreachable, node_state};
use crate::round::draft::Draft;

/// The holder calls each voter twice a second. Of five, two may fail.
const MAX_VOTERS: usize = 5;
/// The time from the confirmation of a list to its next change. Promises last 4 s.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long a voter keeps its place although its router fails. A restart of the router must not change the list.
const FAULT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often acknowledgements are checked while a change waits. They do not change the state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `None`: the swarm has no floating IP.
pub fn of(state: &State) -> Option<FloatingIp> {
    stored(state).floating.clone().filter(|floating| !floating.address.is_empty())
}

/// The reports of the voters that are ready.
pub fn reports(state: &State, floating: &FloatingIp) -> Vec<(Arc<Node>, FloatingReport)> {
    let report = |voter: &FloatingVoter| {
        let node = state.node(NodeId::new(&voter.node_id)).filter(|node| node_state(node) == NodeState::Ready)?;
        Some((node, state.node_facts(NodeFactsId::new(&voter.node_id))?.floating.clone()?))
    };
    floating.voters.iter().filter_map(report).collect()
}

/// The name of the node that reports the address.
pub(crate) fn holder(state: &State) -> Option<String> {
    let floating = of(state)?;
    let (node, _) =
        reports(state, &floating).into_iter().find(|(_, report)| report.held_address == floating.address)?;
    Some(node.name().to_owned())
}

/// For a restored state: makes its manager the only voter, unless it forms a majority with those that
/// `answer`. Without one, nobody holds the address, and no change of the list is ever confirmed.
pub fn with_sole_voter(state: &State, manager: &NodeId, answers: impl Fn(&str) -> bool) -> Option<Action> {
    let floating = of(state)?;
    let is_alive = |voter: &&FloatingVoter| voter.node_id == manager.as_str() || answers(&voter.node_id);
    if floating.voters.iter().filter(is_alive).count() > floating.voters.len() / 2 {
        return None;
    }
    let voters = vec![voter(state, &*state.node(manager)?)];
    let floating = FloatingIp { voters, version: floating.version + 1, confirmed_ns: 0, ..floating };
    Some(Action::put(Routing { floating: Some(floating), ..Arc::unwrap_or_clone(stored(state)) }))
}

/// Moves the list of voters one step towards the best one.
pub fn run(draft: &mut Draft<'_>) {
    let Some(mut floating) = of(&draft.state) else { return };
    let (routing, wanted) = (stored(&draft.state), best_voters(&draft.state, &floating, draft.now));
    for known in &mut floating.voters {
        if let Some(since) = router_fails_since(&draft.state, NodeId::new(&known.node_id)) {
            draft.wake_at(since + FAULT_TIMEOUT);
        }
        match draft.state.node(NodeId::new(&known.node_id)) {
            Some(node) => *known = voter(&draft.state, &node),
            None => known.may_hold = false,
        }
    }
    if floating.voters.is_empty() {
        floating.voters = wanted;
    } else if let Some(voters) = next_voters(&floating.voters, &wanted) {
        // The clock of an earlier leader may differ.
        let led_for = draft.inputs.now.since(draft.inputs.elected_at);
        if floating.confirmed_ns == 0 {
            if is_confirmed(draft, &floating, routing.meta().version) {
                floating.confirmed_ns = draft.now.as_ns();
            }
        } else if draft.now.since(UnixTime::from_ns(floating.confirmed_ns)).min(led_for) >= SETTLE_TIME {
            floating = FloatingIp { voters, version: floating.version + 1, confirmed_ns: 0, ..floating };
        }
        draft.wake_at(draft.now + POLL_INTERVAL);
    }
    if routing.floating.as_ref() != Some(&floating) {
        draft.put_record(Routing { floating: Some(floating), ..Arc::unwrap_or_clone(routing) });
    }
}

/// Whether a majority of the voters has applied this generation. Removed nodes count as informed.
fn is_confirmed(draft: &Draft<'_>, floating: &FloatingIp, generation: u64) -> bool {
    let informed = floating.voters.iter().map(|voter| NodeId::new(&voter.node_id)).filter(|id| {
        draft.state.node(id).is_none()
            || draft.inputs.heartbeats.get(*id).is_some_and(|heartbeat| heartbeat.acknowledged >= generation)
    });
    informed.count() * 2 > floating.voters.len()
}

fn voter(state: &State, node: &Node) -> FloatingVoter {
    FloatingVoter {
        node_id: node.id.clone(),
        data_path_address: node.description().data_path_address.clone(),
        may_hold: runs_router(state, node) && !is_unreachable(node),
    }
}

/// An odd number of nodes. Only voters take the address, so those that can do so come first.
fn best_voters(state: &State, floating: &FloatingIp, now: UnixTime) -> Vec<FloatingVoter> {
    let address = floating.address.parse().unwrap_or(Ipv4Addr::UNSPECIFIED);
    let is_near = |subnet: &String| subnet.parse::<Ipv4Net>().is_ok_and(|subnet| subnet.contains(&address));
    let votes = |node: &Node| floating.voters.iter().any(|voter| voter.node_id == node.id);
    let is_up = |node: &Node| node_state(node) != NodeState::Down && has_registered(node);
    let mut nodes: Vec<_> = state.nodes().filter(|node| votes(node) || is_up(node)).collect();
    nodes.sort_by_cached_key(|node| {
        let is_near = node.description().networks.iter().any(is_near);
        let fails = router_fails_since(state, node.id()).is_some_and(|at| !votes(node) || now >= at + FAULT_TIMEOUT);
        let can_hold = (is_up(node), runs_router(state, node), !fails, is_near);
        let is_drained = node.spec().availability() == Availability::Drain;
        std::cmp::Reverse((can_hold, !is_drained, votes(node), node.manager.is_some()))
    });
    nodes.truncate(nodes.len().min(MAX_VOTERS).saturating_sub(1) | 1);
    nodes.into_iter().map(|node| voter(state, node)).collect()
}

/// The list with one node more or less. `None`: it is the wanted one.
fn next_voters(current: &[FloatingVoter], wanted: &[FloatingVoter]) -> Option<Vec<FloatingVoter>> {
    let mut next = current.to_vec();
    match wanted.iter().find(|voter| !current.contains(voter)) {
        Some(missing) if current.len() <= wanted.len() => next.push(missing.clone()),
        _ => {
            let surplus = current.iter().filter(|voter| !wanted.contains(voter)).min_by_key(|voter| voter.may_hold)?;
            next.retain(|voter| voter != surplus);
        }
    }
    Some(next).filter(|next| !next.is_empty())
}
