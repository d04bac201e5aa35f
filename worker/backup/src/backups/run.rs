//! One backup of a volume: the commands before and after it, the snapshot, and its result.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_engine::{Error, Result};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::{Backups, Busy, Secrets, Work, location, now_ns};
use crate::history::{History, PendingCommand, Run};
use crate::repository::{Context, Location, Repository, Snapshot, Summary};
use crate::{command, output};

/// Why a backup is made. `save`: see [`Backups::back_up`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// See [`Run::scheduled_ns`].
    Schedule {
        scheduled_ns: i64,
    },
    Request {
        save: bool,
    },
    /// The managers ask for it, and keep its result. The history belongs to the volume's own plan.
    Swarm,
}

impl Occasion {
    fn scheduled_ns(self) -> Option<i64> {
        match self {
            Self::Schedule { scheduled_ns } => Some(scheduled_ns),
            Self::Request { .. } | Self::Swarm => None,
        }
    }
}

/// The repository for a backup.
struct BackupTarget {
    location: Location,
    /// Whether a missing one is created.
    create: bool,
    /// No user has asked for this backup.
    is_scheduled: bool,
}

/// A backup that has opened its repository, and may have written to it.
struct Attempt {
    repository: Repository,
    made: Result<(Snapshot, Summary)>,
}

/// Stores the output of a command: see [`output`].
type StoreOutput = fn(&mut dyn Read, &Path, &Path) -> io::Result<()>;

impl Backups {
    /// Backs up a volume. `secrets`: `None` if they are in the plan's file. `save`: if the backup succeeds, the
    /// volume's labels get this plan, and its schedule begins.
    ///
    /// # Errors
    /// The volume does not exist, is busy or is outdated, or the secrets are missing. All other errors are in
    /// [`Work::result`].
    pub fn back_up(&self, volume: &str, plan: BackupPlan, secrets: Option<Secrets>, save: bool) -> Result<Work<Run>> {
        let has_own_plan = BackupPlan::has_target(&self.0.engine.volumes().find(volume)?.labels);
        let is_second = has_own_plan && secrets.as_ref().is_some_and(|secrets| secrets.is_of_swarm);
        self.start_backup(volume, plan, secrets, if is_second { Occasion::Swarm } else { Occasion::Request { save } })
    }

    pub(super) fn start_backup(
        &self,
        volume: &str,
        plan: BackupPlan,
        secrets: Option<Secrets>,
        occasion: Occasion,
    ) -> Result<Work<Run>> {
        let save = occasion == Occasion::Request { save: true };
        let own = BackupPlan::parse(&self.0.engine.volumes().find(volume)?.labels).ok().flatten();
        let location = location(&plan, secrets)?;
        // A recovery would take the snapshot for the newest data, and `keep` would remove the last good one.
        let is_own = own.is_some_and(|own| own.target.trim_end_matches('/') == plan.target.trim_end_matches('/'));
        if (is_own || save || location.is_of_swarm) && self.0.engine.volumes().is_outdated(volume) {
            let message =
                format!("this node's copy of volume {volume} does not have the data that its tasks last used");
            return Err(Error::conflict(message, "back it up to another place; \"skep status\" shows your choices"));
        }
        // The directory of a disk that is not mounted looks like the place for a new repository.
        let last_good = self.history(volume).and_then(|history| history.last_good);
        let on_other_node = || self.0.engine.volumes().claim(volume).used_backup_target;
        let used_target = last_good.map_or_else(on_other_node, |run| run.target);
        let create = save || plan.schedule.is_none() || used_target != plan.target;
        let (busy, this) = (self.start(volume)?, self.clone());
        Ok(self.spawn(move |context| async move {
            let Busy(_, volume) = &busy;
            let started_ns = now_ns();
            if occasion != Occasion::Swarm {
                this.publish(volume, Some(occasion.scheduled_ns().unwrap_or(started_ns)));
            }
            let to = BackupTarget { location, create, is_scheduled: occasion.scheduled_ns().is_some() };
            let with_commands = command::with_defaults_of_mounts(&this.0.engine, volume, plan.clone());
            let result = this.run_with_commands(volume, &with_commands, to, context).await;
            let run = this.note(volume, &plan.target, started_ns, occasion, result).await?;
            if save {
                let mut labels = this.0.engine.volumes().find(volume)?.labels.clone();
                plan.write(&mut labels);
                this.0.engine.volumes().set_labels(volume, labels).await?;
                this.0.changed.notify_one();
            }
            Ok(run)
        }))
    }

    /// Runs the command after an interrupted backup, if there is one and its container runs.
    pub(super) async fn run_pending(&self, volume: &str) {
        let Some(pending) = self.history(volume).and_then(|history| history.pending) else { return };
        let Some(container) = command::container_of_pending(&self.0.engine, volume, &pending) else { return };
        tracing::info!(volume, "a backup was interrupted; the command after it runs now");
        let started_ns = now_ns();
        if let Err(error) = self.run_after(volume, &container, &pending.command).await {
            let error = Error::Failed(format!("the backup was interrupted; {error}"));
            let occasion = Occasion::Schedule { scheduled_ns: 0 };
            drop(self.note(volume, &pending.target, started_ns, occasion, Err(error)).await);
        }
    }

    /// Runs the command after a backup. It stays pending only if the daemon's stop may have interrupted it.
    async fn run_after(&self, volume: &str, container: &str, command: &str) -> Result<()> {
        let never_cancelled = CancellationToken::new();
        let result = command::run(&self.0.engine, container, command, &never_cancelled).await;
        let mut stored = Ok(());
        if result.is_ok() || !self.0.stop.is_cancelled() {
            stored = self.change_history(volume, |history| history.pending = None).await;
        }
        result.map_err(|error| Error::Failed(format!("the command after the backup failed: {error}"))).and(stored)
    }

    async fn change_history(&self, volume: &str, change: impl FnOnce(&mut History) + Send + 'static) -> Result<()> {
        let (this, name) = (self.clone(), volume.to_owned());
        spawn_blocking(move || this.0.histories.change(&name, change))
            .await?
            .map_err(|error| Error::Failed(format!("failed to save the backup history of volume {volume}: {error}")))
    }

    /// Notes the result of a backup in the volume's history and in the log.
    pub(super) async fn note(
        &self,
        volume: &str,
        target: &str,
        started_ns: i64,
        occasion: Occasion,
        result: Result<Run>,
    ) -> Result<Run> {
        let run = result.unwrap_or_else(|error| Run { error: error.to_string(), ..Run::default() });
        let (on_request, scheduled_ns) = (occasion.scheduled_ns().is_none(), occasion.scheduled_ns().unwrap_or(0));
        let run = Run { started_ns, ended_ns: now_ns(), target: target.to_owned(), on_request, scheduled_ns, ..run };
        let Run { snapshot, size, added, error, .. } = &run;
        match (snapshot.is_empty(), error.is_empty()) {
            (true, _) => tracing::error!(volume, error, "the backup of the volume failed"),
            (false, true) => tracing::info!(volume, snapshot, size, added, "volume backed up"),
            (false, false) => {
                tracing::error!(volume, snapshot, error, "the volume was backed up, but a later step failed")
            }
        }
        // The next daemon repeats a backup that the shutdown has interrupted.
        if occasion != Occasion::Swarm && (!run.snapshot.is_empty() || !self.0.stop.is_cancelled()) {
            let run = run.clone();
            if let Err(error) = self.change_history(volume, |history| history.add(run)).await {
                tracing::warn!(volume, %error, "failed to add the backup's outcome to the volume's backup history");
            }
            self.publish(volume, None);
        }
        self.0.changed.notify_one();
        if run.snapshot.is_empty() { Err(Error::Failed(run.error)) } else { Ok(run) }
    }

    /// Makes a backup between its two commands. The second one always runs, and does not wait for the removal of old
    /// snapshots.
    async fn run_with_commands(
        &self,
        volume: &str,
        plan: &BackupPlan,
        to: BackupTarget,
        context: Context,
    ) -> Result<Run> {
        let container = command::container(&self.0.engine, volume, plan)?;
        self.run_pending(volume).await;
        let after = container.as_ref().filter(|_| !plan.after.is_empty());
        if let Some(container_id) = after.cloned() {
            let (command, container, target) = (plan.after.clone(), plan.container.clone(), plan.target.clone());
            let pending = PendingCommand { command, container_id, container, target };
            self.change_history(volume, |history| history.pending = Some(pending)).await?;
        }
        let before = match container.as_ref().filter(|_| !plan.before.is_empty()) {
            Some(container) => command::run(&self.0.engine, container, &plan.before, &context.stop).await,
            None => Ok(()),
        };
        let before = if context.stop.is_cancelled() { Err(command::CommandError::Interrupted) } else { before };
        let result = match before {
            Ok(()) => self.read_volume(volume, plan.clone(), container.clone(), to, context).await,
            Err(error) => Err(Error::Conflict(format!(
                "volume {volume} was not backed up: the pre-backup command failed: {error}"
            ))),
        };
        let mut errors = Vec::new();
        if let Some(container) = after {
            errors.extend(self.run_after(volume, container, &plan.after).await.err().map(|error| error.to_string()));
        }
        let made = match result {
            Ok(attempt) => self.finish(volume, plan, attempt, &mut errors).await,
            Err(error) => Err(error),
        };
        match made {
            Ok(run) => Ok(Run { error: errors.join("; "), ..run }),
            Err(error) if errors.is_empty() => Err(error),
            Err(error) => Err(Error::Failed(format!("{error}; {}", errors.join("; ")))),
        }
    }

    /// Removes the data of failed backups, and after a success the old snapshots.
    async fn finish(&self, volume: &str, plan: &BackupPlan, attempt: Attempt, errors: &mut Vec<String>) -> Result<Run> {
        let Attempt { repository, made } = attempt;
        let (has_failed, shutdown) = (made.is_err(), self.0.stop.clone());
        let clean_up = move || {
            repository.clean_up(has_failed, &shutdown);
            repository
        };
        let repository = spawn_blocking(clean_up).await?;
        let (snapshot, Summary { size, added, .. }) = made?;
        let (id, data_version, name) = (snapshot.id(), snapshot.data_version, volume.to_owned());
        if let Some(keep) = plan.keep {
            let created_ns = self.0.engine.volumes().find(volume)?.created_ns;
            let created = rustic_core::jiff::Timestamp::from_nanosecond(created_ns.into()).unwrap_or_default();
            let removed = spawn_blocking(move || repository.keep_newest(&name, keep.get(), &snapshot, created)).await;
            let removed = removed.unwrap_or_else(|error| Err(error.into()));
            errors.extend(removed.err().map(|error| format!("old snapshots can't be removed: {error}")));
        }
        Ok(Run { snapshot: id, size, added, data_version, ..Run::default() })
    }

    async fn read_volume(
        &self,
        volume: &str,
        plan: BackupPlan,
        container: Option<String>,
        BackupTarget { location, create, is_scheduled }: BackupTarget,
        context: Context,
    ) -> Result<Attempt> {
        let content = self.0.engine.volumes().content(volume).await?;
        let (name, inner) = (volume.to_owned(), Arc::clone(&self.0));
        let (created, data_version) = (self.created(volume), self.0.engine.volumes().find(volume)?.data_version);
        let work = move || {
            if is_within(Path::new(&location.target), content.path()) {
                let message = format!(
                    "can't store the backup in {}: that directory is inside volume {name}, which is being backed up",
                    location.target
                );
                return Err(std::io::Error::other(Hinted::new(message, "use another directory")));
            }
            super::swarm::require_shared(&location)?;
            let stop = context.stop.clone();
            let mut repository = Repository::open(&location, inner.machine()?, create, context).map_err(|error| {
                if error.kind() != std::io::ErrorKind::NotFound || create {
                    return error;
                }
                let message =
                    format!("the repository with the volume's earlier backups is missing from {}", location.target);
                std::io::Error::other(Hinted::new(
                    message,
                    "mount its disk, or run \"skep backup enable\" for the volume again to begin a new one",
                ))
            })?;
            (repository.volume_created, repository.data_version) = (created, data_version);
            let time = rustic_core::jiff::Timestamp::now();
            let collect = |what: &str, line: &str, store: StoreOutput| {
                let Some(container) = container.as_ref().filter(|_| !line.is_empty()) else { return Ok(None) };
                let scratch = inner.scratch()?;
                let store = |reader: &mut dyn Read| store(reader, content.path(), scratch.path());
                command::capture(&inner.engine, container, line, &stop, store).map_err(|error| match error {
                    command::CommandError::Output(error) => {
                        io::Error::other(format!("failed to store the volume's {what}: {error}"))
                    }
                    error => io::Error::other(format!("the command that produces the volume's {what} failed: {error}")),
                })?;
                io::Result::Ok(Some(scratch))
            };
            let make = |repository: &mut Repository| -> io::Result<(Snapshot, Summary)> {
                // A disk that was reset also has the claims of that time, until the node reaches a manager.
                if is_scheduled {
                    repository.require_progress(&name)?;
                }
                let archive = collect("archive", &plan.archive, output::store_archive)?;
                let dump = collect("dump", &plan.dump, output::store_dump)?;
                repository.dump_directory = dump.as_ref().map(|scratch| scratch.path().to_owned());
                let frozen = content.snapshot()?;
                let files = frozen.as_ref().map_or(content.path(), |(path, _)| path);
                repository.back_up(archive.as_ref().map_or(files, |scratch| scratch.path()), &name, time)
            };
            let made = make(&mut repository).map_err(|error| not_backed_up(&name, &error));
            Ok(Attempt { repository, made })
        };
        spawn_blocking(work).await?.map_err(|error| not_backed_up(volume, &error))
    }
}

fn not_backed_up(volume: &str, error: &io::Error) -> Error {
    Error::Failed(format!("volume {volume} was not backed up: {error}"))
}

/// Whether a directory, which may not exist yet, is in another one.
fn is_within(target: &Path, directory: &Path) -> bool {
    let existing = target.ancestors().filter(|path| path.is_absolute()).find_map(|path| path.canonicalize().ok());
    existing.zip(directory.canonicalize().ok()).is_some_and(|(existing, directory)| existing.starts_with(directory))
}
