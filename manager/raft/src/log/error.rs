//! Errors of the log's files.

use std::io;
use std::path::{Path, PathBuf};

use skep_proto::formats::OLDEST_COMMIT;

use super::crypt::CryptError;

/// Why the log can't be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskError {
    #[error("the raft log in {dir} is damaged: {reason}; {REJOIN}")]
    Damaged { dir: PathBuf, reason: String },
    #[error("the raft log in {dir} was written with another data-encryption key; use the key of this manager")]
    WrongKey { dir: PathBuf },
    #[error("the raft log in {dir} is in use by another process; stop that process first")]
    Locked { dir: PathBuf },
    #[error("the raft log in {dir} can't be used: {source}")]
    Io { dir: PathBuf, source: io::Error },
    #[error(
        "the raft log in {dir} has disk version 1, which this version of Skep can't read; it was not changed: run the \
         swarm with Skep of commit {OLDEST_COMMIT}, back it up, and restore that backup with this version"
    )]
    Older { dir: PathBuf },
}

/// Advice for a manager whose log or snapshot is lost.
pub(crate) const REJOIN: &str = "move the raft directory away and start the daemon again: this manager then joins the \
     others under a new id and gets the state from them (if there is no other manager: restore a backup)";

impl DiskError {
    /// The error for a failed access to the log in `dir`.
    pub(crate) fn of(dir: &Path, source: io::Error) -> Self {
        let is_invalid = matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof);
        if is_invalid && !is_newer_format(&source) {
            Self::Damaged { dir: dir.into(), reason: source.to_string() }
        } else {
            Self::Io { dir: dir.into(), source }
        }
    }
}

/// Whether a later version of Skep wrote the value. The value is not damaged then.
pub(crate) fn is_newer_format(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(CryptError::Version { .. }))
}

/// The error for damaged data.
pub(super) fn invalid(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
