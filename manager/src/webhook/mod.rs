//! Sends a notification to its target over HTTP.

pub(crate) mod format;
pub(crate) mod transport;
