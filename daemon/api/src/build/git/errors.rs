//! The errors of a fetch.

use std::io;

/// How the errors of `gix` begin that say nothing of their own.
const WRAPPERS: [&str; 3] = ["I/O error (", "Transport handshake failed", "An IO error occurred when talking"];

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(super) fn too_large(why: &str) -> io::Error {
    invalid(format!("{why}; commit fewer or smaller files, or build from a local clone"))
}

pub(super) fn cancelled() -> io::Error {
    io::Error::other("the build was cancelled")
}

/// Converts an error of `gix`, with its causes. Its own format for them is the debug form.
pub(super) fn failed(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    let mut text = String::new();
    // An I/O error in the chain only shows its kind if a cause follows, and that cause has the message.
    let is_wrapper = |cause: &(dyn std::error::Error + 'static)| {
        cause.is::<gix::Error>() || WRAPPERS.iter().any(|start| cause.to_string().starts_with(start))
    };
    for cause in gix::Error::from_error(error).iter_errors().filter(|cause| !is_wrapper(*cause)) {
        let message = cause.to_string();
        if !text.contains(&message) {
            text += &format!("{}{message}", if text.is_empty() { "" } else { ": " });
        }
    }
    io::Error::other(text)
}
