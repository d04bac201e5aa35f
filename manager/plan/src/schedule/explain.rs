//! Explains why no node is suitable for a task. The messages are those of Docker Swarm.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::NetworkId;
use skep_proto::v1::Task;

use super::group::Group;
use super::table::{FAILURE_WINDOW, FAILURES, NodeTable, Refusal};
use crate::constraint::Mismatch;
use crate::defaults::TASKS_PER_NODE;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    NotReady,
    Tasks,
    Resources,
    Plugin,
    Constraint,
    Platform,
    HostPort,
    MaxReplicas,
    Network,
}

/// Why a task that has to run on one node waits. `before`: an earlier task of the same slot that still runs there.
pub(super) fn bound(
    table: &NodeTable<'_>,
    node: Option<usize>,
    group: &Group<'_>,
    full: &[&NetworkId],
    task: &Task,
    before: Option<&Arc<Task>>,
) -> String {
    let Some(at) = node else { return "its node is not part of the cluster any more".to_owned() };
    let name = table.node(at).name();
    let reason = reason(table, at, group, full);
    let why = match (before, reason) {
        (Some(before), reason) if reason != Reason::NotReady => {
            // The reason why the container does not stop, if its node has reported one.
            let error = Some(before.status().error.as_str()).filter(|error| !error.is_empty());
            let error = error.map(|error| format!(": {error}")).unwrap_or_default();
            format!("task {} has not ended on node {name}{error}", before.name)
        }
        _ => text(&[(reason, 1)].into()),
    };
    if !task.node_id.is_empty() {
        return why;
    }
    let advice = match reason {
        Reason::Constraint | Reason::Platform => {
            "; let the service run there, or give it another volume: this one would be empty on other nodes"
        }
        Reason::NotReady => "; bring the node back, or remove it from the swarm to start with empty volumes",
        _ => "",
    };
    format!("its volumes are on node {name}: {why}{advice}")
}

/// Why no node is suitable for the tasks of a group.
pub(super) fn unbound(table: &NodeTable<'_>, group: &Group<'_>, full: &[&NetworkId]) -> String {
    let mut counts: BTreeMap<Reason, usize> = BTreeMap::new();
    for at in 0..table.len() {
        *counts.entry(reason(table, at, group, full)).or_default() += 1;
    }
    if counts.is_empty() { "the cluster has no node".to_owned() } else { text(&counts) }
}

/// Names the nodes that were avoided because the service fails there repeatedly.
pub(super) fn avoided(table: &NodeTable<'_>, failing: &[usize]) -> Option<String> {
    let nodes = failing.iter().map(|at| table.node(*at).name()).collect::<Vec<_>>().join(", ");
    let minutes = FAILURE_WINDOW.as_secs() / 60;
    (!failing.is_empty()).then(|| {
        format!("avoided {nodes}: {FAILURES} or more tasks of the service failed there within {minutes} minutes")
    })
}

/// The first reason why the node is not suitable. A node without one was filled by this group.
fn reason(table: &NodeTable<'_>, at: usize, group: &Group<'_>, full: &[&NetworkId]) -> Reason {
    let refusal = table.refusal(at, group, full);
    if refusal == Some(Refusal::NotReady) {
        return Reason::NotReady;
    }
    match group.class.check(table.node(at)) {
        Err(Mismatch::Constraint) => return Reason::Constraint,
        Err(Mismatch::Platform) => return Reason::Platform,
        Ok(()) => {}
    }
    match refusal {
        Some(Refusal::Tasks) => Reason::Tasks,
        Some(Refusal::Plugin) => Reason::Plugin,
        Some(Refusal::HostPort) => Reason::HostPort,
        Some(Refusal::MaxReplicas) => Reason::MaxReplicas,
        Some(Refusal::Network) => Reason::Network,
        _ => Reason::Resources,
    }
}

fn text(counts: &BTreeMap<Reason, usize>) -> String {
    let nodes = |count: usize| if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") };
    let words = |(reason, count): (&Reason, &usize)| {
        let nodes = nodes(*count);
        match reason {
            Reason::NotReady => format!("{nodes} not available for new tasks"),
            Reason::Tasks => format!("no room for more than {TASKS_PER_NODE} tasks on {nodes}"),
            Reason::Resources => format!("insufficient resources on {nodes}"),
            Reason::Plugin => format!("missing plugin on {nodes}"),
            Reason::Constraint => format!("scheduling constraints not satisfied on {nodes}"),
            Reason::Platform => format!("unsupported platform on {nodes}"),
            Reason::HostPort => format!("host-mode port already in use on {nodes}"),
            Reason::MaxReplicas => format!("max replicas per node limit exceeded on {nodes}"),
            Reason::Network => format!("no free network address for {nodes}"),
        }
    };
    counts.iter().map(words).collect::<Vec<_>>().join("; ")
}
