//! Restores a snapshot into a volume. The volume gets its new content as a whole, or keeps the old one.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::BackupPlan;
use skep_engine::{Error, NewVolume, Result};
use skep_proto::v1::SnapshotSource;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Backups, Busy, Secrets, Work, failed, location};
use crate::repository::{BackupProgress, Context, Location, Repository, Snapshot, Summary};

/// Minimum time between two reports of a recovery's progress, which changes with each file.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The snapshot that is restored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Choice {
    /// The beginning of its id. Empty: the newest one of the volume.
    pub id: String,
    /// The volume that was backed up.
    pub volume: String,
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
    /// Restores a snapshot into a volume, which is created if it is missing. `force`: it replaces existing content.
    ///
    /// # Errors
    /// See [`Backups::back_up`].
    pub fn restore(
        &self,
        volume: &str,
        plan: &BackupPlan,
        secrets: Option<Secrets>,
        choice: Choice,
        force: bool,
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
            let restored = this.restore_snapshot(volume, location, choice, force, context).await?;
            this.0.engine.volumes().wait_until_reported().await;
            Ok(restored)
        }))
    }

    /// Writes the files of a snapshot into an empty directory, for a recovery. Blocks, and needs a thread of the async
    /// runtime. `on_progress` is called from another thread.
    ///
    /// # Errors
    /// `stop` was cancelled, the secrets are missing, the repository can't be read, or the directory can't be written.
    pub fn read_snapshot(
        &self,
        source: &SnapshotSource,
        directory: &Path,
        stop: CancellationToken,
        on_progress: impl Fn(&BackupProgress) + Send + 'static,
    ) -> Result<()> {
        let mut plan = BackupPlan { target: source.repository.clone(), ..BackupPlan::default() };
        if !source.env_file.is_empty() {
            plan.env_file.clone_from(&source.env_file);
        }
        let secrets = Secrets { values: source.secrets.clone(), is_of_swarm: source.is_of_swarm };
        let location = location(&plan, Some(secrets).filter(|secrets| !secrets.values.is_empty()))?;
        let context = Context::new(stop);
        let mut progress = context.progress.subscribe();
        let _forwarding = AbortOnDropHandle::new(tokio::spawn(async move {
            while progress.changed().await.is_ok() {
                on_progress(&progress.borrow_and_update());
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
        }));
        let read = || {
            super::swarm::require_shared(&location)?;
            let repository = Repository::open(&location, self.0.machine()?, false, context)?;
            repository.recover(&repository.find_by_id(&source.id)?, directory)
        };
        read().map(drop).map_err(|error| failed(&error))
    }

    async fn restore_snapshot(
        &self,
        volume: &str,
        location: Location,
        choice: Choice,
        force: bool,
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
            let summary = content.replace(force, require_unused, |path| {
                repository.restore(&snapshot, path).map_err(|error| failed(&error))
            });
            summary.map(|summary| Restored { snapshot, summary })
        };
        spawn_blocking(work).await?
    }
}
