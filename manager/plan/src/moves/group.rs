//! Finds the volumes that have to move together. A task has all its volumes on one node, so a service that mounts two
//! volumes ties them to each other, and to the volumes of the services that share one of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::{OwnedServiceId, ServiceId, VolumeId};
use skep_proto::v1::{Service, Volume, VolumeKind};
use skep_state::State;

use super::MoveError;
use super::records::{MAX_VOLUMES, node_name};
use crate::volumes::{self, Mounters, Reach};

/// Volumes of one node, and the slots that mount them.
#[derive(Debug, Default)]
pub(super) struct VolumeGroup {
    /// By name. One that only a node knows so far has no `meta`.
    pub(super) volumes: BTreeMap<String, Volume>,
    users: BTreeMap<(OwnedServiceId, u64), Arc<Service>>,
}

impl VolumeGroup {
    /// The group of a volume.
    ///
    /// # Errors
    /// A service of the group can't leave the node.
    pub(super) fn of(state: &State, mounters: &Mounters<'_>, first: Volume) -> Result<Self, MoveError> {
        let (mut group, node_id) = (Self::default(), first.node_id.clone());
        let mut found = vec![first];
        while let Some(volume) = found.pop() {
            let name = volume.id.clone();
            if group.volumes.insert(name.clone(), volume).is_some() {
                continue;
            }
            for user in mounters.of(&name) {
                let Some(service) = state.service(ServiceId::new(user.consumer.id)) else { continue };
                if user.binding.reach != Reach::Cluster {
                    return Err(MoveError::OnEachNode { volume: name, service: service.name().to_owned() });
                }
                for binding in user.consumer.bindings(user.consumer.container(), user.slot) {
                    let other = match user.consumer.volume(state, &binding, user.slot) {
                        Some(stored) => Some(Volume::clone(&stored)),
                        None if binding.reach == Reach::Cluster => locate(state, &binding.source).ok(),
                        None => None,
                    };
                    match other.filter(|other| other.node_id == node_id) {
                        Some(other) if other.kind() == VolumeKind::Named => found.push(other),
                        Some(_) => {
                            let (service, node) = (service.name().to_owned(), node_name(state, &node_id));
                            return Err(MoveError::Tied { service, data: binding.source, node });
                        }
                        None => {}
                    }
                }
                group.users.insert((service.id().to_owned(), user.slot), service);
            }
            if group.volumes.len() > MAX_VOLUMES {
                return Err(MoveError::TooManyVolumes(name));
            }
        }
        Ok(group)
    }

    /// Only these volumes, with the slots that follow them.
    pub(super) fn exactly(state: &State, mounters: &Mounters<'_>, names: &[String]) -> Self {
        let followers = names.iter().flat_map(|name| mounters.followers(name));
        let users = followers.filter_map(|user| {
            let service = state.service(ServiceId::new(user.consumer.id))?;
            Some(((service.id().to_owned(), user.slot), service))
        });
        let volumes = names.iter().filter_map(|name| Some((name.clone(), locate(state, name).ok()?)));
        Self { volumes: volumes.collect(), users: users.collect() }
    }

    /// Each service with the slot that mounts a volume.
    pub(super) fn slots(&self) -> Vec<(&Service, u64)> {
        self.users.iter().map(|((_, slot), service)| (service.as_ref(), *slot)).collect()
    }
}

/// The volume with a name: its object, or a new one for the only node that reports it.
pub(super) fn locate(state: &State, name: &str) -> Result<Volume, MoveError> {
    if let Some(volume) = state.volume(VolumeId::new(name)) {
        let is_named = volume.kind() == VolumeKind::Named;
        return if is_named { Ok(Volume::clone(&volume)) } else { Err(MoveError::NotFound(name.to_owned())) };
    }
    match volumes::copies(state, name).as_slice() {
        [] => Err(MoveError::NotFound(name.to_owned())),
        copies if copies.iter().all(|(_, copy)| copy.shared) => Err(MoveError::Shared(name.to_owned())),
        [(node, _)] => Ok(Volume { id: name.to_owned(), node_id: node.id.clone(), ..Volume::default() }),
        copies => {
            let nodes = copies.iter().take(8).map(|(node, _)| node.name()).collect::<Vec<_>>().join(", ");
            Err(MoveError::Split { volume: name.to_owned(), nodes })
        }
    }
}
