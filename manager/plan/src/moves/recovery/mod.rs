//! Brings volumes back after their loss, or that of their node.
//!
//! The daemon lists the snapshots in the repositories. [`LostVolumes::plan`] then chooses the newest copy of each
//! volume, and one node for all of them. When the user has accepted that, [`start`] stores a move that makes these
//! copies the primaries. From there on it is a move like any other, so it outlives its client and the leader.
//!
//! A restore takes the same way for a volume that is not lost: see [`LostVolumes::to_restore`].

mod choice;
mod job;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::Hinted;
use skep_domain::nodes::{node_name, node_state};
use skep_domain::volumes::catalogue::{Place, Storage, VolumeCopy};
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::pair::Pair;
use skep_domain::volumes::{self, Mounters, needs_recovery};
use skep_proto::id::VolumeId;
use skep_proto::v1::recovery_source::Copy as Source;
use skep_proto::v1::{MovePhase, Node, NodeState, RecoverySource, SnapshotSource, Volume, VolumeKind};
use skep_state::State;

pub use choice::{Choice, ListedRepository, ListedSnapshot};
pub use job::{continued_id, start, start_restore};

use super::request::require_usable;
use crate::schedule::{NoVacancy, Vacancies};

/// How services get their volumes back.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// The node that gets all of them.
    pub node: Arc<Node>,
    /// By the id of the lost volume.
    pub choices: BTreeMap<String, Choice>,
    /// The names under which that node has other data. It gets another name.
    pub displaced: BTreeSet<String>,
    /// What the user has to know before the recovery.
    pub warnings: Vec<String>,
}

impl Recovery {
    /// The argument of [`start`]. `open`: what a node needs to read a snapshot, from the name of the volume, the
    /// repository, and the id of the snapshot.
    pub fn sources(&self, open: impl Fn(&str, &str, &str) -> SnapshotSource) -> BTreeMap<String, RecoverySource> {
        let source = |id: &str, choice: &Choice| match choice.copy.as_ref().map(|copy| &copy.place) {
            Some(Place::Node(_, Storage::Volume(name))) => Source::Volume(name.clone()),
            Some(Place::Node(_, Storage::Standby)) => Source::Standby(true),
            Some(Place::Node(_, Storage::Retained | Storage::Incomplete)) => Source::Retained(true),
            Some(Place::Repository { target, snapshot }) => {
                Source::Snapshot(open(id.rsplit(':').next().unwrap_or(id), target, snapshot))
            }
            None => Source::Empty(true),
        };
        self.choices
            .iter()
            .map(|(id, choice)| (id.clone(), RecoverySource { copy: Some(source(id, choice)) }))
            .collect()
    }
}

/// The volumes that have to be on one node, of which at least one is lost.
#[derive(Debug)]
pub struct LostVolumes<'a> {
    state: &'a State,
    /// Those that need a recovery, by id; not empty.
    pub volumes: Vec<Volume>,
    /// One that works. The others have to join it.
    intact: Option<Volume>,
}

impl<'a> LostVolumes<'a> {
    /// Finds the lost volumes among the one with this id and those that services tie to it.
    ///
    /// # Errors
    /// There are none, or their recovery is in progress.
    pub fn of(state: &'a State, id: &str) -> Result<Self, Hinted> {
        let first = state.volume(VolumeId::new(id)).filter(|volume| volume.kind() != VolumeKind::Directory);
        let first = first.ok_or_else(|| {
            let hint = "\"skep volume ls --all\" lists the volumes; for any other one, use \"skep backup restore\"";
            Hinted::new(
                format!("volume {id} can't be recovered: the swarm does not track it as a service's volume"),
                hint,
            )
        })?;
        if let Some(record) = first.moving.as_ref().filter(|record| record.is_recovery)
            && record.phase() != MovePhase::Switched
        {
            let node = node_name(state, &record.target_node_id);
            let hint = format!("\"skep status\" shows when that has ended; to end it: skep volume move --cancel {id}");
            return Err(Hinted::new(format!("volume {id} is being recovered on node {node}"), hint));
        }
        let group =
            VolumeGroup::for_recovery(state, &Mounters::new(state), Volume::clone(&first)).map_err(|error| {
                Hinted::new(error.to_string(), "use \"skep backup restore\" and \"skep volume move --adopt --force\"")
            })?;
        let (volumes, mut intact): (Vec<_>, Vec<_>) =
            group.volumes.into_values().partition(|volume| needs_recovery(state, volume));
        if volumes.is_empty() {
            return Err(Hinted::new(
                format!("volume {id} needs no recovery: its node {} is not down", first.hostname),
                "\"skep volume move\" takes it to another node, and \"skep backup restore\" back to a backup",
            ));
        }
        Ok(Self { state, volumes, intact: intact.pop() })
    }

    /// Treats the content of a healthy volume as lost, so that a snapshot replaces it. Also returns its node, which is
    /// the only possible one.
    ///
    /// # Errors
    /// See [`start_restore`].
    pub fn to_restore(state: &'a State, id: &str) -> Result<(Self, Arc<Node>), MoveError> {
        let (volume, node) = job::find_restorable(state, id)?;
        Ok((Self { state, volumes: vec![volume], intact: None }, node))
    }

    /// The node that gets the volumes if only backups exist. `to`: the user's choice.
    ///
    /// # Errors
    /// No node can run their services.
    pub fn default_node(&self, to: Option<&Arc<Node>>) -> Result<Arc<Node>, Hinted> {
        let state = self.state;
        if let Some(node) = to.cloned().or_else(|| state.node(self.intact.as_ref()?.node_id())) {
            return Ok(node);
        }
        if let Some(global) = self.volumes.iter().find(|volume| volumes::is_of_global(volume)) {
            return replacement_node(state, global);
        }
        let ids: Vec<String> = self.volumes.iter().map(|volume| volume.id.clone()).collect();
        let group = VolumeGroup::exactly(state, &Mounters::new(state), &ids);
        let take = |is_allowed: &dyn Fn(&Node) -> bool| {
            let is_allowed = |node: &Node| node_state(node) == NodeState::Ready && is_allowed(node);
            Vacancies::of(state, &group.slots()).take(&group.slots(), is_allowed)
        };
        let is_free = |node: &Node| self.volumes.iter().all(|volume| !has_data_as(state, node, volume.name()));
        let is_unused = |node: &Node| self.volumes.iter().all(|volume| self.other_user(node, volume).is_none());
        let taken = take(&is_free).or_else(|_| take(&is_unused)).or_else(|_| take(&|_| true));
        taken.map_err(|NoVacancy { service, reason }| {
            let recover = format!("skep volume recover --to NODE {}", ids[0]);
            let hint = format!("add a node, change the constraints of the service, or choose a node: {recover}");
            Hinted::new(format!("no node can run service {service}: {reason}"), hint)
        })
    }

    /// Chooses the newest copy of each volume, and their node. `to` and `snapshots`: the user's choices, the latter by
    /// the beginnings of their ids.
    ///
    /// # Errors
    /// A volume has no copy, its newest one can't be used, or its name is taken on the node.
    pub fn plan(
        &self,
        repositories: &[ListedRepository],
        to: Option<&Arc<Node>>,
        snapshots: &[String],
    ) -> Result<Recovery, Hinted> {
        let state = self.state;
        let (choices, mut warnings) = choice::choose_all(state, &self.volumes, repositories, snapshots)?;
        self.require_whole_standby(&choices)?;
        let holder = choices.values().find_map(|choice| state.node(choice.copy.as_ref()?.node_id()?));
        let node = self.default_node(to.or(holder.as_ref()))?;
        require_usable(state, &node).map_err(|error| Hinted::new(error.to_string(), "name another node with --to"))?;
        let place = node.name();
        if let Some(intact) = self.intact.as_ref().filter(|intact| intact.node_id != node.id) {
            let message = format!(
                "the recovered services would also need volume {}, which is on node {}",
                intact.id, intact.hostname
            );
            return Err(Hinted::new(message, format!("first: skep volume move {} {place}", intact.id)));
        }
        let mut displaced = BTreeSet::new();
        for volume in &self.volumes {
            let (name, copy) = (volume.name(), choices[&volume.id].copy.as_ref());
            self.require_node(&node, volume, copy)?;
            if is_in_the_way(state, &node, name, copy) && displaced.insert(name.to_owned()) {
                warnings.push(match volumes::copy_on(state, &node.id, name).is_some_and(|other| !other.is_plain) {
                    true => format!("volume {name} of node {place} has driver options, so it must be empty and unused"),
                    false if volume.node_id == node.id && !needs_recovery(state, volume) => {
                        format!("the present content is kept on node {place} as the volume {name}-former-TIME")
                    }
                    false => format!("node {place} has other data as {name}; it is kept as {name}-former-TIME"),
                });
            }
        }
        let mut primaries = self.volumes.iter().filter_map(|volume| state.node(volume.node_id()));
        if let Some(primary) = primaries.find(|primary| node_state(primary) == NodeState::Down) {
            // A new machine may have the host name of the lost one.
            let name = if primary.name() == place { &primary.id } else { primary.name() };
            warnings.push(format!(
                "if node {name} is only cut off, its tasks may still write to their copy; switch it off"
            ));
        }
        Ok(Recovery { node, choices, displaced, warnings })
    }

    /// Checks that a copy can become the primary of a volume on this node.
    fn require_node(&self, node: &Node, volume: &Volume, copy: Option<&VolumeCopy>) -> Result<(), Hinted> {
        let (id, place) = (&volume.id, node.name());
        if let Some(holder) = copy.and_then(VolumeCopy::node_id).filter(|holder| *holder != node.id()) {
            let holder = node_name(self.state, holder.as_str());
            let message = format!("the newest copy of volume {id} is on node {holder}, not on {place}");
            return Err(Hinted::new(message, format!("recover it there, and then run: skep volume move {id} {place}")));
        }
        match self.other_user(node, volume) {
            Some(other) => Err(Hinted::new(
                format!("volume {id} can't be recovered on node {place}: {other} uses the same name there"),
                "name another node with --to",
            )),
            None => Ok(()),
        }
    }

    /// The id of a volume that services use on a node, and that has the name of this one.
    fn other_user(&self, node: &Node, volume: &Volume) -> Option<&'a str> {
        let is_recovered = |other: &Volume| self.volumes.iter().any(|lost| continued_id(lost, node) == other.id);
        let mut of_node = self.state.volumes_of_node(node.id());
        of_node.find(|other| other.name() == volume.name() && !is_recovered(other)).map(|other| other.id.as_str())
    }

    /// The volumes of a standby copy can only be adopted together.
    fn require_whole_standby(&self, choices: &BTreeMap<String, Choice>) -> Result<(), Hinted> {
        let standby_of = |volume: &Volume| match &choices.get(&volume.id)?.copy.as_ref()?.place {
            Place::Node(node_id, Storage::Standby) => Some(node_id),
            Place::Node(..) | Place::Repository { .. } => None,
        };
        let Some(node_id) = self.volumes.iter().find_map(standby_of) else { return Ok(()) };
        let mut members = self.volumes.iter().filter(|volume| Pair::adoptable(self.state, volume).is_some());
        let Some(other) = members.find(|volume| standby_of(volume).is_none()) else { return Ok(()) };
        let (name, node) = (&other.id, node_name(self.state, node_id.as_str()));
        Err(Hinted::new(
            format!("volume {name} has a newer copy than its standby, but the volumes replicated with it don't"),
            format!("use the standby copy, then restore what you need: skep volume move --adopt --force {name} {node}"),
        ))
    }
}

/// The node that has taken the place of one on which a global service has lost a volume. Any other node has data of its
/// own, which only the user may give up.
fn replacement_node(state: &State, lost: &Volume) -> Result<Arc<Node>, Hinted> {
    let is_of_service = |other: &&Arc<Volume>| other.name() == lost.name() && other.service() == lost.service();
    let all: Vec<&Arc<Volume>> = state.volumes_with_prefix(lost.name()).filter(is_of_service).collect();
    let backup_ns = lost.swarm_backup.as_ref().map_or(i64::MAX, |backup| backup.good_ns);
    let is_new = |own: &Volume| {
        let has_namesake = all.iter().any(|other| other.id != own.id && other.hostname == own.hostname);
        own.meta().created_ns > backup_ns && own.last_move.is_none() && own.moving.is_none() && !has_namesake
    };
    let ready = all.iter().filter_map(|own| Some((own, state.node(own.node_id())?)));
    let ready: Vec<_> = ready.filter(|(_, node)| node_state(node) == NodeState::Ready).collect();
    let namesake = ready.iter().find(|(own, _)| own.hostname == lost.hostname);
    let found = namesake.or_else(|| ready.iter().find(|(own, _)| is_new(own)));
    found.map(|(_, node)| Arc::clone(node)).ok_or_else(|| {
        let message = format!(
            "volume {} belongs to a global service, and no new node has joined to replace node {}",
            lost.id, lost.hostname
        );
        Hinted::new(message, "add a node, or name one with --to; its present volume is kept under another name")
    })
}

/// Whether a node has other data than the chosen copy under this name.
fn is_in_the_way(state: &State, node: &Node, name: &str, chosen: Option<&VolumeCopy>) -> bool {
    match chosen.map(|copy| &copy.place) {
        Some(Place::Node(_, Storage::Volume(own))) if own == name => false,
        Some(Place::Node(_, Storage::Retained | Storage::Standby)) => volumes::copy_on(state, &node.id, name).is_some(),
        _ => has_data_as(state, node, name),
    }
}

fn has_data_as(state: &State, node: &Node, name: &str) -> bool {
    volumes::copy_on(state, &node.id, name).is_some() || volumes::retained_on(state, &node.id, name).is_some()
}
