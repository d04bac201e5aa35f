//! Keeps a copy of a directory tree on another node up to date, in passes: [`TreeSender`] turns the changes since its
//! last pass into messages, and [`TreeReceiver`] applies them. Called by the worker when a volume moves. For a standby
//! copy, [`send_snapshot`] takes the place of the sender, or [`resync_snapshot`] if the receiver has a copy of unknown
//! content. All calls block.
//!
//! The copy has the same owners, modes, times, extended attributes, links and holes. Nothing is trusted: containers
//! change the tree while it is read, and the messages may come from a hostile node. Each step is relative to an open
//! directory, no link is followed, and no device is opened.
//!
//! A pass reads each changed file completely; on other file systems than ext4, XFS, Btrfs and F2FS, it reads all files.
//! The sender needs about 300 bytes of memory for each file. After a broken connection, everything is copied again.
#![forbid(unsafe_code)]

mod attributes;
mod blocks;
mod fingerprint;
mod receive;
mod send;
mod snapshot;
#[cfg(test)]
mod tests;
mod walk;

use std::io;
use std::path::PathBuf;

pub use receive::TreeReceiver;
pub use send::{PassKind, TreeSender};
pub use snapshot::{ChangedPaths, ChangesAt, hash_tree, index_tree, resync_snapshot, send_snapshot};
pub use walk::measure_tree;

/// Size limit of an encoded piece in bytes. A sender's pieces stay below it.
pub const MAX_PIECE_BYTES: usize = 2 << 20;

/// Why a pass has failed. After an error, neither the sender nor the receiver can be used again.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The sender can't read a file.
    #[error("{} can't be read: {source}", path.display())]
    Read {
        /// The path within the tree.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// A process writes to the tree during the last pass.
    #[error("{} was changed during the last copy, by a process that is no container of this volume", .0.display())]
    Changed(PathBuf),
    /// The receiver of the sender's pieces is gone.
    #[error("the transfer was interrupted")]
    Interrupted,
    /// The receiver can't write.
    #[error("the copy can't be written: {0}")]
    Write(#[from] io::Error),
    /// The copy does not have the entries and lengths that the sender has counted.
    #[error("its copy is not complete: another process changed {} during the move", .0.display())]
    Tampered(PathBuf),
    /// A message that no sender writes.
    #[error("the other node sent an invalid {0}")]
    Invalid(&'static str),
}

impl From<rustix::io::Errno> for Error {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Write(errno.into())
    }
}
