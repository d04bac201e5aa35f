//! Stacks.

use skep_model::settings::{SettingsRequest, StackSettings};
use skep_model::source::{FollowAnswer, FollowRequest, GitSyncOrder, GitSyncRefusal, PreviewRequest, SourceFilesQuery};
use skep_model::stack::{DeployAnswer, DeployRequest, RollbackRequest, StackDetails, StackRemoval};

use crate::{ByteStream, Client, Result, escape};

/// The calls for stacks.
#[derive(Debug, Clone, Copy)]
pub struct Stacks<'a>(pub(crate) &'a Client);

impl Stacks<'_> {
    /// Lists the stacks, each with its newest revision.
    pub async fn list(self) -> Result<Vec<StackDetails>> {
        self.0.get("/stacks").json().await
    }

    /// Reads a stack, with its revisions and the progress of its deployment.
    pub async fn get(self, stack: &str) -> Result<StackDetails> {
        self.0.get(path(stack)).json().await
    }

    /// Stores a revision, or only asks for its plan. The managers deploy it after the call has returned.
    pub async fn deploy(self, stack: &str, request: &DeployRequest) -> Result<DeployAnswer> {
        self.0.post(format!("{}/deploy", path(stack))).body(request).json().await
    }

    /// Like [`Self::deploy`], with the content of an earlier revision.
    pub async fn rollback(self, stack: &str, request: &RollbackRequest) -> Result<DeployAnswer> {
        self.0.post(format!("{}/rollback", path(stack))).body(request).json().await
    }

    /// Reads the variables, secrets and configs of a stack, and the files of its project.
    pub async fn settings(self, stack: &str) -> Result<StackSettings> {
        self.0.get(format!("{}/settings", path(stack))).json().await
    }

    /// Like [`Self::deploy`], for changes of variables, secrets and configs.
    pub async fn set(self, stack: &str, request: &SettingsRequest) -> Result<DeployAnswer> {
        self.0.post(format!("{}/settings", path(stack))).body(request).json().await
    }

    /// Pauses the following of a repository.
    pub async fn pause(self, stack: &str) -> Result<()> {
        self.0.post(format!("{}/source/pause", path(stack))).done().await
    }

    /// Fetches the newest commit of a repository: a line with a [`PreviewHead`](skep_model::source::PreviewHead), and
    /// then a tar archive.
    pub async fn preview(self, stack: &str, request: &PreviewRequest) -> Result<ByteStream> {
        self.0.post(format!("{}/source/preview", path(stack))).body(request).stream().await
    }

    /// Lets a stack follow a repository, or ends its pause. The newest commit is deployed after the call has returned.
    pub async fn follow(self, stack: &str, request: &FollowRequest) -> Result<FollowAnswer> {
        self.0.post(format!("{}/source", path(stack))).body(request).json().await
    }

    /// Ends the following of a repository.
    pub async fn unfollow(self, stack: &str) -> Result<()> {
        self.0.delete(format!("{}/source", path(stack))).done().await
    }

    /// For Git sync: polls the repository.
    pub async fn poll(self, stack: &str) -> Result<GitSyncOrder> {
        self.0.post(format!("{}/source/look", path(stack))).json().await
    }

    /// For Git sync: a tar archive with the files of an attempt.
    pub async fn source_files(self, stack: &str, attempt: u64) -> Result<ByteStream> {
        self.0.get(format!("{}/source/files", path(stack))).params(&SourceFilesQuery { attempt }).stream().await
    }

    /// For Git sync: reports why a commit has got no revision.
    pub async fn refuse(self, stack: &str, refusal: &GitSyncRefusal) -> Result<()> {
        self.0.post(format!("{}/source/refusal", path(stack))).body(refusal).done().await
    }

    /// Starts the removal of a stack. It is listed until its tasks have stopped.
    pub async fn remove(self, stack: &str) -> Result<StackRemoval> {
        self.0.delete(path(stack)).json().await
    }
}

fn path(stack: &str) -> String {
    format!("/stacks/{}", escape(stack))
}
