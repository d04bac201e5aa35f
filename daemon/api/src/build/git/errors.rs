//! The errors of a fetch.

use std::io;

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(super) fn too_large(why: &str) -> io::Error {
    invalid(format!("{why}; clone the repository, and build in its directory"))
}

pub(super) fn cancelled() -> io::Error {
    io::Error::other("the build was cancelled")
}

/// Converts an error of `gix`, with its causes.
pub(super) fn failed(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(format!("{:#}", gix::Error::from_error(error)))
}
