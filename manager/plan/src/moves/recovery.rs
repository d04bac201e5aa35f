//! Chooses the copies with which services continue after the loss of a volume or of its node. The daemon lists the
//! snapshots beforehand, restores the chosen ones, and lets the node adopt each volume.
//!
//! A worker could attract a task and its secrets by reporting a newer copy. So a copy counts only on a node that the
//! managers have given the data, and only up to the time at which the volume left that node.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_proto::id::{NodeId, VolumeId};
use skep_proto::v1::{MovePhase, Node, NodeState, Volume, VolumeKind};
use skep_state::State;

use super::group::{VolumeGroup, users};
use super::records::{MAX_VOLUMES, node_name};
use super::request::require_usable;
use crate::nodes::node_state;
use crate::schedule::{NoVacancy, Vacancies};
use crate::swarm_backups;
use crate::volumes::{self, Mounters, Reach, needs_recovery, utc};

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
    /// What the user has to know before the recovery.
    pub warnings: Vec<String>,
}

/// The volumes that have to be on one node, of which at least one is lost.
#[derive(Debug)]
pub struct LostVolumes<'a> {
    state: &'a State,
    /// Those that need a recovery, beginning with the one that the user has named.
    pub volumes: Vec<Arc<Volume>>,
    /// One that works. An interrupted recovery continues on its node.
    intact: Option<Arc<Volume>>,
}

impl<'a> LostVolumes<'a> {
    /// Finds the lost volumes among this one and those that services tie to it.
    ///
    /// # Errors
    /// There are none.
    pub fn of(state: &'a State, name: &str) -> Result<Self, Hinted> {
        let named = |name: &str| state.volume(VolumeId::new(name)).filter(|it| it.kind() == VolumeKind::Named);
        let first = named(name).ok_or_else(|| {
            let hint = "\"skep volume ls --all\" lists the volumes; for any other one, use \"skep volume restore\"";
            Hinted::new(format!("no service follows a volume {name} from node to node"), hint)
        })?;
        let (mounters, mut all, mut visited) = (Mounters::new(state), vec![Arc::clone(&first)], 0);
        while let Some(volume) = all.get(visited).filter(|_| visited < MAX_VOLUMES).cloned() {
            let followers = users(state, &mounters, &volume.id).into_iter().filter(|it| it.reach == Reach::Cluster);
            let bindings = followers.flat_map(|user| user.bindings).filter(|it| it.reach == Reach::Cluster);
            for tied in bindings.filter_map(|binding| named(&binding.source)) {
                if all.iter().all(|known| known.id != tied.id) {
                    all.push(tied);
                }
            }
            visited += 1;
        }
        let (volumes, mut intact): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| needs_recovery(state, it));
        // Its tasks would refuse a plain volume with this name.
        let has_options = |name: &str| {
            mounters
                .of(name)
                .iter()
                .any(|user| user.mount.volume.iter().flat_map(|it| &it.driver).any(|it| !it.options.is_empty()))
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
        let is_free = |node: &Node| names.iter().all(|name| volumes::copy_on(state, &node.id, name).is_none());
        take(&is_free).or_else(|_| take(&|_| true)).map_err(|NoVacancy { service, reason }| {
            let hint = "add a node, change the constraints of the service, or name a node with --to";
            Hinted::new(format!("no node can run service {service}: {reason}"), hint)
        })
    }

    /// Chooses the newest copy of each volume, and their node. `to`: the user's choice.
    ///
    /// # Errors
    /// A volume has no copy, its newest one can't be used, or a restore would replace data.
    pub fn choose(&self, repositories: &[RepositoryContent], to: Option<&Arc<Node>>) -> Result<Recovery, Hinted> {
        let (state, mut warnings, mut copies) = (self.state, Vec::new(), BTreeMap::new());
        for volume in &self.volumes {
            let own: Vec<_> = repositories.iter().filter(|repository| repository.volume == volume.id).collect();
            copies.insert(volume.id.clone(), newest(state, volume, &own, &mut warnings)?);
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
        for (name, copy) in &copies {
            match copy.node_id() {
                Some(id) if id != node.id => {
                    let holder = node_name(state, id);
                    return Err(Hinted::new(
                        format!("the newest copy of volume {name} is on node {holder}, not on {place}"),
                        format!("use it there, and move it later: skep volume move --adopt --force {name} {holder}"),
                    ));
                }
                None if volumes::copy_on(state, &node.id, name).is_some() => {
                    return Err(Hinted::new(
                        format!("node {place} has other data under the name {name}, which a recovery would replace"),
                        format!("name another node with --to, or: skep volume restore --force --node {place} {name}"),
                    ));
                }
                _ => {}
            }
        }
        let mut owners = self.volumes.iter().filter_map(|volume| state.node(volume.node_id()));
        warnings.extend(owners.find(|owner| node_state(owner) == NodeState::Down).map(|owner| {
            format!("if node {} is only cut off, its tasks may still write to their copy; switch it off", owner.name())
        }));
        Ok(Recovery { node, copies, warnings })
    }

    /// The volumes of a standby copy can only be adopted together.
    fn require_whole_standby(&self, copies: &BTreeMap<String, CandidateCopy>) -> Result<(), Hinted> {
        let is_standby = |copy: &CandidateCopy| matches!(copy.source, CopySource::Standby(_));
        let Some(node_id) = copies.values().find(|copy| is_standby(copy)).and_then(CandidateCopy::node_id) else {
            return Ok(());
        };
        let mut members = self.volumes.iter().filter(|volume| crate::standby::copy_of(self.state, volume).is_some());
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

/// The newest copy of a volume.
fn newest(
    state: &State,
    volume: &Volume,
    repositories: &[&RepositoryContent],
    warnings: &mut Vec<String>,
) -> Result<CandidateCopy, Hinted> {
    let name = &volume.id;
    let moved_ns = volume.last_move.as_ref().map_or(0, |last| last.checked_ns);
    // A former node may go on to back up the copy that was given up.
    let is_of_owner = |copy: &CandidateCopy| {
        copy.content_ns <= moved_ns
            || matches!(&copy.source, CopySource::Backup { host, .. } if *host == volume.hostname)
    };
    let backups =
        repositories.iter().filter_map(|it| it.snapshots.iter().rfind(|copy| it.is_of_swarm || is_of_owner(copy)));
    let is_ready = |id: &str| state.node(NodeId::new(id)).is_some_and(|node| node_state(&node) == NodeState::Ready);
    let (usable, away): (Vec<_>, Vec<_>) =
        on_nodes(state, volume).into_iter().partition(|copy| copy.node_id().is_some_and(is_ready));
    let best = backups.chain(&usable).max_by_key(|copy| copy.content_ns).cloned();
    let is_newer = |ns: i64| best.as_ref().is_none_or(|best| ns > best.content_ns);
    for (repository, error) in repositories.iter().filter_map(|it| Some((it, it.error.as_ref()?))) {
        let known_ns = match repository.is_of_swarm {
            true => swarm_backups::result_of(state, volume).good_ns,
            false => {
                volumes::copy_on(state, &volume.node_id, name).map_or(0, |it| it.backup_ns).max(volume.moved_backup_ns)
            }
        };
        let message = format!("the backups of volume {name} can't be read: {error}");
        if is_newer(known_ns) {
            return Err(Hinted::new(
                message,
                "repair that, or give the repository and its password: --repository TARGET",
            ));
        }
        warnings.push(message);
    }
    let unproven = volumes::keepers(state, name).map(|(node, at_ns)| (node.id.clone(), at_ns));
    let unproven =
        unproven.chain(volumes::copies(state, name).into_iter().map(|(node, it)| (node.id.clone(), it.changed_ns)));
    let others = unproven.chain(away.iter().filter_map(|copy| Some((copy.node_id()?.to_owned(), copy.content_ns))));
    let is_other = |id: &str| id != volume.node_id && usable.iter().all(|copy| copy.node_id() != Some(id));
    let other = others.filter(|(id, at_ns)| is_other(id) && is_newer(*at_ns)).max_by_key(|(_, at_ns)| *at_ns);
    let other = other.map(|(id, at_ns)| {
        let (node, time) = (node_name(state, &id), utc(at_ns));
        let doubt = if is_ready(&id) { "its origin is unknown" } else { "that node is away" };
        format!("node {node} reports a copy of {time}, but {doubt}; to use it: skep volume move --adopt --force {name} {node}")
    });
    warnings.extend(other.clone());
    let empty =
        BackupPlan::is_excluded(&volume.labels).then_some(CandidateCopy { source: CopySource::Empty, content_ns: 0 });
    best.or(empty).ok_or_else(|| {
        let hint = format!(
            "name a backup with --repository, or remove a lost node and begin without data: skep volume rm {name}"
        );
        Hinted::new(format!("the swarm knows no copy and no backup of volume {name}"), other.unwrap_or(hint))
    })
}

/// The copies on nodes to which the managers have given the data.
fn on_nodes(state: &State, volume: &Volume) -> Vec<CandidateCopy> {
    let earlier = |node_id: &String, until_ns: i64| {
        // An adoption prefers the volume to a kept copy.
        let at_ns = match volumes::copy_on(state, node_id, &volume.id) {
            Some(copy) if copy.stamp?.identity == volume.stamp?.identity => copy.changed_ns,
            Some(_) => return None,
            None => volumes::kept_on(state, node_id, &volume.id)?,
        };
        Some(CandidateCopy { source: CopySource::Earlier(node_id.clone()), content_ns: at_ns.min(until_ns) })
    };
    let arrival = volume.last_move.as_ref().filter(|last| last.phase() == MovePhase::Done);
    let on_source = arrival.and_then(|last| earlier(&last.source_node_id, last.checked_ns));
    let standby = crate::standby::copy_of(state, volume)
        .map(|copy| CandidateCopy { source: CopySource::Standby(copy.node_id), content_ns: copy.content_ns });
    [earlier(&volume.node_id, i64::MAX), on_source, standby].into_iter().flatten().collect()
}
