//! What a test lets happen to machines, tasks and the leader.

use skep_domain::round::inputs::LeaderTime;
use skep_plan::Planner;
use skep_proto::id::{NodeId, TaskId};
use skep_proto::time::duration;
use skep_proto::v1::{Action, PortAnswer, TaskState};

use super::Stepper;
use crate::script::MachineEvent;
use crate::world::{End, NodeMachine};

impl Stepper {
    /// Adds the machine of a node.
    pub fn add_machine(&mut self, node: &str) {
        self.world.machines.insert(node.into(), NodeMachine::new(node.into()));
        self.answers.insert(node.into(), PortAnswer::None);
        self.heartbeat(node);
    }

    /// Removes a node with its tasks and its machine.
    pub fn remove_node(&mut self, node: &str) {
        let id = NodeId::new(node);
        let tasks = self.state.tasks_of_node(id).map(|task| Action::remove(task.id(), 0));
        self.must(tasks.chain([Action::remove(id, 0)]).collect());
        self.cause(MachineEvent::PowerOff, node);
        self.world.machines.remove(node);
        self.answers.remove(node);
        self.managers.leader.inputs.answers.remove(id);
        self.managers.leader.inputs.heartbeats.remove(id);
    }

    /// Has no effect on an absent machine.
    pub fn cause(&mut self, event: MachineEvent, node: &str) {
        let now = self.time();
        if let Some(machine) = self.world.machines.get_mut(node) {
            machine.apply(event, &mut self.world.processes, now);
        }
    }

    /// Whether the machine exists, and reaches the managers.
    pub fn is_connected(&self, node: &str) -> bool {
        self.world.machines.get(node).is_some_and(NodeMachine::is_connected)
    }

    /// Begins or ends a partition.
    pub fn set_connected(&mut self, node: &str, connected: bool) {
        self.cause(if connected { MachineEvent::Repair } else { MachineEvent::Partition }, node);
    }

    /// The machine sends nothing more, and probes get this answer.
    pub fn cut_off(&mut self, node: &str, answer: PortAnswer) {
        self.set_connected(node, false);
        self.answers.insert(node.into(), answer);
    }

    /// The node announces that it leaves the swarm.
    pub fn leave(&mut self, node: &str) {
        self.heartbeat(node);
        self.managers.leader.inputs.heartbeats[NodeId::new(node)].left = true;
        self.set_connected(node, false);
    }

    /// The node sends a heartbeat, and does nothing else.
    pub fn heartbeat(&mut self, node: &str) {
        let (inputs, id) = (&mut self.managers.leader.inputs, NodeId::new(node));
        inputs.answers.remove(id);
        inputs.heartbeats.entry(id.to_owned()).or_default().at = LeaderTime(duration(self.now));
    }

    /// Lets nanoseconds pass in which all nodes only send heartbeats.
    pub fn skip(&mut self, ns: i64) {
        self.now += ns;
        for node in self.machines() {
            self.heartbeat(&node);
        }
    }

    /// Another manager leads, and has no heartbeats yet.
    pub fn elect(&mut self) {
        self.managers.elect(self.time());
    }

    /// Another manager leads, and has the same heartbeats.
    pub fn change_leader(&mut self) {
        self.managers.leader.planner = Planner::default();
    }

    /// The program of a task crashes.
    pub fn fail(&mut self, task: &str) {
        self.end_as(task, Some(End::Crashed));
    }

    /// A task completes, fails, or is rejected.
    pub fn end(&mut self, task: &str, state: TaskState) {
        let end = if state == TaskState::Complete { End::Succeeded } else { End::Crashed };
        self.end_as(task, (state != TaskState::Rejected).then_some(end));
    }

    /// The container of a task was lost with its machine, which is back already.
    pub fn lose(&mut self, task: &str) {
        self.end_as(task, Some(End::PowerLoss));
    }

    fn end_as(&mut self, id: &str, end: Option<End>) {
        let (now, Some(task)) = (self.time(), self.state.task(TaskId::new(id))) else { return };
        if let Some(machine) = self.world.machines.get_mut(&task.node_id).filter(|machine| machine.is_connected()) {
            machine.end_task(id, end, &mut self.world.processes, &mut self.managers, now);
            self.commit_reports();
        }
    }
}
