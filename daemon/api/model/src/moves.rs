//! Moves of volumes between nodes, and what a drain does.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The body of `POST /swarm/moves/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct MoveRequest {
    /// The node that gets the volume.
    pub node: String,
    /// Copies nothing: the volume with this name that the node has becomes the one of the swarm.
    pub adopt: bool,
    /// Adopts also a copy that may be older than the volume's data.
    pub force: bool,
}

/// A move, and how far it has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct MoveStatus {
    /// Differs for each move of a volume.
    #[serde(rename = "ID")]
    pub id: String,
    /// The volumes that move together, because services mount several of them.
    pub volumes: Vec<String>,
    /// The host name of the node that had them. Empty if they had none.
    pub source: String,
    /// The host name of the node that gets them.
    pub target: String,
    /// Nothing is copied from the source.
    pub adopt: bool,
    /// The volumes were lost, and continue with a backup or an earlier copy.
    pub recovery: bool,
    /// With `Recovery`: the volume was not lost, and a user has chosen to return to a backup.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restore: bool,
    /// A standby copy has taken over, and may lack the writes from this time on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_from: Option<String>,
    /// The former node has written nothing after this time. Absent: it had no lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_until: Option<String>,
    /// The step that the move is in.
    pub stage: MoveStage,
    /// The number of the pass over the files, from 1.
    pub pass: u32,
    /// The size of the volumes. 0: not known yet, or no longer.
    pub total_bytes: u64,
    /// How far the pass has come.
    pub examined_bytes: u64,
    /// Why the move has failed, or why it can't end after its switch.
    pub error: String,
    /// The target has not confirmed the switch in time.
    pub overdue: bool,
    /// The names of the services that mount the volumes.
    pub services: Vec<String>,
    /// Those of them that lack tasks after the end of the move.
    pub shortfalls: Vec<ServiceShortfall>,
}

/// The steps of a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MoveStage {
    /// The files are copied while the services run.
    #[default]
    Copying,
    /// The tasks stop.
    Stopping,
    /// The last changes are copied.
    LastCopy,
    /// The volumes belong to the target, which has yet to confirm that.
    Switched,
    /// The volumes are on the target.
    Done,
    /// The volumes are on the source.
    Failed,
    /// The same, because a user has asked for it.
    Cancelled,
}

/// A replicated service with fewer running tasks than replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceShortfall {
    /// Its name.
    pub service: String,
    /// The tasks that are ready.
    pub running: u64,
    /// Its replicas.
    pub wanted: u64,
    /// The last error of a task. Empty: its tasks are starting.
    pub reason: String,
    /// The managers do not expect the missing tasks any more.
    pub stuck: bool,
}

/// The query of `GET /nodes/{id}/drain`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct ForecastQuery {
    /// Nodes that are drained at the same time.
    pub with: Vec<String>,
}

/// What a drain of a node does, or has still to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DrainOutlook {
    /// The volumes that have to move, so that their tasks can leave.
    pub moves: Vec<NeededMove>,
    /// The tasks that no other node can run, also after these moves.
    pub stranded: Vec<UnmovableTask>,
    /// The names of the services with tasks that have to leave.
    pub services: Vec<String>,
    /// The services of the swarm that lack tasks now.
    pub shortfalls: Vec<ServiceShortfall>,
    /// The volumes that are being moved to the node. A drain makes these moves fail.
    pub arriving: Vec<String>,
    /// The names of the tasks of jobs for whose end the drain waits.
    pub jobs: Vec<String>,
}

/// Volumes that keep tasks on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct NeededMove {
    /// Empty: the move has not started.
    #[serde(rename = "ID")]
    pub id: String,
    /// They move together.
    pub volumes: Vec<String>,
    /// The host name of a node that suits their tasks.
    pub target: String,
    /// Such as `db.1`.
    pub tasks: Vec<String>,
}

/// A task that a drain stops without a successor that runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnmovableTask {
    /// Such as `db.1`.
    pub task: String,
    /// Why no other node can run it.
    pub reason: String,
}
