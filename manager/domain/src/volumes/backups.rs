//! Keeps the plan of a volume's backups with the volume when that gets another node.
//!
//! Users change a plan on the volume's node, which reports it. But a plan names a repository, commands and a file of
//! the node, so the word of a worker must not make another node run it. A plan is confirmed if it comes from a service,
//! from a manager, or from a request that has passed a manager. Any other one arrives with a label that suspends it.

use skep_common::labels::{BACKUP_SUSPENDED, BACKUP_TARGET, BackupPlan, Labels};
use skep_proto::id::VolumeId;
use skep_proto::v1::{Action, BackupPlanRequest, DataVersion, OwnBackup, Role, Volume, VolumeFacts};
use skep_state::State;

use super::reports::is_lost;

/// The action that notes an administrator's request. `None`: no service uses such a volume.
pub fn note_plan(state: &State, request: &BackupPlanRequest) -> Option<Action> {
    let volume = state.volume(VolumeId::new(&request.volume))?;
    let mut next = Volume::clone(&volume);
    if BackupPlan::is_same(&volume.backup_labels, &request.labels) {
        // Its node will report no change.
        next.backup_unconfirmed = false;
    } else {
        next.requested_backup_labels.clone_from(&request.labels);
    }
    Some(Action::put(next))
}

/// The plan of a volume, if another node may open its repository.
pub fn confirmed_plan(volume: &Volume) -> Option<BackupPlan> {
    BackupPlan::parse(&volume.backup_labels).ok()?.filter(|_| !volume.backup_unconfirmed)
}

/// The arguments of `skep backup enable` that set a suspended plan again, with all its options. `None`: the plan is not
/// suspended, or it has characters that a user could not check.
pub fn arguments_to_resume(volume: &Volume) -> Option<String> {
    let plan = Some(&volume.backup_labels).filter(|plan| plan.contains_key(BACKUP_SUSPENDED.name))?;
    let flags = ["schedule", "time-zone", "keep", "before", "after", "archive", "dump", "container", "env-file"];
    let given = flags.into_iter().filter_map(|flag| Some((flag, plan.get(&format!("skep.backup.{flag}"))?)));
    let quote = |value: &str| {
        shlex::try_quote(value).ok().map(String::from).filter(|quoted| !quoted.contains(char::is_control))
    };
    let flags: Option<String> = given.map(|(flag, value)| Some(format!("--{flag}={} ", quote(value)?))).collect();
    Some(format!("{}--repository={}", flags?, quote(plan.get(BACKUP_TARGET.name)?)?))
}

/// Orders the plan for a new node. Once a node has applied it, changes that users make there count.
pub(super) fn follow(state: &State, volume: &mut Volume, copy: Option<&VolumeFacts>) {
    let has_moved = volume.backup_node_id != volume.node_id;
    if (has_moved || is_lost(state, volume)) && !volume.backup_labels.is_empty() {
        volume.backup_pending = true;
        if has_moved && volume.backup_unconfirmed {
            BACKUP_SUSPENDED.set(&mut volume.backup_labels, true);
        }
    }
    volume.backup_node_id = volume.node_id.clone();
    match copy {
        Some(copy) if copy.backup_labels == volume.backup_labels => volume.backup_pending = false,
        Some(copy) if !volume.backup_pending => adopt(state, volume, &copy.backup_labels),
        _ => {}
    }
}

/// Remembers the newest backup that a primary has reported. The next one continues its schedule, and must not begin a
/// new repository where it lacks the disk of the old one.
pub(super) fn record_backup(volume: &mut Volume, copy: &VolumeFacts) {
    let age = |backup: &OwnBackup| (backup.version.map(DataVersion::position), backup.started_ns);
    // A later epoch would hide the backups of all following primaries.
    let is_possible = |backup: &OwnBackup| {
        backup
            .version
            .zip(volume.data_version)
            .is_none_or(|(own, known)| own.identity == known.identity && own.epoch <= known.epoch)
    };
    let reported = copy.own_backup.clone().filter(is_possible).or_else(|| backup_of_earlier_version(copy));
    volume.own_backup = reported.into_iter().chain(volume.own_backup.take()).max_by_key(age);
}

/// Such a node reports only the time of its last backup.
fn backup_of_earlier_version(copy: &VolumeFacts) -> Option<OwnBackup> {
    let is_good = copy.backup_attempt_ns.is_none() && copy.backup_ns != 0 && !copy.backup_failed;
    let plan = BackupPlan::parse(&copy.backup_labels).ok()?.filter(|_| is_good)?;
    Some(OwnBackup { target: plan.target, started_ns: copy.backup_ns, version: None })
}

/// When the last good backup of a volume began, on any node, in Unix nanoseconds. 0: none is known.
pub(super) fn last_backup_ns(state: &State, volume: &Volume) -> i64 {
    let own_ns = volume.own_backup.as_ref().map_or(0, |backup| backup.started_ns);
    own_ns.max(super::swarm_backups::result_of(state, volume).good_ns)
}

/// Takes the plan that a user has changed on the volume's node.
fn adopt(state: &State, volume: &mut Volume, plan: &Labels) {
    let is_on_manager = state.node(volume.node_id()).is_some_and(|node| node.spec().role() == Role::Manager);
    let requested = std::mem::take(&mut volume.requested_backup_labels);
    let expected = [&Labels::new(), &requested, &volume.labels];
    let is_confirmed = is_on_manager || expected.iter().any(|labels| BackupPlan::is_same(labels, plan));
    volume.backup_unconfirmed = !is_confirmed;
    volume.backup_labels.clone_from(plan);
}
