//! The content of volumes, for backups: reads it, and replaces it as a whole.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use skep_common::Hinted;
use tokio::task::spawn_blocking;

use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::new_id;

/// Name of the directory next to a volume's content in which its next content is prepared.
pub(crate) const REPLACEMENT: &str = "_restored";

/// Access of the daemon to the content of a volume. As long as it exists, the volume can't be removed, and its file system stays
/// mounted.
#[derive(Debug)]
pub struct VolumeContent {
    engine: Engine,
    volume: String,
    path: PathBuf,
    /// Takes the place of a container's id in the list of the volume's users.
    user: String,
}

impl Engine {
    /// Opens the content of a volume.
    ///
    /// # Errors
    /// The volume does not exist, or its file system can't be mounted.
    pub async fn volume_content(&self, name: &str) -> Result<VolumeContent> {
        let (engine, volume) = (self.clone(), name.to_owned());
        let open = move || {
            engine.0.volumes.find(&volume)?;
            let user = format!("backup {}", &new_id()[..12]);
            engine.0.volumes.register_use(&user, [volume.clone()]);
            let mut content = VolumeContent { engine, volume, path: PathBuf::new(), user };
            content.path = content.engine.0.volumes.open_for(&content.user, &content.volume)?;
            Ok(content)
        };
        spawn_blocking(open).await?
    }

    /// Sets the labels of a volume.
    ///
    /// # Errors
    /// The volume does not exist, or its record can't be written.
    pub async fn set_volume_labels(&self, name: &str, labels: BTreeMap<String, String>) -> Result<()> {
        let (engine, name) = (self.clone(), name.to_owned());
        spawn_blocking(move || engine.0.volumes.change(&name, |volume| volume.labels = labels)).await?
    }
}

impl Drop for VolumeContent {
    fn drop(&mut self) {
        self.engine.0.volumes.forget(&self.user);
    }
}

impl VolumeContent {
    /// The directory with the content.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the content by what `fill` writes into an empty directory. `force`: also if the volume has content. Blocks
    /// until the new content is on disk.
    ///
    /// # Errors
    /// A container with this volume runs, or the volume has content, or an error of `fill`. The content stays as it was then.
    pub fn replace<T>(&self, force: bool, fill: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let name = &self.volume;
        self.check_unused()?;
        let failed =
            |error: io::Error| Error::failed(&format!("the content of volume {name} can't be replaced"), &error);
        let is_empty = fs::read_dir(&self.path).map_err(failed)?.next().is_none();
        // A bind mount or a mount point can't be exchanged.
        let in_place =
            self.path != self.engine.0.volumes.mountpoint(name) || !self.engine.volume(name)?.options.is_empty();
        if !is_empty && in_place {
            let text = format!("volume {name} is the directory {}", self.path.display());
            return Err(Error::Conflict(Hinted::new(text, "remove its files first").into()));
        }
        if !is_empty && !force {
            return Err(not_empty(name));
        }
        let fill = |directory: &Path| -> Result<T> {
            // `syncfs` reports the write errors since the directory was opened.
            let opened = fs::File::open(directory).map_err(failed)?;
            let result = fill(directory)?;
            rustix::fs::syncfs(opened).map_err(|errno| failed(errno.into()))?;
            Ok(result)
        };
        if in_place {
            return fill(&self.path).inspect_err(|_| clear(&self.path));
        }
        let replacement = self.path.with_file_name(REPLACEMENT);
        skep_tree::remove(&replacement).and_then(|()| fs::create_dir(&replacement)).map_err(failed)?;
        let exchange = || {
            let result = fill(&replacement)?;
            self.check_unused()?;
            self.engine.0.volumes.exchange(name, &self.user, &replacement, force)?;
            Ok(result)
        };
        let result = exchange();
        if result.is_ok() {
            // The old content is removed only when the exchange is on disk.
            fs::File::open(self.path.with_file_name("")).and_then(|parent| parent.sync_all()).map_err(failed)?;
        }
        // This is the old content, or an incomplete new one.
        if let Err(error) = skep_tree::remove(&replacement) {
            tracing::warn!(path = %replacement.display(), %error, "the directory can't be removed");
        }
        result
    }

    /// Fails if a container with this volume runs: it would continue to write to the old content.
    fn check_unused(&self) -> Result<()> {
        let users = self.engine.running_users(&self.volume);
        if users.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = users.iter().map(|user| user.record.name.as_str()).collect();
        Err(Error::Conflict(format!(
            "volume {} is in use by {}\nHint: stop these containers first, or scale their service to 0",
            self.volume,
            names.join(", ")
        )))
    }
}

/// The error for a restore that would delete files.
pub(crate) fn not_empty(volume: &str) -> Error {
    Error::Conflict(Hinted::new(format!("volume {volume} is not empty"), "--force replaces its content").into())
}

/// Removes the entries of a directory.
fn clear(directory: &Path) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries {
        if let Err(error) = skep_tree::remove(&entry.path()) {
            tracing::warn!(path = %entry.path().display(), %error, "an incomplete restore can't be removed");
        }
    }
}

impl Engine {
    /// The containers that have a volume and run.
    pub fn running_users(&self, volume: &str) -> Vec<crate::ContainerInfo> {
        let users = self.0.volumes.users(volume).into_iter();
        users
            .filter_map(|id| self.inspect(&id).ok())
            .filter(|container| matches!(container.run_state.phase, skep_lifecycle::Phase::Running { .. }))
            .collect()
    }
}
