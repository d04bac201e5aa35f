//! The backups of a whole swarm, and the recovery of volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// When backups are made unless the user chooses a schedule: each night at three.
pub const DEFAULT_SCHEDULE: &str = "0 3 * * *";

/// Where and when a swarm is backed up. In a request, a missing member keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmBackupSettings {
    /// A directory that all nodes have, or `s3://BUCKET/PATH`.
    pub target: Option<String>,
    /// The name of the secret with `RESTIC_PASSWORD`, and the credentials for a bucket.
    pub secret: Option<String>,
    /// A cron expression. At first `0 3 * * *`.
    pub schedule: Option<String>,
    /// The time zone of the schedule. Empty: UTC.
    pub time_zone: Option<String>,
    /// The number of snapshots to keep of each volume and of the state. 0: all.
    pub keep: Option<u32>,
}

/// The backups of a swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmBackupStatus {
    /// `None`: backups were never enabled.
    pub settings: Option<SwarmBackupSettings>,
    /// When the next round of backups begins. `None`: they are not enabled.
    pub next: Option<String>,
    /// The number of the newest round.
    pub round: u64,
    /// The state, and then the volumes.
    pub parts: Vec<BackedUpPart>,
}

/// The last backup of a volume, or of the state of a swarm with its images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackedUpPart {
    /// `None`: the state.
    pub volume: Option<String>,
    /// The last round that has attempted it. A backup of the state before that of the volumes does not count.
    pub round: u64,
    /// The newest round has yet to attempt it.
    pub is_pending: bool,
    /// When the newest snapshot was begun.
    pub last_good: Option<String>,
    /// What has failed in the last attempt.
    pub error: String,
}

/// A repository with its password, so it lacks `Debug`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RepositoryAccess {
    /// A directory or `s3://BUCKET/PATH`.
    pub target: String,
    /// The password and the credentials, by the names of environment variables.
    pub secrets: BTreeMap<String, String>,
}

/// The body of `POST /swarm/backups/save`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSaveRequest {
    /// It is created if it is missing.
    pub repository: RepositoryAccess,
    /// The number of snapshots to keep. 0: all.
    pub keep: u32,
}

/// A new snapshot of the state of a swarm, with the images that no registry has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SavedSwarm {
    /// The id of the snapshot.
    pub snapshot: String,
    /// What has failed nevertheless.
    pub errors: Vec<String>,
}

/// The body of `POST /swarm/backups/restore`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmRestoreRequest {
    /// The target of the swarm's backups.
    pub repository: RepositoryAccess,
    /// A prefix of the id of the state's snapshot. Empty: the newest one.
    pub snapshot: String,
}

/// The body of `POST /swarm/recoveries/{name}`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RecoveryRequest {
    /// The node that gets the volume. Empty: the managers choose it.
    pub node: String,
    /// A further repository, or other credentials for one that the swarm knows.
    pub repository: Option<RepositoryAccess>,
    /// Prefixes of the ids of snapshots that are used instead of the newest copies of their volumes.
    pub snapshots: Vec<String>,
    /// The volume is not lost, and the snapshot replaces its content. Its services stop only for the switch, and its
    /// node keeps the former content under another name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restore: bool,
    /// The `Fingerprint` of the plan that the user has accepted. Without it, nothing changes, and the answer is a plan.
    pub confirmed: Option<String>,
}

/// The copies with which services continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RecoveryPlan {
    /// The host name of the node that gets the volumes.
    pub node: String,
    /// The id of that node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// One for each lost volume that services tie to the requested one.
    pub copies: Vec<RecoveredCopy>,
    /// What the user has to know first.
    pub warnings: Vec<String>,
    /// Changes with the choice of the node and the copies.
    pub fingerprint: String,
}

/// The newest copy of a lost volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RecoveredCopy {
    /// The name of the volume.
    pub volume: String,
    /// Its name on the new node, under which `GET /swarm/moves/{name}` shows the progress. It differs only for a
    /// global service.
    pub continues_as: String,
    /// Describes the copy, for example `the standby copy`.
    pub source: String,
    /// What was written after this time is lost. `None`: the copy is current, or there is none.
    pub time: Option<String>,
    /// The copies that were not chosen, the newest first. Of the snapshots, only one is listed.
    pub others: Vec<crate::volume::VolumeCopy>,
}
