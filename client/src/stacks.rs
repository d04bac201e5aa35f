//! Stacks.

use skep_model::stack::{DeployAnswer, DeployRequest, RollbackRequest, StackDetails, StackRemoval};

use crate::{Client, Result, escape};

/// The calls for stacks.
#[derive(Debug, Clone, Copy)]
pub struct Stacks<'a>(pub(crate) &'a Client);

impl Stacks<'_> {
    /// Lists the stacks, each with its newest revision.
    pub async fn list(self) -> Result<Vec<StackDetails>> {
        self.0.get("/stacks").json().await.map_err(|error| error.or_too_old("list stacks"))
    }

    /// Reads a stack, with its revisions and the progress of its deployment.
    pub async fn get(self, stack: &str) -> Result<StackDetails> {
        self.0.get(path(stack)).json().await.map_err(|error| error.or_without_route("describe stacks"))
    }

    /// Stores a revision, or only asks for its plan. The managers deploy it after the call has returned.
    pub async fn deploy(self, stack: &str, request: &DeployRequest) -> Result<DeployAnswer> {
        let answer = self.0.post(format!("{}/deploy", path(stack))).body(request).json().await;
        answer.map_err(|error| error.or_too_old("deploy stacks"))
    }

    /// Like [`Self::deploy`], with the content of an earlier revision.
    pub async fn rollback(self, stack: &str, request: &RollbackRequest) -> Result<DeployAnswer> {
        let answer = self.0.post(format!("{}/rollback", path(stack))).body(request).json().await;
        answer.map_err(|error| error.or_without_route("roll back stacks"))
    }

    /// Starts the removal of a stack. It is listed until its tasks have stopped.
    pub async fn remove(self, stack: &str) -> Result<StackRemoval> {
        self.0.delete(path(stack)).json().await.map_err(|error| error.or_without_route("remove stacks"))
    }
}

fn path(stack: &str) -> String {
    format!("/stacks/{}", escape(stack))
}
