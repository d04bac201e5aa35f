//! The Raft log on disk.

pub(super) mod anchor;
pub(super) mod blocks;
pub(super) mod crypt;
pub(super) mod disk_storage;
pub(super) mod error;
mod records;
pub(super) mod room;
pub(super) mod state;
pub(super) mod storage;
pub(super) mod store;
pub(super) mod writer;
