//! Errors of a migration from Docker.

use std::io;
use std::path::Path;

use skep_common::Hinted;

/// The error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or directory can't be read, moved or created.
    #[error("can't {what} {path}: {source}")]
    Io {
        /// What was attempted, such as `read`.
        what: &'static str,
        /// The file or directory that was used.
        path: String,
        /// The error that the system returned.
        #[source]
        source: io::Error,
    },
    /// The directory is not that of an engine.
    #[error(
        "{path} is not the data directory of a Docker engine: it has neither volumes nor containers; `docker info` shows the \
         directory"
    )]
    NoEngine {
        /// The directory.
        path: String,
    },
    /// The content of a file is not what Docker writes.
    #[error("{path} is damaged: {why}")]
    Damaged {
        /// The damaged file.
        path: String,
        /// What is wrong in the file.
        why: String,
    },
    /// The managers are locked, and no unlock key was given.
    #[error(
        "{}",
        Hinted::new(
            "the managers of this Docker Swarm are locked",
            "give the key with --unlock-key; `docker swarm unlock-key` on a running \
         manager shows it",
        )
    )]
    Locked,
    /// The unlock key does not open the state.
    #[error(
        "{}",
        Hinted::new(
            "the unlock key does not match this manager's state",
            "the key looks like SWMKEY-1-…; use the previous key for a manager \
         that was not running when the key was rotated",
        )
    )]
    WrongKey,
    /// Docker stored something in a way that this version can't read.
    #[error("{0}")]
    Unsupported(String),
    /// The image store of Skep refused an image.
    #[error("image {image}: {source}")]
    Image {
        /// The name or id of the image.
        image: String,
        /// Why the image store refused the image.
        #[source]
        source: skep_image::Error,
    },
}

/// The result of this crate.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn damaged(path: &Path, why: impl Into<String>) -> Self {
        Self::Damaged { path: path.display().to_string(), why: why.into() }
    }

    pub(crate) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.display().to_string();
        move |source| Self::Io { what, path, source }
    }
}
