//! Restores a snapshot into a volume. The volume gets its new content as a whole, or keeps the old one.

use std::sync::Arc;

use skep_common::labels::BackupPlan;
use skep_engine::{Error, NewVolume, Result};
use tokio::task::spawn_blocking;

use super::{Backups, Busy, Secrets, Work, failed, location};
use crate::repository::{Context, Location, Repository, Snapshot, Summary};

/// The snapshot that is restored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// The beginning of its id. Empty: the newest one of the volume.
    pub id: String,
    /// The volume that was backed up.
    pub volume: String,
}

/// What a restore does if its volume has content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingContent {
    /// It fails.
    Refuse,
    /// It removes that content.
    Replace,
    /// It gives that volume another name, and creates a new one.
    Displace,
}

/// A snapshot that was restored.
#[derive(Debug)]
pub struct Restored {
    /// Where and when it was made.
    pub snapshot: Snapshot,
    /// Statistics of the written data.
    pub summary: Summary,
}

impl Backups {
    /// Restores a snapshot into a volume, which is created if it is missing. `together`: the volumes that are to be in
    /// one subvolume, for a standby copy.
    ///
    /// # Errors
    /// See [`Backups::back_up`].
    pub fn restore(
        &self,
        volume: &str,
        plan: &BackupPlan,
        secrets: Option<Secrets>,
        choice: Choice,
        existing: ExistingContent,
        together: Vec<String>,
    ) -> Result<Work<Restored>> {
        let location = location(plan, secrets)?;
        let is_tmpfs = |kind: &String| ["tmpfs", "ramfs"].contains(&kind.as_str());
        if self.0.engine.volumes().find(volume).is_ok_and(|known| known.options.get("type").is_some_and(is_tmpfs)) {
            let message = format!("volume {volume} is in memory, and loses its content when no container uses it");
            return Err(Error::conflict(message, "restore into another volume"));
        }
        let (busy, this) = (self.start(volume)?, self.clone());
        Ok(self.spawn(move |context| async move {
            let Busy(_, volume) = &busy;
            let restored = this.restore_snapshot(volume, location, choice, existing, together, context).await?;
            this.0.engine.volumes().wait_until_reported().await;
            Ok(restored)
        }))
    }

    async fn restore_snapshot(
        &self,
        volume: &str,
        location: Location,
        choice: Choice,
        existing: ExistingContent,
        together: Vec<String>,
        context: Context,
    ) -> Result<Restored> {
        let inner = Arc::clone(&self.0);
        let created = self.created(&choice.volume);
        let open = move || -> std::io::Result<_> {
            let repository = Repository::open(&location, inner.machine()?, false, context)?;
            let snapshot = repository.find(&choice.volume, &choice.id)?;
            if choice.id.is_empty() {
                repository.require_one_volume(&choice.volume, &snapshot, created)?;
            }
            Ok((repository, snapshot))
        };
        let (repository, snapshot) = spawn_blocking(open).await?.map_err(|error| failed(&error))?;
        let (volumes, name) = (self.0.engine.volumes().clone(), volume.to_owned());
        if existing == ExistingContent::Displace && (volumes.is_present(volume) || volumes.has_retained_copy(volume)) {
            let (volumes, name) = (volumes.clone(), name.clone());
            spawn_blocking(move || volumes.displace(&name)).await??;
        }
        if !together.is_empty() {
            volumes.place_together(together).await;
        }
        // Managers must not learn of an empty volume: a task that waits for the data would start.
        if !volumes.mountpoint(volume).exists() && !volumes.is_present(volume) {
            let fill = move || -> Result<Restored> {
                let summary = volumes
                    .create_with(&name, |path| repository.restore(&snapshot, path).map_err(|error| failed(&error)))?;
                Ok(Restored { snapshot, summary })
            };
            return spawn_blocking(fill).await?;
        }
        self.0.engine.volumes().create(NewVolume { name: volume.to_owned(), ..NewVolume::default() }).await?;
        let content = self.0.engine.volumes().content(volume).await?;
        let (engine, volume) = (self.0.engine.clone(), volume.to_owned());
        let work = move || {
            let require_unused = || engine.containers().require_no_running_user(&volume);
            let summary = content.replace(existing == ExistingContent::Replace, require_unused, |path| {
                repository.restore(&snapshot, path).map_err(|error| failed(&error))
            });
            summary.map(|summary| Restored { snapshot, summary })
        };
        spawn_blocking(work).await?
    }
}
