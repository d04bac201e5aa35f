//! Access to the files of a container from outside, whether it runs or has ended.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use skep_tree::user;

use super::Runtime;
use super::blocking::Liveness;
use super::error::{Error, Result, io_error};
use crate::rootfs::{merge, plain_root};
use crate::state::{ProcessId, read};

impl Runtime {
    /// The directory with the writable layer and the logs of each container, below its id.
    pub fn state_dir(&self) -> &Path {
        &self.inner.config.state_dir
    }

    /// The directory with the log files of a container.
    pub fn log_directory(&self, id: &str) -> Result<PathBuf> {
        Ok(self.inner.checked_dirs(id)?.logs())
    }

    /// The upper directory of a container's overlay. It must not be changed while the container runs; afterwards it may
    /// be moved away before the container is removed.
    pub fn writable_layer(&self, id: &str) -> Result<PathBuf> {
        let upper = self.inner.checked_dirs(id)?.state.join("upper");
        if upper.is_dir() { Ok(upper) } else { Err(Error::NotFound(id.into())) }
    }

    /// Removes `/tmp` from the writable layer of a container that has ended.
    pub async fn remove_temporary_files(&self, id: &str) -> Result<()> {
        let temporary = self.inner.checked_dirs(id)?.state.join("upper/tmp");
        self.blocking(move |_| skep_tree::remove(&temporary).map_err(io_error("remove", &temporary))).await
    }

    /// Opens the root directory of a container. `mounts`: with the mounts in it, which exist only while the container
    /// runs.
    pub async fn root(&self, id: &str, mounts: bool) -> Result<OwnedFd> {
        let look = self.read_liveness(id).await?;
        let dirs = self.inner.dirs(id);
        let record = self.inspect(id).await?;
        self.blocking(move |_| {
            let init: Option<ProcessId> = read(&dirs.init_pid()).map_err(io_error("read", &dirs.init_pid()))?;
            let opened = match (look, init) {
                (Liveness::Missing, _) => return Err(Error::NotFound(record.spec.id)),
                (Liveness::Exited(_), _) | (_, None) => {
                    merge(&record.spec.filesystem.layers, &dirs.state.join("upper"), &dirs.state.join("work"))
                }
                (Liveness::Alive, Some(init)) if mounts => {
                    fs::File::open(format!("/proc/{}/root", init.pid)).map(OwnedFd::from)
                }
                (Liveness::Alive, Some(init)) => plain_root(init.pid),
            };
            opened.map_err(io_error("open the files of", &dirs.state))
        })
        .await
    }

    /// The host's user and group ids of the container's root user, as the files of [`Runtime::root`] show them.
    pub async fn first_ids(&self, id: &str) -> Result<(u32, u32)> {
        let users = self.inspect(id).await?.spec.namespaces.users;
        // The files of an ended container are opened without an id mapping.
        let lives = matches!(self.read_liveness(id).await?, Liveness::Alive);
        Ok(users.filter(|_| lives).map_or((0, 0), |ids| (ids.uid, ids.gid)))
    }

    /// User and group ids of a container's process; `None`: root.
    pub async fn user(&self, id: &str) -> Result<Option<(u32, u32)>> {
        let spec = self.inspect(id).await?.spec;
        let root = self.root(id, true).await?;
        self.blocking(move |_| {
            let root = skep_tree::Root::new(root);
            let read =
                |path: &str| root.read(Path::new(path), user::MAX_FILE as u64).ok().flatten().unwrap_or_default();
            let found = user::resolve(&spec.process.user, &[], &read("/etc/passwd"), &read("/etc/group"));
            Ok(found.ok().map(|found| (found.uid, found.gid)).filter(|ids| *ids != (0, 0)))
        })
        .await
    }
}
