//! Calls for nodes.

use std::sync::Arc;
use std::time::Duration;

use skep_admission::validate;
use skep_common::Hinted;
use skep_domain::nodes::NO_HEARTBEAT_YET;
use skep_proto::id::NodeId;
use skep_proto::v1::{
    Action, Empty, GetRequest, ListNodesRequest, ListNodesResponse, Node, NodeRemark, NodeState, ObjectKind,
    RemoveNodeRequest, Role, UpdateNodeRequest,
};
use skep_state::State;
use tonic::{Code, Status};

use super::{Call, Control, MAX_ATTEMPTS, departure, errors};
use crate::raft;

/// How long the demotion of the only voter waits for the promotion of another node, and how often it looks.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One node by id, prefix or host name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<Node, Status> {
    let view = control.current().await?;
    let node = find(&view.state, &request.reference)?;
    Ok(show(control, &node))
}

/// All nodes.
pub(super) async fn list(control: &Control, _: ListNodesRequest) -> Result<ListNodesResponse, Status> {
    let view = control.current().await?;
    Ok(ListNodesResponse { nodes: view.state.nodes().map(|node| show(control, node)).collect() })
}

/// Changes the specification of a node: availability, labels, role.
pub(super) async fn update(control: &Control, call: &Call, request: UpdateNodeRequest) -> Result<Node, Status> {
    let state = &call.view.state;
    let node = find(state, &request.reference)?;
    let spec = request.spec.ok_or_else(|| Status::invalid_argument("the request has no node spec"))?;
    // Repeated if the leader has changed the node's status or addresses at the same time.
    let plan = |state: &State| {
        let node = find(state, &request.reference)?;
        errors::versioned(ObjectKind::Node, &request.reference, node.meta.as_ref(), request.version)?;
        let mut next = node.as_ref().clone();
        next.spec = Some(validate::node(state, &node, spec.clone()).map_err(errors::invalid)?);
        let answer = Node { id: next.id.clone(), ..Node::default() };
        Ok((vec![Action::put(next)], answer))
    };
    plan(state)?;
    if role(&node) == Role::Manager && spec.role() == Role::Worker {
        wait_for_other_voter(control, &node).await?;
        check_demotion(control, &control.store.view().state, &node).await?;
    }
    control.change_current(call, plan).await
}

/// Removes a worker that is down. With `force`, also one that is up, after its tasks have left the balancers.
pub(super) async fn remove(control: &Control, call: &Call, request: RemoveNodeRequest) -> Result<Empty, Status> {
    let plan = |state: &State| {
        let node = find(state, &request.reference)?;
        if node.manager.is_some() && role(&node) == Role::Worker {
            let text = format!("node {} is being demoted", request.reference);
            return Err(Status::failed_precondition(Hinted::new(text, "try again in a moment")));
        }
        if node.manager.is_some() {
            return Err(Status::failed_precondition(format!(
                "node {} is a cluster manager and is a member of the raft cluster. It must be demoted to worker before \
                 removal",
                request.reference
            )));
        }
        // The containers of a disconnected node continue to run.
        let is_up = matches!(node.status().state(), NodeState::Ready | NodeState::Disconnected);
        if is_up && !request.force {
            let text = format!("node {} is not down and can't be removed", request.reference);
            let hint = "run \"docker swarm leave\" on the node first, or use --force";
            return Err(Status::failed_precondition(Hinted::new(text, hint)));
        }
        Ok((removal(state, &node), Empty {}))
    };
    plan(&call.view.state)?;
    // The rights of other callers are checked only with the removal.
    if call.rights.is_none() {
        let node = find(&call.view.state, &request.reference)?;
        departure::prepare(control, node.id()).await;
    }
    // The view of the call is old after the wait.
    let current_plan = |_: &State| plan(&control.store.view().state);
    let mut attempts = 1;
    loop {
        match control.change_current(call, current_plan).await {
            // The planner has removed an ended task at the same time.
            Err(status) if status.code() == Code::NotFound && attempts < MAX_ATTEMPTS => attempts += 1,
            result => return result,
        }
    }
}

/// The actions that remove a node, its tasks, and the services of its attached containers.
pub(crate) fn removal(state: &State, node: &Node) -> Vec<Action> {
    let attachments: Vec<_> = state.attachments_of_node(node.id()).collect();
    // The task of an attachment may not be assigned to the node yet.
    let unassigned = attachments.iter().flat_map(|service| state.tasks_of_service(service.id()));
    let unassigned = unassigned.filter(|task| task.node_id != node.id);
    let tasks = state.tasks_of_node(node.id()).chain(unassigned);
    let mut actions: Vec<_> = tasks.map(|task| Action::remove(task.id(), 0)).collect();
    actions.extend(attachments.iter().map(|service| Action::remove(service.id(), 0)));
    let version = node.meta().version;
    actions.push(Action::remove(node.id(), version));
    actions
}

impl Control {
    /// Removes a node whose join has failed, by its complete id. Succeeds if the node does not exist.
    pub(crate) async fn forget_node(&self, id: &NodeId) -> Result<(), Status> {
        let plan = |state: &State| match state.node(id) {
            None => Ok((Vec::new(), Empty {})),
            Some(node) if node.manager.is_none() => Ok((removal(state, &node), Empty {})),
            Some(_) => Err(Status::unavailable(format!(
                "node {id} was not removed because it just became a manager; try again"
            ))),
        };
        let call = self.begin(skep_proto::id::new()).await?;
        self.change_current(&call, plan).await.map(|_| ())
    }
}

/// Whether the manager with this Raft id was demoted.
pub(super) fn demoted(state: &State, raft_id: u64) -> bool {
    state.managers().any(|node| node.raft_id() == Some(raft_id) && role(node) == Role::Worker)
}

fn role(node: &Node) -> Role {
    node.spec().role()
}

/// Waits until another manager votes, because scripts demote a node right after they have promoted its successor. A
/// node that was promoted while it is down has no copy of the state.
async fn wait_for_other_voter(control: &Control, node: &Node) -> Result<(), Status> {
    let deadline = tokio::time::Instant::now() + PROMOTION_TIMEOUT;
    loop {
        let (state, members) = (control.store.view().state, control.raft.members());
        let votes = |node: &&Arc<Node>| members.iter().any(|member| Some(member.id) == node.raft_id() && member.voter);
        let others: Vec<_> =
            state.nodes().filter(|other| other.id != node.id && role(other) == Role::Manager).collect();
        if others.iter().any(votes) {
            return Ok(());
        }
        let is_coming = others.iter().any(|other| other.status().state() == NodeState::Ready);
        if !is_coming || tokio::time::Instant::now() > deadline {
            let names: Vec<&str> = others.iter().map(|other| other.name()).collect();
            let (node, names) = (node.name(), names.join(", "));
            let text = format!("manager {node} can't be demoted now: it has the only copy of the swarm's state");
            let hint =
                format!("the promotion of {names} is not complete; wait until \"node ls\" shows it as Reachable");
            return Err(Status::failed_precondition(Hinted::new(text, hint)));
        }
        tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
    }
}

/// Refuses a demotion after which the remaining managers would have no quorum. Managers whose demotion has begun do not
/// count.
async fn check_demotion(control: &Control, state: &State, node: &Node) -> Result<(), Status> {
    let Some(manager) = &node.manager else { return Ok(()) };
    let others = state.managers().filter(|other| other.id != node.id);
    let managers: Vec<(&Arc<Node>, u64)> = others.filter_map(|node| Some((node, node.raft_id()?))).collect();
    let leaving = managers.iter().filter(|(node, _)| role(node) == Role::Worker).map(|(_, id)| *id).collect();
    match control.raft.check_quorum_without(manager.raft_id, &leaving).await {
        Err(raft::Error::WouldLoseQuorum { reachable, needed, .. }) => {
            let down =
                managers.iter().filter(|(node, id)| role(node) == Role::Manager && !control.raft.is_reachable(*id));
            let down: Vec<&str> = down.map(|(node, _)| node.name()).collect();
            let hint = match down.as_slice() {
                [] => "check the disks of the managers whose logs are behind".to_owned(),
                down => format!("start {} again, or demote the managers that are down first", down.join(", ")),
            };
            let text = format!(
                "manager {} can't be demoted now: of the remaining managers, {needed} must be reachable and up to date, but \
                 only {reachable} would be",
                node.name()
            );
            Err(Status::failed_precondition(Hinted::new(text, hint)))
        }
        Err(error @ raft::Error::NoSuccessor { .. }) => Err(errors::raft(error)),
        // Other errors may be temporary. The leader repeats the removal from the Raft group.
        _ => Ok(()),
    }
}

pub(super) fn find(state: &State, reference: &str) -> Result<Arc<Node>, Status> {
    state.find_node(reference).map_err(|error| errors::find(ObjectKind::Node, reference, &error))
}

/// The node, with the information that only the leader or Raft has: who leads, which managers are reachable, whose
/// clock is wrong, and whether the leader still waits for the node's first heartbeat.
fn show(control: &Control, node: &Node) -> Node {
    let mut shown = node.clone();
    if let Some(status) = &mut shown.status
        && status.state() == NodeState::Ready
        && !status.host_reachable
        && control.raft.leadership().borrow().is_self
        && control.liveness.awaits(node.id())
    {
        NO_HEARTBEAT_YET.clone_into(&mut status.message);
        status.set_remark(NodeRemark::NoHeartbeatYet);
    }
    let is_self = node.raft_id() == Some(control.raft.id());
    if let Some(status) = &mut shown.status
        && status.state() == NodeState::Ready
        && !status.host_reachable
        && let Some(message) = control.clocks.node_message(node, is_self)
    {
        status.message = message;
        status.set_remark(NodeRemark::ClockDiffers);
    }
    if let Some(manager) = &mut shown.manager {
        if is_self && let Some(successor) = control.successor() {
            let Hinted { message, hint } = successor.conflict();
            let status = shown.status.get_or_insert_default();
            status.set_remark(NodeRemark::Conflict);
            status.message = format!("{message}; {hint}");
        }
        let leader = control.raft.leadership().borrow().leader.as_ref().map(|leader| leader.id);
        manager.leader = leader == Some(manager.raft_id);
        manager.reachable = control.raft.is_reachable(manager.raft_id);
    }
    shown
}
