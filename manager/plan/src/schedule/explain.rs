//! Explains why no node is suitable for a task. For up to ten waiting tasks, the messages are those of Docker Swarm.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::phrases::{CONSTRAINTS_NOT_SATISFIED, INSUFFICIENT_RESOURCES};
use skep_domain::constraint::Mismatch;
use skep_domain::defaults::TASKS_PER_NODE;
use skep_domain::facts::Taint;
use skep_domain::nodes::{advice_for_down_node, node_state};
use skep_domain::round::draft::Draft;
use skep_proto::id::{NetworkId, OwnedNodeId, ServiceId};
use skep_proto::v1::{Availability, NodeState, Task, Wait};
use skep_state::State;

use super::column::{Column, exchange};
use super::group::Group;
use super::table::{FAILURE_WINDOW, FAILURES, NodeTable, Refusal};

/// The most avoided nodes that a message names. Each assigned task stores the message.
const MAX_NAMED_NODES: usize = 10;
/// The most waiting tasks of a service whose message counts nodes. Such a message is written again whenever a node
/// joins or is lost.
pub(super) const MAX_TASKS_WITH_COUNTS: usize = 10;

/// Whether the messages of a service's pending tasks count nodes, after `placed` of them have got a node.
pub(super) fn counts_nodes(view: &State, service_id: &ServiceId, placed: usize) -> bool {
    view.pending_tasks_of(service_id).nth(MAX_TASKS_WITH_COUNTS + placed).is_none()
}

/// The message of a task that waits for a node.
pub(super) fn no_suitable_node(why: &str) -> String {
    format!("no suitable node ({why})")
}

/// Stores why a task waits for a node.
pub(super) fn block(draft: &mut Draft<'_>, task: &Task, wait: Wait, why: &str) {
    draft.block(task, wait, &no_suitable_node(why));
}

/// The message of a task that waits for the end of this one, with the reason why its container does not stop.
pub(super) fn stopping(view: &State, task: &Task) -> String {
    let node = view.node_of(task);
    let name = node.as_ref().map_or(task.node_id.as_str(), |node| node.name());
    match task.status().error.as_str() {
        "" => format!("waiting for task {} to stop on node {name}", task.name),
        error => format!("waiting for task {} to stop on node {name}: {error}", task.name),
    }
}

/// Why a task that has to run on one node waits. `before`: an earlier task of the same slot that still runs there.
pub(super) fn bound(
    view: &State,
    table: &NodeTable,
    node: Option<usize>,
    group: &Group<'_>,
    full: &[&NetworkId],
    task: &Task,
    before: Option<&Arc<Task>>,
) -> String {
    let Some(at) = node else { return "its node was removed from the cluster".to_owned() };
    let name = table.node(at).name();
    let reason = Obstacles::of(table, at, group, full).first();
    let why = match (before, reason) {
        (Some(before), reason) if reason != Refusal::NotReady => stopping(view, before),
        _ => text(&[(reason, 1)].into()),
    };
    if !task.node_id.is_empty() {
        return why;
    }
    let other_way = skep_domain::volumes::way_out(group.ties.get(&task.slot).map_or("VOLUME", String::as_str));
    let advice = match reason {
        Refusal::Constraint | Refusal::Platform | Refusal::Permission(_) => {
            format!("; another volume or directory would be empty, so let the service run there, or {other_way}")
        }
        Refusal::NotReady if node_state(table.node(at)) != NodeState::Ready => {
            format!("; {}", advice_for_down_node(view, task))
        }
        Refusal::NotReady if table.node(at).spec().availability() != Availability::Active => {
            format!("; run `skep node update --availability active {name}`, or {other_way}")
        }
        _ => String::new(),
    };
    let data = if group.volumes.is_empty() { "directories" } else { "volumes" };
    format!("its {data} are on node {name}: {why}{advice}")
}

/// Why none of the nodes that suit all services with a volume can take a task.
pub(super) fn among(table: &NodeTable, nodes: &[OwnedNodeId], group: &Group<'_>, full: &[&NetworkId]) -> String {
    let nodes = nodes.iter().filter_map(|id| table.index_of(id));
    format!("among the nodes allowed for all services that share its data: {}", on_nodes(table, nodes, group, full))
}

/// Why the nodes with these indexes are not suitable for the tasks of a group.
pub(super) fn on_nodes(
    table: &NodeTable,
    nodes: impl Iterator<Item = usize>,
    group: &Group<'_>,
    full: &[&NetworkId],
) -> String {
    let mut counts: BTreeMap<Refusal, usize> = BTreeMap::new();
    for at in nodes {
        *counts.entry(Obstacles::of(table, at, group, full).first()).or_default() += 1;
    }
    text(&counts)
}

/// Why no node is suitable for the tasks of a group.
pub(super) fn unbound(table: &NodeTable, group: &Group<'_>, full: &[&NetworkId]) -> String {
    Refusals::default().refresh(table, group, full).message(true)
}

/// Counts the nodes by why they do not suit groups with certain needs.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    nodes: Column<Obstacles>,
    counts: BTreeMap<Obstacles, usize>,
    suitable: BTreeSet<usize>,
    revision: u64,
}

/// A node with neither is suitable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Obstacles {
    of_class: Option<Refusal>,
    of_table: Option<Refusal>,
}

impl Refusals {
    /// Call before each use.
    pub(super) fn refresh(&mut self, table: &NodeTable, group: &Group<'_>, full: &[&NetworkId]) -> &Self {
        for at in self.nodes.take_outdated(table, group.max_replicas != 0) {
            let new = (at < table.len()).then(|| Obstacles::of(table, at, group, full));
            new.into_iter().for_each(|new| *self.counts.entry(new).or_default() += 1);
            let old = self.nodes.replace(at, new);
            old.into_iter().for_each(|old| *self.counts.entry(old).or_default() -= 1);
            let [was_suitable, is_suitable] =
                [old, new].map(|obstacles| (obstacles == Some(Obstacles::default())).then_some(at));
            exchange(&mut self.suitable, was_suitable, is_suitable);
            self.revision += u64::from(old != new);
        }
        self.counts.retain(|_, count| *count > 0);
        self
    }

    /// Increases whenever the result for a node changes.
    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// How many tasks of the group the nodes can take, up to a limit.
    pub(super) fn capacity(&self, table: &NodeTable, group: &Group<'_>, limit: usize) -> usize {
        let add = |sum: usize, at: &usize| Some(sum + table.capacity(*at, group)).filter(|sum| *sum < limit);
        self.suitable.iter().try_fold(0, add).unwrap_or(limit)
    }

    /// The message that each waiting task of a group stores. Unless it [`counts_nodes`], it has no numbers, and names
    /// only the first kind of reason that occurs: capacity, availability, placement. That rarely changes, so a lost
    /// node does not rewrite each task.
    pub(super) fn message(&self, counts_nodes: bool) -> String {
        if self.counts.is_empty() {
            return "the cluster has no node".to_owned();
        }
        if counts_nodes {
            let mut counts = BTreeMap::new();
            self.counts.iter().for_each(|(obstacles, nodes)| *counts.entry(obstacles.first()).or_default() += nodes);
            return text(&counts);
        }
        let with_distance = |obstacles: &Obstacles| match (obstacles.of_class, obstacles.first()) {
            (Some(mismatch), _) => (2, mismatch),
            (None, reason @ (Refusal::NotReady | Refusal::Tainted(_))) => (1, reason),
            (None, reason) => (0, reason),
        };
        let reasons: BTreeSet<(u8, Refusal)> = self.counts.keys().map(with_distance).collect();
        let closest = reasons.first().map(|(distance, _)| *distance);
        let reasons = reasons.into_iter().take_while(|(distance, _)| Some(*distance) == closest);
        reasons.map(|(_, reason)| cause(reason)).collect::<Vec<_>>().join("; ")
    }
}

impl Obstacles {
    fn of(table: &NodeTable, at: usize, group: &Group<'_>, full: &[&NetworkId]) -> Self {
        let of_class = group.class.check(table.node(at)).err().map(|mismatch| match mismatch {
            Mismatch::Constraint => Refusal::Constraint,
            Mismatch::Platform => Refusal::Platform,
            Mismatch::Permission(permission) => Refusal::Permission(permission),
        });
        Self { of_class, of_table: table.refusal(at, group, full) }
    }

    /// The first reason why the node is not suitable. A node without one was filled by this group.
    fn first(self) -> Refusal {
        match self.of_table {
            Some(Refusal::NotReady) => Refusal::NotReady,
            refusal => self.of_class.or(refusal).unwrap_or(Refusal::Resources),
        }
    }
}

/// Names the nodes that were avoided because of their faults, or because the service fails there repeatedly.
pub(super) fn avoided(table: &NodeTable, failing: &[usize]) -> Option<String> {
    let mut by_cause: BTreeMap<Option<Taint>, Vec<&str>> = BTreeMap::new();
    for at in failing.iter().take(MAX_NAMED_NODES) {
        by_cause.entry(table.taint(*at)).or_default().push(table.node(*at).name());
    }
    let minutes = FAILURE_WINDOW.as_secs() / 60;
    let clause = |(taint, nodes): (Option<Taint>, Vec<&str>)| {
        let nodes = nodes.join(", ");
        match taint {
            Some(taint) => format!("avoided {nodes}: {}", taint.cause()),
            None => format!(
                "avoided {nodes}: {FAILURES} or more tasks of the service failed there within {minutes} minutes"
            ),
        }
    };
    (!failing.is_empty()).then(|| by_cause.into_iter().map(clause).collect::<Vec<_>>().join("; "))
}

fn text(counts: &BTreeMap<Refusal, usize>) -> String {
    let nodes = |count: usize| if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    let words = |(reason, count): (&Refusal, &usize)| match reason {
        Refusal::NotReady => format!("{} not available for new tasks", nodes(*count)),
        Refusal::Network => format!("{} for {}", cause(*reason), nodes(*count)),
        _ => format!("{} on {}", cause(*reason), nodes(*count)),
    };
    counts.iter().map(words).collect::<Vec<_>>().join("; ")
}

fn cause(reason: Refusal) -> Cow<'static, str> {
    match reason {
        Refusal::NotReady => "the nodes that match the service are not available for new tasks".into(),
        Refusal::Tainted(taint) => taint.cause().into(),
        Refusal::Tasks => format!("node limit of {TASKS_PER_NODE} tasks reached").into(),
        Refusal::Resources => INSUFFICIENT_RESOURCES.to_string().into(),
        Refusal::Plugin => "missing plugin".into(),
        Refusal::Constraint => CONSTRAINTS_NOT_SATISFIED.to_string().into(),
        Refusal::Platform => "unsupported platform".into(),
        Refusal::Permission(permission) => {
            format!("the setting allow-services does not include {}", permission.name()).into()
        }
        Refusal::HostPort => "host-mode port already in use".into(),
        Refusal::MaxReplicas => "max replicas per node limit exceeded".into(),
        Refusal::Network => "no free network address".into(),
    }
}
