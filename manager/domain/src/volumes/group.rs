//! Finds the volumes that have to move together. A task has all its volumes on one node, so a service that mounts two
//! volumes ties them to each other, and to the volumes of the services that share one of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::{OwnedServiceId, ServiceId, VolumeId};
use skep_proto::v1::{ContainerSpec, Service, Volume, VolumeKind};
use skep_state::State;

use crate::nodes::node_name;
use crate::volumes::move_error::MoveError;
use crate::volumes::moves::MAX_VOLUMES;
use crate::volumes::{self, Binding, Consumer, Mounters, Reach};

/// Volumes of one node, and the slots that mount them.
#[derive(Debug, Default)]
pub struct VolumeGroup {
    /// By name. One that only a node knows so far has no `meta`.
    pub volumes: BTreeMap<String, Volume>,
    users: BTreeMap<(OwnedServiceId, u64), Arc<Service>>,
}

impl VolumeGroup {
    /// The group of a volume.
    ///
    /// # Errors
    /// A service of the group can't leave the node.
    pub fn of(state: &State, mounters: &Mounters<'_>, first: Volume) -> Result<Self, MoveError> {
        let node_id = first.node_id.clone();
        Self::collect(state, mounters, first, |name, VolumeUser { service, slot, reach, bindings }| {
            if *reach != Reach::Cluster {
                return Err(MoveError::OnEachNode { volume: name.to_owned(), service: service.name().to_owned() });
            }
            let mut tied = Vec::new();
            for binding in bindings {
                let other = match Consumer::of(service).volume(state, binding, *slot) {
                    Some(stored) => Some(Volume::clone(&stored)),
                    None if binding.reach == Reach::Cluster => locate(state, &binding.source).ok(),
                    None => None,
                };
                match other.filter(|other| other.node_id == node_id) {
                    Some(other) if other.kind() == VolumeKind::Named => tied.push(other),
                    Some(_) => {
                        let (service, node) = (service.name().to_owned(), node_name(state, &node_id));
                        return Err(MoveError::Tied { service, data: binding.source.clone(), node });
                    }
                    None => {}
                }
            }
            Ok(tied)
        })
    }

    /// Like [`Self::of`], but with the volumes of all nodes, and without the data that can't move.
    pub fn across_nodes(state: &State, mounters: &Mounters<'_>, first: Volume) -> Result<Self, MoveError> {
        Self::collect(state, mounters, first, |_, user| {
            let followed =
                user.bindings.iter().filter(|binding| user.reach == Reach::Cluster && binding.reach == Reach::Cluster);
            let stored = followed.filter_map(|binding| state.volume(VolumeId::new(&binding.source)));
            Ok(stored.map(Arc::unwrap_or_clone).collect())
        })
    }

    /// `tied`: the volumes that a user of the volume with this name adds to the group.
    fn collect(
        state: &State,
        mounters: &Mounters<'_>,
        first: Volume,
        tied: impl Fn(&str, &VolumeUser) -> Result<Vec<Volume>, MoveError>,
    ) -> Result<Self, MoveError> {
        let (mut group, mut found) = (Self::default(), vec![first]);
        while let Some(volume) = found.pop() {
            let name = volume.id.clone();
            if group.volumes.insert(name.clone(), volume).is_some() {
                continue;
            }
            for user in users(state, mounters, &name) {
                found.extend(tied(&name, &user)?);
                group.users.insert((user.service.id().to_owned(), user.slot), user.service);
            }
            if group.volumes.len() > MAX_VOLUMES {
                return Err(MoveError::TooManyVolumes(name));
            }
        }
        Ok(group)
    }

    /// Only these volumes, with the slots that follow them.
    pub fn exactly(state: &State, mounters: &Mounters<'_>, names: &[String]) -> Self {
        let followers = names
            .iter()
            .flat_map(|name| users(state, mounters, name))
            .filter(|mounter| mounter.reach == Reach::Cluster);
        let users = followers.map(|user| ((user.service.id().to_owned(), user.slot), user.service));
        let volumes = names.iter().filter_map(|name| Some((name.clone(), locate(state, name).ok()?)));
        Self { volumes: volumes.collect(), users: users.collect() }
    }

    /// Each service with the slot that mounts a volume.
    pub fn slots(&self) -> Vec<(&Service, u64)> {
        self.users.iter().map(|((_, slot), service)| (service.as_ref(), *slot)).collect()
    }
}

/// A slot that mounts a volume.
struct VolumeUser {
    service: Arc<Service>,
    slot: u64,
    /// How the volume restricts the slot's node.
    reach: Reach,
    /// The bindings of all mounts of the slot.
    bindings: Vec<Binding>,
}

/// The slots that mount a volume by the specification of their service, or by the one that they have kept.
fn users(state: &State, mounters: &Mounters<'_>, name: &str) -> Vec<VolumeUser> {
    let user = |service: Arc<Service>, container: &ContainerSpec, slot| {
        let bindings = Consumer::of(&service).bindings(container, slot);
        let reach = bindings.iter().find(|binding| binding.source == name)?.reach;
        Some(VolumeUser { service, slot, reach, bindings })
    };
    let wanted = mounters.of(name).into_iter();
    let wanted = wanted.filter_map(|mounter| {
        user(state.service(ServiceId::new(mounter.consumer.id))?, mounter.consumer.container(), mounter.slot)
    });
    let running = state.volume(VolumeId::new(name)).map(|volume| volumes::users(state, &volume)).unwrap_or_default();
    let kept = running.into_iter().filter(|task| task.in_service()).filter_map(|task| {
        let service = state.service(task.service_id()).filter(|service| service.spec_version != task.spec_version)?;
        user(service, state.spec_of(task)?.container(), task.slot)
    });
    wanted.chain(kept).collect()
}

/// The volume with a name: its object, or a new one for the only node that reports it.
pub fn locate(state: &State, name: &str) -> Result<Volume, MoveError> {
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
