//! What the two nodes of a move are told. No other node learns of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_common::labels::BackupPlan;
use skep_domain::verification::is_available;
use skep_domain::volumes::moves::{ActiveMove, active};
use skep_domain::volumes::{self, Mounters};
use skep_proto::id::{NodeFactsId, NodeId, OwnedNodeId, VolumeId};
use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{
    ContainerSpec, MoveOrder, MoveOrders, MovePhase, MovedVolume, NodeFacts, Task, Volume, VolumeKind, VolumeMove,
};
use skep_state::{Difference, State};

use crate::slot_spec;

/// The orders of a node. `None`: it has none.
pub fn orders(state: &State, node_id: &NodeId) -> Option<MoveOrders> {
    let mut orders = MoveOrders::default();
    for running in active(state).into_values() {
        let VolumeMove { source_node_id: source, target_node_id: target, adopt, .. } = running.record;
        if target == node_id.as_str() {
            orders.incoming.push(MoveOrder { images: images(state, &running), ..order(state, &running, source) });
        }
        if source == node_id.as_str() && !adopt {
            orders.outgoing.push(order(state, &running, target));
        }
    }
    let facts = state.node_facts(NodeFactsId::new(node_id.as_str()));
    for name in facts.iter().flat_map(|facts| frozen(facts)) {
        match state.volume(VolumeId::new(name)) {
            Some(volume) if stays_frozen(&volume, node_id) => {}
            Some(volume) if volume.node_id() != node_id => orders.retire.push(name.clone()),
            // Without an object, this may be the only copy.
            _ => orders.thaw.push(name.clone()),
        }
    }
    (orders != MoveOrders::default()).then_some(orders)
}

fn frozen(facts: &NodeFacts) -> &[String] {
    facts.moves.as_ref().map_or(&[], |moves| &moves.frozen_volumes)
}

/// Also after the switch, so that the source's day begins when the target has confirmed that it has the data.
fn stays_frozen(volume: &Volume, node_id: &NodeId) -> bool {
    volume.moving.as_ref().is_some_and(|record| {
        record.source_node_id == node_id.as_str() && record.phase() >= MovePhase::LastCopy && !record.adopt
    })
}

fn order(state: &State, running: &ActiveMove<'_>, peer_id: &str) -> MoveOrder {
    // A node takes a step only when the log has it for all volumes.
    let records = running.volumes.iter().filter_map(|volume| volume.moving.as_ref());
    let record = records.min_by_key(|record| (record.phase, record.pass)).unwrap_or(running.record);
    let peer = state.node(NodeId::new(peer_id));
    let mut volumes: Vec<MovedVolume> = running.volumes.iter().map(|volume| moved(state, volume, record)).collect();
    // Replicas that share a volume each have an object for it.
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    volumes.dedup_by(|one, other| one.name == other.name);
    MoveOrder {
        id: record.id.clone(),
        phase: record.phase,
        pass: record.pass,
        adopt: record.adopt,
        volumes,
        peer_node_id: peer_id.to_owned(),
        peer_address: peer.map(|peer| peer.description().data_path_address.clone()).unwrap_or_default(),
        images: Vec::new(),
        to_subvolume: record.to_subvolume,
        standby_id: record.standby_id.clone(),
    }
}

fn moved(state: &State, volume: &Volume, record: &VolumeMove) -> MovedVolume {
    let on_source = volumes::copy_on(state, &record.source_node_id, volume.name()).unwrap_or_default();
    let (name, labels, created_ns) = (volume.name().to_owned(), volume.labels.clone(), on_source.created_ns);
    let mut moved = MovedVolume { name, labels, created_ns, source: volume.recovery.clone(), ..MovedVolume::default() };
    let source = volume.recovery.as_ref().and_then(|source| source.copy.as_ref());
    if record.is_restore {
        // It stays the same volume, so its backups go on as before. A user may have changed their plan on the node.
        let of_mounts = BackupPlan::labels(&volume.labels);
        moved.labels.retain(|label, _| !of_mounts.contains_key(label));
        moved.labels.extend(volume.backup_labels.clone());
    } else if matches!(source, Some(Source::Snapshot(_) | Source::Empty(_))) {
        // The backups of the new volume must not push out those of the lost one, which may be newer.
        moved.created_ns = 0;
        let users = Mounters::new(state).of_volume(volume);
        let mounted = users.iter().find_map(|user| user.mount.volume.clone()).unwrap_or_default();
        moved.options = mounted.driver.unwrap_or_default().options;
        if volume.kind() != VolumeKind::Named {
            moved.labels = mounted.labels;
        }
    }
    moved
}

/// The images that the target needs before the users stop: those of their successors.
fn images(state: &State, running: &ActiveMove<'_>) -> Vec<ContainerSpec> {
    if running.record.phase() != MovePhase::Copying {
        return Vec::new();
    }
    let mut users = running.users(state);
    // An adoption may be the repair of a service that is down, so only tasks that work make it wait.
    users.retain(|task| !running.record.adopt || is_available(state, task));
    next_images(state, users)
}

/// The images of the successors of some tasks.
pub(crate) fn next_images(state: &State, users: Vec<&Arc<Task>>) -> Vec<ContainerSpec> {
    let mut images = Vec::new();
    for spec in users.into_iter().flat_map(|task| slot_spec::next_specs(state, task)) {
        for image in skep_proto::image::all(spec.container()) {
            if !images.contains(&image) {
                images.push(image);
            }
        }
    }
    images
}

/// Whether a node is the target of a move whose users need an image.
pub(crate) fn needs_image(state: &State, node_id: &NodeId, digest: &str) -> bool {
    let incoming = active(state).into_values().filter(|running| running.record.target_node_id == node_id.as_str());
    incoming.flat_map(|running| images(state, &running)).any(|image| skep_proto::image::digest(&image) == Some(digest))
}

/// The nodes whose orders may differ after a change. `state`: the new one.
pub(crate) fn affected_nodes(state: &State, difference: &Difference) -> BTreeSet<OwnedNodeId> {
    let changed = difference.volumes.iter().flat_map(|(old, new)| old.iter().chain(new));
    // Any change may be about a user or the other node of a move.
    let records =
        changed.chain(state.moving_volumes()).flat_map(|volume| volume.moving.iter().chain(&volume.last_move));
    let mut nodes: BTreeSet<&str> = BTreeSet::new();
    nodes.extend(records.flat_map(|record| [record.source_node_id.as_str(), record.target_node_id.as_str()]));
    for facts in difference.node_facts.iter().flat_map(|(old, new)| old.iter().chain(new)) {
        if !frozen(facts).is_empty() {
            nodes.insert(&facts.id);
        }
    }
    nodes.into_iter().map(OwnedNodeId::from).collect()
}
