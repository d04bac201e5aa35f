//! The daemon's own files in its data directory.

pub(crate) mod disk_version;
pub(crate) mod lock;
pub(crate) mod seal;
pub(crate) mod swarm_record;

/// The file with the id of this installation.
pub(crate) const ENGINE_ID: &str = "engine-id";
