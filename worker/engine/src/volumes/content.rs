//! The content of volumes, for backups: reads it, and replaces it as a whole.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use skep_lifecycle::volume::VolumeUse;
use tokio::task::spawn_blocking;

use super::{NewVolume, REPLACEMENT, VolumeSnapshot, Volumes, not_empty};
use crate::error::{Error, Result};
use crate::events::VolumeAction;
use crate::{names, new_id};

/// Access of the daemon to the content of a volume. As long as it exists, the volume can't be removed, and its file
/// system stays mounted.
#[derive(Debug)]
pub struct VolumeContent {
    volumes: Volumes,
    volume: String,
    path: PathBuf,
    /// Takes the place of a container's id in the list of the volume's users.
    user: String,
}

impl Volumes {
    /// Opens the content of a volume.
    ///
    /// # Errors
    /// The volume does not exist, its move to this node does not end, or its file system can't be mounted.
    pub async fn content(&self, name: &str) -> Result<VolumeContent> {
        self.await_arrival(name).await?;
        let (volumes, volume) = (self.clone(), name.to_owned());
        spawn_blocking(move || volumes.open_content(&volume)).await?
    }

    pub(super) fn open_content(&self, name: &str) -> Result<VolumeContent> {
        self.find(name)?;
        let user = format!("backup {}", &new_id()[..12]);
        self.register_use(&user, [name.to_owned()]);
        let mut content = VolumeContent { volumes: self.clone(), volume: name.to_owned(), path: PathBuf::new(), user };
        content.path = self.open_for(&content.user, name)?;
        // So a copy with the same version as a backup is not older than that.
        self.advance_data_version(name, VolumeUse::StartOrEnd);
        Ok(content)
    }

    /// Creates a volume that has no directory yet, with what `fill` writes into an empty one. The volume appears when
    /// that content is on disk, so no container starts on a part of it. Blocks.
    ///
    /// # Errors
    /// The name is invalid, the volume was created meanwhile or moves here, or an error of `fill`.
    pub fn create_with<T>(&self, name: &str, fill: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        names::check("volume", name)?;
        self.require_not_moving(&self.0.table.lock(), name)?;
        let failed = |error: io::Error| Error::failed(&format!("volume {name} can't be created"), &error);
        let (content, parent) = (self.mountpoint(name), self.0.dir.join(name));
        let prepared = parent.join(REPLACEMENT);
        let create = || {
            skep_tree::remove(&prepared).and_then(|()| fs::create_dir_all(&prepared)).map_err(failed)?;
            let result = fill_durably(&prepared, fill, failed)?;
            renameat_with(CWD, &prepared, CWD, &content, RenameFlags::NOREPLACE)
                .map_err(|errno| failed(errno.into()))?;
            fs::File::open(&parent).and_then(|parent| parent.sync_all()).map_err(failed)?;
            // Files without a record would be in the way of a volume that has begun to move here.
            let inserted = self.insert_with(NewVolume { name: name.to_owned(), ..NewVolume::default() }, None);
            inserted.inspect_err(|_| drop(fs::rename(&content, &prepared)))?;
            self.accept_restored(name)?;
            Ok(result)
        };
        let result: Result<T> = create();
        match &result {
            Ok(_) => {
                self.note_created(name);
                self.0.observer.volume(name, VolumeAction::Create);
            }
            // The parent stays if it has more.
            Err(_) => drop(skep_tree::remove(&prepared).and_then(|()| fs::remove_dir(&parent))),
        }
        result
    }
}

impl Drop for VolumeContent {
    fn drop(&mut self) {
        self.volumes.forget(&self.user);
    }
}

impl VolumeContent {
    /// The directory with the content.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The content of this moment, with the snapshot that has it. `None`: the volume is in no subvolume. Blocks.
    ///
    /// # Errors
    /// The disk fails.
    pub fn snapshot(&self) -> io::Result<Option<(PathBuf, VolumeSnapshot)>> {
        let volumes = &self.volumes;
        let Some(subvolume) = volumes.subvolume_of(&self.volume) else { return Ok(None) };
        let snapshot = volumes.temporary(Some(&volumes.0.pool.path(&subvolume)))?;
        Ok(Some((snapshot.path.join(VolumeSnapshot::content(&self.volume)), snapshot)))
    }

    /// Replaces the content by what `fill` writes into an empty directory. `force`: also if the volume has content.
    /// Blocks until the new content is on disk. `require_unused` is called before and after `fill`.
    ///
    /// # Errors
    /// The volume has content, or an error of `require_unused` or `fill`. The content stays as it was then.
    pub fn replace<T>(
        &self,
        force: bool,
        require_unused: impl Fn() -> Result<()>,
        fill: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<T> {
        let name = &self.volume;
        require_unused()?;
        let failed =
            |error: io::Error| Error::failed(&format!("the content of volume {name} can't be replaced"), &error);
        let is_empty = fs::read_dir(&self.path).map_err(failed)?.next().is_none();
        // A bind mount or a mount point can't be exchanged.
        let in_place = self.path != self.volumes.mountpoint(name) || !self.volumes.find(name)?.options.is_empty();
        if !is_empty && in_place {
            let text = format!("volume {name} is the directory {}", self.path.display());
            return Err(Error::conflict(text, "remove its files first"));
        }
        if !is_empty && !force {
            return Err(not_empty(name));
        }
        let fill = |directory: &Path| fill_durably(directory, fill, failed);
        if in_place {
            let result = fill(&self.path).inspect_err(|_| clear(&self.path))?;
            return self.volumes.accept_restored(name).map(|()| result);
        }
        let replacement = self.path.with_file_name(REPLACEMENT);
        skep_tree::remove(&replacement).and_then(|()| fs::create_dir(&replacement)).map_err(failed)?;
        let exchange = || {
            let result = fill(&replacement)?;
            require_unused()?;
            self.volumes.exchange(name, &self.user, &replacement, force)?;
            Ok(result)
        };
        let result = exchange();
        if result.is_ok() {
            // The old content is removed only when the exchange is on disk.
            fs::File::open(self.path.with_file_name("")).and_then(|parent| parent.sync_all()).map_err(failed)?;
        }
        // This is the old content, or an incomplete new one.
        if let Err(error) = skep_tree::remove(&replacement) {
            tracing::warn!(
                path = %replacement.display(), %error,
                "failed to remove a temporary directory after a volume restore"
            );
        }
        result.and_then(|result| self.volumes.accept_restored(name).map(|()| result))
    }
}

/// Calls `fill`, and waits until what it has written is on disk.
pub(super) fn fill_durably<T>(
    directory: &Path,
    fill: impl FnOnce(&Path) -> Result<T>,
    failed: impl Fn(io::Error) -> Error,
) -> Result<T> {
    // `syncfs` reports the write errors since the directory was opened.
    let opened = fs::File::open(directory).map_err(&failed)?;
    let result = fill(directory)?;
    rustix::fs::syncfs(opened).map_err(|errno| failed(errno.into()))?;
    Ok(result)
}

/// Removes the entries of a directory.
fn clear(directory: &Path) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries {
        if let Err(error) = skep_tree::remove(&entry.path()) {
            tracing::warn!(
                path = %entry.path().display(), %error,
                "failed to remove the files of an incomplete volume restore"
            );
        }
    }
}
