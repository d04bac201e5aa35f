//! Stores a recovery that the user has accepted.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_domain::nodes::node_name;
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::{Mounters, copy_on, global_id, has_catalogue, needs_recovery};
use skep_proto::formats::VOLUME_CATALOGUE;
use skep_proto::id::VolumeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{Action, MovePhase, Node, RecoverySource, Volume, VolumeKind, VolumeMove};
use skep_state::State;

use crate::moves::request::{
    self, MoveMode, needs_subvolume, new_record, obstacle, put, require_no_job, require_usable,
};

/// The id under which a lost volume continues on a node. A global service has another one on each node.
pub fn continued_id(lost: &Volume, node: &Node) -> String {
    global_id(lost, node.id()).unwrap_or_else(|| lost.id.clone())
}

/// The actions with which a node makes the chosen copies the primaries of lost volumes, and the record of one of them.
/// `sources`: by the ids of the volumes. The ids of their moves begin with `id`.
///
/// # Errors
/// A volume works again, or can't be recovered on the node. Then none is, because their tasks need them on one node.
pub fn start(
    state: &State,
    sources: &BTreeMap<String, RecoverySource>,
    target: &Node,
    id: &str,
    now: UnixTime,
) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    require_usable(state, target)?;
    let (mut actions, mut records) = (Vec::new(), Vec::<VolumeMove>::new());
    // With one record, the volumes of a node switch or fail together.
    let mut by_node: BTreeMap<String, Vec<Volume>> = BTreeMap::new();
    for (volume_id, source) in sources {
        let lost = find_lost(state, volume_id)?;
        if !is_adoption(&lost, source, target) {
            let volume = Volume { recovery: Some(source.clone()), ..continuation(state, &lost, target)? };
            by_node.entry(volume.node_id.clone()).or_default().push(volume);
        } else if records.iter().all(|record| !record.volumes.contains(volume_id)) {
            let id = format!("{id}-{}", records.len());
            let (adoption, record) = request::start(state, volume_id, target, MoveMode::Recover, &id, now)?;
            actions.extend(adoption);
            records.push(record);
        }
    }
    for (source_node_id, volumes) in by_node {
        require_support(state, target)?;
        let (mounters, ids) = (Mounters::new(state), Vec::from_iter(volumes.iter().map(|volume| volume.id.clone())));
        let record = VolumeMove {
            adopt: true,
            is_recovery: true,
            // A conversion afterwards would interrupt a database while it recovers.
            to_subvolume: needs_subvolume(state, &VolumeGroup::exactly(state, &mounters, &ids), &target.id),
            volumes: ids,
            source_node_id,
            ..new_record(&format!("{id}-{}", records.len()), target, now)
        };
        obstacle(state, &mounters, &record).map_or(Ok(()), Err)?;
        actions.extend(put(&volumes, &record));
        records.push(record);
    }
    Ok((actions, records.pop().unwrap_or_default()))
}

/// Like [`start`], for one volume that is not lost. Its tasks run while its node reads the snapshot, and then restart.
///
/// # Errors
/// The volume is lost or moves, or a job uses it.
pub fn start_restore(
    state: &State,
    (volume_id, source): (&str, &RecoverySource),
    id: &str,
    now: UnixTime,
) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    let (volume, node) = find_restorable(state, volume_id)?;
    let group = VolumeGroup::exactly(state, &Mounters::new(state), std::slice::from_ref(&volume.id));
    let record = VolumeMove {
        adopt: true,
        is_recovery: true,
        is_restore: true,
        to_subvolume: needs_subvolume(state, &group, &node.id),
        volumes: vec![volume.id.clone()],
        source_node_id: node.id.clone(),
        ..new_record(id, &node, now)
    };
    Ok((put([&Volume { recovery: Some(source.clone()), ..volume }], &record), record))
}

/// A volume whose content the managers can replace now, and its node.
pub(super) fn find_restorable(state: &State, id: &str) -> Result<(Volume, Arc<Node>), MoveError> {
    let volume = state.volume(VolumeId::new(id)).filter(|volume| volume.kind() == VolumeKind::Named);
    let volume = Volume::clone(volume.as_deref().ok_or_else(|| MoveError::NotRestorable(id.to_owned()))?);
    if let Some(record) = &volume.moving {
        return Err(MoveError::Moving { volume: volume.id.clone(), node: node_name(state, &record.target_node_id) });
    }
    let copy = copy_on(state, &volume.node_id, volume.name());
    let Some((node, copy)) = state.node(volume.node_id()).zip(copy) else {
        return Err(MoveError::NoCopy { volume: volume.id, node: volume.hostname });
    };
    if !copy.is_plain {
        return Err(MoveError::NotRestorable(volume.id));
    }
    require_usable(state, &node)?;
    require_support(state, &node)?;
    require_no_job(state, &volume)?;
    Ok((volume, node))
}

fn find_lost(state: &State, id: &str) -> Result<Volume, MoveError> {
    let volume = state.volume(VolumeId::new(id)).filter(|volume| volume.kind() != VolumeKind::Directory);
    let volume = Volume::clone(volume.as_deref().ok_or_else(|| MoveError::NotFound(id.to_owned()))?);
    match needs_recovery(state, &volume) {
        true => Ok(volume),
        false => Err(MoveError::NotLost { volume: volume.id, node: volume.hostname }),
    }
}

/// A standby takes over as in a failover. And if a move has lost its target, its source just continues.
fn is_adoption(lost: &Volume, source: &RecoverySource, target: &Node) -> bool {
    let has_left_target = |record: &VolumeMove| !record.adopt && record.source_node_id == target.id;
    match &source.copy {
        Some(Source::Standby(_)) => true,
        Some(Source::Volume(name)) => *name == lost.id && lost.moving.as_ref().is_some_and(has_left_target),
        Some(Source::Retained(_) | Source::Snapshot(_) | Source::Empty(_)) | None => false,
    }
}

/// The object that gets the data of a lost volume on a node.
fn continuation(state: &State, lost: &Volume, target: &Node) -> Result<Volume, MoveError> {
    let volume = state.volume(VolumeId::new(&continued_id(lost, target))).ok_or_else(|| MoveError::NoGlobalTask {
        service: lost.service().unwrap_or_default().to_owned(),
        node: target.name().to_owned(),
    })?;
    // A move that has switched can't end once its target is lost.
    match volume.moving.as_ref().filter(|record| record.phase() != MovePhase::Switched) {
        Some(record) => {
            Err(MoveError::Moving { volume: volume.id.clone(), node: node_name(state, &record.target_node_id) })
        }
        None => Ok(Volume::clone(&volume)),
    }
}

fn require_support(state: &State, target: &Node) -> Result<(), MoveError> {
    if !has_catalogue(state) {
        return Err(MoveError::NeedsUpgrade("all managers".to_owned()));
    }
    match target.description().wire_version >= VOLUME_CATALOGUE {
        true => Ok(()),
        false => Err(MoveError::NeedsUpgrade(format!("node {}", target.name()))),
    }
}
