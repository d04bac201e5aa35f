//! Why this node can't run a task as it is assigned. The task's status shows the text.

use skep_common::template::PlaceholderError;
use skep_proto::id::OwnedTaskId;

use super::permissions;

#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidTask {
    #[error("failed to expand the task's templates: {0}")]
    Templates(#[from] skep_budget::Overrun),
    #[error("task {0} is not assigned to this node any more")]
    Unassigned(OwnedTaskId),
    #[error("the task's specification has no container")]
    NoContainer,
    #[error("this node can't encrypt networks: load its kernel module tun, and start the daemon again")]
    NoEncryption,
    #[error(transparent)]
    Permission(#[from] permissions::Error),
    #[error("the managers did not send {kind} {name} to this node")]
    NotDelivered { kind: &'static str, name: String },
    #[error("{field} {value:?} of file {file} is not a number")]
    Owner { field: &'static str, value: String, file: String },
    #[error("{place}: {error}")]
    Placeholder { place: String, error: PlaceholderError },
    #[error("{0}: it is not UTF-8 text")]
    BinaryTemplate(String),
}
