//! Backs up and restores the volumes of this node, on request and by their schedules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_engine::{Engine, Error, LastBackup, NewVolume, Result};
use skep_proto::time::UnixTime;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::command;
use crate::failures::FailedSchedule;
use crate::history::{Histories, History, PendingCommand, Run};
use crate::machine::Machine;
use crate::plan::{self, parse_env};
use crate::repository::{BackupProgress, Context, Location, Repository, Snapshot, Summary, read_file};

/// Maximum time between two checks of the schedules.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time from a change of the volumes to the next check. Each container that starts or ends is such a change.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
/// Time after the start of the daemon in which a scheduled backup waits for the container that runs its commands: after a reboot,
/// containers start one after the other.
const SETTLE_TIME: Duration = Duration::from_secs(300);
/// Maximum number of concurrent backups and restores, at which scheduled backups wait. More would need too much memory.
/// With a limit of one, a command that hangs would block all other backups.
const MAX_PARALLEL: usize = 3;
/// Maximum time that the daemon's stop waits for backups.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a cancelled backup waits for the command before it. The volume is busy in this time.
const BEFORE_GRACE: Duration = Duration::from_secs(120);
/// Variable with the password of a repository, as restic has it.
const PASSWORD: &str = "RESTIC_PASSWORD";
/// Maximum size of a file with variables in bytes.
const MAX_ENV_FILE: u64 = 64 << 10;

/// Backs up and restores the volumes of this node. A handle: clones are the same object.
#[derive(Clone)]
pub struct Backups(Arc<Inner>);

struct Inner {
    engine: Engine,
    hostname: String,
    /// The file with the id of this machine.
    id_file: std::path::PathBuf,
    histories: Histories,
    opened: Instant,
    /// Volumes that are being backed up or restored.
    busy: Mutex<BTreeSet<String>>,
    /// A schedule or a history has changed.
    changed: Notify,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// Password and credentials for a repository, by the names of environment variables.
#[derive(Clone, Default)]
pub struct Secrets(pub BTreeMap<String, String>);

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

/// A backup or restore that runs. It is cancelled when this is dropped.
#[derive(Debug)]
pub struct Work<T> {
    /// The progress so far.
    pub progress: watch::Receiver<BackupProgress>,
    /// The result.
    pub result: JoinHandle<Result<T>>,
    _cancel: DropGuard,
}

impl<T> Work<T> {
    /// Waits for the end. The result is in the history of the volume and in the log.
    async fn finish(mut self) {
        let _ = (&mut self.result).await;
    }
}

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

/// Marks a volume as busy until it is dropped.
struct Busy(Backups, String);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.0.busy.lock().remove(&self.1);
    }
}

/// Why a backup is made. `save`: see [`Backups::back_up`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Schedule,
    Request { save: bool },
}

/// The repository for a backup.
struct Destination {
    location: Location,
    /// Whether a missing one is created.
    create: bool,
}

impl Inner {
    fn machine(&self) -> std::io::Result<Machine> {
        Machine::own(&self.hostname, &self.id_file)
    }
}

impl Backups {
    /// Reads the results of earlier backups from a directory. [`Backups::follow_schedules`] starts the next ones.
    ///
    /// # Errors
    /// The directory can't be created or read.
    pub fn open(engine: Engine, directory: &Path, hostname: &str) -> std::io::Result<Self> {
        let this = Self(Arc::new(Inner {
            engine,
            hostname: hostname.to_owned(),
            id_file: directory.with_extension("id"),
            histories: Histories::open(directory)?,
            opened: Instant::now(),
            busy: Mutex::default(),
            changed: Notify::new(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }));
        this.0.engine.volumes().list().iter().for_each(|volume| this.publish(&volume.name));
        Ok(this)
    }

    /// Passes the results of a volume's backups on, for the node's reports.
    fn publish(&self, volume: &str) {
        let Some(History { last_good, runs, .. }) = self.history(volume) else { return };
        let good = last_good.map(|run| UnixTime::from_ns(run.started_ns));
        let has_failed = runs.last().is_some_and(|run| run.snapshot.is_empty());
        self.0.engine.volumes().set_last_backup(volume, LastBackup { good, has_failed });
    }

    /// The results of the last backups of a volume. `None`: there were none.
    pub fn history(&self, volume: &str) -> Option<History> {
        self.0.histories.get(volume)
    }

    /// Backs up a volume. `secrets`: `None` if they are in the plan's file. `save`: if the backup succeeds, the volume's labels get
    /// this plan, and its schedule begins.
    ///
    /// # Errors
    /// The volume does not exist or is busy, or the secrets are missing. All other errors are in [`Work::result`].
    pub fn back_up(&self, volume: &str, plan: BackupPlan, secrets: Option<Secrets>, save: bool) -> Result<Work<Run>> {
        self.start_backup(volume, plan, secrets, Occasion::Request { save })
    }

    fn start_backup(
        &self,
        volume: &str,
        plan: BackupPlan,
        secrets: Option<Secrets>,
        occasion: Occasion,
    ) -> Result<Work<Run>> {
        let save = occasion == Occasion::Request { save: true };
        self.0.engine.volumes().find(volume)?;
        let location = location(&plan, secrets)?;
        // The directory of a disk that is not mounted looks like the place for a new repository.
        let last_good = self.history(volume).and_then(|history| history.last_good);
        let create = save || plan.schedule.is_none() || last_good.is_none_or(|run| run.target != plan.target);
        let (busy, this) = (self.start(volume)?, self.clone());
        Ok(self.spawn(move |context| async move {
            let Busy(_, volume) = &busy;
            let started_ns = now_ns();
            let result = this.run_with_commands(volume, &plan, Destination { location, create }, context).await;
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

    /// Restores a snapshot into a volume, which is created if it is missing.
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

    /// The snapshots of a volume, oldest first.
    ///
    /// # Errors
    /// The repository can't be read.
    pub async fn snapshots(&self, volume: &str, plan: &BackupPlan, secrets: Option<Secrets>) -> Result<Vec<Snapshot>> {
        let (location, inner, stop) = (location(plan, secrets)?, Arc::clone(&self.0), self.0.stop.child_token());
        let _cancel = stop.clone().drop_guard();
        let list = move || Repository::open(&location, inner.machine()?, false, Context::new(stop))?.snapshots();
        let mut found = spawn_blocking(list).await?.map_err(|error| failed(&error))?;
        found.retain(|snapshot| snapshot.is_of(volume));
        Ok(found)
    }

    /// Backs up volumes when their schedules say so, until [`Backups::shutdown`]. Publishes the schedules that fail in `failed`.
    pub async fn follow_schedules(self, failed: watch::Sender<Vec<FailedSchedule>>) {
        let stop = self.0.stop.clone();
        let (mut refused, mut changes) = (BTreeSet::new(), self.0.engine.volumes().changes());
        while !stop.is_cancelled() {
            changes.mark_unchanged();
            let pause = self.run_due(&mut refused).await;
            let listed = self.0.engine.volumes().list().into_iter();
            let now = listed
                .filter_map(|it| FailedSchedule::of(&it.name, &it.labels, self.history(&it.name).as_ref()))
                .collect();
            failed.send_if_modified(|before| std::mem::replace(before, now) != *before);
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.0.changed.notified() => {}
                _ = changes.changed() => tokio::time::sleep(CHANGE_DELAY).await,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Cancels all work. Waits a moment for the commands that follow a backup.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.0.tasks.wait()).await.is_err() {
            tracing::warn!("a backup or restore did not end in time");
        }
    }

    /// Starts the backups that are due. Returns the time until the next check. `refused`: volumes whose labels are not
    /// valid.
    async fn run_due(&self, refused: &mut BTreeSet<String>) -> Duration {
        let volumes = self.0.engine.volumes().list();
        self.0.histories.retain(|name| volumes.iter().any(|volume| volume.name == name));
        let mut pause = INTERVAL;
        let is_settling = self.0.opened.elapsed() < SETTLE_TIME;
        for volume in volumes {
            if self.finish_interrupted(&volume.name) && is_settling {
                pause = Duration::ZERO;
            }
            let plan = match BackupPlan::parse(&volume.labels) {
                Ok(Some(plan)) => plan,
                Ok(None) => continue,
                Err(error) => {
                    if refused.insert(volume.name.clone()) {
                        tracing::error!(volume = volume.name, %error, "the volume is not backed up: its labels are invalid");
                    }
                    continue;
                }
            };
            let last = self.history(&volume.name).and_then(|history| history.runs.last().map(|run| run.started_ns));
            let now = now_ns();
            let Some(due) = plan::due(&plan, last.unwrap_or(volume.created_ns), now) else { continue };
            if let Ok(left @ 1..) = u64::try_from(due.saturating_sub(now)) {
                pause = pause.min(Duration::from_nanos(left));
                continue;
            }
            let is_busy = |busy: &BTreeSet<String>| busy.len() >= MAX_PARALLEL || busy.contains(&volume.name);
            if is_busy(&self.0.busy.lock()) {
                // The schedules are checked again after each backup.
                continue;
            }
            if is_settling && command::container(&self.0.engine, &volume.name, &plan).is_err() {
                pause = Duration::ZERO;
                continue;
            }
            match self.start_backup(&volume.name, plan.clone(), None, Occasion::Schedule) {
                Ok(work) => {
                    let this = self.clone();
                    self.0.tasks.spawn(async move {
                        work.finish().await;
                        this.0.changed.notify_one();
                    });
                }
                Err(Error::Conflict(_)) => {}
                Err(error) => {
                    if let Ok(_busy) = self.start(&volume.name) {
                        drop(self.note(&volume.name, &plan.target, now, Occasion::Schedule, Err(error)).await);
                    }
                }
            }
        }
        pause.max(Duration::from_secs(1))
    }

    /// Starts the command after a backup that an earlier daemon did not finish. Returns whether that command waits for its
    /// container.
    fn finish_interrupted(&self, volume: &str) -> bool {
        let Some(pending) = self.history(volume).and_then(|history| history.pending) else { return false };
        if command::container_of_pending(&self.0.engine, volume, &pending).is_none() {
            return true;
        }
        if let Ok(busy) = self.start(volume) {
            let this = self.clone();
            self.0.tasks.spawn(async move {
                this.run_pending(&busy.1).await;
                drop(busy);
                this.0.changed.notify_one();
            });
        }
        false
    }

    /// Runs the command after an interrupted backup, if there is one and its container runs.
    async fn run_pending(&self, volume: &str) {
        let Some(pending) = self.history(volume).and_then(|history| history.pending) else { return };
        let Some(container) = command::container_of_pending(&self.0.engine, volume, &pending) else { return };
        tracing::info!(volume, "a backup was interrupted; the command after it runs now");
        let started_ns = now_ns();
        if let Err(error) = self.run_after(volume, &container, &pending.command).await {
            let error = Error::Failed(format!("the backup was interrupted; {error}"));
            drop(self.note(volume, &pending.target, started_ns, Occasion::Schedule, Err(error)).await);
        }
    }

    /// Runs the command after a backup. It stays pending only if the daemon's stop may have interrupted it.
    async fn run_after(&self, volume: &str, container: &str, command: &str) -> Result<()> {
        let result = command::run(&self.0.engine, container, command).await;
        let mut stored = Ok(());
        if result.is_ok() || !self.0.stop.is_cancelled() {
            stored = self.change_history(volume, |history| history.pending = None).await;
        }
        result.map_err(|error| Error::Failed(format!("the command after the backup failed: {error}"))).and(stored)
    }

    async fn change_history(&self, volume: &str, change: impl FnOnce(&mut History) + Send + 'static) -> Result<()> {
        let (this, name) = (self.clone(), volume.to_owned());
        spawn_blocking(move || this.0.histories.change(&name, change)).await?.map_err(|error| {
            Error::Failed(format!("the state of the backups of volume {volume} can't be written: {error}"))
        })
    }

    fn start(&self, volume: &str) -> Result<Busy> {
        if !self.0.busy.lock().insert(volume.to_owned()) {
            return Err(Error::Conflict(format!("volume {volume} is being backed up or restored; wait for its end")));
        }
        Ok(Busy(self.clone(), volume.to_owned()))
    }

    fn spawn<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        work: impl FnOnce(Context) -> F,
    ) -> Work<T> {
        let context = Context::new(self.0.stop.child_token());
        let (stop, progress) = (context.stop.clone(), context.progress.subscribe());
        Work { progress, result: self.0.tasks.spawn(work(context)), _cancel: stop.drop_guard() }
    }

    /// Notes the result of a backup in the volume's history and in the log.
    async fn note(
        &self,
        volume: &str,
        target: &str,
        started_ns: i64,
        occasion: Occasion,
        result: Result<Run>,
    ) -> Result<Run> {
        let run = result.unwrap_or_else(|error| Run { error: error.to_string(), ..Run::default() });
        let on_request = occasion != Occasion::Schedule;
        let run = Run { started_ns, ended_ns: now_ns(), target: target.to_owned(), on_request, ..run };
        let Run { snapshot, size, added, error, .. } = &run;
        match (snapshot.is_empty(), error.is_empty()) {
            (true, _) => tracing::error!(volume, error, "the backup of the volume failed"),
            (false, true) => tracing::info!(volume, snapshot, size, added, "volume backed up"),
            (false, false) => tracing::error!(volume, snapshot, error, "volume backed up, with an error"),
        }
        // The next daemon repeats a backup that the shutdown has interrupted.
        if !run.snapshot.is_empty() || !self.0.stop.is_cancelled() {
            let run = run.clone();
            if let Err(error) = self.change_history(volume, |history| history.add(run)).await {
                tracing::warn!(volume, %error, "the result of the backup is not stored");
            }
            self.publish(volume);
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
        to: Destination,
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
        let before = async {
            match container.as_ref().filter(|_| !plan.before.is_empty()) {
                Some(container) => command::run(&self.0.engine, container, &plan.before).await,
                None => Ok(()),
            }
        };
        let interrupted = || Err(command::CommandError::Interrupted);
        // The command goes on in its container, and the second command must not overtake it.
        let abandoned = async {
            context.stop.cancelled().await;
            self.0.stop.run_until_cancelled(tokio::time::sleep(BEFORE_GRACE)).await;
        };
        let before = tokio::select! {
            result = before => Some(result).filter(|_| !context.stop.is_cancelled()),
            () = abandoned => None,
        };
        let result = match before.unwrap_or_else(interrupted) {
            Ok(()) => self.read_volume(volume, to, context).await,
            Err(error) => Err(Error::Conflict(format!(
                "volume {volume} was not backed up: the command before it failed: {error}"
            ))),
        };
        let mut errors = Vec::new();
        if let Some(container) = after {
            errors.extend(self.run_after(volume, container, &plan.after).await.err().map(|error| error.to_string()));
        }
        let (repository, snapshot, Summary { size, added, .. }) = match result {
            Ok(made) => made,
            Err(error) if errors.is_empty() => return Err(error),
            Err(error) => return Err(Error::Failed(format!("{error}; {}", errors.join("; ")))),
        };
        let (id, name) = (snapshot.id(), volume.to_owned());
        if let Some(keep) = plan.keep {
            let created_ns = self.0.engine.volumes().find(volume)?.created_ns;
            let created = rustic_core::jiff::Timestamp::from_nanosecond(created_ns.into()).unwrap_or_default();
            let removed = spawn_blocking(move || repository.keep_newest(&name, keep.get(), &snapshot, created)).await;
            let removed = removed.unwrap_or_else(|error| Err(error.into()));
            errors.extend(removed.err().map(|error| format!("old snapshots can't be removed: {error}")));
        }
        Ok(Run { snapshot: id, error: errors.join("; "), size, added, ..Run::default() })
    }

    async fn read_volume(
        &self,
        volume: &str,
        Destination { location, create }: Destination,
        context: Context,
    ) -> Result<(Repository, Snapshot, Summary)> {
        let content = self.0.engine.volumes().content(volume).await?;
        let (name, inner) = (volume.to_owned(), Arc::clone(&self.0));
        let created = self.created(volume);
        let work = move || {
            if is_within(Path::new(&location.target), content.path()) {
                let message = format!("the repository {} is in volume {name} itself", location.target);
                return Err(std::io::Error::other(Hinted::new(message, "use another directory")));
            }
            let mut repository = Repository::open(&location, inner.machine()?, create, context).map_err(|error| {
                if error.kind() != std::io::ErrorKind::NotFound || create {
                    return error;
                }
                let message = format!("the repository of its earlier backups is gone from {}", location.target);
                std::io::Error::other(Hinted::new(
                    message,
                    "mount its disk, or give --schedule again to begin a new one",
                ))
            })?;
            repository.volume_created = created;
            let time = rustic_core::jiff::Timestamp::now();
            let (snapshot, summary) = repository.back_up(content.path(), &name, time)?;
            Ok((repository, snapshot, summary))
        };
        let failed = |error: std::io::Error| Error::Failed(format!("volume {volume} was not backed up: {error}"));
        spawn_blocking(work).await?.map_err(failed)
    }

    /// When a volume of this node was created.
    fn created(&self, volume: &str) -> Option<rustic_core::jiff::Timestamp> {
        let created_ns = self.0.engine.volumes().find(volume).ok()?.created_ns;
        rustic_core::jiff::Timestamp::from_nanosecond(created_ns.into()).ok()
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

/// Whether a directory, which may not exist yet, is in another one.
fn is_within(target: &Path, directory: &Path) -> bool {
    let existing = target.ancestors().filter(|path| path.is_absolute()).find_map(|path| path.canonicalize().ok());
    existing.zip(directory.canonicalize().ok()).is_some_and(|(existing, directory)| existing.starts_with(directory))
}

fn failed(error: &std::io::Error) -> Error {
    match error.kind() {
        std::io::ErrorKind::InvalidData | std::io::ErrorKind::NotFound => Error::Invalid(error.to_string()),
        _ => Error::Failed(error.to_string()),
    }
}

/// Where a repository is, with its secrets: those of the request, else those in the plan's file.
fn location(plan: &BackupPlan, secrets: Option<Secrets>) -> Result<Location> {
    if plan.target.is_empty() {
        return Err(Error::Invalid("the target of the backup is missing: a directory, or s3://BUCKET/PATH".to_owned()));
    }
    let (mut settings, source) = match secrets {
        Some(Secrets(settings)) => (settings, "the request".to_owned()),
        None => {
            let path = plan.env_file.as_str();
            (read_env(path).map_err(|error| Error::Invalid(format!("{path}: {error}")))?, path.to_owned())
        }
    };
    let password = settings.remove(PASSWORD).filter(|password| !password.is_empty());
    let password = password.ok_or_else(|| {
        Error::Invalid(format!("the password of the repository is missing: {source} has no {PASSWORD}"))
    })?;
    Ok(Location { target: plan.target.clone(), password, settings })
}

fn read_env(path: &str) -> std::io::Result<BTreeMap<String, String>> {
    let content = read_file(Path::new(path), MAX_ENV_FILE)?;
    parse_env(std::str::from_utf8(&content).map_err(std::io::Error::other)?).map_err(std::io::Error::other)
}

fn now_ns() -> i64 {
    i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}
