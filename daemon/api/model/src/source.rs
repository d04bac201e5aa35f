//! The Git repositories that stacks follow.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::revision::{CommitDetails, DeploymentResult, RevisionDetails};

/// Which files a stack follows, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowSettings {
    /// The address of the repository, with HTTPS or HTTP.
    #[serde(rename = "URL")]
    pub url: String,
    /// Empty: the default branch.
    pub branch: String,
    /// Compose files in the repository, or one directory with a `compose.yaml`. Empty: its root.
    pub paths: Vec<String>,
    /// The profiles whose services are included.
    pub profiles: Vec<String>,
    /// The time between two polls, in nanoseconds.
    pub interval: i64,
    /// The name of a secret with `TOKEN` or `USER:TOKEN`. Empty: the repository is public.
    pub credentials: String,
    /// The name of a secret whose lines are added to the `.env` of the commit. Empty: there is none.
    pub variables: String,
    /// A commit removes the objects that its files do not have.
    pub prune: bool,
    /// The host name of the webhook. Empty: there is none.
    pub webhook_host: String,
    /// Submodules are fetched, from any server that a commit names.
    pub submodules: bool,
    /// Where the Git sync service may run. Empty: on managers.
    pub constraints: Vec<String>,
}

impl FollowSettings {
    /// A warning if the credentials travel without TLS.
    #[must_use]
    pub fn credentials_warning(&self) -> Option<&'static str> {
        (self.url.starts_with("http://") && !self.credentials.is_empty()).then_some(
            "the credentials are sent unencrypted with each poll, because the URL begins with http://; use https://",
        )
    }
}

/// The body of `POST /stacks/{name}/source`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowRequest {
    /// Absent: the stack keeps its settings.
    pub settings: Option<FollowSettings>,
    /// The request is refused unless the stack has these settings; empty ones: it has none. Absent: it may have any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected: Option<FollowSettings>,
}

/// The body of `POST /stacks/{name}/source/preview`. It has no `Debug`, because of the credentials.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreviewRequest {
    /// What the stack would follow. It can name only the secrets that the stack's present settings name.
    pub settings: FollowSettings,
    /// `TOKEN` or `USER:TOKEN`, instead of the secret with the credentials. Empty: that secret counts.
    pub credentials: String,
}

/// The first line of the answer to a [`PreviewRequest`]. It has no `Debug`, because variables are often passwords.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreviewHead {
    /// The id of the newest commit.
    pub commit: String,
    /// Its message and author.
    pub details: CommitDetails,
    /// The lines that Git sync would add to its `.env`.
    pub variables: String,
}

/// The answer to a [`FollowRequest`]. It has no `Debug`, because of the secret.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct FollowAnswer {
    /// The key for the signatures of the webhook. Empty: there is none.
    pub webhook_secret: String,
}

/// The repository of a stack, and what has become of its newest commit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct SourceDetails {
    /// What the stack follows.
    pub settings: FollowSettings,
    /// The name of the service that reads the files.
    #[serde(rename = "Follower")]
    pub git_sync_service: String,
    /// Empty: there is no webhook.
    #[serde(rename = "WebhookURL")]
    pub webhook_url: String,
    /// A user has paused the following, also by a rollback or a removal.
    pub paused: bool,
    /// When a manager last asked the Git server.
    #[serde(rename = "LookedAt")]
    pub polled_at: String,
    /// Why that has failed. Empty: it has succeeded.
    #[serde(rename = "LookError")]
    pub poll_error: String,
    /// The newest commit that a poll has found.
    pub commit: String,
    /// Its message and author, once its files were fetched.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub commit_details: CommitDetails,
    /// When Git sync last began to read and build it. Absent: it has not yet, or the commit has a revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_started_at: Option<String>,
    /// The revision with the content of that commit; an earlier one if it changes nothing. Absent: there is none yet.
    pub revision: Option<u64>,
    /// Why the commit has no revision. Empty: nothing has failed so far.
    pub refusal: String,
}

impl SourceDetails {
    /// The repository with its branch: `URL#BRANCH`.
    pub fn location(&self) -> String {
        let FollowSettings { url, branch, .. } = &self.settings;
        if branch.is_empty() { url.clone() } else { format!("{url}#{branch}") }
    }

    /// What became of the newest commit. `revisions`: those of the stack, or only the newest one.
    pub fn summary(&self, revisions: &[RevisionDetails]) -> String {
        let state = match self.revision {
            Some(revision) => outcome(revision, revisions),
            None if self.paused => "is pending".to_owned(),
            None if self.refusal.is_empty() => "is being prepared".to_owned(),
            None => "was not deployed".to_owned(),
        };
        format!("{}commit {:.7} {state}", if self.paused { "paused; " } else { "" }, self.commit)
    }
}

/// How the deployment of a commit ended.
fn outcome(number: u64, revisions: &[RevisionDetails]) -> String {
    let own = revisions.iter().find(|revision| revision.revision == number).map(|revision| revision.result);
    let rollback = revisions.iter().find(|revision| revision.undoes == Some(number));
    let is_rolled_back = rollback.is_some_and(|rollback| rollback.result == DeploymentResult::Deployed);
    let result =
        own.or(rollback.map(|_| if is_rolled_back { DeploymentResult::RolledBack } else { DeploymentResult::Failed }));
    let words = match result {
        Some(DeploymentResult::Deploying) => "is being deployed",
        Some(DeploymentResult::Deployed) => "was deployed",
        Some(DeploymentResult::Failed) => "failed to deploy",
        Some(DeploymentResult::RolledBack) => "failed to deploy and was rolled back",
        Some(DeploymentResult::Replaced) => "was superseded",
        None => "was processed",
    };
    format!("{words} (revision {number})")
}

/// What a Git sync service has to do after a poll. It has no `Debug`, because variables are often passwords.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct GitSyncOrder {
    /// The number of the attempt that is due. Absent: there is nothing to deploy.
    pub attempt: Option<u64>,
    /// The id of its commit.
    pub commit: String,
    /// Its lines for `.env`.
    pub variables: String,
    /// Which of its files count.
    pub settings: FollowSettings,
    /// The time until the next poll, in nanoseconds.
    pub pause: u64,
}

/// The query of `GET /stacks/{name}/source/files`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SourceFilesQuery {
    /// The number of the attempt.
    pub attempt: u64,
}

/// The body of `POST /stacks/{name}/source/refusal`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase", default)]
pub struct GitSyncRefusal {
    /// The number of the attempt.
    pub attempt: u64,
    /// Why it has got no revision.
    pub cause: String,
    /// The files alone are the cause, so a repetition would fail too.
    pub is_final: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_says_that_a_commit_was_rolled_back() {
        let source = SourceDetails { commit: "40de7a66d158".into(), revision: Some(48), ..SourceDetails::default() };
        let revision = |revision, result, undoes| RevisionDetails { revision, result, undoes, ..Default::default() };
        let revisions =
            [revision(49, DeploymentResult::Deployed, Some(48)), revision(48, DeploymentResult::RolledBack, None)];
        for known in [&revisions[..], &revisions[..1]] {
            assert_eq!(source.summary(known), "commit 40de7a6 failed to deploy and was rolled back (revision 48)");
        }
    }
}
