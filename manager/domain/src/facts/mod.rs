//! What nodes report about themselves: when a report changes the state, and what it means for new tasks.
//!
//! A node always reports all its facts, so a report can be repeated or lost without harm. Facts end with their node.
//! They stay while the node is down, and describe the time before then.

mod requests;
mod taint;
mod tasks;

use std::sync::Arc;

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{Action, Node, NodeFacts, NodeFault};
use skep_state::State;

pub use requests::{FailedRoute, ReplayResults, failed_routes, replay_reports};
pub use taint::{Taint, taint, taint_of};
pub use taint::{has_failed_disk, is_stuck, prevents_starts};
pub use tasks::has_memory_kill;

/// What the managers know about the facts of a node.
#[derive(Debug, Clone, PartialEq)]
pub enum NodeReport {
    /// The facts that the node has reported last.
    Stored(Arc<NodeFacts>),
    /// The node should have reported, and has not. It does so with its first session.
    Missing,
}

/// What the managers know about the facts of a node.
pub fn report(state: &State, node: &Node) -> NodeReport {
    match state.node_facts(NodeFactsId::new(&node.id)) {
        Some(facts) => NodeReport::Stored(facts),
        None => NodeReport::Missing,
    }
}

/// The action that stores the validated facts of a node. `None`: the state has them already, or can't take them.
///
/// A fault keeps the time at which it was first stored, so neither the clock of its node nor a restart of its daemon
/// changes it.
pub fn change(state: &State, reported: &NodeFacts, now: UnixTime) -> Option<Action> {
    state.node(NodeId::new(&reported.id))?;
    let stored = state.node_facts(reported.id());
    let known = stored.as_ref().map_or(&[][..], |stored| &stored.faults);
    let mut next = NodeFacts { meta: stored.as_ref().and_then(|stored| stored.meta), ..reported.clone() };
    for fault in &mut next.faults {
        let same = known.iter().find(|known| subject(known) == subject(fault));
        fault.since_ns = same.map_or(now.as_ns(), |known| known.since_ns);
    }
    (stored.as_deref() != Some(&next)).then(|| Action::put(next))
}

/// The kind of a fault and its volume, container or route. A node has at most one fault for each subject.
pub fn subject(fault: &NodeFault) -> Option<(u8, &str, &str)> {
    let (kind, name): (u8, &str) = match fault.kind.as_ref()? {
        Kind::Disk(disk) => (0, disk.volume.as_str()),
        Kind::Memory(_) => (1, ""),
        Kind::Clock(_) => (2, ""),
        Kind::Certificate(_) => (3, ""),
        Kind::Network(_) => (4, ""),
        Kind::Overlay(_) => (5, ""),
        Kind::Backup(backup) => (6, backup.volume.as_str()),
        Kind::Router(_) => (7, ""),
        Kind::Firewall(_) => (8, ""),
        Kind::Image(_) => (20, ""),
        Kind::Requests(fault) => return Some((21, &fault.service_id, &fault.route)),
        Kind::Limit(limit) => (
            10 + u8::from(limit.processes),
            if limit.task_id.is_empty() { &limit.container_id } else { &limit.task_id },
        ),
    };
    Some((kind, name, ""))
}
