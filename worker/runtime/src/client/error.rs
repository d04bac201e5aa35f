//! Errors of the client.

use std::io;
use std::path::{Path, PathBuf};

use crate::security::{apparmor, seccomp, selinux};
use crate::{cdi, cgroup, spec};

/// Why an operation on a container failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The specification is invalid.
    #[error(transparent)]
    Spec(#[from] spec::Error),
    /// A CDI device.
    #[error(transparent)]
    Device(#[from] cdi::Error),
    /// No such container.
    #[error("container {0} doesn't exist")]
    NotFound(String),
    /// The id is in use.
    #[error("container {0} exists already; remove it first")]
    Exists(String),
    /// Another call is creating or removing the container.
    #[error("container {0} is being created or removed; try again later")]
    Busy(String),
    /// The container's process has not been started, or has ended.
    #[error("container {0} is not running")]
    NotRunning(String),
    /// Creating or starting the container failed.
    #[error("container {id}: {reason}")]
    Failed {
        /// Id of the container.
        id: String,
        /// The reason, usually from the shim.
        reason: String,
    },
    /// The shim doesn't answer.
    #[error(
        "container {0}: its shim process doesn't answer; look for a stopped `skep shim` process, or remove the container"
    )]
    Unresponsive(String),
    /// Killed processes don't exit.
    #[error(
        "container {0} was killed, but still has processes after 30 s; if they stay in state D, only a restart of this machine \
         ends them"
    )]
    Stuck(String),
    /// The seccomp filter.
    #[error(transparent)]
    Seccomp(#[from] seccomp::Error),
    /// The AppArmor profile.
    #[error(transparent)]
    AppArmor(#[from] apparmor::Error),
    /// The SELinux label.
    #[error(transparent)]
    SeLinux(#[from] selinux::Error),
    /// SELinux labels are enabled, but the node does not support them.
    #[error("containers can't get SELinux labels: {0}; or remove `selinux = true` from the settings")]
    NoSeLinux(selinux::PolicyError),
    /// Cgroups.
    #[error(transparent)]
    Cgroup(#[from] cgroup::Error),
    /// A failed system call.
    #[error("{what} {path}: {source}")]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory that it was for.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

impl Error {
    /// Whether the container's record is missing or damaged.
    pub fn is_without_record(&self) -> bool {
        match self {
            Self::NotFound(_) => true,
            Self::Io { source, .. } => source.kind() == io::ErrorKind::InvalidData,
            _ => false,
        }
    }
}

pub(super) type Result<T> = std::result::Result<T, Error>;

pub(super) fn io_error<E: Into<io::Error>>(what: &'static str, path: &Path) -> impl FnOnce(E) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { what, path, source: source.into() }
}
