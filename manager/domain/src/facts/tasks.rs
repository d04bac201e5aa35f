//! What the facts of nodes say about the processes of tasks.

use skep_proto::id::NodeFactsId;
use skep_proto::v1::Task;
use skep_proto::v1::node_fault::Kind;
use skep_state::State;

/// Whether the kernel has killed a process of a task for lack of memory in the last minutes.
pub fn has_memory_kill(state: &State, task: &Task) -> bool {
    state.node_facts(NodeFactsId::new(&task.node_id)).is_some_and(|facts| {
        facts
            .faults
            .iter()
            .any(|fault| matches!(&fault.kind, Some(Kind::Limit(hit)) if hit.task_id == task.id && !hit.processes))
    })
}
