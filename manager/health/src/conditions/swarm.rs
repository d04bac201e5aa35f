//! Conditions of the swarm as a whole: its managers, its CA, the versions of its nodes, and its notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::Hinted;
use skep_domain::text::names;
use skep_plan::cluster::rotation::is_outdated;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, ConditionSubject, Node, NodeState, NotificationTarget};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::nodes::NodeCauses;
use super::observations::{Consensus, Observations};
use crate::outbox;

/// A rotation of the CA that takes longer is stuck. Nodes that are ready renew their certificates within seconds.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(120);

fn finding(kind: ConditionKind, message: impl Into<String>) -> Finding {
    Finding::new(&ConditionSubject::default(), kind, message)
}

/// Finds an upgrade that is not complete.
pub(super) fn versions(state: &State, findings: &mut Findings) {
    let mut nodes: BTreeMap<(u32, &str), Vec<&str>> = BTreeMap::new();
    for node in state.nodes().filter(|node| !node.description().engine_version.is_empty()) {
        let description = node.description();
        nodes.entry((description.wire_version, &description.engine_version)).or_default().push(node.name());
    }
    if nodes.len() < 2 {
        return;
    }
    // Builds between two releases have the same version.
    let is_ambiguous = |version: &str| nodes.keys().filter(|(_, other)| *other == version).count() > 1;
    let groups = nodes.iter().map(|((format, version), nodes)| match is_ambiguous(version) {
        true => format!("{version} with format {format} on {}", names(nodes)),
        false => format!("{version} on {}", names(nodes)),
    });
    let message = format!("nodes run different versions of Skep: {}", groups.collect::<Vec<_>>().join("; "));
    findings.add(finding(ConditionKind::MixedVersions, message).hint("skep upgrade --plan"));
}

pub(super) fn derive(state: &State, observed: &Observations, nodes: &NodeCauses, findings: &mut Findings) {
    let conflict = observed.conflict.clone();
    let conflict =
        conflict.map(|Hinted { message, hint }| finding(ConditionKind::TwoSwarms, message).critical().hint(hint));
    let consensus = match &observed.consensus {
        Consensus::Healthy => fragile_quorum(state, observed, nodes).or_else(|| only_reachable_manager(state)),
        Consensus::Unconfirmed(reason) => Some(no_leader(state, observed, reason)),
        Consensus::Stalled { is_disk_full } => Some(stalled(*is_disk_full)),
    };
    let targets =
        state.notification_targets().filter(|target| outbox::is_failing(target)).map(|target| not_notified(target));
    for found in [conflict, consensus, rotation(state, observed, nodes)].into_iter().flatten().chain(targets) {
        findings.add(found);
    }
}

fn quorum(observed: &Observations) -> usize {
    observed.voters.len() / 2 + 1
}

fn no_leader(state: &State, observed: &Observations, reason: &str) -> Finding {
    const EFFECT: &str = "containers keep running, but changes are rejected and failed tasks are not replaced";
    let (voters, needed) = (observed.voters.len(), quorum(observed));
    let reachable = observed.voters.difference(&observed.silent_voters).count();
    if reachable >= needed || voters == 0 {
        let message = format!("no leader is reachable from this manager: {reason}");
        return finding(ConditionKind::NoLeader, message)
            .critical()
            .hint("try again; if it persists, check the load, disks and logs of the managers");
    }
    let silent = state.managers().filter(|node| node.raft_id().is_some_and(|id| observed.silent_voters.contains(&id)));
    let silent = names(silent.map(|node| node.name()));
    let message = format!(
        "this manager has no quorum: {reachable} of {voters} managers reachable, {needed} needed \
         (unreachable: {silent}). Unless the others have a quorum, {EFFECT}"
    );
    let hint =
        format!("start {silent}, or repair the network; only if they are lost: skep swarm init --force-new-cluster");
    finding(ConditionKind::NoQuorum, message).critical().hint(hint)
}

fn stalled(is_disk_full: bool) -> Finding {
    let (message, hint) = match is_disk_full {
        true => ("this manager can't store changes or status updates: its disk is full", "skep system df"),
        false => (
            "the managers can't store changes or status updates: their disks are full, slow or unresponsive",
            "run \"skep doctor\" on each manager",
        ),
    };
    finding(ConditionKind::NotStoring, message).critical().hint(hint)
}

/// The voters that the leader does not reach.
fn missing_voters<'a>(state: &'a State, observed: &Observations) -> Vec<&'a Arc<Node>> {
    let is_missing = |node: &&Arc<Node>| {
        let manager = observed.listed_nodes.get(node.id()).and_then(|listed| listed.manager.as_ref());
        manager.is_some_and(|manager| !manager.reachable && observed.voters.contains(&manager.raft_id))
    };
    state.managers().filter(is_missing).collect()
}

/// How many more managers may fail while the others keep their quorum.
pub(super) fn spare_managers(state: &State, observed: &Observations) -> Option<u32> {
    let spare = observed.voters.len().saturating_sub(missing_voters(state, observed).len() + quorum(observed));
    u32::try_from(spare).ok().filter(|_| observed.consensus == Consensus::Healthy)
}

/// Finds that the failure of one more manager would end the quorum. A single manager is the user's choice.
fn fragile_quorum(state: &State, observed: &Observations, nodes: &NodeCauses) -> Option<Finding> {
    let missing = missing_voters(state, observed);
    let voters = observed.voters.len();
    let reachable = voters.saturating_sub(missing.len());
    if voters < 2 || reachable > quorum(observed) {
        return None;
    }
    let Some(first) = missing.first() else {
        let message = "quorum at risk: with 2 managers, the swarm needs both; add a third one";
        return Some(finding(ConditionKind::FragileQuorum, message).notice().hint("skep node promote NODE"));
    };
    let message = format!("quorum at risk: {reachable} of {voters} managers reachable");
    let hint = format!("bring back {}", names(missing.iter().map(|node| node.name())));
    // The time of a node that is ready says nothing about its manager.
    let since = (first.status().state() != NodeState::Ready).then(|| first.status().since());
    let found = finding(ConditionKind::FragileQuorum, message).since(since.unwrap_or_default()).hint(hint);
    Some(found.caused_by(nodes.harm(first.id())))
}

/// Finds that the other managers can't replace one, because nodes don't reach them behind NAT.
fn only_reachable_manager(state: &State) -> Option<Finding> {
    let (behind_nat, reachable): (Vec<&Arc<Node>>, Vec<&Arc<Node>>) =
        state.managers().partition(|node| node.is_behind_nat());
    let ([only], [_, ..]) = (&reachable[..], &behind_nat[..]) else { return None };
    let message = format!("quorum at risk: the swarm needs {}, because the other managers are behind NAT", only.name());
    Some(finding(ConditionKind::FragileQuorum, message).hint("promote a node that is not behind NAT"))
}

fn rotation(state: &State, observed: &Observations, nodes: &NodeCauses) -> Option<Finding> {
    let cluster = state.cluster().filter(|cluster| cluster.root_rotation.is_some())?;
    let outdated: Vec<&Arc<Node>> = state.nodes().filter(|node| is_outdated(&cluster, node)).collect();
    let absent = outdated.iter().find(|node| node.status().state() != NodeState::Ready);
    // The start of a rotation changes the cluster object.
    let since = cluster.meta().updated_at();
    let waiting = names(outdated.iter().map(|node| node.name()));
    let stuck = absent.or(outdated.first().filter(|_| observed.now.since(since) > ROTATION_TIMEOUT));
    let Some(stuck) = stuck else {
        return Some(finding(ConditionKind::CaRotation, "the root CA is being rotated").notice().since(since));
    };
    let message = format!("root CA rotation is stuck: no new certificate on {waiting}, so the old CA stays valid");
    let hint = match stuck.status().state() {
        NodeState::Down => format!("start {0}; if it is lost: skep node rm {0}", stuck.name()),
        _ => format!("run \"skep info\" on {}", stuck.name()),
    };
    Some(finding(ConditionKind::CaRotation, message).since(since).hint(hint).caused_by(nodes.harm(stuck.id())))
}

/// Each target has a condition of its own, which begins and ends by itself.
fn not_notified(target: &NotificationTarget) -> Finding {
    let (name, status) = (&target.id, target.status());
    let subject = ConditionSubject { id: name.clone(), name: name.clone(), ..ConditionSubject::default() };
    let message = format!("notifications to {name} are failing: {}", status.error);
    let found = Finding::new(&subject, ConditionKind::NotNotified, message);
    found.since(UnixTime::from_ns(status.failing_ns)).hint(format!("skep notify test {name}"))
}
