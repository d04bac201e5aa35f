//! Services: their progress, revisions, runs and placement.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::docker;

/// A line of `POST /services/{id}/run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct OneOffStatus {
    /// The container for `exec`, as `NODE/ID`. Empty: it does not run.
    pub container: String,
    /// What its start waits for, if that takes long.
    pub waiting: String,
    /// Why the task has ended, or can't start. Only the last line has this.
    pub error: String,
}

/// A service as in `GET /services/{id}`. Docker's type lacks `PreviousSpec`, the health check and the addresses of
/// ports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// 25 lower-case letters and digits.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version that an update has to name.
    pub version: docker::ObjectVersion,
    /// When the service was created.
    pub created_at: String,
    /// When the service last changed.
    pub updated_at: String,
    /// The current spec.
    #[serde(with = "crate::spec")]
    pub spec: docker::ServiceSpec,
    /// The spec that a rollback restores.
    #[serde(with = "crate::spec", skip_serializing_if = "Option::is_none")]
    pub previous_spec: Option<docker::ServiceSpec>,
    /// The ports and addresses that the service has.
    pub endpoint: Endpoint,
    /// The state of the last rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_status: Option<docker::ServiceUpdateStatus>,
    /// The numbers of tasks. Only in a list with the parameter `status`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_status: Option<docker::ServiceServiceStatus>,
    /// The last run of a job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_status: Option<docker::ServiceJobStatus>,
}

/// The ports and addresses that a service has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Endpoint {
    /// What the service has requested.
    pub spec: docker::EndpointSpec,
    /// The published ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// The address of the service on each network.
    #[serde(rename = "VirtualIPs", skip_serializing_if = "Vec::is_empty")]
    pub virtual_ips: Vec<docker::ServiceEndpointVirtualIps>,
}

/// A published port of a service or task.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Port {
    /// Numbers, protocol and mode.
    #[serde(flatten)]
    pub config: docker::EndpointPortConfig,
    /// The addresses of nodes on which the port is published. Empty: all addresses.
    #[serde(rename = "HostIPs", default, skip_serializing_if = "Vec::is_empty")]
    pub host_ips: Vec<String>,
}

/// The answer to `POST /services/create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Created {
    /// 25 lower-case letters and digits.
    #[serde(rename = "ID")]
    pub id: String,
    /// `None` instead of an empty list.
    pub warnings: Option<Vec<String>>,
}

/// The answer to `POST /services/{id}/update`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Updated {
    /// `None` instead of an empty list.
    pub warnings: Option<Vec<String>>,
    /// The number of the revision that the service has now, starting at 1.
    pub revision: u64,
}

/// How far the tasks of a service match its spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
#[schema(as = ServiceProgress)]
pub struct Progress {
    /// The number of tasks that should run.
    pub wanted: u64,
    /// The number of tasks that run or have finished.
    pub running: u64,
    /// The number of tasks that have finished.
    pub completed: u64,
    /// The tasks match the spec, and are verified.
    pub converged: bool,
    /// Only the verification of tasks is missing, apart from tasks without a node.
    pub monitoring: bool,
    /// Why the service does not converge further. Empty while it does.
    pub stopped: String,
    /// The state of the last rolling update, as `UpdateStatus` of a service.
    #[schema(value_type = Option<Object>)]
    pub update_status: Option<docker::ServiceUpdateStatus>,
    /// How long a task has to serve until it is verified, in nanoseconds.
    pub monitor: i64,
    /// The newest revision that a client has requested, starting at 1. An automatic rollback does not change it.
    pub revision: u64,
    /// When a job with a schedule runs next.
    pub next_run: Option<String>,
    /// At most 20 tasks. For a larger service, one task for each different error.
    pub tasks: Vec<TaskProgress>,
    /// At most 20 tasks for which no node is suitable. Empty until all other tasks match the spec.
    pub unplaced: Vec<UnplacedTask>,
    /// The first ten addresses at which the service answers, once it has converged.
    #[serde(rename = "URLs", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// Routers or certificates need more time, whatever the tasks do.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub routes_pending: bool,
    /// Why the routes do not work as specified, whatever the tasks do.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub routes_problem: String,
    /// Names a router that the managers can't reach.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub routes_warning: String,
    /// The number of routes whose replayed requests the canary has answered. Absent until that comparison has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routes_compared: Option<u32>,
}

/// A task that can't run as specified, because no node is suitable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnplacedTask {
    /// The service with the slot, such as `web.4`. In a global service, with the node.
    pub name: String,
    /// Why no node is suitable.
    pub reason: String,
}

/// The state of the task in one slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct TaskProgress {
    /// The slot. In a global service, the position in the list.
    pub slot: u64,
    /// The state, as `Status.State` of a task.
    #[schema(value_type = String)]
    pub state: docker::TaskState,
    /// The error of the task, or of the previous task in its slot.
    pub err: String,
}

/// A spec that a service has or had.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Revision {
    /// The number of the revision among those of the service, starting at 1. Requests use this number.
    pub revision: u64,
    /// What users see. For a service of a stack, `7` is the spec from revision 7 of the stack, `7.1` the first change
    /// after that, and `0.1` the first spec before any deployment. For other services it is the number.
    pub name: String,
    /// The revision of the stack whose deployment has made this spec. Absent: another request has made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stack_revision: Option<u64>,
    /// When the service got this spec.
    pub at: String,
    /// Who made the change. Empty: not known.
    pub changed_by: String,
    /// The digest to which the image was resolved.
    pub image_digest: Option<String>,
    /// The id of that image, as lists of images show it. Only known if the image got its name on a manager.
    #[serde(rename = "ImageID", skip_serializing_if = "Option::is_none")]
    pub image_id: Option<String>,
    /// The spec, as `Spec` of a service.
    #[serde(with = "crate::spec")]
    #[schema(value_type = Option<Object>)]
    pub spec: Option<docker::ServiceSpec>,
    /// The result of the rolling update to this revision, as `UpdateStatus` of a service.
    #[schema(value_type = Option<Object>)]
    pub result: Option<docker::ServiceUpdateStatus>,
    /// New tasks have failed, so the rollout was paused or rolled back.
    pub failed: bool,
    /// What autoscaling has done during this revision, the newest step first. A service keeps its last 20 steps.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scaling_steps: Vec<ScalingStep>,
}

/// A change of the number of replicas by autoscaling.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ScalingStep {
    /// When the managers took the step.
    pub at: String,
    /// The number of replicas before.
    pub from: u64,
    /// The number of replicas afterwards.
    pub to: u64,
    /// The measured load and the goal, for people.
    pub reason: String,
}

/// The schedule of a job, and its runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobRuns {
    /// The schedule as the user wrote it.
    pub schedule: Option<String>,
    /// The time zone of the schedule.
    pub time_zone: String,
    /// When the job runs next.
    pub next_run: Option<String>,
    /// The runs, the newest first.
    pub runs: Vec<JobRun>,
}

/// A run of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobRun {
    /// The number of the run. 0: it did not start.
    pub number: u64,
    /// Whether it runs, or how it ended.
    pub state: JobRunState,
    /// The time in the schedule. Absent if a user requested the run.
    pub due_at: Option<String>,
    /// When the run started, or when it was skipped or missed.
    pub started_at: Option<String>,
    /// When the run ended.
    pub ended_at: Option<String>,
    /// The exit code of the task.
    pub exit_code: i32,
    /// The error, or why the run did not start.
    pub message: String,
    /// The task that failed, or else the last one that ended.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The number of consecutive skipped or missed runs that share this entry.
    pub count: u64,
}

/// The state of a job's run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobRunState {
    /// Some tasks have not ended.
    #[default]
    Running,
    /// All tasks have completed.
    Succeeded,
    /// A task has failed.
    Failed,
    /// The next run ended it.
    Replaced,
    /// It did not start, because another run had not ended.
    Skipped,
    /// It did not start, because the swarm had no leader at that time.
    Missed,
}

impl fmt::Display for JobRunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The query of `POST /services/{id}/rebalance` and `POST /swarm/rebalance`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub struct RebalanceQuery {
    /// Only lists the moves.
    pub dry_run: bool,
}

/// The moves that spread the tasks of a service over the nodes again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rebalance {
    /// The tasks that move.
    pub moves: Vec<TaskMove>,
    /// Why no task moves.
    pub reason: String,
}

/// The moves of one service when all services are spread again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceMoves {
    /// The id of the service.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service.
    pub name: String,
    /// The tasks that move.
    pub moves: Vec<TaskMove>,
    /// Why no task of the service can move now.
    pub reason: String,
}

/// A task that moves to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskMove {
    /// The id of the task that is replaced.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The slot, starting at 1, which the new task keeps.
    pub slot: u64,
    /// The id of the task's node.
    pub from: String,
    /// The id of the node that gets the new task.
    pub to: String,
}
