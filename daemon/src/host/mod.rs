//! Facts of this machine, and what other programs on it expect of the daemon.

pub(crate) mod dns;
pub(crate) mod docker_paths;
pub(crate) mod info;
pub(crate) mod subordinate_ids;
pub(crate) mod watchdog;
