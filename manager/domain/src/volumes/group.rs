//! Finds the volumes that have to move together. A task has all its volumes on one node, so a service that mounts two
//! volumes ties them to each other, and to the volumes of the services that share one of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_proto::id::{OwnedServiceId, ServiceId, VolumeId};
use skep_proto::v1::{ContainerSpec, Service, Volume, VolumeKind};
use skep_state::State;

use crate::nodes::node_name;
use crate::volumes::binding::owning_slot;
use crate::volumes::move_error::MoveError;
use crate::volumes::moves::MAX_VOLUMES;
use crate::volumes::{self, Binding, Consumer, Mounters, Reach};

/// Volumes of one node, and the slots that mount them.
#[derive(Debug, Default)]
pub struct VolumeGroup {
    /// By id. One that only a node knows so far has no `meta`. Each of several replicas has an object of its own.
    pub volumes: BTreeMap<String, Volume>,
    users: BTreeMap<(OwnedServiceId, u64), Arc<Service>>,
    /// A service with several replicas that mounts one of the volumes, and that volume.
    replicated_user: Option<(String, String)>,
}

impl VolumeGroup {
    /// The group of a volume.
    ///
    /// # Errors
    /// A service of the group can't leave the node.
    pub fn of(state: &State, mounters: &Mounters<'_>, first: Volume) -> Result<Self, MoveError> {
        let node_id = first.node_id.clone();
        let (mut group, mut found) = (Self::default(), vec![first]);
        while let Some(volume) = found.pop() {
            let name = volume.id.clone();
            if group.volumes.insert(name.clone(), volume).is_some() {
                continue;
            }
            for user in users(state, mounters, &name) {
                let slots = match user.reach {
                    Reach::Cluster => vec![user],
                    Reach::Slot => group.add_replicas(state, mounters, &user.service, &name, &node_id)?,
                    Reach::Directory | Reach::Node => return Err(on_each_node(&name, &user.service)),
                };
                for user in slots {
                    found.extend(user.volumes_on(state, &node_id)?);
                    group.users.insert((user.service.id().to_owned(), user.slot), user.service);
                }
            }
            if group.volumes.len() > MAX_VOLUMES {
                return Err(MoveError::TooManyVolumes(name));
            }
        }
        Ok(group)
    }

    /// Adds the objects that the replicas of a service have for a volume, and returns their slots. Fails if a replica
    /// has other data with that name on another node.
    fn add_replicas(
        &mut self,
        state: &State,
        mounters: &Mounters<'_>,
        service: &Service,
        name: &str,
        node_id: &str,
    ) -> Result<Vec<VolumeUser>, MoveError> {
        let with_name = state.volumes_with_prefix(name).take_while(|volume| volume.name() == name);
        let mut slots = Vec::new();
        for volume in with_name.filter(|volume| volume.service() == Some(service.name())) {
            if volume.node_id != node_id || volume.kind() != VolumeKind::Slot {
                return Err(on_each_node(name, service));
            }
            self.volumes.insert(volume.id.clone(), Volume::clone(volume));
            slots.extend(followers(state, mounters, &volume.id));
        }
        self.replicated_user = Some((service.name().to_owned(), name.to_owned()));
        Ok(slots)
    }

    /// Checks that only single tasks use the volumes, as a standby copy requires.
    ///
    /// # Errors
    /// A service with several replicas mounts one of them.
    pub fn require_single_users(&self) -> Result<(), MoveError> {
        match self.replicated_user.clone() {
            Some((service, volume)) => Err(MoveError::SeveralReplicas { volume, service }),
            None => Ok(()),
        }
    }

    /// The volumes that a recovery has to bring to one node. Unlike [`Self::of`], this includes those of single
    /// replicas, and those on other nodes.
    ///
    /// # Errors
    /// There are too many.
    pub fn for_recovery(state: &State, mounters: &Mounters<'_>, first: Volume) -> Result<Self, MoveError> {
        if let Some(service) = first.service().filter(|_| volumes::is_of_global(&first)) {
            let of_task = state.volumes_of_node(first.node_id()).filter(|other| other.service() == Some(service));
            let volumes = of_task.map(|volume| (volume.id.clone(), Volume::clone(volume))).collect();
            return Ok(Self { volumes, ..Self::default() });
        }
        let (mut group, mut found) = (Self::default(), vec![first]);
        while let Some(volume) = found.pop() {
            if group.volumes.contains_key(&volume.id) {
                continue;
            }
            // Replicas on one node share a volume, and each has an object for it.
            let sharing = state.volumes_of_node(volume.node_id()).filter(|other| other.name() == volume.name());
            let mut tied: Vec<Arc<Volume>> = sharing.filter(|other| !volumes::is_of_global(other)).cloned().collect();
            for user in followers(state, mounters, &volume.id) {
                let consumer = Consumer::of(&user.service);
                tied.extend(user.bindings.iter().filter_map(|binding| consumer.volume(state, binding, user.slot)));
                group.users.insert((user.service.id().to_owned(), user.slot), user.service);
            }
            found.extend(
                tied.into_iter().filter(|other| other.kind() != VolumeKind::Directory).map(Arc::unwrap_or_clone),
            );
            if group.volumes.len() == MAX_VOLUMES {
                return Err(MoveError::TooManyVolumes(volume.id));
            }
            group.volumes.insert(volume.id.clone(), volume);
        }
        Ok(group)
    }

    /// Only the volumes with these ids, with the slots that follow them.
    pub fn exactly(state: &State, mounters: &Mounters<'_>, ids: &[String]) -> Self {
        let followers = ids.iter().flat_map(|id| followers(state, mounters, id));
        let users = followers.map(|user| ((user.service.id().to_owned(), user.slot), user.service));
        let find =
            |id: &String| state.volume(VolumeId::new(id)).map(Arc::unwrap_or_clone).or_else(|| locate(state, id).ok());
        let volumes = ids.iter().filter_map(|id| Some((id.clone(), find(id)?)));
        Self { volumes: volumes.collect(), users: users.collect(), replicated_user: None }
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

impl VolumeUser {
    /// The volumes that the slot has on a node. Fails if one of them can't move.
    fn volumes_on(&self, state: &State, node_id: &str) -> Result<Vec<Volume>, MoveError> {
        let mut tied = Vec::new();
        for binding in &self.bindings {
            let other = match Consumer::of(&self.service).volume(state, binding, self.slot) {
                // The name moves, and takes the objects of the replicas with it.
                Some(own) if binding.reach == Reach::Slot && own.node_id == node_id => {
                    let named = locate(state, &binding.source).ok().filter(|named| named.node_id == node_id);
                    Some(named.unwrap_or_else(|| Volume::clone(&own)))
                }
                Some(stored) => Some(Volume::clone(&stored)),
                None if binding.reach == Reach::Cluster => locate(state, &binding.source).ok(),
                None => None,
            };
            match other.filter(|other| other.node_id == node_id) {
                Some(other) if other.kind() == VolumeKind::Named => tied.push(other),
                Some(_) => {
                    let (service, node) = (self.service.name().to_owned(), node_name(state, node_id));
                    return Err(MoveError::Tied { service, data: binding.source.clone(), node });
                }
                None => {}
            }
        }
        Ok(tied)
    }
}

fn on_each_node(volume: &str, service: &Service) -> MoveError {
    MoveError::OnEachNode { volume: volume.to_owned(), service: service.name().to_owned() }
}

/// The slots whose tasks run on the node of the volume with this id.
fn followers(state: &State, mounters: &Mounters<'_>, id: &str) -> Vec<VolumeUser> {
    let Some(owned) = state.volume(VolumeId::new(id)).filter(|volume| volume.service().is_some()) else {
        return users(state, mounters, id).into_iter().filter(|user| user.reach == Reach::Cluster).collect();
    };
    let owner = || {
        let (service, slot) = (Arc::clone(state.service_named(owned.service()?)?), owning_slot(&owned)?);
        let consumer = Consumer::of(&service);
        let bindings = consumer.bindings(consumer.container(), slot);
        let reach = bindings.iter().find(|binding| binding.source == owned.name())?.reach;
        Some(VolumeUser { service, slot, reach, bindings })
    };
    owner().into_iter().collect()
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
