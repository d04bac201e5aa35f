//! Why a request is refused.

use skep_common::Hinted;
use skep_proto::v1::{Refusal, RefusalReason};

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The value of a field is not valid.
    #[error("{field}: {why}")]
    Invalid {
        /// The field, as in the Engine API.
        field: String,
        /// The reason, and what to do.
        why: String,
    },
    /// The request refers to an object that does not exist.
    #[error("{}", Hinted::new(format!("{field}: {what} not found"), "create it first, or correct the name"))]
    NotFound {
        /// The field with the reference.
        field: String,
        /// The kind and the name of the missing object.
        what: String,
    },
    /// Another object has this name.
    #[error("{}", Hinted::new(format!("name conflicts with an existing object: {kind} {name} already exists"), "choose another name"))]
    NameInUse {
        /// The kind of the other object.
        kind: &'static str,
        /// The name.
        name: String,
    },
    /// Another object uses the object.
    #[error("{0}")]
    InUse(String),
    /// Only tasks of removed services use the object, and they will end soon.
    #[error("{}", Hinted::new(_0, "it is being removed; try again when its tasks have ended"))]
    UsersStopping(String),
}

impl Error {
    /// The reason, which determines the status code for clients.
    pub fn reason(&self) -> RefusalReason {
        match self {
            Self::Invalid { .. } => RefusalReason::Invalid,
            Self::NotFound { .. } => RefusalReason::NotFound,
            Self::NameInUse { .. } => RefusalReason::NameInUse,
            Self::InUse(_) | Self::UsersStopping(_) => RefusalReason::InUse,
        }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self { reason: error.reason().into(), message: error.to_string(), ..Self::default() }
    }
}

pub(super) fn invalid(field: impl Into<String>, why: impl Into<String>) -> Error {
    Error::Invalid { field: field.into(), why: why.into() }
}
