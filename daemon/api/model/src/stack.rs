//! Stacks: the document that a client sends, the plan of its deployment, and the state of a stack.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::docker;
use crate::revision::{CommitDetails, RevisionDetails, StackChange};
use crate::source::SourceDetails;

/// An application, with the names that its objects have in the cluster. It has only the objects that belong to the
/// stack: any other network, secret or config that a service names has to exist. The managers add the label with the
/// stack's name to each object.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
#[schema(as = StackDocument)]
pub struct Document {
    /// The services, in any order.
    pub services: Vec<DocumentService>,
    /// The networks, each as for `POST /networks/create`.
    #[schema(value_type = Vec<Object>)]
    pub networks: Vec<docker::NetworkCreateRequest>,
    /// The secrets, each as for `POST /secrets/create`.
    #[schema(value_type = Vec<Object>)]
    pub secrets: Vec<docker::SecretSpec>,
    /// The configs, each as for `POST /configs/create`.
    #[schema(value_type = Vec<Object>)]
    pub configs: Vec<docker::ConfigSpec>,
    /// The names of volumes that have to exist on a node.
    pub external_volumes: Vec<String>,
    /// The names of those in `Secrets` that keep the data which they have in the stack now.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_secrets: Vec<String>,
    /// The text files from which the document was made, by their relative paths; 512 KiB at most. The managers store
    /// them with the revision, and do not read them. All who may deploy the stack can, so leave out secrets.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub project: BTreeMap<String, String>,
    /// What happens if the deployment fails.
    pub on_failure: OnFailure,
    /// What happens if the revision fails in the five minutes after its deployment. Absent: it is kept.
    pub on_late_failure: Option<OnFailure>,
    /// Sentences for the plan about what differs from the user's files, such as a bridge network that becomes an
    /// overlay.
    pub notes: Vec<String>,
}

impl fmt::Debug for Document {
    /// Shows only the names of the services, because the other fields contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Document").field("services", &self.services).finish_non_exhaustive()
    }
}

/// A service of a [`Document`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DocumentService {
    /// The spec, as for `POST /services/create`. It refers to networks, secrets and configs by name, and needs no ids.
    #[schema(value_type = Object)]
    pub spec: docker::ServiceSpec,
    /// The services that are deployed before this one. A service that the document lacks is ignored.
    pub depends_on: Vec<ServiceDependency>,
    /// The service keeps its digest if the name of its image is unchanged.
    pub keep_image: bool,
    /// The id of the image that the client has built under the name in the spec. The service gets it, also if another
    /// build has taken the name since. Empty: the name is resolved.
    pub built_image: String,
    /// Only for a plan: the image has yet to be built, so its name is not resolved.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unbuilt: bool,
    /// No registry resolves the name of the image. The document is refused unless a manager has built, loaded or pulled
    /// it.
    pub never_pull: bool,
    /// Credentials for the image's registry, as in the header `X-Registry-Auth`. Empty: the service keeps those that it
    /// has.
    pub registry_auth: String,
}

impl fmt::Debug for DocumentService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DocumentService").field("name", &self.spec.name).finish_non_exhaustive()
    }
}

/// A service for which another one waits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceDependency {
    /// Its name in the cluster.
    pub service: String,
    /// What the other service waits for.
    pub condition: DependencyCondition,
}

/// The condition of a dependency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum DependencyCondition {
    /// A container has started.
    #[default]
    Started,
    /// All tasks run, and their health checks succeed.
    Healthy,
    /// All tasks have ended successfully.
    Completed,
}

/// What the managers do if a deployment fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnFailure {
    /// They return the whole stack to the last good revision, if there is one.
    #[default]
    Rollback,
    /// They leave the stack as it is.
    Keep,
}

/// The body of `POST /stacks/{name}/deploy`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployRequest {
    /// What the stack should be.
    pub document: Document,
    /// Removes the objects of the stack that the document does not have.
    pub prune: bool,
    /// The id of the Git commit of the document's files, with `-dirty` if they differ from it. Empty: not known.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub commit: String,
    /// The message and the author of that commit.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub commit_details: CommitDetails,
    /// Only returns the plan that the Git sync service of the stack would get, if the stack had grants for its ports.
    /// Needs the role admin for all stacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub plan_git_sync: bool,
    /// For the Git sync service of a repository: the number of the attempt that the document is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u64>,
    /// Without this, a request that would remove something only returns its plan.
    pub confirmed: bool,
    /// The settings that a rollback has too.
    pub options: DeployOptions,
}

/// The body of `POST /stacks/{name}/rollback`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RollbackRequest {
    /// The revision whose content is deployed again. Absent: the last good one before the current one.
    pub to: Option<u64>,
    /// Without this, a rollback that would put data at risk only returns its plan.
    pub confirmed: bool,
    /// The settings that a deployment has too.
    pub options: DeployOptions,
}

/// The settings of a deployment or rollback.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployOptions {
    /// Only returns the plan.
    pub dry_run: bool,
    /// The request is refused unless this is the newest revision; 0: the stack has none. Absent: the request replaces a
    /// deployment in progress.
    pub expected_revision: Option<u64>,
    /// A line for the history.
    pub note: String,
    /// How long a service may make no progress, in nanoseconds. 0: 15 minutes, and 6 hours for a job that runs.
    pub timeout: i64,
}

/// The answer to a deployment or rollback.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeployAnswer {
    /// What the managers have done with the request.
    pub decision: DeployDecision,
    /// The newest revision of the stack after the request. 0: it has none.
    pub revision: u64,
    /// For a rollback: the revision to which it returns.
    pub restores: Option<RevisionDetails>,
    /// The objects that change, in the order in which they do.
    pub changes: Vec<StackChange>,
    /// The number of objects that stay as they are.
    pub unchanged: u64,
    /// What else the user should know.
    pub notes: Vec<String>,
    /// The notes that put data at risk, and so need confirmation.
    pub risks: Vec<String>,
    /// For `PlanGitSync`: the published ports for which the stack needs a grant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_ports: Vec<u16>,
    /// If nothing changes: what is wrong with the services as they are.
    pub problems: Vec<String>,
}

/// What the managers have done with a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeployDecision {
    /// Nothing: it was a dry run.
    #[default]
    Planned,
    /// Nothing: it removes something or leaves data behind, and was not confirmed.
    Unconfirmed,
    /// Nothing: the newest revision has this content, and the objects match it.
    Unchanged,
    /// Nothing: they are already deploying a revision with this content.
    InProgress,
    /// They have stored a revision, and deploy it.
    Started,
}

/// A stack, as in `GET /stacks/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackDetails {
    /// The name of the stack.
    pub name: String,
    /// The number of its services.
    pub services: u64,
    /// The stack is being removed.
    pub removing: bool,
    /// The kept revisions, the newest first; in a list, only the newest. A stack of `docker stack deploy` has none.
    pub revisions: Vec<RevisionDetails>,
    /// The services that the deployment in progress changes. Not in a list.
    pub progress: Vec<StackProgress>,
    /// The first ten addresses of each service. Not in a list.
    #[serde(rename = "URLs", skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// The services that each service depends on, in the newest revision. Not in a list.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dependencies: BTreeMap<String, Vec<String>>,
    /// The repository that it follows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceDetails>,
    /// The managers have the files of the last requested revision: see `GET /stacks/{name}/settings`. Not in a list.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_project: bool,
    /// The last good revision before the current one. Absent: there is none. Not in a list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback_target: Option<u64>,
}

/// The progress of one service in a deployment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackProgress {
    /// The name of the service.
    pub service: String,
    /// The services for which it waits. Empty: it has its new spec.
    pub waits_for: Vec<String>,
    /// The number of tasks that should run.
    pub wanted: u64,
    /// The number of tasks with the new spec that run or have finished.
    pub running: u64,
    /// An error of one of its tasks. Empty: there is none.
    pub error: String,
    /// The number of routes whose replayed requests have succeeded. 0 until that comparison has ended.
    pub routes_compared: u32,
}

/// The answer to `DELETE /stacks/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackRemoval {
    /// The objects that the managers remove.
    pub changes: Vec<StackChange>,
    /// The objects that stay, each with the service or container of another stack that uses it.
    pub problems: Vec<String>,
}
