//! Facts of this machine, and the paths that other programs expect on it.

pub(crate) mod dns;
pub(crate) mod docker_paths;
pub(crate) mod info;
pub(crate) mod subordinate_ids;
