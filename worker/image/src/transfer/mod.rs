//! Images on their way from or to a registry or another node.

pub(crate) mod download;
pub(crate) mod fetched;
pub(crate) mod portable;
