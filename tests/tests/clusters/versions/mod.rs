//! Installation, upgrades, and data of other versions and of Docker.

pub(crate) mod install;
pub(crate) mod migrate;
pub(crate) mod samples;
pub(crate) mod upgrade;
