//! What is wrong in a swarm, and the last failures of services.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The query of `GET /conditions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct HealthQuery {
    /// A node, service, stack or volume: only its conditions are listed, with their causes and effects.
    pub name: String,
}

/// The answer to `GET /conditions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct HealthReport {
    /// Nothing is wrong or unknown: all conditions are notices.
    pub healthy: bool,
    /// False: the managers did not confirm the state, so the report describes the last one that this manager knows.
    pub current: bool,
    /// The worst first. Each cause is followed by its effects.
    pub conditions: Vec<Condition>,
    /// The number of conditions that exceed the limit of 5,000.
    pub omitted: u64,
    /// The numbers of objects in the whole swarm.
    pub totals: SwarmTotals,
    /// How many more managers may fail while the others keep their quorum. Absent: it is not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spare_managers: Option<u32>,
    /// The objects that the parameter `name` selects.
    pub selected: Vec<ObjectState>,
    /// The newest failure of the selected services; without a name, of all services within the last day. It has no
    /// `Output`.
    pub last_failure: Option<TaskFailure>,
}

/// The numbers of objects in a swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmTotals {
    /// All nodes, also those that are down.
    pub nodes: u64,
    /// The nodes with the role of a manager.
    pub managers: u64,
    /// Services and jobs.
    pub services: u64,
    /// The tasks that run on nodes that are not down.
    pub running_tasks: u64,
}

/// Something that is wrong, not known, or worth knowing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Condition {
    /// What it is about.
    pub object: ConditionObject,
    /// A constant for scripts, such as `disk-full`. Later versions may add kinds.
    #[schema(value_type = String)]
    pub kind: ConditionKind,
    /// How much attention it needs.
    pub severity: Severity,
    /// When it began, if that is known.
    pub since: Option<String>,
    /// A sentence for people that names the object.
    pub message: String,
    /// The command that helps, or what else to do. Empty: the cause has the hint, or nothing has to be done.
    pub hint: String,
    /// The position of its cause in the list, starting at 0.
    pub cause: Option<u32>,
}

/// What a condition is. The guide "Check the health of a cluster" explains each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "a test keeps the guide complete")]
pub enum ConditionKind {
    #[default]
    NotReported,
    NoQuorum,
    NoLeader,
    NotStoring,
    FragileQuorum,
    TwoSwarms,
    CaRotation,
    MixedVersions,
    Down,
    Disconnected,
    Slow,
    Unreachable,
    Misconfigured,
    Drained,
    Paused,
    ClockDiffers,
    CertificateExpires,
    CertificateExpired,
    DiskLow,
    DiskFull,
    DiskHangs,
    DiskError,
    DiskUsage,
    ImageDamaged,
    MemoryLow,
    NetworkError,
    OverlayDown,
    Failed,
    Degraded,
    Starting,
    CrashLoop,
    Unhealthy,
    Unplaced,
    AtRisk,
    Updating,
    UpdatePaused,
    RolledBack,
    JobFailed,
    RunMissed,
    RunOverdue,
    OutOfMemory,
    OutOfProcesses,
    RequestsFail,
    TaskFails,
    ImageWaits,
    ImageNotFollowed,
    Deploying,
    HalfDeployed,
    RevisionFailed,
    NotFollowing,
    CommitRefused,
    Removing,
    Missing,
    Ambiguous,
    Unavailable,
    Moving,
    MoveFailed,
    BackupFailed,
    Unprotected,
    FailedOver,
    NoCertificate,
    RouterError,
    NotNotified,
    /// A kind of a later version.
    #[serde(untagged)]
    Other(String),
}

impl From<&str> for ConditionKind {
    fn from(name: &str) -> Self {
        Self::deserialize(serde_json::Value::from(name)).unwrap_or_else(|_| Self::Other(name.to_owned()))
    }
}

impl fmt::Display for ConditionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The object of a condition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConditionObject {
    /// The type of the object.
    pub kind: SubjectKind,
    /// The id of a node or service; the name of a stack or volume; empty for the swarm.
    #[serde(rename = "ID")]
    pub id: String,
    /// Empty for the swarm.
    pub name: String,
    /// The stack that the object is, or belongs to. Empty: none.
    pub stack: String,
}

/// The types of objects that have conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum SubjectKind {
    /// The managers, the CA, and the nodes as a whole.
    #[default]
    Swarm,
    /// A manager or worker.
    Node,
    /// A named volume.
    Volume,
    /// A service or job.
    Service,
    /// A stack and its deployment.
    Stack,
}

impl fmt::Display for SubjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// How much attention a condition needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Nothing is wrong: a user has asked for it, or it is over.
    Notice,
    /// Something is wrong or not known.
    #[default]
    Warning,
    /// Something does not work.
    Critical,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// An object that a request has named.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ObjectState {
    /// The object, or a service of the named stack.
    pub object: ConditionObject,
    /// `healthy`, `ready`, `stopped`, `completed` or `unknown`. Empty: the object has conditions.
    pub state: String,
    /// The number of tasks on a node, by the name of the service.
    pub tasks: BTreeMap<String, u64>,
}

/// A task that has failed. The task itself may be removed by now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskFailure {
    /// When the task ended.
    pub at: String,
    /// The name of the service.
    pub service: String,
    /// The name of the task without its id: `web.1`.
    pub task: String,
    /// The id of the task.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The host name that the task's node had.
    pub node: String,
    /// The id of that node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The image of the task.
    pub image: String,
    /// 0: the task has failed for another reason.
    pub exit_code: i32,
    /// The kernel has killed a process of the task, because its memory was used up.
    pub out_of_memory: bool,
    /// As `Status.Err` of the task.
    pub error: String,
    /// The last lines of the task's log, without control characters.
    pub output: Vec<String>,
}
