//! Volumes and their backups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::docker;

/// A volume as in `GET /volumes/{name}`. Docker's type can't read its `Status`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    /// The name. In a list of several nodes, `NODE/NAME` for a volume of another node.
    pub name: String,
    /// Always `local`: Skep has no other driver.
    pub driver: String,
    /// The directory of the content on the node.
    pub mountpoint: String,
    /// Always `local`.
    pub scope: String,
    /// When the volume was created.
    pub created_at: String,
    /// `None` instead of an empty map.
    pub labels: Option<BTreeMap<String, String>>,
    /// The options of the driver. `None` instead of an empty map.
    pub options: Option<BTreeMap<String, String>>,
    /// `None`: the volume was never backed up, and has no schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<VolumeStatus>,
    /// The size and the number of users. Only in `GET /system/df`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_data: Option<docker::VolumeUsageData>,
}

/// The answer to `GET /volumes`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeList {
    /// Empty, and not `null`, if there are none.
    pub volumes: Vec<Volume>,
    /// Why the volumes of some nodes are missing. `None` in the list of a single node.
    pub warnings: Option<Vec<String>>,
}

/// The `Status` of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeStatus {
    /// The past and future backups.
    pub backup: BackupStatus,
}

/// The past and future backups of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupStatus {
    /// The newest run that has made a snapshot.
    pub last_good: Option<BackupRun>,
    /// When the schedule starts the next run.
    pub next: Option<String>,
    /// Why the volume's labels for backups are invalid.
    pub error: Option<String>,
    /// The last runs, the oldest first.
    pub runs: Vec<BackupRun>,
}

/// The body of the requests that make, list and restore backups. It has passwords, so it lacks `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRequest {
    /// A directory or `s3://BUCKET/PATH`. Empty: the volume's labels say how it is backed up.
    pub target: String,
    /// Passwords and credentials by the names of environment variables. Without them, the node reads `EnvFile`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<BTreeMap<String, String>>,
    /// A file of the node with passwords and credentials.
    pub env_file: String,
    /// The number of snapshots to keep.
    pub keep: Option<usize>,
    /// A command that runs in a container before the backup.
    pub before: String,
    /// A command that runs in a container after the backup.
    pub after: String,
    /// A command whose output is a tar archive that is stored instead of the volume's files.
    pub archive: String,
    /// A command whose output is stored as the additional file `skep.dump`.
    pub dump: String,
    /// Set by a manager: the repository belongs to the backups of the swarm, and the volume's labels have the commands.
    pub is_of_swarm: bool,
    /// With `IsOfSwarm`: no task is about to start, so the commands are left out if no container uses the volume.
    pub is_idle: bool,
    /// The container in which these commands run.
    pub container: String,
    /// Repeats the backup at these times.
    pub schedule: String,
    /// The time zone of the schedule.
    pub time_zone: String,
    /// For a restore: a prefix of the snapshot's id. Empty: the newest snapshot.
    pub snapshot: String,
    /// For a restore: the source volume, if it has another name.
    pub from: String,
    /// For a restore: replaces the content of the volume.
    pub force: bool,
    /// Set by the leader, to its time in Unix nanoseconds: the node begins the backup in the volume's labels if that is
    /// due, and answers at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled_at: Option<i64>,
}

/// A line in the answer to a backup or restore: the progress every second, and at the end the result or an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum BackupMessage<T> {
    /// The work continues.
    Progress {
        /// What is done so far.
        #[serde(rename = "Progress")]
        progress: BackupProgress,
    },
    /// The work has failed.
    Failed {
        /// Why it has failed.
        error: String,
    },
    /// The work has ended.
    Done(T),
}

/// What a backup or restore has done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupProgress {
    /// The number of files.
    pub files: u64,
    /// The bytes of files that are done.
    pub size: u64,
    /// The expected size of all files in bytes, once it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
    /// The bytes that were added to the repository.
    pub added: u64,
    /// What the work waits for.
    pub waiting: Option<String>,
}

/// The result of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackupRun {
    /// When the run started.
    pub time: String,
    /// When the run ended.
    pub ended: String,
    /// The repository: a directory or `s3://BUCKET/PATH`.
    pub target: String,
    /// The id of the new snapshot. Empty: the run has made none.
    pub snapshot: String,
    /// What has failed. A run can have both a snapshot and an error.
    pub error: String,
    /// The size of the files in bytes.
    pub size: u64,
    /// The bytes that were added to the repository.
    pub added: u64,
}

/// A snapshot of a volume in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Snapshot {
    /// The id in hex digits, as restic lists it.
    #[serde(rename = "Snapshot")]
    pub id: String,
    /// When the backup began.
    pub time: String,
    /// The host name of the machine that made it.
    pub host: String,
    /// Orders the snapshots of a volume by the age of their data. Absent: an earlier version of Skep made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_version: Option<DataVersion>,
}

/// Tells which of two copies of a volume has newer data, whatever the clocks of their nodes showed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataVersion {
    /// Differs between volumes with the same name. The other members order only versions with the same one.
    pub lineage: u32,
    /// Rises with each move, failover and recovery.
    pub epoch: u64,
    /// Rises within an epoch while tasks use the volume.
    pub generation: u64,
}

/// The result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RestoredVolume {
    /// The snapshot that was restored.
    #[serde(flatten)]
    pub snapshot: Snapshot,
    /// The number of files.
    pub files: u64,
    /// Their size in bytes.
    pub size: u64,
    /// The node is in a swarm, and has no word from the managers that services follow this volume. They may use that of
    /// another node.
    #[serde(default)]
    pub is_unclaimed: bool,
}

/// An element of `GET /swarm/volumes`: a volume of one node, as the managers know it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmVolume {
    /// The name. `SERVICE:PATH` for a directory to which a service is tied.
    pub name: String,
    /// The host name of its node.
    pub node: String,
    /// The id of its node, which may have been removed.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Its node is the one that answers.
    pub is_here: bool,
    /// What it means for tasks.
    pub state: VolumeState,
    /// The services that mount it, also those without tasks.
    pub services: Vec<String>,
    /// The stack that has used it last. Empty: none.
    pub stack: String,
    /// The size of its files in bytes, to about a tenth while it is in use.
    pub size: Option<u64>,
    /// The last change of its files, to about an hour while it is in use.
    pub changed_at: Option<String>,
    /// It is missing, or its node is down, and `POST /swarm/recoveries/{name}` applies to it.
    pub needs_recovery: bool,
    /// Its labels name a repository, or the backups of the swarm include it.
    pub has_backup_plan: bool,
    /// When its newest snapshot was made, to the minute.
    pub last_backup: Option<String>,
    /// The last backup has made no snapshot.
    pub last_backup_failed: bool,
    /// Absent: it asks for no standby copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<VolumeStandby>,
    /// All copies that the managers know, the newest first. Empty: no service follows it from node to node.
    pub copies: Vec<VolumeCopy>,
    /// The name of the volume among whose `Copies` this one is. Absent: it is a volume of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<String>,
}

/// One copy of a volume, on a node or in a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, rename_all = "PascalCase")]
pub struct VolumeCopy {
    /// What it is for.
    pub role: CopyRole,
    /// The host name of its node, or its repository.
    pub location: String,
    /// The name of the volume on that node, or the id of the snapshot. Empty: it has none, or that is unknown.
    pub name: String,
    /// It has all writes before this time. Absent: it is current, or the time is unknown.
    pub content_at: Option<String>,
    /// A recovery could use it now. A repository is not read for this answer.
    pub available: bool,
}

/// What a copy of a volume is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum CopyRole {
    /// Tasks use it.
    Primary,
    /// The primary is replicated to it.
    Standby,
    /// A former primary or standby has kept it.
    Retained,
    /// It is a snapshot in a repository.
    Backup,
    /// It has the name of the volume, but the managers did not put it there. No recovery chooses it.
    #[default]
    Unverified,
    /// A move or a restore that has failed has left it.
    Incomplete,
}

/// The copy of a volume on a second node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, rename_all = "PascalCase")]
pub struct VolumeStandby {
    /// The host name of that node. Empty: there is none.
    pub node: String,
    /// The copy is at most five seconds old.
    pub current: bool,
    /// Otherwise it has all writes before this time. Absent: it is not complete.
    pub content_at: Option<String>,
    /// It takes over without a command.
    pub automatic: bool,
}

/// What a volume means for tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// It is only its node's: no service follows it, or each node has its own.
    #[default]
    Local,
    /// Tasks that mount the name run on its node.
    Ready,
    /// It is being moved to another node.
    Moving,
    /// Its node was removed, or does not have it any more. Tasks wait.
    Missing,
    /// Other nodes have this name, too, and the user has not chosen one of them.
    Ambiguous,
    /// Tasks use the volume of another node.
    Copy,
    /// The content from before a move. No container can mount it, and its node removes it after a day.
    #[serde(rename = "kept")]
    Retained,
}
