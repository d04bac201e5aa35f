//! Determines the state of each node from its heartbeats.
//!
//! After three missed heartbeats, managers try to connect to the node's daemon. If the host does not answer, the node
//! is down and its tasks are replaced. If the host refuses the connection, only the daemon has stopped: the node is
//! disconnected, and its tasks are replaced after a longer timeout. If the daemon accepts the connection, the node is
//! slow and keeps its tasks. But if its certificate or its clock prevents a session, it is down. The next heartbeat
//! makes the node ready again.
//!
//! A node that received a certificate but never connected is removed, because its join was interrupted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use skep_common::phrases::NodeProblem;
use skep_proto::id::{NodeId, OwnedNodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    DownCause, Mount, Node, NodeChange, NodeState, NodeStatus, PortAnswer, Task, TaskChange, TaskState,
};
use skep_state::State;

use crate::defaults;
use crate::round::draft::Draft;
use crate::round::inputs::{Inputs, LeaderTime};

/// Number of heartbeats that a node may miss.
const MISSED_HEARTBEATS: u32 = 3;
/// Number of missed heartbeats after which a node whose daemon accepts connections is slow.
const SLOW_AFTER_HEARTBEATS: u32 = 10;
/// Time that managers have to find out whether a node's host is reachable. A probe takes about a second, but a
/// leader that is starved or waits for its disk starts it late.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// The same in periods of heartbeats, which grow with the cluster: probes wait for their turn if many nodes are silent.
const PROBE_TIMEOUT_HEARTBEATS: u32 = 30;
/// Time from a node's certificate to its first session, before the node is shown as down. In this time it starts its
/// manager and its networks.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a node that never connected is removed. This leaves time to repair its connection.
const JOIN_TIMEOUT: Duration = Duration::from_hours(1);
/// How long the network attachments of a node's containers are kept while the node is down.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_hours(24);
/// How long the states of its tasks may follow the first heartbeat of a node that has returned.
pub(crate) const REPORT_DELAY: Duration = Duration::from_secs(2);
/// How often a planner looks for a heartbeat that it waits for. Heartbeats do not change the state.
pub const HEARTBEAT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The resolution of the leader's clock. A timeout has passed when it is exceeded by this much.
const TICK: Duration = Duration::from_nanos(1);
/// Time between checks whether the host of a node that never connected has joined as another node.
const REJOIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The message with which the leader lists a node whose state is still the one that the last leader knew.
pub const NO_HEARTBEAT_YET: &str = "no heartbeat since the leader changed";

/// Tracks which nodes to check: nodes that changed, whose heartbeats returned, or whose deadline has passed.
#[derive(Debug, Default)]
pub struct DirtyNodes {
    last: Option<State>,
    inputs: Inputs,
    /// When to check each node again, by the leader's clock. Later heartbeats do not change a deadline: the check
    /// computes the new one.
    deadlines: BTreeMap<OwnedNodeId, LeaderTime>,
    /// The deadlines in ascending order.
    by_time: BTreeSet<(LeaderTime, OwnedNodeId)>,
}

impl DirtyNodes {
    fn take(&mut self, view: &State, inputs: &Inputs) -> BTreeSet<OwnedNodeId> {
        let last = std::mem::replace(&mut self.inputs, inputs.clone());
        let has_same_timeouts = |last: &State| defaults::heartbeat(last) == defaults::heartbeat(view);
        let difference = self.last.replace(view.clone()).filter(has_same_timeouts).map(|last| view.since(&last));
        let Some(difference) =
            difference.filter(|difference| !difference.cluster && last.elected_at == inputs.elected_at)
        else {
            (self.deadlines, self.by_time) = Default::default();
            return view.nodes().map(|node| node.id().to_owned()).collect();
        };
        let heartbeats = last.heartbeats.diff(&inputs.heartbeats).filter_map(|item| match item {
            DiffItem::Update { old: (id, old), new: (_, new) } => {
                (old.left != new.left || !self.deadlines.contains_key(id)).then_some(id)
            }
            DiffItem::Add(id, _) | DiffItem::Remove(id, _) => Some(id),
        });
        let answers = last.answers.diff(&inputs.answers).map(|item| match item {
            DiffItem::Update { old: (id, _), .. } | DiffItem::Add(id, _) | DiffItem::Remove(id, _) => id,
        });
        let locked_out = last.locked_out.diff(&inputs.locked_out).map(|item| match item {
            DiffItem::Update { old: (id, _), .. } | DiffItem::Add(id, _) | DiffItem::Remove(id, _) => id,
        });
        let changed =
            difference.nodes.iter().filter_map(|(old, new)| Some(new.as_ref().or(old.as_ref())?.id().to_owned()));
        let expired = self.by_time.range(..(inputs.now + TICK, OwnedNodeId::default())).map(|(_, id)| id);
        heartbeats.chain(answers).chain(locked_out).chain(expired).cloned().chain(changed).collect()
    }

    fn set_deadline(&mut self, id: OwnedNodeId, deadline: Option<LeaderTime>) {
        if let Some(old) = self.deadlines.remove(&id) {
            self.by_time.remove(&(old, id.clone()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert(id.clone(), deadline);
            self.by_time.insert((deadline, id));
        }
    }
}

/// Time since the last heartbeat after which the state of a node changes.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    /// The node is no longer ready.
    heartbeat: Duration,
    /// The node is down, if no probe has a result.
    probed: Duration,
    /// The node is slow, if its daemon accepts connections.
    slow: Duration,
    /// The node is down, if only its daemon has stopped.
    disconnected: Duration,
}

/// The condition of a node that has connected before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeCondition {
    Ready,
    Slow,
    Disconnected,
    Down(DownCause),
    /// Not known yet. The node keeps its state.
    Unknown,
}

/// The condition of a node, `silence` after its last heartbeat. Also returns the silence after which the condition
/// changes, if the managers receive no heartbeat and no other answer from its host.
fn condition(silence: Duration, answer: PortAnswer, timeouts: Timeouts) -> (NodeCondition, Option<Duration>) {
    match answer {
        _ if silence <= timeouts.heartbeat => (NodeCondition::Ready, Some(timeouts.heartbeat)),
        PortAnswer::Unknown if silence <= timeouts.probed => (NodeCondition::Unknown, Some(timeouts.probed)),
        PortAnswer::Unknown | PortAnswer::None => (NodeCondition::Down(DownCause::Silence), None),
        PortAnswer::Refused if silence <= timeouts.disconnected => {
            (NodeCondition::Disconnected, Some(timeouts.disconnected))
        }
        PortAnswer::Refused => (NodeCondition::Down(DownCause::DaemonStopped), None),
        PortAnswer::Accepted if silence <= timeouts.slow => (NodeCondition::Unknown, Some(timeouts.slow)),
        PortAnswer::Accepted => (NodeCondition::Slow, None),
        PortAnswer::OtherSwarm => (NodeCondition::Down(DownCause::OtherSwarm), None),
    }
}

/// Updates the state of all nodes that have to be checked.
pub fn run(draft: &mut Draft<'_>, nodes: &mut DirtyNodes, inputs: &Inputs) {
    let heartbeat = defaults::heartbeat(&draft.state);
    // The probe keeps a late node from being down, so the longer period of a large cluster need not count three times.
    let missed =
        heartbeat.saturating_add(defaults::configured_heartbeat(&draft.state).saturating_mul(MISSED_HEARTBEATS - 1));
    let timeouts = Timeouts {
        heartbeat: missed,
        probed: missed.saturating_add(PROBE_TIMEOUT.max(heartbeat.saturating_mul(PROBE_TIMEOUT_HEARTBEATS))),
        slow: heartbeat.saturating_mul(SLOW_AFTER_HEARTBEATS),
        disconnected: defaults::disconnected(&draft.state),
    };
    let view = draft.state.clone();
    for id in nodes.take(&view, inputs) {
        let deadline = view.node(&id).and_then(|node| check(draft, &node, timeouts, inputs));
        nodes.set_deadline(id, deadline);
    }
    let later = (inputs.now + TICK, OwnedNodeId::default());
    while let Some((at, id)) = nodes.by_time.range(later.clone()..).next().cloned() {
        let deadline = view.node(&id).and_then(|node| check(draft, &node, timeouts, inputs));
        nodes.set_deadline(id, deadline);
        if deadline == Some(at) {
            draft.wake_at(draft.now + at.since(inputs.now));
            break;
        }
    }
}

/// Checks one node. Returns when to check it again if nothing changes: in the next round if an action was decided,
/// because the managers' log may refuse it.
fn check(draft: &mut Draft<'_>, node: &Node, timeouts: Timeouts, inputs: &Inputs) -> Option<LeaderTime> {
    let (now, timeout) = (inputs.now, timeouts.heartbeat);
    let heartbeat = inputs.heartbeats.get(node.id());
    let since_heartbeat = now.since(heartbeat.map_or(inputs.elected_at, |heartbeat| heartbeat.at));
    // A node that has just registered may not have sent a heartbeat to this leader. A time in the future means that
    // the manager that wrote it has a clock that is ahead.
    let registered_at =
        if node_state(node) == NodeState::Ready { node.state_since() } else { node.meta().updated_at() };
    let since_registered = draft.now.checked_since(registered_at).filter(|_| !host_reachable(node));
    let silence = since_registered.map_or(since_heartbeat, |since| since.min(since_heartbeat));

    let left = heartbeat.is_some_and(|heartbeat| heartbeat.left);
    let answer = inputs.answers.get(node.id()).copied().unwrap_or_default();
    // A new leader continues the timeout of a disconnected node, once it has confirmed that the daemon does not run.
    let silence = match inputs.disconnected.get(node.id()) {
        Some(since) if heartbeat.is_none() && answer == PortAnswer::Refused => silence.max(now.since(*since)),
        _ => silence,
    };
    let when_silent_for = |timeout: Duration| now + timeout.saturating_sub(silence) + TICK;
    let is_silent = match node_state(node) {
        NodeState::Down => heartbeat.is_none() || since_heartbeat > timeout,
        _ => silence > timeout,
    };
    let locked_out = inputs.locked_out.get(node.id()).filter(|_| is_silent && !left && answer == PortAnswer::Accepted);
    if let Some((cause, message)) = locked_out.filter(|(_, message)| *message != node.status().message).cloned() {
        let (state, cause) = (NodeState::Down.into(), cause.into());
        let status = NodeStatus { state, message, host_reachable: true, cause, ..NodeStatus::default() };
        set_status(draft, node, status, silence);
        return Some(now);
    }
    let (state, cause) = match node_state(node) {
        NodeState::Down if left => return None,
        _ if left => (NodeState::Down, DownCause::Left),
        NodeState::Ready | NodeState::Disconnected => {
            let (condition, until) = match condition(silence, answer, timeouts) {
                // A new leader without heartbeats does not replace what the last leader knew.
                (NodeCondition::Ready, until) if heartbeat.is_none() => (NodeCondition::Unknown, until),
                known => known,
            };
            if set_condition(draft, node, condition, silence, timeouts) {
                return Some(now);
            }
            return until.map(when_silent_for);
        }
        NodeState::Unknown if silence > timeout.max(FIRST_SESSION_TIMEOUT) => {
            (NodeState::Down, DownCause::NeverConnected)
        }
        NodeState::Unknown => return Some(when_silent_for(timeout.max(FIRST_SESSION_TIMEOUT))),
        // A new leader has no heartbeats yet. A short time without one does not show that the node is alive.
        NodeState::Down if heartbeat.is_some() && since_heartbeat <= timeout => {
            (NodeState::Ready, DownCause::Unspecified)
        }
        NodeState::Down if answer == PortAnswer::OtherSwarm && down_cause(node) != DownCause::OtherSwarm => {
            (NodeState::Down, DownCause::OtherSwarm)
        }
        // The host answered until now.
        NodeState::Down
            if answer == PortAnswer::None && (host_reachable(node) || down_cause(node) == DownCause::OtherSwarm) =>
        {
            (NodeState::Down, DownCause::Silence)
        }
        NodeState::Down if has_connected(node) || node.manager.is_some() || node.expected => {
            return end_attachments(draft, node).map(|left| now + left);
        }
        NodeState::Down if silence > JOIN_TIMEOUT || joined_again(&draft.state, node) => {
            draft.remove(node.id());
            return Some(now);
        }
        NodeState::Down => return Some(when_silent_for(JOIN_TIMEOUT).min(now + REJOIN_CHECK_INTERVAL)),
    };
    let message = explanation(cause).to_owned();
    let status = NodeStatus { state: state.into(), cause: cause.into(), message, ..NodeStatus::default() };
    set_status(draft, node, status, silence);
    Some(now)
}

/// Stores the condition of a node. Returns whether its state changed.
fn set_condition(
    draft: &mut Draft<'_>,
    node: &Node,
    condition: NodeCondition,
    silence: Duration,
    timeouts: Timeouts,
) -> bool {
    let (state, message, host_reachable) = match condition {
        NodeCondition::Unknown => return false,
        NodeCondition::Ready => (NodeState::Ready, String::new(), false),
        NodeCondition::Slow => {
            let details =
                format!("no heartbeat for more than {} s, but its daemon is still running", timeouts.slow.as_secs());
            (NodeState::Ready, NodeProblem::Slow.message(details), true)
        }
        NodeCondition::Disconnected => {
            let after = timeouts.disconnected.as_secs();
            let message =
                format!("its daemon is not running; its tasks keep running and will be replaced after {after} s");
            (NodeState::Disconnected, message, true)
        }
        NodeCondition::Down(cause) => (NodeState::Down, explanation(cause).to_owned(), host_reachable(node)),
    };
    let old = node.status();
    let changed = (old.state(), old.host_reachable) != (state, host_reachable);
    if changed {
        let mut status = NodeStatus { state: state.into(), message, host_reachable, ..NodeStatus::default() };
        if let NodeCondition::Down(cause) = condition {
            status.set_cause(cause);
        }
        set_status(draft, node, status, silence);
    }
    changed
}

/// Removes the network attachments of a node's containers when the node has been down for [`ATTACHMENT_TIMEOUT`].
/// Returns the remaining time, if the node has attachments. Tasks of services keep their addresses until the node is
/// removed.
fn end_attachments(draft: &mut Draft<'_>, node: &Node) -> Option<Duration> {
    let view = draft.state.clone();
    let mut attachments = view.attachments_of_node(node.id()).peekable();
    attachments.peek()?;
    let left = (node.state_since() + ATTACHMENT_TIMEOUT).since(draft.now);
    if !left.is_zero() {
        return Some(left);
    }
    for service in attachments {
        for task in view.tasks_of_service(service.id()) {
            // The state removes only ended tasks, because their addresses become free.
            let status = draft.status(TaskState::Orphaned, "its node was down for too long");
            draft.change_task(TaskChange { id: task.id.clone(), status: Some(status), ..TaskChange::default() });
            draft.remove(task.id());
        }
        draft.remove(service.id());
    }
    None
}

/// Whether a node has ever opened a session. Its first session sets the data path address.
fn has_connected(node: &Node) -> bool {
    !node.description().data_path_address.is_empty()
}

/// Whether the host of a node that never connected has joined later as another node.
fn joined_again(state: &State, node: &Node) -> bool {
    let host = |node: &Node| {
        let address = Some(&node.status().address).filter(|address| !address.is_empty())?;
        Some((address.clone(), node.description.as_ref()?.hostname.clone()))
    };
    let Some(own) = host(node) else { return false };
    let since = node.meta().created_ns;
    let is_next = |other: &Node| has_connected(other) && other.meta().created_ns > since;
    state.nodes_named(&own.1).any(|other| is_next(other) && host(other).as_ref() == Some(&own))
}

/// Replaces the status of a node, `silence` after its last heartbeat. The address stays.
fn set_status(draft: &mut Draft<'_>, node: &Node, status: NodeStatus, silence: Duration) {
    let old = node.status();
    let is_absent = |status: &NodeStatus| status.host_reachable || status.state() == NodeState::Down;
    let since_ns = match (is_absent(old), is_absent(&status)) {
        (true, true) => old.since_ns,
        (false, true) => (draft.now - silence).as_ns(),
        (_, false) => draft.now.as_ns(),
    };
    let status = NodeStatus { address: old.address.clone(), since_ns, ..status };
    draft.change_node(NodeChange { id: node.id.clone(), status: Some(status), ..NodeChange::default() });
}

/// Whether a node has ever opened a session. During a migration, the others still run Docker.
pub fn has_registered(node: &Node) -> bool {
    node.description().wire_version != 0
}

/// The state of a node. `Unknown`: the node has never registered.
pub fn node_state(node: &Node) -> NodeState {
    node.status().state()
}

/// Whether the node sends no heartbeats although its host is reachable.
pub fn host_reachable(node: &Node) -> bool {
    node.status().host_reachable
}

/// How long after its election a leader may know only the last leader's states of tasks. By then each node has
/// reported, or is known to be silent.
pub(crate) fn first_reports_within(state: &State) -> Duration {
    defaults::heartbeat(state).saturating_mul(SLOW_AFTER_HEARTBEATS + 1)
}

/// The time of the oldest among the last heartbeats of these nodes: they have reported what happened before. Nodes that
/// are known to be silent or down do not count, so the result lags by a few heartbeats at most.
pub fn reported_until<'a>(nodes: impl Iterator<Item = &'a Arc<Node>>, inputs: &Inputs, now: UnixTime) -> UnixTime {
    let reporting = nodes.filter(|node| node_state(node) == NodeState::Ready && !is_silent(node));
    let oldest = reporting.map(|node| inputs.heartbeats.get(node.id()).map_or(inputs.elected_at, |beat| beat.at)).min();
    now - inputs.now.since(oldest.unwrap_or(inputs.now))
}

/// Whether the daemon of a node sends its heartbeats.
pub fn is_reachable(node: &Node) -> bool {
    node_state(node) == NodeState::Ready && !is_silent(node)
}

/// Whether a node is slow or disconnected: it keeps its tasks, but does not report their ends.
pub fn is_silent(node: &Node) -> bool {
    node_state(node) == NodeState::Disconnected || node_state(node) == NodeState::Ready && host_reachable(node)
}

/// The message of a status with this cause.
fn explanation(cause: DownCause) -> &'static str {
    match cause {
        DownCause::Unspecified | DownCause::CertificateExpired | DownCause::ClockDiffers => "",
        DownCause::Silence => "heartbeat failure",
        DownCause::DaemonStopped => "its daemon is not running",
        DownCause::NeverConnected => "joined the swarm but never connected",
        DownCause::Left => "left the swarm",
        DownCause::OtherSwarm => {
            "it is still a manager of the old swarm, which this swarm replaced; run \"skep swarm follow\" on it"
        }
    }
}

/// Why a node is down.
pub fn down_cause(node: &Node) -> DownCause {
    node.status().cause()
}

/// Whether the node has announced that it leaves. It has stopped its tasks, and does not come back.
pub fn has_left(node: &Node) -> bool {
    node_state(node) == NodeState::Down && down_cause(node) == DownCause::Left
}

/// Whether the node's containers can't be reached: the node is down, and its host does not answer.
pub fn is_unreachable(node: &Node) -> bool {
    node_state(node) == NodeState::Down && !host_reachable(node)
}

/// A message for users about a task whose node sends no heartbeats.
pub fn node_problem(state: &State, task: &Task) -> Option<String> {
    let node = state.absent_node_of(task).filter(|_| task.in_service() && task.occupies_node())?;
    let (name, message) = (node.name(), &node.status().message);
    match node_state(node) {
        NodeState::Down if task.slot == 0 => Some(format!("node {name} is down: {message}")),
        NodeState::Down => {
            let advice = advice_for_down_node(state, task);
            Some(format!("node {name} is down: {message}; the volumes of this task are there: {advice}"))
        }
        NodeState::Disconnected => Some(format!("node {name} is disconnected: {message}")),
        NodeState::Ready | NodeState::Unknown => None,
    }
}

/// What to do about a task whose volumes are on a node that is down. Never suggests removing the primary of a standby.
pub fn advice_for_down_node(state: &State, task: &Task) -> &'static str {
    let wants_standby = |mount: &Mount| {
        state.volume(VolumeId::new(&mount.source)).is_some_and(|volume| volume.wanted_failover().is_some())
    };
    if state.spec_of(task).is_some_and(|spec| spec.container().mounts.iter().any(wants_standby)) {
        "bring the node back; \"skep status\" says whether the standby takes over by itself"
    } else {
        "bring the node back, or remove it from the swarm if it is lost"
    }
}

/// Whether the state of a task can't be determined, because its node is down or was removed.
pub fn is_lost(state: &State, task: &Task) -> bool {
    !task.node_id.is_empty() && state.node_of(task).is_none_or(|node| node_state(&node) == NodeState::Down)
}

/// The name of a node for messages, or its id if it was removed.
pub fn node_name(state: &State, node_id: &str) -> String {
    state.node(NodeId::new(node_id)).map_or_else(|| node_id.to_owned(), |node| node.name().to_owned())
}

/// All known addresses of a node.
pub fn addresses(node: &Node) -> BTreeSet<IpAddr> {
    let description = node.description();
    let texts = description.addresses.iter().chain([&description.data_path_address, &node.status().address]);
    let advertised = node.manager.as_ref().and_then(|manager| manager.address.parse::<SocketAddr>().ok());
    texts
        .filter_map(|text| text.parse().ok())
        .chain(advertised.map(|address| address.ip()))
        .map(|address: IpAddr| address.to_canonical())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_condition_depends_on_the_answer_of_the_host() {
        use PortAnswer::{Accepted, None as Silent, Refused, Unknown};
        let timeouts =
            Timeouts { heartbeat: 3 * SECOND, probed: 33 * SECOND, slow: 10 * SECOND, disconnected: 60 * SECOND };
        for (seconds, answer, expected, again) in [
            (1, Unknown, NodeCondition::Ready, Some(3)),
            (3, Silent, NodeCondition::Ready, Some(3)),
            (4, Unknown, NodeCondition::Unknown, Some(33)),
            (20, Unknown, NodeCondition::Unknown, Some(33)),
            (34, Unknown, NodeCondition::Down(DownCause::Silence), None),
            (4, Silent, NodeCondition::Down(DownCause::Silence), None),
            (4, Refused, NodeCondition::Disconnected, Some(60)),
            (60, Refused, NodeCondition::Disconnected, Some(60)),
            (61, Refused, NodeCondition::Down(DownCause::DaemonStopped), None),
            (4, Accepted, NodeCondition::Unknown, Some(10)),
            (11, Accepted, NodeCondition::Slow, None),
            (4, PortAnswer::OtherSwarm, NodeCondition::Down(DownCause::OtherSwarm), None),
            (86_400, Accepted, NodeCondition::Slow, None),
        ] {
            let found = condition(seconds * SECOND, answer, timeouts);
            assert_eq!(found, (expected, again.map(|seconds: u32| seconds * SECOND)), "{seconds} s, {answer:?}");
        }
    }
}
