//! Backs up and restores the volumes of this node, on request and by their schedules.

mod restore;
mod run;
mod scheduled;
mod swarm;

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use skep_common::labels::BackupPlan;
use skep_engine::{Engine, Error, LastBackup, Result};
use skep_proto::time::UnixTime;
use skep_proto::v1::OwnBackup;
use tokio::sync::{Notify, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::history::{Histories, History, Run};
use crate::machine::Machine;
use crate::plan::parse_env;
use crate::repository::{BackupProgress, Context, Location, Repository, Snapshot, read_file};

pub use restore::{Choice, Restored};
pub use swarm::{SwarmContent, SwarmTarget};

/// Maximum time that the daemon's stop waits for backups.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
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
    /// The directory for what a backup collects before it stores it.
    scratch: std::path::PathBuf,
    histories: Histories,
    opened: Instant,
    /// Volumes that are being backed up or restored, and since when, in Unix nanoseconds.
    busy: Mutex<BTreeMap<String, i64>>,
    /// A schedule or a history has changed.
    changed: Notify,
    stop: CancellationToken,
    tasks: TaskTracker,
}

/// Password and credentials for a repository.
#[derive(Clone, Default)]
pub struct Secrets {
    /// By the names of environment variables.
    pub values: BTreeMap<String, String>,
    /// The repository is one of a [`SwarmTarget`].
    pub is_of_swarm: bool,
}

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
    /// Completes when the operation has ended.
    pub result: JoinHandle<Result<T>>,
    _cancel: DropGuard,
}

/// Marks a volume as busy until it is dropped.
struct Busy(Backups, String);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.0.busy.lock().remove(&self.1);
    }
}

impl Inner {
    /// A new directory that only root can reach.
    fn scratch(&self) -> std::io::Result<tempfile::TempDir> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.scratch)?;
        tempfile::tempdir_in(&self.scratch)
    }

    fn machine(&self) -> std::io::Result<Machine> {
        Machine::own(&self.hostname, &self.id_file)
    }
}

impl Backups {
    /// Reads the results of earlier backups from a directory. [`Backups::monitor`] has to run afterwards.
    ///
    /// # Errors
    /// The directory can't be created or read.
    pub fn open(engine: Engine, directory: &Path, hostname: &str) -> std::io::Result<Self> {
        let scratch = directory.with_extension("tmp");
        if let Err(error) = skep_tree::remove(&scratch) {
            tracing::warn!(
                path = %scratch.display(), %error,
                "failed to remove the temporary files of an interrupted backup"
            );
        }
        let this = Self(Arc::new(Inner {
            scratch,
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
        this.0.engine.volumes().list().iter().for_each(|volume| this.publish(&volume.name, None));
        Ok(this)
    }

    /// Passes the results of a volume's backups on, for the node's reports. `running_ns`: the start of a backup that
    /// has no result yet.
    fn publish(&self, volume: &str, running_ns: Option<i64>) {
        let history = self.history(volume).unwrap_or_default();
        let attempt = running_ns.or(history.last_attempt_ns()).map(UnixTime::from_ns);
        let has_failed = history.runs.last().is_some_and(|run| run.snapshot.is_empty());
        let good = history.last_good.map(|Run { target, started_ns, data_version, .. }| OwnBackup {
            target,
            started_ns,
            version: data_version,
        });
        self.0.engine.volumes().set_last_backup(volume, LastBackup { good, attempt, has_failed });
    }

    /// The results of the last backups of a volume. `None`: there were none.
    pub fn history(&self, volume: &str) -> Option<History> {
        self.0.histories.get(volume)
    }

    /// The snapshots of a volume, oldest first.
    ///
    /// # Errors
    /// The repository can't be read.
    pub async fn snapshots(&self, volume: &str, plan: &BackupPlan, secrets: Option<Secrets>) -> Result<Vec<Snapshot>> {
        let (location, inner, stop) = (location(plan, secrets)?, Arc::clone(&self.0), self.0.stop.child_token());
        let _cancel = stop.clone().drop_guard();
        let list = move || {
            swarm::require_shared(&location)?;
            match Repository::open(&location, inner.machine()?, false, Context::new(stop)) {
                // The volume has had no backup yet.
                Err(error) if location.is_of_swarm && error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
                opened => opened?.snapshots(),
            }
        };
        let mut found = spawn_blocking(list).await?.map_err(|error| failed(&error))?;
        found.retain(|snapshot| snapshot.is_of(volume));
        Ok(found)
    }

    /// When the last backup of a volume that has a result began, in Unix nanoseconds. 0: there was none.
    pub fn last_attempt_ns(&self, volume: &str) -> i64 {
        self.history(volume).and_then(|history| history.last_attempt_ns()).unwrap_or(0)
    }

    /// Cancels all work. Waits a moment for the commands that follow a backup.
    pub async fn shutdown(&self) {
        self.0.stop.cancel();
        self.0.tasks.close();
        if tokio::time::timeout(STOP_TIMEOUT, self.0.tasks.wait()).await.is_err() {
            tracing::warn!("a backup or restore did not end in time");
        }
    }

    fn start(&self, volume: &str) -> Result<Busy> {
        let mut busy = self.0.busy.lock();
        if busy.contains_key(volume) {
            return Err(Error::Conflict(format!(
                "volume {volume} is being backed up or restored; wait until that finishes"
            )));
        }
        busy.insert(volume.to_owned(), now_ns());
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

    /// When a volume of this node was created.
    fn created(&self, volume: &str) -> Option<rustic_core::jiff::Timestamp> {
        let created_ns = self.0.engine.volumes().find(volume).ok()?.created_ns;
        rustic_core::jiff::Timestamp::from_nanosecond(created_ns.into()).ok()
    }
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
        return Err(Error::Invalid("no backup target was given: specify a directory or s3://BUCKET/PATH".to_owned()));
    }
    let is_of_swarm = secrets.as_ref().is_some_and(|secrets| secrets.is_of_swarm);
    let (mut settings, source) = match secrets {
        Some(Secrets { values, .. }) => (values, if is_of_swarm { "the secret" } else { "the request" }.to_owned()),
        None => {
            let path = plan.env_file.as_str();
            let unreadable = |error| {
                Error::Invalid(format!(
                    "failed to read {path}: {error}; this file must exist on the node and set {PASSWORD}"
                ))
            };
            (read_env(path).map_err(unreadable)?, path.to_owned())
        }
    };
    let password = settings.remove(PASSWORD).filter(|password| !password.is_empty());
    let password = password.ok_or_else(|| {
        Error::Invalid(format!("the password of the repository is missing: {source} has no {PASSWORD}"))
    })?;
    Ok(Location { target: plan.target.clone(), password, settings, is_of_swarm })
}

fn read_env(path: &str) -> std::io::Result<BTreeMap<String, String>> {
    let content = read_file(Path::new(path), MAX_ENV_FILE)?;
    parse_env(std::str::from_utf8(&content).map_err(std::io::Error::other)?).map_err(std::io::Error::other)
}

fn now_ns() -> i64 {
    i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}
