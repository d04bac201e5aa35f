//! What each node has to know about its data: what no prune may remove, and what it must not replace by an empty
//! directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NodeId, OwnedNodeId, StackId, VolumeId};
use skep_proto::v1::{DataVersion, NodeFacts, NodeState, Stack, Volume, VolumeClaim, VolumeKind};
use skep_state::{Difference, State};

use super::binding::is_of_global;
use super::data_versions;
use super::mounters::{Mounters, name_prefixes};
use super::pair::Pair;
use super::records::{changed_reports, changed_specs};
use super::reports::{is_lost, read_report};
use crate::nodes::node_state;
use crate::round::dirty::changed_in;

/// With more nodes, the data versions of global services do not advance with time. That costs two log entries for each
/// node and minute.
const MAX_TIMED_NODES: usize = 100;

/// The claims for a node, by name. That for a directory has its path as the name.
pub fn claims(state: &State, node_id: &NodeId) -> Vec<VolumeClaim> {
    let mut claims: BTreeMap<String, VolumeClaim> = BTreeMap::new();
    let is_claimed = |volume: &Volume| volume.kind() != VolumeKind::Directory || must_exist(state, volume);
    for volume in state.volumes_of_node(node_id).filter(|volume| is_claimed(volume)) {
        let first = VolumeClaim { untimed: state.node_count() > MAX_TIMED_NODES, ..VolumeClaim::default() };
        let claim = claims.entry(volume.name().to_owned()).or_insert(first);
        claim.untimed &= is_of_global(volume);
        claim.has_data |= volume.has_data;
        claim.arriving |= data_versions::is_switching(volume);
        if !claim.named {
            claim.data_version = claim
                .data_version
                .into_iter()
                .chain(volume.data_version)
                .max_by_key(|data_version| data_version.position());
        }
        claim.needed |= !volume.services.is_empty()
            || volume.moving.is_some()
            || state.stack(StackId::new(&volume.stack)).is_some();
        if volume.kind() == VolumeKind::Named {
            claim.named = true;
            claim.backup_ns = super::backups::last_backup_ns(state, volume);
            claim.reserved_bytes = volume.reserved_bytes();
            claim.data_version = data_versions::expected(volume);
            claim.used_backup_target = volume.own_backup.clone().unwrap_or_default().target;
            // A new node gets the plan only when `backups::follow` has judged it.
            claim.backup_pending = volume.backup_pending && volume.backup_node_id == volume.node_id;
            if claim.backup_pending {
                claim.backup_labels.clone_from(&volume.backup_labels);
            }
        }
    }
    // A volume without an object may be the one that the user is about to choose, or that of a global service on a
    // drained node.
    let mounters = Mounters::new(state);
    read_report(state, node_id.as_str(), |report| {
        for (name, copy) in &report.present {
            if claims.contains_key(name) {
                continue;
            }
            let needed = mounters.of(name).iter().any(|user| user.consumer.exists());
            // The node remembers this also if the managers are restored from an earlier backup.
            let chosen = state.volume(VolumeId::new(name)).and_then(|volume| volume.data_version);
            let superseded = chosen.zip(copy.data_version).is_some_and(|(chosen, own)| chosen.supersedes(own));
            if needed || superseded {
                claims.insert(name.clone(), VolumeClaim { needed, superseded, ..VolumeClaim::default() });
            }
        }
        for name in report.leftovers().filter(|name| may_be_lost(state, name, node_id)) {
            let claim = claims.entry(name.clone()).or_default();
            (claim.needed, claim.may_be_lost) = (true, true);
        }
    });
    claims.into_iter().map(|(name, claim)| VolumeClaim { name, ..claim }).collect()
}

/// Whether the retained copy of a node may be the last data of a volume: that is missing, on a node that is away, or
/// its standby is not complete.
pub fn may_be_lost(state: &State, name: &str, node_id: &NodeId) -> bool {
    state.volume(VolumeId::new(name)).is_some_and(|volume| {
        is_lost(state, &volume)
            || volume.node_id() != node_id && awaits_standby(state, &volume)
            || data_versions::mismatch(state, &volume).is_some()
            || state.node(volume.node_id()).is_some_and(|node| node_state(&node) != NodeState::Ready)
    })
}

fn awaits_standby(state: &State, volume: &Volume) -> bool {
    volume.standby.is_some() && Pair::of(state, volume).is_none_or(|pair| pair.content_at().is_none())
}

/// Whether a missing directory means that data is lost. The deployment that creates a service may begin with an empty
/// one: its plan has said so, and users reset an application by removing its stack and its files.
fn must_exist(state: &State, directory: &Volume) -> bool {
    let Some(service) = directory.services.first().and_then(|name| state.find_service(name).ok()) else { return false };
    let started_ns = state.stack(StackId::new(&directory.stack)).and_then(|stack| deploying_since(&stack));
    directory.has_data && started_ns.is_none_or(|started_ns| service.meta().created_ns < started_ns)
}

fn deploying_since(stack: &Stack) -> Option<i64> {
    stack.deploying().map(|deployment| deployment.started_ns)
}

/// The nodes whose claims may differ after a change. `state`: the new one.
pub fn affected_nodes(state: &State, difference: &Difference) -> BTreeSet<OwnedNodeId> {
    let volumes = difference.volumes.iter().flat_map(|(old, new)| old.iter().chain(new));
    let mut nodes: BTreeSet<&NodeId> = volumes.map(|volume| volume.node_id()).collect();
    for (old, new) in &difference.stacks {
        if old.as_deref().map(deploying_since) != new.as_deref().map(deploying_since) {
            let volumes = state.volumes().filter(|volume| old.iter().chain(new).any(|stack| stack.id == volume.stack));
            nodes.extend(volumes.map(|volume| volume.node_id()));
        }
    }
    for (old, new) in &difference.volumes {
        let [before, after] = [old, new].map(|volume| lineage(volume.as_ref()?.data_version));
        if let Some(volume) = new.as_ref().or(old.as_ref()).filter(|_| before != after) {
            nodes.extend(state.nodes_with_volume(&volume.id).map(|node| node.id()));
        }
    }
    for (old, new) in &difference.node_facts {
        if !lineages(old.as_deref()).eq(lineages(new.as_deref())) {
            nodes.extend(old.iter().chain(new).map(|facts| NodeId::new(&facts.id)));
        }
    }
    let added = difference.nodes.iter().filter(|(old, _)| old.is_none()).count();
    let removed = difference.nodes.iter().filter(|(_, new)| new.is_none()).count();
    if (state.node_count() > MAX_TIMED_NODES) != (state.node_count() + removed > MAX_TIMED_NODES + added) {
        nodes.extend(state.volumes().map(|volume| volume.node_id()));
    }
    let has_other_nodes =
        difference.nodes.iter().any(|(old, new)| old.as_deref().map(node_state) != new.as_deref().map(node_state));
    let has_other_reports =
        changed_in(&difference.node_facts, |facts| (&facts.volumes, &facts.standby)).next().is_some();
    if has_other_nodes || has_other_reports || !difference.volumes.is_empty() {
        let keeps =
            |facts: &&Arc<NodeFacts>| facts.volumes.as_ref().is_some_and(|report| report.leftovers().next().is_some());
        let retaining_nodes = state.facts_with_retained_copies().chain(changed_reports(difference).filter(keeps));
        nodes.extend(retaining_nodes.map(|facts| NodeId::new(&facts.id)));
    }
    for start in &changed_specs(difference).flat_map(|service| name_prefixes(service)).collect::<BTreeSet<_>>() {
        nodes.extend(state.reported_volumes(start).map(|(_, node_id)| node_id));
    }
    nodes.into_iter().map(NodeId::to_owned).collect()
}

/// The parts of a data version that decide whether a copy is superseded.
fn lineage(data_version: Option<DataVersion>) -> Option<(u64, u64)> {
    data_version.map(|data_version| (data_version.identity, data_version.epoch))
}

fn lineages(facts: Option<&NodeFacts>) -> impl Iterator<Item = (&String, Option<(u64, u64)>)> {
    let present = facts.and_then(|facts| facts.volumes.as_ref()).into_iter().flat_map(|report| &report.present);
    present.map(|(name, copy)| (name, lineage(copy.data_version)))
}
