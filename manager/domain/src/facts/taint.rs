//! Which faults of a node matter for new tasks. The scheduler, the orchestrator and the conditions all ask here, so
//! they agree.

use std::fmt::{self, Display, Formatter};

use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{DiskState, NodeFacts, NodeFault, Service, Task, TaskState};
use skep_state::State;

/// Pressure or a failure that keeps new tasks off a node, like the taints that Kubernetes derives from node conditions.
/// The worst one is the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Taint {
    /// Its memory is nearly used up.
    Memory,
    /// It reaches no other node over an overlay network.
    Isolated,
    /// Its network driver fails.
    Network,
    /// It takes no more images, but can start tasks whose images it has.
    DiskFull,
    /// Nothing can be written to its disk.
    DiskExhausted,
    /// Its disk answers with errors.
    DiskFailed,
    /// Its disk does not answer.
    DiskStalled,
}

impl Taint {
    /// Whether no task can start on the node. With other taints a task may work, so the node still gets those that
    /// have no other one: refusing them would turn a risk into an outage.
    pub fn prevents_starts(self) -> bool {
        self >= Self::DiskExhausted
    }

    /// The cause without its node, as in "disk full on 2 nodes".
    pub fn cause(self) -> &'static str {
        match self {
            Self::Memory => "memory pressure",
            Self::Isolated => "overlay network down",
            Self::Network => "network errors",
            Self::DiskFull | Self::DiskExhausted => "disk full",
            Self::DiskFailed => "disk errors",
            Self::DiskStalled => "disk not responding",
        }
    }
}

impl Display for Taint {
    /// A clause about the node.
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Memory => "it is low on memory",
            Self::Isolated => "it can't reach any other node over the overlay network",
            Self::Network => "its network can't be set up",
            Self::DiskFull | Self::DiskExhausted => "its disk is full",
            Self::DiskFailed => "its disk failed",
            Self::DiskStalled => "its disk is not responding",
        })
    }
}

/// What a fault means for new tasks on its node. `None`: nothing.
pub fn taint_of(fault: &NodeFault) -> Option<Taint> {
    match fault.kind.as_ref()? {
        // Only the tasks that mount this volume suffer, and they can't run elsewhere.
        Kind::Disk(disk) if !disk.volume.is_empty() => None,
        Kind::Disk(disk) => match disk.state() {
            DiskState::Low => None,
            DiskState::Full => Some(Taint::DiskFull),
            DiskState::Exhausted => Some(Taint::DiskExhausted),
            DiskState::Failed => Some(Taint::DiskFailed),
            DiskState::Stalled => Some(Taint::DiskStalled),
        },
        Kind::Memory(_) => Some(Taint::Memory),
        Kind::Network(_) => Some(Taint::Network),
        Kind::Overlay(overlay) => overlay.isolated.then_some(Taint::Isolated),
        Kind::Clock(_)
        | Kind::Certificate(_)
        | Kind::Backup(_)
        | Kind::Router(_)
        | Kind::Firewall(_)
        | Kind::Requests(_)
        | Kind::Limit(_)
        | Kind::Image(_) => None,
    }
}

/// The worst taint of a node. A node that has not reported has none.
pub fn taint(state: &State, node_id: &NodeId) -> Option<Taint> {
    worst(state.node_facts(NodeFactsId::new(node_id.as_str()))?.as_ref())
}

/// Whether the data directory of a node, or the file system of one of its volumes, returns errors or does not respond.
pub fn has_failed_disk(state: &State, node_id: &NodeId, volume: &str) -> bool {
    let Some(facts) = state.node_facts(NodeFactsId::new(node_id.as_str())) else { return false };
    facts.faults.iter().any(|fault| {
        let Some(Kind::Disk(disk)) = &fault.kind else { return false };
        (disk.volume.is_empty() || disk.volume == volume) && disk.state() >= DiskState::Failed
    })
}

/// The worst taint of a node with these facts.
fn worst(facts: &NodeFacts) -> Option<Taint> {
    facts.faults.iter().filter_map(taint_of).max()
}

/// Whether a node with these facts can't start tasks.
pub fn prevents_starts(facts: &NodeFacts) -> bool {
    worst(facts).is_some_and(Taint::prevents_starts)
}

/// Whether a task waits for a node that can't start it, and its successor may start elsewhere without waiting for its
/// end.
///
/// The node may recover and start the task before it learns of the stop. So the task must tolerate a second one in its
/// slot for a moment: it is no job, and has no data of its own.
pub fn is_stuck(state: &State, service: &Service, task: &Task) -> bool {
    let is_starting = task.occupies_node() && task.observed() < TaskState::Running;
    let can_move = || {
        let has_data = state.spec_of(task).is_none_or(|spec| spec.container().exclusive_mounts().next().is_some());
        task.slot != 0 && !task.job && service.attached_container().is_none() && !has_data
    };
    is_starting && task.node_id().and_then(|id| taint(state, id)).is_some_and(Taint::prevents_starts) && can_move()
}
