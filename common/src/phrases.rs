//! The parts of messages by which clients recognise a cause.
//!
//! Docker's objects and errors have only a text for these causes, and managers store only that text. Writers and
//! readers both take the words from here. The words can't change: stored messages, older nodes and Docker's clients
//! have them.

use std::fmt::{self, Display, Formatter};

/// Words that stand for one cause wherever a message has them.
#[derive(Debug, Clone, Copy)]
pub struct Phrase(&'static str);

/// In the status of an update, before the id of a task: that task has paused the update or rolled it back.
pub const DUE_TO_FAILED_TASK: Phrase = Phrase("due to failure or early termination of task");
/// In the status of an update, before the name of a node: the update has failed before it stopped the next task.
pub const DUE_TO_MISSING_IMAGE: Phrase = Phrase("because the image is missing on node");
/// In the status of a completed update or rollback, before the number of tasks that have failed or have no node.
pub const WITH_EXCEPTIONS: Phrase = Phrase(", but");
/// In the error of a task: its process has run, and has failed.
pub const NON_ZERO_EXIT: Phrase = Phrase("non-zero exit");
/// In the error of a task without a node: its constraints exclude nodes.
pub const CONSTRAINTS_NOT_SATISFIED: Phrase = Phrase("scheduling constraints not satisfied");
/// In the error of a task without a node: nodes have no room for its reservations.
pub const INSUFFICIENT_RESOURCES: Phrase = Phrase("insufficient resources");
/// In a refusal: the object has changed since the client read it.
pub const OUT_OF_SEQUENCE: Phrase = Phrase("update out of sequence");
/// In the error of a start: no directory of `PATH` has the command.
pub const NOT_IN_PATH: Phrase = Phrase("not found in $PATH");
/// In the error of a start: the command's file, or its interpreter, is missing.
pub const NO_SUCH_FILE: Phrase = Phrase("no such file or directory");
/// In the error of a start: the command can't be executed.
pub const PERMISSION_DENIED: Phrase = Phrase("permission denied");

/// At the start of the reason why Git sync did not deploy a commit.
pub const BUILD_FAILED: Phrase = Phrase("build failed");

/// The first digits of a commit's id, as Git shows them.
pub fn short_commit(commit: &str) -> String {
    format!("{commit:.7}")
}

/// Says that Git sync did not deploy a commit, and why.
pub fn commit_not_deployed(commit: &str, reason: &str) -> String {
    let commit = short_commit(commit);
    match BUILD_FAILED.rest_of(reason) {
        Some(details) => format!("{BUILD_FAILED} for commit {commit}{details}"),
        None => format!("commit {commit} was not deployed: {reason}"),
    }
}

impl Phrase {
    /// What follows these words, if a message starts with them.
    pub fn rest_of(self, message: &str) -> Option<&str> {
        message.strip_prefix(self.0)
    }

    /// Whether a message has this cause.
    pub fn is_in(self, message: &str) -> bool {
        message.contains(self.0)
    }
}

impl Display for Phrase {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// A problem of a node that its state does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeProblem {
    /// Its heartbeats are late, but its daemon is there.
    Slow,
    /// It can't connect, because its certificate has expired.
    CertificateExpired,
    /// Its clock differs from those of the managers.
    ClockDiffers,
}

impl NodeProblem {
    fn prefix(self) -> &'static str {
        match self {
            Self::Slow => "slow:",
            Self::CertificateExpired => "its certificate expired",
            Self::ClockDiffers => "its clock is",
        }
    }

    /// The message of a node's status. `details` continue the sentence.
    pub fn message(self, details: impl Display) -> String {
        format!("{} {details}", self.prefix())
    }

    /// The problem for which [`Self::message`] has written a message.
    pub fn of_message(message: &str) -> Option<Self> {
        let all = [Self::Slow, Self::CertificateExpired, Self::ClockDiffers];
        all.into_iter().find(|problem| message.starts_with(problem.prefix()))
    }
}

/// Ends the error about a response that verification has refused.
pub const NO_VERIFY_HINT: &str = "if that is intended, deploy with --no-verify";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_build_is_the_outcome_of_its_commit() {
        let text = |reason| commit_not_deployed("d7e8cb82f29e", reason);
        assert_eq!(text("build failed: no such image"), "build failed for commit d7e8cb8: no such image");
        assert_eq!(text("timed out"), "commit d7e8cb8 was not deployed: timed out");
    }

    #[test]
    fn the_problem_of_a_node_is_read_from_stored_messages() {
        for (problem, details, stored) in [
            (NodeProblem::Slow, "no heartbeat", "slow: no heartbeat"),
            (NodeProblem::CertificateExpired, "at noon", "its certificate expired at noon"),
            (NodeProblem::ClockDiffers, "2m ahead", "its clock is 2m ahead"),
        ] {
            assert_eq!((problem.message(details).as_str(), NodeProblem::of_message(stored)), (stored, Some(problem)));
        }
        assert_eq!(NodeProblem::of_message("its daemon is not running"), None);
    }
}
