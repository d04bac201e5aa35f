//! The catalogue: all copies of a volume, on nodes and in repositories, ordered by their data versions. Times are only
//! shown to users, because the clocks of nodes differ.
//!
//! Nodes report what they have. But a worker could attract a task and its secrets by reporting a newer copy. So a copy
//! on a worker counts only if the managers have given it the data, and only up to the version that it can have got.
//! [`CopyRecord`]s remember that.

use std::collections::BTreeSet;

use skep_proto::id::{NodeId, OwnedNodeId, VolumeId};
use skep_proto::v1::{
    CopyRecord, CopyRole, CopyView, DataVersion, Node, NodeState, NodeVolumes, Role, Volume, VolumeKind,
};
use skep_state::State;

use super::data_versions::{followed, mismatch};
use super::pair::Pair;
use super::reports::read_report;
use super::swarm_backups;
use crate::facts::has_failed_disk;
use crate::nodes::{node_name, node_state};

/// The most records of one volume. The copy of a forgotten record is unverified.
const MAX_RECORDS: usize = 16;

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeCopy {
    /// Where it is.
    pub place: Place,
    /// What it is for, and how far it can be trusted.
    pub role: CopyRole,
    /// `None`: unknown, or not comparable with that of the volume.
    pub version: Option<DataVersion>,
    /// It has the writes before this time, in Unix nanoseconds. 0: it is current, or the time is unknown.
    pub content_ns: i64,
}

/// Where a copy is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// On the node with this id.
    Node(OwnedNodeId, Storage),
    /// In a repository.
    Repository {
        /// A directory or `s3://BUCKET/PATH`.
        target: String,
        /// The id of the snapshot. Empty: unknown.
        snapshot: String,
    },
}

/// How a node stores a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Storage {
    /// As a volume with this name.
    Volume(String),
    /// Out of sight of containers, for a day after it was last needed.
    Retained,
    /// As the target of replication.
    Standby,
    /// As the remains of a failed transfer.
    Incomplete,
}

impl VolumeCopy {
    /// Orders the copies of one volume: a greater one is the better choice. The time only decides between backups that
    /// have no version.
    pub fn rank(&self) -> impl Ord + use<> {
        (self.is_verified(), self.version.map(DataVersion::position), self.role, self.content_ns)
    }

    /// Whether the managers know that it is a complete state of the volume.
    pub fn is_verified(&self) -> bool {
        self.role >= CopyRole::Backup
    }

    /// `None`: it is in a repository.
    pub fn node_id(&self) -> Option<&NodeId> {
        match &self.place {
            Place::Node(id, _) => Some(id),
            Place::Repository { .. } => None,
        }
    }

    /// Whether it can become the primary now. A repository counts as available until it is read.
    pub fn is_available(&self, state: &State, volume: &Volume) -> bool {
        let Place::Node(id, storage) = &self.place else { return true };
        let is_ready = state.node(id).is_some_and(|node| node_state(&node) == NodeState::Ready);
        let is_usable = match storage {
            Storage::Volume(_) | Storage::Retained => true,
            Storage::Standby => Pair::adoptable(state, volume).is_some(),
            Storage::Incomplete => false,
        };
        is_ready && is_usable && !has_failed_disk(state, id, volume.name())
    }

    /// What clients learn about it.
    pub fn view(&self, state: &State, volume: &Volume) -> CopyView {
        let (location, name) = match &self.place {
            Place::Node(id, Storage::Volume(name)) => (node_name(state, id.as_str()), name.clone()),
            Place::Node(id, _) => (node_name(state, id.as_str()), String::new()),
            Place::Repository { target, snapshot } => (target.clone(), snapshot.clone()),
        };
        let is_available = self.is_available(state, volume);
        CopyView { role: self.role.into(), location, name, content_ns: self.content_ns, is_available }
    }
}

/// All copies of a volume that the managers know, the newest first. Of a repository, they know the last backup.
pub fn of(state: &State, volume: &Volume) -> Vec<VolumeCopy> {
    if volume.kind() == VolumeKind::Directory {
        return Vec::new();
    }
    let mut copies = Vec::new();
    for node in nodes_to_search(state, volume).into_iter().filter_map(|id| state.node(id)) {
        let found = read_report(state, &node.id, |report| NodeCopies { state, volume, node: &node, report }.all());
        copies.extend(found.unwrap_or_default());
    }
    copies.extend([standby(state, volume), own_backup(volume), swarm_backup(state, volume)].into_iter().flatten());
    copies.sort_by_key(|copy| std::cmp::Reverse(copy.rank()));
    copies
}

/// The last backup to the repository in the labels of a volume.
pub fn own_backup(volume: &Volume) -> Option<VolumeCopy> {
    let backup = volume.own_backup.as_ref().filter(|backup| backup.started_ns != 0)?;
    Some(VolumeCopy {
        place: Place::Repository { target: backup.target.clone(), snapshot: String::new() },
        role: CopyRole::Backup,
        version: backup.version.filter(|version| is_of(volume, *version)),
        content_ns: backup.started_ns,
    })
}

/// The last backup of a volume among those of the swarm.
pub fn swarm_backup(state: &State, volume: &Volume) -> Option<VolumeCopy> {
    let backup = volume.swarm_backup.as_ref().filter(|backup| backup.good_ns != 0)?;
    let (target, snapshot) = (swarm_backups::settings(state)?.target, backup.snapshot.clone());
    let place = Place::Repository { target, snapshot };
    Some(VolumeCopy { place, role: CopyRole::Backup, version: backup.version, content_ns: backup.good_ns })
}

/// Whether a copy with this version has data of a volume, and not of another one with its name.
pub fn is_of(volume: &Volume, version: DataVersion) -> bool {
    volume.data_version.is_none_or(|known| known.identity == version.identity)
}

/// On other nodes, the name of a replica's volume is that of other replicas.
fn nodes_to_search<'a>(state: &'a State, volume: &'a Volume) -> BTreeSet<&'a NodeId> {
    let mut ids = BTreeSet::from([volume.node_id()]);
    if volume.kind() == VolumeKind::Named {
        ids.extend(volume.copies.iter().map(|record| NodeId::new(&record.node_id)));
        ids.extend(state.nodes_with_volume(volume.name()).map(|node| node.id()));
        ids.extend(state.facts_with_retained_copies().map(|facts| NodeId::new(&facts.id)));
    }
    ids
}

fn standby(state: &State, volume: &Volume) -> Option<VolumeCopy> {
    let pair = Pair::of(state, volume)?;
    let content_at = pair.content_at()?;
    let reported = pair.report.versions.get(volume.name()).filter(|_| !pair.is_current());
    let version = volume.data_version.map(|known| match reported {
        Some(reported) if has_same_epoch(*reported, known) => *reported,
        // Each epoch has its own standby, but its primary may have learned of the epoch only later.
        Some(_) => DataVersion { generation: 0, ..known },
        None => known,
    });
    let content_ns = if pair.is_current() { 0 } else { content_at.as_ns() };
    let place = Place::Node(pair.standby.node_id.as_str().into(), Storage::Standby);
    Some(VolumeCopy { place, role: CopyRole::Standby, version, content_ns })
}

fn has_same_epoch(one: DataVersion, other: DataVersion) -> bool {
    (one.identity, one.epoch) == (other.identity, other.epoch)
}

/// Reads the copies of a volume from the report of one node.
struct NodeCopies<'a> {
    state: &'a State,
    volume: &'a Volume,
    node: &'a Node,
    report: &'a NodeVolumes,
}

impl NodeCopies<'_> {
    fn all(&self) -> Vec<VolumeCopy> {
        [self.same_name(), self.retained(), self.incomplete()].into_iter().flatten().chain(self.renamed()).collect()
    }

    fn same_name(&self) -> Option<VolumeCopy> {
        let (state, volume, name) = (self.state, self.volume, self.volume.name());
        let facts = self.report.present.get(name).filter(|facts| !facts.shared)?;
        let storage = Storage::Volume(name.to_owned());
        if self.node.id != volume.node_id {
            let is_of_replica = state.volumes_of_node(self.node.id()).any(|other| other.name() == name);
            let copy = match facts.data_version {
                Some(version) => self.earlier(storage, version, facts.changed_ns),
                None => self.copy(storage, CopyRole::Unverified, None, facts.changed_ns),
            };
            return (!is_of_replica).then_some(copy);
        }
        Some(match facts.data_version.filter(|_| mismatch(state, volume).is_some()) {
            Some(version) => self.earlier(storage, version, facts.changed_ns),
            None => {
                let is_ready = node_state(self.node) == NodeState::Ready;
                // After a restore, the time of its loss is unknown.
                let content_ns = if is_ready || self.report.restored { 0 } else { self.node.state_since().as_ns() };
                self.copy(storage, CopyRole::Primary, followed(volume, facts.data_version), content_ns)
            }
        })
    }

    fn retained(&self) -> Option<VolumeCopy> {
        let name = self.volume.name();
        let content_ns = *self.report.retained.get(name)?;
        // A full disk has no room for the version.
        let oldest = || self.records().next()?.version;
        Some(match self.report.retained_versions.get(name).copied().or_else(oldest) {
            Some(version) => self.earlier(Storage::Retained, version, content_ns),
            None => self.copy(Storage::Retained, CopyRole::Unverified, None, content_ns),
        })
    }

    fn incomplete(&self) -> Option<VolumeCopy> {
        let is_there = self.report.incomplete.iter().any(|name| name == self.volume.name());
        is_there.then(|| self.copy(Storage::Incomplete, CopyRole::Incomplete, None, 0))
    }

    /// A node renames a volume that was superseded, or that was in the way of another copy. Once a service uses the
    /// new name, it is a volume of its own.
    fn renamed(&self) -> impl Iterator<Item = VolumeCopy> {
        let prefix = self.volume.former_prefix();
        let renamed =
            self.report.present.range(prefix.clone()..).take_while(move |(name, _)| name.starts_with(&prefix));
        renamed.filter_map(|(name, facts)| {
            let version = facts.data_version.filter(|version| is_of(self.volume, *version))?;
            let is_unused = self.state.volume(VolumeId::new(name)).is_none();
            is_unused.then(|| self.earlier(Storage::Volume(name.clone()), version, facts.changed_ns))
        })
    }

    /// A copy that is no longer in use, for which the node reports this version.
    fn earlier(&self, storage: Storage, reported: DataVersion, content_ns: i64) -> VolumeCopy {
        let recorded = self.records().filter_map(|record| record.version);
        let of_primary = self.volume.data_version.filter(|_| self.node.id == self.volume.node_id);
        let Some(limit) = recorded.chain(of_primary).find(|limit| has_same_epoch(*limit, reported)) else {
            let version = Some(reported).filter(|version| is_of(self.volume, *version));
            // A manager has all secrets anyway. After a restore, the records may not know of its copy.
            let is_trusted = version.is_some() && self.node.spec().role() == Role::Manager;
            let role = if is_trusted { CopyRole::Retained } else { CopyRole::Unverified };
            return self.copy(storage, role, version, content_ns);
        };
        // A node marks a superseded copy by the generation 0.
        let is_within_limit = (1..limit.generation).contains(&reported.generation);
        self.copy(storage, CopyRole::Retained, Some(if is_within_limit { reported } else { limit }), content_ns)
    }

    fn records(&self) -> impl Iterator<Item = &CopyRecord> {
        self.volume.copies.iter().filter(|record| record.node_id == self.node.id)
    }

    fn copy(&self, storage: Storage, role: CopyRole, version: Option<DataVersion>, content_ns: i64) -> VolumeCopy {
        VolumeCopy { place: Place::Node(self.node.id().to_owned(), storage), role, version, content_ns }
    }
}

/// Records that the primary and the standby have the data of a volume. `reported`: the version on the primary.
pub(super) fn record_holders(volume: &mut Volume, reported: Option<DataVersion>) {
    let Some(known) = volume.data_version else { return };
    // It is lower than the known one if the disk was reset.
    if let Some(own) = reported.filter(|own| has_same_epoch(*own, known) && own.generation != 0) {
        record(&mut volume.copies, &volume.node_id, own);
    }
    if let Some(standby) = volume.standby.as_ref().filter(|standby| !standby.node_id.is_empty()) {
        record(&mut volume.copies, &standby.node_id, known);
    }
}

fn record(records: &mut Vec<CopyRecord>, node_id: &str, version: DataVersion) {
    let is_same = |record: &&mut CopyRecord| {
        record.node_id == node_id && record.version.is_some_and(|recorded| has_same_epoch(recorded, version))
    };
    match records.iter_mut().find(is_same) {
        Some(record) => record.version = Some(version),
        None => records.push(CopyRecord { node_id: node_id.to_owned(), version: Some(version) }),
    }
    records.drain(..records.len().saturating_sub(MAX_RECORDS));
}
