//! What the facts of nodes say about tasks: requests that fail at routers, and processes that were killed for memory.

use std::time::Duration;

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{NodeState, RequestFault, Role, Task};
use skep_state::State;

/// The report of one router.
#[derive(Debug, Clone, Copy)]
pub struct FailedRequests<'a> {
    /// The node whose router reports the failures.
    pub node: &'a NodeId,
    /// Which requests fail, and how.
    pub fault: &'a RequestFault,
    /// When the failures began.
    pub since: UnixTime,
}

impl FailedRequests<'_> {
    /// When the requests began to fail.
    pub fn began(&self) -> UnixTime {
        self.since - Duration::from_secs(self.fault.unnoticed_seconds.into())
    }

    /// Which requests of a service fail.
    pub fn requests(&self) -> &'static str {
        if self.fault.only_writes { "most write requests (such as POST)" } else { "most requests" }
    }

    /// What clients get. It follows "requests".
    pub fn outcome(&self) -> String {
        match self.fault.status {
            0 => "get no response".to_owned(),
            status => format!("return {status}"),
        }
    }
}

/// The reports of all ready nodes. Cost: it reads the facts of all nodes.
pub fn failed_requests(state: &State) -> impl Iterator<Item = FailedRequests<'_>> {
    let faults =
        state.all_node_facts().flat_map(|facts| facts.faults.iter().map(|fault| (NodeId::new(&facts.id), fault)));
    faults.filter_map(|(node, reported)| {
        let Some(Kind::Requests(fault)) = &reported.kind else { return None };
        let is_ready = state.node(node).is_some_and(|node| node.status().state() == NodeState::Ready);
        is_ready.then(|| FailedRequests { node, fault, since: UnixTime::from_ns(reported.since_ns) })
    })
}

/// Whether reports may fail a change. A node may lie, or have a broken network, so it counts alone only for its own
/// tasks. A manager is trusted, and a status shows that its request has arrived.
pub fn are_credible(state: &State, reports: &[FailedRequests<'_>], runs_task: impl Fn(&NodeId) -> bool) -> bool {
    let is_manager = |id: &NodeId| state.node(id).is_some_and(|node| node.spec().role() == Role::Manager);
    match reports {
        [] => false,
        [only] => runs_task(only.node) || (only.fault.status != 0 && is_manager(only.node)),
        [_, _, ..] => true,
    }
}

/// Whether the kernel has killed a process of a task for lack of memory in the last minutes.
pub fn has_memory_kill(state: &State, task: &Task) -> bool {
    state.node_facts(NodeFactsId::new(&task.node_id)).is_some_and(|facts| {
        facts
            .faults
            .iter()
            .any(|fault| matches!(&fault.kind, Some(Kind::Limit(hit)) if hit.task_id == task.id && !hit.processes))
    })
}
