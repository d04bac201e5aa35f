//! Chooses the copy with which a lost volume continues: the newest one in the catalogue and in the repositories.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_common::Hinted;
use skep_domain::nodes::node_name;
use skep_domain::volumes::catalogue::{self, Place, VolumeCopy};
use skep_domain::volumes::{swarm_backups, utc};
use skep_proto::v1::{CopyRole, DataVersion, Volume};
use skep_state::State;

/// What a repository has of a volume.
#[derive(Debug, Clone)]
pub struct ListedRepository {
    /// The id of the volume.
    pub volume: String,
    /// A directory or `s3://BUCKET/PATH`.
    pub target: String,
    /// It belongs to the backups of the swarm. Others may have foreign volumes with the same name.
    pub is_of_swarm: bool,
    /// Its snapshots, or why it can't be read.
    pub snapshots: Result<Vec<ListedSnapshot>, String>,
}

/// A snapshot of a volume.
#[derive(Debug, Clone)]
pub struct ListedSnapshot {
    /// In hex digits.
    pub id: String,
    /// When the backup began, in Unix nanoseconds.
    pub started_ns: i64,
    /// Of its identity, only the [`DataVersion::lineage`] counts. `None`: another program or version has made it.
    pub version: Option<DataVersion>,
}

/// What a lost volume continues with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    /// `None`: there is none, because the volume is excluded from backups.
    pub copy: Option<VolumeCopy>,
    /// The copies on nodes and the last backups that were not chosen, the newest first.
    pub others: Vec<VolumeCopy>,
}

/// The choices by the ids of the volumes, and warnings. `named`: the beginnings of the ids of snapshots that the user
/// has chosen.
pub(super) fn choose_all(
    state: &State,
    lost: &[Volume],
    repositories: &[ListedRepository],
    named: &[String],
) -> Result<(BTreeMap<String, Choice>, Vec<String>), Hinted> {
    let listed = || repositories.iter().flat_map(|repository| repository.snapshots.iter().flatten());
    if let Some(id) = named.iter().find(|id| !listed().any(|snapshot| snapshot.id.starts_with(*id))) {
        let message = format!("snapshot {id} of a lost volume was not found in any readable backup repository");
        return Err(Hinted::new(message, "\"skep backup ls\" lists the snapshots"));
    }
    let (mut choices, mut warnings) = (BTreeMap::new(), Vec::new());
    for volume in lost {
        // Replicas that share a volume each have their own backups of it.
        let sharing: Vec<&Volume> = lost.iter().filter(|other| other.name() == volume.name()).collect();
        let candidates = Candidates::of(state, volume, &sharing, repositories);
        let copy = match candidates.named(named)? {
            Some(named) => Some(named),
            None => candidates.newest(&mut warnings)?,
        };
        choices.insert(volume.id.clone(), Choice { others: candidates.besides(copy.as_ref()), copy });
    }
    warnings.dedup();
    Ok((choices, warnings))
}

/// All copies of one volume.
struct Candidates<'a> {
    state: &'a State,
    volume: &'a Volume,
    repositories: Vec<&'a ListedRepository>,
    /// The best first.
    copies: Vec<VolumeCopy>,
}

impl<'a> Candidates<'a> {
    fn of(state: &'a State, volume: &'a Volume, sharing: &[&Volume], all: &'a [ListedRepository]) -> Self {
        let mut copies = catalogue::of(state, volume);
        copies.retain(|copy| copy.node_id().is_some());
        for owner in sharing {
            for repository in all.iter().filter(|repository| repository.volume == owner.id) {
                let snapshots = repository.snapshots.iter().flatten();
                copies.extend(snapshots.map(|snapshot| judge(owner, repository, snapshot)));
            }
        }
        // Of equal ones, the last wins: a mirror that the user has named comes after the place that may be gone.
        copies.reverse();
        copies.sort_by_key(|copy| Reverse(copy.rank()));
        let repositories = all.iter().filter(|repository| repository.volume == volume.id).collect();
        Self { state, volume, repositories, copies }
    }

    /// The snapshot whose id begins with one of `ids`.
    fn named(&self, ids: &[String]) -> Result<Option<VolumeCopy>, Hinted> {
        let is_named =
            |copy: &&VolumeCopy| snapshot_id(copy).is_some_and(|own| ids.iter().any(|id| own.starts_with(id)));
        let mut named = self.copies.iter().filter(is_named);
        let first = named.next();
        // A mirror has the same snapshots.
        match named.all(|other| snapshot_id(other) == first.and_then(snapshot_id)) {
            true => Ok(first.cloned()),
            false => Err(Hinted::new(
                "several backup snapshots of the same volume match",
                "give one snapshot ID per volume, with more digits",
            )),
        }
    }

    /// The newest copy that can be used. `None`: the volume begins empty.
    fn newest(&self, warnings: &mut Vec<String>) -> Result<Option<VolumeCopy>, Hinted> {
        let (state, volume, id) = (self.state, self.volume, &self.volume.id);
        let best = self.best();
        let is_excluded = swarm_backups::is_excluded(state, volume);
        let offer = self.better_offer(best);
        warnings.extend(self.check_own_backup(best)?);
        if !is_excluded {
            warnings.extend(self.check_swarm_backup(best, offer.as_ref())?);
        }
        if best.is_none() && !is_excluded {
            let hint = format!(
                "name a backup with --repository, or remove a lost node and begin without data: skep volume rm {id}"
            );
            let message = format!("no copy or backup of volume {id} was found");
            return Err(Hinted::new(message, offer.unwrap_or(hint)));
        }
        warnings.extend(offer);
        Ok(best.cloned())
    }

    /// A node that writes or lists the volume's own repository could invent a version. So against a copy on a node, a
    /// snapshot from there counts only up to the last version that the primary has reported.
    fn best(&self) -> Option<&VolumeCopy> {
        let (state, volume) = (self.state, self.volume);
        let mut usable = self.copies.iter().filter(|copy| copy.is_verified() && copy.is_available(state, volume));
        let first = usable.next()?;
        let of_swarm = volume.swarm_backup.as_ref().map(|recorded| recorded.snapshot.as_str());
        let is_from_own_repository = snapshot_id(first).is_some_and(|id| Some(id) != of_swarm);
        let reported = volume.own_backup.as_ref().and_then(|backup| backup.version).or(volume.data_version);
        let Some(limit) = reported.filter(|_| is_from_own_repository) else { return Some(first) };
        let reaches_limit = |copy: &&VolumeCopy| copy.version.is_some_and(|own| own.position() >= limit.position());
        usable.filter(|copy| copy.node_id().is_some()).find(reaches_limit).or(Some(first))
    }

    /// Fails if the repository in the volume's labels can't be read, and has a newer backup. Returns a warning.
    fn check_own_backup(&self, best: Option<&VolumeCopy>) -> Result<Option<String>, Hinted> {
        let newer = catalogue::own_backup(self.volume).filter(|recorded| is_newer(recorded, best));
        if let Some(unreadable) = self.unreadable(false) {
            return if newer.is_some() { Err(unreadable) } else { Ok(Some(unreadable.message)) };
        }
        // A user may have removed it on purpose, or have named another repository.
        Ok(newer.map(|recorded| self.missing(&recorded)))
    }

    /// Fails if the last backup of the swarm is newer, but can't be read or is gone. Returns a warning.
    fn check_swarm_backup(&self, best: Option<&VolumeCopy>, offer: Option<&String>) -> Result<Option<String>, Hinted> {
        let is_listed =
            |recorded: &VolumeCopy| self.copies.iter().any(|copy| snapshot_id(copy) == snapshot_id(recorded));
        let recorded = catalogue::swarm_backup(self.state, self.volume);
        let unreadable = self.unreadable(true);
        let Some(newer) = recorded.filter(|recorded| !is_listed(recorded) && is_newer(recorded, best)) else {
            return Ok(unreadable.map(|unreadable| unreadable.message));
        };
        let hint = offer.map_or("name its place with --repository, or another backup with --snapshot", String::as_str);
        Err(unreadable.unwrap_or_else(|| Hinted::new(self.missing(&newer), hint)))
    }

    fn unreadable(&self, is_of_swarm: bool) -> Option<Hinted> {
        let mut of_kind = self.repositories.iter().filter(|repository| repository.is_of_swarm == is_of_swarm);
        let error = of_kind.find_map(|repository| repository.snapshots.as_ref().err())?;
        let message = format!("the backups of volume {} can't be read: {error}", self.volume.id);
        Some(Hinted::new(message, "repair that, or give the repository and its password: --repository TARGET"))
    }

    fn missing(&self, recorded: &VolumeCopy) -> String {
        format!("the backup of volume {} from {} is not in its repository", self.volume.id, utc(recorded.content_ns))
    }

    /// How to use a copy that seems newer than the best one, but that the managers don't choose by themselves.
    fn better_offer(&self, best: Option<&VolumeCopy>) -> Option<String> {
        let (state, volume, id) = (self.state, self.volume, &self.volume.id);
        let is_offered = |copy: &&VolumeCopy| {
            !matches!(copy.role, CopyRole::Primary | CopyRole::Incomplete)
                && Some(*copy) != best
                && is_newer(copy, best)
        };
        let copy = self.copies.iter().find(is_offered)?;
        let time = utc(copy.content_ns);
        Some(match &copy.place {
            Place::Repository { snapshot, .. } => format!(
                "the repository has a snapshot dated {time}, but the managers can't confirm that it has the newest \
                 data; to use it: skep volume recover --snapshot {snapshot:.8} {id}"
            ),
            Place::Node(node_id, _) => {
                let node = node_name(state, node_id.as_str());
                let adopt = format!("skep volume move --adopt --force {id} {node}");
                match copy.is_available(state, volume) {
                    true => format!(
                        "node {node} reports a newer copy, from {time}, but its origin is unknown; to use it: {adopt}"
                    ),
                    false => format!(
                        "node {node} may have a newer copy, but that is unavailable now; to use it, bring that node \
                         back before you recover the volume"
                    ),
                }
            }
        })
    }

    /// The copies on nodes, and the best snapshot, without the chosen one.
    fn besides(&self, chosen: Option<&VolumeCopy>) -> Vec<VolumeCopy> {
        let best_snapshot = self.copies.iter().find(|copy| copy.node_id().is_none());
        let is_shown =
            |copy: &&VolumeCopy| (copy.node_id().is_some() || Some(*copy) == best_snapshot) && Some(*copy) != chosen;
        self.copies.iter().filter(is_shown).cloned().collect()
    }
}

/// A snapshot as a copy of a volume. Each former node of the volume keeps the password of its repository among the
/// backups of the swarm, so only the recorded snapshot counts there.
fn judge(volume: &Volume, repository: &ListedRepository, snapshot: &ListedSnapshot) -> VolumeCopy {
    let is_foreign =
        snapshot.version.zip(volume.data_version).is_some_and(|(own, known)| own.lineage() != known.lineage());
    let mut copy = VolumeCopy {
        place: Place::Repository { target: repository.target.clone(), snapshot: snapshot.id.clone() },
        role: if is_foreign || repository.is_of_swarm { CopyRole::Unverified } else { CopyRole::Backup },
        version: snapshot.version.filter(|_| !is_foreign),
        content_ns: snapshot.started_ns,
    };
    let recorded = volume.swarm_backup.as_ref().filter(|_| repository.is_of_swarm);
    if let Some(recorded) = recorded.filter(|recorded| recorded.snapshot == snapshot.id) {
        (copy.role, copy.content_ns) = (CopyRole::Backup, recorded.good_ns);
        copy.version = copy.version.into_iter().chain(recorded.version).min_by_key(|version| version.position());
    }
    copy
}

/// Whether a copy claims to have newer data than the best one. If one of them has no version, the clocks are all that
/// there is. That only ever leads to a message.
fn is_newer(copy: &VolumeCopy, best: Option<&VolumeCopy>) -> bool {
    let Some(best) = best else { return true };
    match copy.version.zip(best.version) {
        Some((own, other)) if copy.is_verified() => (own.position(), copy.role) > (other.position(), best.role),
        Some((own, other)) => own.position() > other.position(),
        None => best.content_ns != 0 && copy.content_ns > best.content_ns,
    }
}

fn snapshot_id(copy: &VolumeCopy) -> Option<&str> {
    match &copy.place {
        Place::Repository { snapshot, .. } => Some(snapshot),
        Place::Node(..) => None,
    }
}
