//! The repositories of a swarm's backups. `TARGET/swarm` has the state and the images, and the user's password.
//! `TARGET/volumes/NAME` has one volume, and a password that is derived from the user's and from that name.

use std::io;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ring::pbkdf2;
use rustic_core::jiff::Timestamp;
use skep_common::Hinted;
use skep_common::labels::BackupPlan;
use skep_engine::{Error, Result};
use skep_image::Store;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::{Backups, Inner, PASSWORD, Secrets, failed, location};
use crate::plan::parse_env;
use crate::repository::{Context, Location, Repository, Snapshot};
use crate::{images, output};

/// The file of a snapshot that has the state. It is encrypted once more, because it passes the manager's disk.
const STATE: &str = "state";
/// A worker knows a derived password, so each of its guesses of the user's password has to take long.
const ITERATIONS: NonZeroU32 = NonZeroU32::MIN.saturating_add(600_000 - 1);
/// How long a place may take to show that it has the backups of a swarm. Perhaps only other nodes can reach it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Where the backups of a swarm are, with the user's password.
#[derive(Debug, Clone)]
pub struct SwarmTarget(Location);

/// What a snapshot of a swarm contains.
pub struct SwarmContent {
    /// The id of the swarm.
    pub id: String,
    /// Its encoded state.
    pub state: Vec<u8>,
    /// Each as `NAME@DIGEST`, and whether it has that name now.
    pub images: Vec<(String, bool)>,
}

impl Secrets {
    /// Reads lines `NAME=VALUE`.
    ///
    /// # Errors
    /// A line has another form.
    pub fn parse(content: &[u8]) -> Result<Self> {
        // The parser's error may quote a line.
        let invalid = |_| Error::Invalid(format!("the secret needs lines such as {PASSWORD}=…"));
        Ok(Self { values: parse_env(&String::from_utf8_lossy(content)).map_err(invalid)?, is_of_swarm: true })
    }
}

impl SwarmTarget {
    /// Opens nothing yet.
    ///
    /// # Errors
    /// The target or the password is missing.
    pub fn new(target: &str, secrets: Secrets) -> Result<Self> {
        let plan = BackupPlan { target: target.trim_end_matches('/').to_owned(), ..BackupPlan::default() };
        Ok(Self(location(&plan, Some(Secrets { is_of_swarm: true, ..secrets }))?))
    }

    /// Whether this node finds the backups of a swarm there.
    pub async fn exists(&self) -> bool {
        let (location, stop) = (self.of_state(), CancellationToken::new());
        let _cancel = stop.clone().drop_guard();
        let probe = spawn_blocking(move || Repository::exists(&location, stop));
        matches!(tokio::time::timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(Ok(true))))
    }

    /// Whether the password of one opens the other.
    pub fn has_same_password(&self, other: &Self) -> bool {
        self.0.password == other.0.password
    }

    fn of_state(&self) -> Location {
        Location { target: format!("{}/swarm", self.0.target), ..self.0.clone() }
    }

    /// The repository of the volume with this id, and all that a node needs to open it.
    ///
    /// # Errors
    /// The id would name another directory.
    pub async fn of_volume(&self, id: &str) -> Result<(String, Secrets)> {
        if id.contains('/') || !id.starts_with(char::is_alphanumeric) {
            return Err(Error::Invalid(format!("{id:?} is not the name of a volume")));
        }
        let Location { target, password, settings: mut values, .. } = self.0.clone();
        let salt = format!("skep/volumes/{id}");
        let derive = move || {
            let mut key = [0; 32];
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt.as_bytes(), password.as_bytes(), &mut key);
            hex::encode(key)
        };
        values.insert(PASSWORD.to_owned(), spawn_blocking(derive).await?);
        Ok((format!("{target}/volumes/{id}"), Secrets { values, is_of_swarm: true }))
    }
}

/// Fails if the repository of a volume would be in a directory that this node does not share with the managers. It
/// would be lost with the node.
pub(super) fn require_shared(location: &Location) -> io::Result<()> {
    match Path::new(&location.target).ancestors().nth(2).filter(|top| top.is_absolute() && location.is_of_swarm) {
        Some(top) if !top.join("swarm/config").exists() => Err(io::Error::other(Hinted::new(
            format!(
                "{} on the volume's node is not the shared directory that holds the swarm's backups",
                top.display()
            ),
            "mount that directory on each node, or use a bucket",
        ))),
        _ => Ok(()),
    }
}

impl Backups {
    /// Creates the repository for the state of the swarm with this id, unless it exists.
    ///
    /// # Errors
    /// It can't be written, has another password, or belongs to another swarm.
    pub async fn prepare_swarm(&self, target: &SwarmTarget, id: String) -> Result<()> {
        self.with_repository(target, true, move |_, repository| require_own(repository, &id)).await
    }

    /// Makes a snapshot of a swarm. Returns its id, and what has failed nevertheless.
    ///
    /// # Errors
    /// There is no new snapshot.
    pub async fn save_swarm(
        &self,
        target: &SwarmTarget,
        content: SwarmContent,
        store: Arc<Store>,
        keep: Option<NonZeroUsize>,
    ) -> Result<(String, Vec<String>)> {
        let save = move |inner: &Inner, repository: &Repository| {
            require_own(repository, &content.id)?;
            if let Err(error) = images::reinstall(&store, &content.images, repository, inner.scratch()?.path()) {
                tracing::warn!(%error, "an image is missing on all nodes and can't be restored from an earlier backup");
            }
            let scratch = inner.scratch()?;
            output::write(&mut repository.seal(&content.state)?.as_slice(), &scratch.path().join(STATE))?;
            let mut errors = images::save(&store, &content.images, scratch.path())?;
            let made = repository.back_up(scratch.path(), &content.id, Timestamp::now());
            drop(scratch);
            repository.clean_up(made.is_err(), &inner.stop);
            let (made, _) = made?;
            // The earlier snapshots may have the last copy of an image.
            if let Some(keep) = keep.filter(|_| errors.is_empty()) {
                let removed = repository.keep_newest(&content.id, keep.get(), &made, Timestamp::UNIX_EPOCH);
                errors.extend(removed.err().map(|error| format!("old snapshots can't be removed: {error}")));
            }
            Ok((made.id(), errors))
        };
        self.with_repository(target, false, save).await
    }

    /// The snapshots of a swarm's state, oldest first.
    ///
    /// # Errors
    /// The repository can't be read.
    pub async fn swarm_snapshots(&self, target: &SwarmTarget) -> Result<Vec<Snapshot>> {
        self.with_repository(target, false, |_, repository| repository.snapshots()).await
    }

    /// Installs the images of the newest snapshot of a swarm whose id begins with `prefix`, and returns its state.
    ///
    /// # Errors
    /// There is no such snapshot, or it can't be read.
    pub async fn load_swarm(&self, target: &SwarmTarget, prefix: String, store: Arc<Store>) -> Result<Vec<u8>> {
        let load = move |inner: &Inner, repository: &Repository| {
            let snapshot = repository.snapshots()?.into_iter().rfind(|snapshot| snapshot.id().starts_with(&prefix));
            let snapshot = snapshot
                .ok_or_else(|| io::Error::other("the requested swarm backup was not found in the backup repository"))?;
            let scratch = inner.scratch()?;
            repository.restore(&snapshot, scratch.path())?;
            let state = repository.unseal(&std::fs::read(scratch.path().join(STATE))?)?;
            images::load(&store, scratch.path()).map(|()| state)
        };
        self.with_repository(target, false, load).await
    }

    /// The work is cancelled when the future is dropped.
    async fn with_repository<T: Send + 'static>(
        &self,
        target: &SwarmTarget,
        create: bool,
        work: impl FnOnce(&Inner, &Repository) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let location = target.of_state();
        let (inner, stop) = (Arc::clone(&self.0), self.0.stop.child_token());
        let _cancel = stop.clone().drop_guard();
        let work = move || work(&inner, &Repository::open(&location, inner.machine()?, create, Context::new(stop))?);
        self.0.tasks.spawn_blocking(work).await?.map_err(|error| failed(&error))
    }
}

/// The empty volumes of a new swarm must not displace the backups of a lost one.
fn require_own(repository: &Repository, id: &str) -> io::Result<()> {
    if repository.snapshots()?.iter().all(|snapshot| snapshot.is_of(id)) {
        return Ok(());
    }
    let hint = "use another place, or bring that swarm back with \"skep swarm restore\"";
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        Hinted::new("the backup target already contains another swarm's backups", hint),
    ))
}
