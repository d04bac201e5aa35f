//! The gRPC services that every node offers to other nodes.

pub(crate) mod clock;
pub(crate) mod engine;
pub(crate) mod image;
pub(crate) mod introduction;
pub(crate) mod manager_check;
pub(crate) mod port;
pub(crate) mod volume;
