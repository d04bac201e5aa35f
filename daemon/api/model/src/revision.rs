//! The revisions of a stack, and the changes that their deployments make.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::docker;

/// A revision of a stack, and how its deployment has ended.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevisionDetails {
    /// The number of the revision, starting at 1.
    pub revision: u64,
    /// Who has requested it. Empty: not known.
    pub author: String,
    /// The note of the deployment. A rollback has that of the revision whose content it has.
    pub note: String,
    /// The Git commit of its files, with `-dirty` if they differed from it. A rollback keeps it too. Empty: not known.
    pub commit: String,
    /// The message and the author of that commit.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub commit_details: CommitDetails,
    /// When Git sync began to read and build the commit. Absent: Git sync has not made this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_started_at: Option<String>,
    /// For a rollback: the note of its own request.
    pub rollback_note: String,
    /// When it was stored.
    pub started_at: String,
    /// When its deployment ended.
    pub ended_at: Option<String>,
    /// How its deployment has ended.
    pub result: DeploymentResult,
    /// For a rollback: the revision whose content this one has.
    pub restores: Option<u64>,
    /// For a rollback by the managers: the revision that has failed.
    pub undoes: Option<u64>,
    /// Until when a failure counts against the deployed revision. Absent: its monitoring period is over.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "WatchedUntil")]
    pub monitored_until: Option<String>,
    /// It was deployed, and failed during its monitoring period.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failed_late: bool,
    /// Why the deployment has failed or was replaced.
    pub cause: String,
    /// The id of the task that has failed. Empty: there is none.
    #[serde(rename = "FailedTaskID")]
    pub failed_task_id: String,
    /// The end of that task's log, if the managers have kept it.
    pub failed_task_log: Vec<String>,
    /// What is wrong although the revision is deployed, such as tasks without a node.
    pub problems: Vec<String>,
    /// What else the user should know, such as jobs that a rollback has not undone.
    pub notes: Vec<String>,
    /// The first objects that it has changed, without specs and texts.
    pub changes: Vec<StackChange>,
    /// The number of further changed objects.
    pub more_changes: u64,
}

impl RevisionDetails {
    /// The commit with the first 7 digits of its id.
    pub fn short_commit(&self) -> String {
        let (id, mark) = self.commit.split_at(self.commit.find('-').unwrap_or(self.commit.len()));
        format!("{id:.7}{mark}")
    }

    /// Whether a rollback may return to it.
    pub fn is_good(&self) -> bool {
        self.result == DeploymentResult::Deployed
    }
}

/// What a Git commit says about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct CommitDetails {
    /// The first line of its message. Empty: not known.
    pub subject: String,
    /// The name of its author. Empty: not known.
    pub author: String,
}

/// How a deployment has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DeploymentResult {
    /// It has not ended yet.
    #[default]
    Deploying,
    /// The stack has the content of the revision.
    Deployed,
    /// It has stopped, or its revision has failed soon afterwards. It was not rolled back so far.
    Failed,
    /// It has failed, and the stack has returned to the last good revision.
    RolledBack,
    /// A newer revision or another change has ended it.
    Replaced,
}

/// What a deployment does to an object.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackChange {
    /// The kind of the object.
    pub kind: StackObjectKind,
    /// The name of the object.
    pub name: String,
    /// What happens to it.
    pub action: StackAction,
    /// Tasks of the service are replaced, or the job runs again.
    pub replaces_tasks: bool,
    /// The present spec of a service that is updated, with names instead of ids.
    #[schema(value_type = Option<Object>)]
    pub before: Option<docker::ServiceSpec>,
    /// Its new spec.
    #[schema(value_type = Option<Object>)]
    pub after: Option<docker::ServiceSpec>,
    /// The present and the new digest of its image, if they differ. Empty: the name is not resolved.
    pub digests: Option<[String; 2]>,
    /// The present and the new text of a small config.
    pub texts: Option<[String; 2]>,
    /// Changes that the other fields do not show, such as the new content of a secret.
    pub details: Vec<String>,
}

/// The kinds of objects that a stack has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StackObjectKind {
    /// A service or job.
    #[default]
    Service,
    /// A network.
    Network,
    /// A secret.
    Secret,
    /// A config.
    Config,
}

impl fmt::Display for StackObjectKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// What happens to an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum StackAction {
    /// It is created.
    #[default]
    Create,
    /// It is changed.
    Update,
    /// It is removed.
    Remove,
}
