//! Chooses the copies with which services continue after the loss of a volume or of its node. The daemon lists the
//! snapshots beforehand, restores the chosen ones, and then asks the leader to [`adopt`] all volumes.
//!
//! A worker could attract a task and its secrets by reporting a newer copy. So a copy counts only on a node that the
//! managers have given the data, and only up to the time at which the volume left that node. Such a node also
//! keeps the password of the volume's repository in the swarm, so only the recorded snapshot counts there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_domain::facts::has_failed_disk;
use skep_domain::nodes::{node_name, node_state};
use skep_domain::volumes::group::{VolumeGroup, locate};
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::pair::Pair;
use skep_domain::volumes::{self, Mounters, needs_recovery, utc};
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, MovePhase, Node, NodeState, Volume, VolumeKind, VolumeMove};
use skep_state::State;

use super::request::{MoveMode, needs_subvolume, put, require_usable, start};
use crate::schedule::{NoVacancy, Vacancies};

/// Where the content of a copy is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopySource {
    /// The standby copy on the node with this id.
    Standby(String),
    /// What the node with this id has from an earlier time.
    Earlier(String),
    /// A snapshot, which any node can restore.
    Backup {
        /// Its repository.
        target: String,
        /// Its id.
        snapshot: String,
        /// The host name of the node that has made it.
        host: String,
    },
    /// There is no copy, because the volume is excluded from backups.
    Empty,
}

/// A copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CandidateCopy {
    /// Where it is.
    pub source: CopySource,
    /// It has what was written until this time, in Unix nanoseconds.
    pub content_ns: i64,
}

impl CandidateCopy {
    fn node_id(&self) -> Option<&str> {
        match &self.source {
            CopySource::Standby(id) | CopySource::Earlier(id) => Some(id),
            CopySource::Backup { .. } | CopySource::Empty => None,
        }
    }

    fn snapshot(&self) -> Option<&str> {
        match &self.source {
            CopySource::Backup { snapshot, .. } => Some(snapshot),
            CopySource::Standby(_) | CopySource::Earlier(_) | CopySource::Empty => None,
        }
    }

    fn begins_with(&self, prefix: &str) -> bool {
        self.snapshot().is_some_and(|id| id.starts_with(prefix))
    }
}

/// What a repository has of a volume.
#[derive(Debug, Clone)]
pub struct RepositoryContent {
    /// The name of the volume.
    pub volume: String,
    /// The repository belongs to the backups of the swarm. Others may have foreign volumes with the same name.
    pub is_of_swarm: bool,
    /// The snapshots in the order in which they were made.
    pub snapshots: Vec<CandidateCopy>,
    /// Why the repository can't be read.
    pub error: Option<String>,
}

/// How services get their volumes back.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// The node that gets all of them.
    pub node: Arc<Node>,
    /// By the name of the volume.
    pub copies: BTreeMap<String, CandidateCopy>,
    /// The names under which that node has other data. It gets another name.
    pub displaced: BTreeSet<String>,
    /// Restored volumes get into one subvolume at once. A conversion would interrupt a database during its recovery.
    pub to_subvolume: bool,
    /// What the user has to know before the recovery.
    pub warnings: Vec<String>,
}

/// The volumes that have to be on one node, of which at least one is lost.
#[derive(Debug)]
pub struct LostVolumes<'a> {
    state: &'a State,
    /// Those that need a recovery, by name.
    pub volumes: Vec<Volume>,
    /// One that works. An interrupted recovery continues on its node.
    intact: Option<Volume>,
}

impl<'a> LostVolumes<'a> {
    /// Finds the lost volumes among this one and those that services tie to it.
    ///
    /// # Errors
    /// There are none.
    pub fn of(state: &'a State, name: &str) -> Result<Self, Hinted> {
        let first =
            state.volume(VolumeId::new(name)).filter(|volume| volume.kind() == VolumeKind::Named).ok_or_else(|| {
                let hint = "\"skep volume ls --all\" lists the volumes; for any other one, use \"skep volume restore\"";
                Hinted::new(format!("no service follows a volume {name} from node to node"), hint)
            })?;
        let mounters = Mounters::new(state);
        let group = VolumeGroup::across_nodes(state, &mounters, Volume::clone(&first)).map_err(|error| {
            Hinted::new(error.to_string(), "use \"skep volume restore\" and \"skep volume move --adopt --force\"")
        })?;
        let (volumes, mut intact): (Vec<_>, Vec<_>) =
            group.volumes.into_values().partition(|volume| needs_recovery(state, volume));
        // Its tasks would refuse a plain volume with this name.
        let has_options = |name: &str| {
            mounters.of(name).iter().any(|user| {
                user.mount.volume.iter().flat_map(|options| &options.driver).any(|driver| !driver.options.is_empty())
            })
        };
        if let Some(volume) = volumes.iter().find(|volume| has_options(&volume.id)) {
            let hint =
                "create it with them on another node, restore it there, and run \"skep volume move --adopt --force\"";
            return Err(Hinted::new(format!("volume {} has driver options", volume.id), hint));
        }
        if volumes.is_empty() {
            return Err(Hinted::new(
                format!("volume {name} is not lost: it is on node {}, which is not down", first.hostname),
                "\"skep volume move\" takes it to another node, and \"skep volume restore\" back to a backup",
            ));
        }
        Ok(Self { state, volumes, intact: intact.pop() })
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
        let names: Vec<String> = self.volumes.iter().map(|volume| volume.id.clone()).collect();
        let group = VolumeGroup::exactly(state, &Mounters::new(state), &names);
        let take = |is_allowed: &dyn Fn(&Node) -> bool| {
            let is_allowed = |node: &Node| node_state(node) == NodeState::Ready && is_allowed(node);
            Vacancies::of(state, &group.slots()).take(&group.slots(), is_allowed)
        };
        let is_free = |node: &Node| names.iter().all(|name| !has_data_as(state, node, name));
        take(&is_free).or_else(|_| take(&|_| true)).map_err(|NoVacancy { service, reason }| {
            let hint = "add a node, change the constraints of the service, or name a node with --to";
            Hinted::new(format!("no node can run service {service}: {reason}"), hint)
        })
    }

    /// Chooses the newest copy of each volume, and their node. `to` and `snapshots`: the user's choices, the latter by
    /// the beginnings of their ids.
    ///
    /// # Errors
    /// A volume has no copy, its newest one can't be used, or its name is taken on the node.
    pub fn choose(
        &self,
        repositories: &[RepositoryContent],
        to: Option<&Arc<Node>>,
        snapshots: &[String],
    ) -> Result<Recovery, Hinted> {
        let (state, mut warnings, mut copies) = (self.state, Vec::new(), BTreeMap::new());
        let exists = |id: &str| {
            repositories.iter().flat_map(|repository| &repository.snapshots).any(|copy| copy.begins_with(id))
        };
        if let Some(id) = snapshots.iter().find(|id| !exists(id)) {
            let message = format!("no repository that can be read has a snapshot {id} of a lost volume");
            return Err(Hinted::new(message, "\"skep volume backups\" lists the snapshots"));
        }
        for volume in &self.volumes {
            let own: Vec<_> = repositories.iter().filter(|repository| repository.volume == volume.id).collect();
            let copy = match named_snapshot(&own, snapshots)? {
                Some(named) => named,
                None => newest(state, volume, &own, &mut warnings)?,
            };
            copies.insert(volume.id.clone(), copy);
        }
        self.require_whole_standby(&copies)?;
        let holder = copies.values().find_map(|copy| state.node(NodeId::new(copy.node_id()?)));
        let node = self.default_node(to.or(holder.as_ref()))?;
        require_usable(state, &node).map_err(|error| Hinted::new(error.to_string(), "name another node with --to"))?;
        let place = node.name();
        if let Some(intact) = self.intact.as_ref().filter(|intact| intact.node_id != node.id) {
            let message = format!("the services also need volume {}, which is on node {}", intact.id, intact.hostname);
            return Err(Hinted::new(message, format!("first: skep volume move {} {place}", intact.id)));
        }
        let mut displaced = BTreeSet::new();
        for (name, copy) in &copies {
            match copy.node_id() {
                Some(id) if id != node.id => {
                    let holder = node_name(state, id);
                    return Err(Hinted::new(
                        format!("the newest copy of volume {name} is on node {holder}, not on {place}"),
                        format!("use it there, and move it later: skep volume move --adopt --force {name} {holder}"),
                    ));
                }
                None if has_data_as(state, &node, name) => {
                    require_displaceable(state, &node, name, copy)?;
                    warnings.push(format!("node {place} has other data as {name}; it is kept as {name}-former-TIME"));
                    displaced.insert(name.clone());
                }
                _ => {}
            }
        }
        let mut primaries = self.volumes.iter().filter_map(|volume| state.node(volume.node_id()));
        warnings.extend(primaries.find(|primary| node_state(primary) == NodeState::Down).map(|primary| {
            format!(
                "if node {} is only cut off, its tasks may still write to their copy; switch it off",
                primary.name()
            )
        }));
        let group = VolumeGroup::exactly(state, &Mounters::new(state), &Vec::from_iter(copies.keys().cloned()));
        let to_subvolume = needs_subvolume(state, &group, &node.id);
        Ok(Recovery { node, copies, displaced, to_subvolume, warnings })
    }

    /// The volumes of a standby copy can only be adopted together.
    fn require_whole_standby(&self, copies: &BTreeMap<String, CandidateCopy>) -> Result<(), Hinted> {
        let is_standby = |copy: &CandidateCopy| matches!(copy.source, CopySource::Standby(_));
        let Some(node_id) = copies.values().find(|copy| is_standby(copy)).and_then(CandidateCopy::node_id) else {
            return Ok(());
        };
        let mut members = self.volumes.iter().filter(|volume| Pair::adoptable(self.state, volume).is_some());
        let Some(other) = members.find(|volume| !copies.get(&volume.id).is_some_and(is_standby)) else { return Ok(()) };
        let (name, node) = (&other.id, node_name(self.state, node_id));
        Err(Hinted::new(
            format!("volume {name} has a newer copy than its standby, but the other volumes of that standby have none"),
            format!(
                "take the standby, and restore what you need afterwards: skep volume move --adopt --force {name} {node}"
            ),
        ))
    }
}

/// The actions with which a node adopts the volumes of a recovery, and the record of one of them. The ids of their
/// moves begin with `id`.
///
/// # Errors
/// A volume can't be adopted, or works again: a restore may take hours. Then none is adopted, because their tasks
/// need them on one node.
pub fn adopt(
    state: &State,
    names: &[String],
    target: &Node,
    id: &str,
    now: UnixTime,
) -> Result<(Vec<Action>, VolumeMove), MoveError> {
    let mut records: Vec<VolumeMove> = Vec::new();
    for (number, name) in names.iter().enumerate() {
        let volume = locate(state, name)?;
        if volume.node_id != target.id && !needs_recovery(state, &volume) {
            return Err(MoveError::NotLost { volume: volume.id, node: volume.hostname });
        }
        if records.iter().any(|record| record.volumes.contains(name)) {
            continue;
        }
        let (_, new) = start(state, name, target, MoveMode::ForcedAdopt, &format!("{id}-{number}"), now)?;
        // With one record, the volumes also switch or fail together.
        let is_plain = |record: &VolumeMove| {
            record.id.starts_with(id) && record.standby_id.is_empty() && record.phase() == MovePhase::Copying
        };
        match records
            .iter_mut()
            .find(|record| is_plain(record) && is_plain(&new) && record.source_node_id == new.source_node_id)
        {
            Some(shared) => shared.volumes.push(name.clone()),
            None => records.push(new),
        }
    }
    let mut actions = Vec::new();
    for record in &records {
        let volumes: Vec<Volume> = record.volumes.iter().map(|name| locate(state, name)).collect::<Result<_, _>>()?;
        actions.extend(put(&volumes, record));
    }
    Ok((actions, records.pop().unwrap_or_default()))
}

/// Checks that the volume which a node has under a name may get another name, so that `copy` can take its place.
fn require_displaceable(state: &State, node: &Node, name: &str, copy: &CandidateCopy) -> Result<(), Hinted> {
    let place = node.name();
    let hint = match state.volumes_of_node(node.id()).any(|other| other.name() == name && other.id != name) {
        true => "services use it, so name another node with --to".to_owned(),
        // Only a restore renames a volume.
        false if copy.source == CopySource::Empty => {
            format!("name another node with --to, or remove that data: skep volume rm {place}/{name}")
        }
        false => return Ok(()),
    };
    Err(Hinted::new(format!("node {place} has other data under the name {name}"), hint))
}

/// The snapshot of a volume whose id begins with one of `ids`.
fn named_snapshot(repositories: &[&RepositoryContent], ids: &[String]) -> Result<Option<CandidateCopy>, Hinted> {
    let all = repositories.iter().flat_map(|repository| &repository.snapshots);
    let mut named = all.filter(|copy| ids.iter().any(|id| copy.begins_with(id)));
    let first = named.next();
    // A mirror has the same snapshots.
    match named.all(|other| other.snapshot() == first.and_then(CandidateCopy::snapshot)) {
        true => Ok(first.cloned()),
        false => Err(Hinted::new("several snapshots of one volume match", "name one, and give more digits")),
    }
}

/// The last snapshot of a repository that counts as a copy of the volume.
fn last_snapshot(volume: &Volume, repository: &RepositoryContent) -> Option<CandidateCopy> {
    if repository.is_of_swarm {
        let recorded = volume.swarm_backup.as_ref()?;
        let copy = repository.snapshots.iter().find(|copy| copy.snapshot() == Some(recorded.snapshot.as_str()))?;
        return Some(CandidateCopy { content_ns: recorded.good_ns, ..copy.clone() });
    }
    let moved_ns = volume.last_move.as_ref().map_or(0, |last| last.checked_ns);
    // A former node may go on to back up the copy that was given up.
    let is_of_primary = |copy: &CandidateCopy| {
        copy.content_ns <= moved_ns
            || matches!(&copy.source, CopySource::Backup { host, .. } if *host == volume.hostname)
    };
    repository.snapshots.iter().rfind(|copy| is_of_primary(copy)).cloned()
}

/// Compares the chosen copy with the backups that the managers know. Fails if a newer one can't be read or is gone.
/// Returns how to use a snapshot of the swarm that they do not know.
fn check_backups(
    state: &State,
    volume: &Volume,
    repositories: &[&RepositoryContent],
    is_newer: impl Fn(i64) -> bool,
    warnings: &mut Vec<String>,
) -> Result<Option<String>, Hinted> {
    let (name, recorded) = (&volume.id, volume.swarm_backup.clone().unwrap_or_default());
    let own_ns =
        volumes::copy_on(state, &volume.node_id, name).map_or(0, |copy| copy.backup_ns).max(volume.moved_backup_ns);
    let is_missing = |known_ns: i64| known_ns != 0 && is_newer(known_ns);
    let missing = |known_ns| format!("the backup of volume {name} from {} is not in its repository", utc(known_ns));
    for repository in repositories {
        let Some(error) = &repository.error else {
            // A node also reports the backups that a user has made to other places.
            warnings.extend((!repository.is_of_swarm && is_missing(own_ns)).then(|| missing(own_ns)));
            continue;
        };
        let message = format!("the backups of volume {name} can't be read: {error}");
        if is_newer(if repository.is_of_swarm { recorded.good_ns } else { own_ns }) {
            let hint = "repair that, or give the repository and its password: --repository TARGET";
            return Err(Hinted::new(message, hint));
        }
        warnings.push(message);
    }
    let last = repositories
        .iter()
        .filter(|repository| repository.is_of_swarm)
        .filter_map(|repository| repository.snapshots.last());
    let unrecorded = last.filter(|copy| copy.snapshot() != Some(recorded.snapshot.as_str()));
    let unrecorded = unrecorded.max_by_key(|copy| copy.content_ns);
    let offer = |copy: &CandidateCopy| {
        let (id, time) = (copy.snapshot().unwrap_or_default(), utc(copy.content_ns));
        format!(
            "the repository has a snapshot dated {time}, which any former node of the volume could have written; to \
             use it: skep volume recover --snapshot {id:.8} {name}"
        )
    };
    if is_missing(recorded.good_ns) && !BackupPlan::is_excluded(&volume.labels) {
        let hint = "name its place with --repository, or another backup with --snapshot";
        return Err(Hinted::new(missing(recorded.good_ns), unrecorded.map_or_else(|| hint.to_owned(), offer)));
    }
    Ok(unrecorded.filter(|copy| is_newer(copy.content_ns)).map(offer))
}

/// The newest copy of a volume.
fn newest(
    state: &State,
    volume: &Volume,
    repositories: &[&RepositoryContent],
    warnings: &mut Vec<String>,
) -> Result<CandidateCopy, Hinted> {
    let name = &volume.id;
    let backups = repositories.iter().filter_map(|repository| last_snapshot(volume, repository));
    let is_ready = |id: &str| {
        let node = state.node(NodeId::new(id)).filter(|node| node_state(node) == NodeState::Ready);
        node.is_some_and(|node| !has_failed_disk(state, node.id(), name))
    };
    let (usable, away): (Vec<_>, Vec<_>) =
        on_nodes(state, volume).into_iter().partition(|copy| copy.node_id().is_some_and(is_ready));
    let best = backups.chain(usable.iter().cloned()).max_by_key(|copy| copy.content_ns);
    let is_newer = |ns: i64| best.as_ref().is_none_or(|best| ns > best.content_ns);
    let unrecorded = check_backups(state, volume, repositories, is_newer, warnings)?;
    let unconfirmed = volumes::retaining_nodes(state, name).map(|(node, at_ns)| (node.id.clone(), at_ns));
    let unconfirmed = unconfirmed
        .chain(volumes::copies(state, name).into_iter().map(|(node, copy)| (node.id.clone(), copy.changed_ns)));
    let others = unconfirmed.chain(away.iter().filter_map(|copy| Some((copy.node_id()?.to_owned(), copy.content_ns))));
    let is_other = |id: &str| id != volume.node_id && usable.iter().all(|copy| copy.node_id() != Some(id));
    let other = others.filter(|(id, at_ns)| is_other(id) && is_newer(*at_ns)).max_by_key(|(_, at_ns)| *at_ns);
    let other = other.map(|(id, at_ns)| {
        let (node, time) = (node_name(state, &id), utc(at_ns));
        let doubt = if is_ready(&id) { "its origin is unknown" } else { "that node is away" };
        format!("node {node} reports a newer copy, from {time}, but {doubt}; to use it: skep volume move --adopt --force {name} {node}")
    });
    warnings.extend(other.iter().chain(&unrecorded).cloned());
    let empty =
        BackupPlan::is_excluded(&volume.labels).then_some(CandidateCopy { source: CopySource::Empty, content_ns: 0 });
    best.or(empty).ok_or_else(|| {
        let hint = format!(
            "name a backup with --repository, or remove a lost node and begin without data: skep volume rm {name}"
        );
        Hinted::new(
            format!("the swarm knows no copy and no backup of volume {name}"),
            other.or(unrecorded).unwrap_or(hint),
        )
    })
}

fn has_data_as(state: &State, node: &Node, name: &str) -> bool {
    volumes::copy_on(state, &node.id, name).is_some() || volumes::retained_on(state, &node.id, name).is_some()
}

/// The copies on nodes to which the managers have given the data.
fn on_nodes(state: &State, volume: &Volume) -> Vec<CandidateCopy> {
    let earlier = |node_id: &String, until_ns: i64| {
        // An adoption prefers the volume to a retained copy.
        let at_ns = match volumes::copy_on(state, node_id, &volume.id) {
            Some(copy) if copy.data_version?.identity == volume.data_version?.identity => copy.changed_ns,
            Some(_) => return None,
            None => volumes::retained_on(state, node_id, &volume.id)?,
        };
        Some(CandidateCopy { source: CopySource::Earlier(node_id.clone()), content_ns: at_ns.min(until_ns) })
    };
    let arrival = volume.last_move.as_ref().filter(|last| last.phase() == MovePhase::Done);
    let on_source = arrival.and_then(|last| earlier(&last.source_node_id, last.checked_ns));
    let standby = Pair::adoptable(state, volume).map(|pair| CandidateCopy {
        source: CopySource::Standby(pair.standby.node_id.clone()),
        content_ns: pair.content_at().unwrap_or_default().as_ns(),
    });
    let former = volume
        .standby
        .iter()
        .flat_map(|standby| &standby.former)
        .map(|(node_id, until_ns)| earlier(node_id, *until_ns));
    [earlier(&volume.node_id, i64::MAX), on_source, standby].into_iter().chain(former).flatten().collect()
}
