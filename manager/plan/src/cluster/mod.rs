//! Decisions for the cluster as a whole: its time, its root CA and its wire version.

pub mod clocks;
pub(crate) mod paths;
pub mod rotation;
pub mod wire_version;
