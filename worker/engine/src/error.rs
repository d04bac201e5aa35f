//! Errors of the engine.

use skep_common::Hinted;

/// Result of an engine call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Errors of the engine.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No container or network of that name.
    #[error("No such {kind}: {name}")]
    NotFound {
        /// `container` or `network`.
        kind: &'static str,
        /// What was asked for.
        name: String,
    },
    /// No volume of that name.
    #[error("get {0}: no such volume")]
    NoVolume(String),
    /// No file of that path.
    #[error("Could not find the file {path} in container {container}")]
    NoFile {
        /// What was asked for.
        path: String,
        /// In which container.
        container: String,
    },
    /// The request can't be carried out as given.
    #[error("{0}")]
    Invalid(String),
    /// The object exists already, is in use, or is in the wrong state.
    #[error("{0}")]
    Conflict(String),
    /// The managers or another container are not available now, and will be later.
    #[error("{0}")]
    Unavailable(String),
    /// The container is in the wanted state already.
    #[error("container {0} is already in the requested state")]
    Unchanged(String),
    /// Something failed.
    #[error("{0}")]
    Failed(String),
}

impl From<skep_budget::Overrun> for Error {
    fn from(overrun: skep_budget::Overrun) -> Self {
        Self::failed("the request was stopped", &overrun)
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::failed("a background task panicked or was cancelled", &error)
    }
}

impl From<skep_runtime::VolumeError> for Error {
    fn from(error: skep_runtime::VolumeError) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl Error {
    pub(crate) fn container(name: &str) -> Self {
        Self::NotFound { kind: "container", name: name.to_owned() }
    }

    pub(crate) fn network(name: &str) -> Self {
        Self::NotFound { kind: "network", name: name.to_owned() }
    }

    /// A conflict, and what the user can do about it.
    pub fn conflict(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Conflict(Hinted::new(message, hint).into())
    }

    /// An invalid request, and what the user can do about it.
    pub fn invalid(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self::Invalid(Hinted::new(message, hint).into())
    }

    /// Creates an error from the name of the failed operation and its causes.
    pub(crate) fn failed(what: &str, error: &dyn std::error::Error) -> Self {
        Self::Failed(format!("{what}: {}", skep_common::error_chain(error)))
    }
}
