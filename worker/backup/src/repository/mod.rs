//! Repositories in restic's format: encrypted, deduplicated and compressed. `restic` can read, check and change them,
//! too.
//!
//! `rustic_core` implements the format. This module adds what it lacks: restic's locks, limits for the content of a
//! repository, and a reader and a writer that never leave a volume. `tests/library.rs` and `tests/hostile.rs` show why.
//!
//! All functions block. An error is an [`io::Error`] whose text says what failed.

mod archive;
mod backend;
mod bucket;
mod clean_up;
mod key;
mod lock;
mod mode;
mod prune;
mod restore;
mod snapshot;
mod store;
mod walk;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustic_core::repofile::{BlobType, ConfigFile, MasterKey, Tree};
use rustic_core::{
    BlobId, ConfigOptions, Credentials, IndexedFullStatus, KeyOptions, OpenStatus, RepositoryBackends,
    RepositoryOptions, RusticError, TreeId,
};
use skep_proto::v1::DataVersion;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use snapshot::Snapshot;
pub(crate) use store::read_file;

use crate::machine::Machine;
use backend::Backend;
use bucket::Bucket;
use store::{CONFIG, Directory, FileKind, FileStore};

/// How often, and with which pause, the creation of a repository is tried while another program creates it.
const CREATE_ATTEMPTS: usize = 20;
const CREATE_PAUSE: Duration = Duration::from_millis(500);
/// Time between two checks whether a wait was cancelled.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the pack files of a new repository, as restic's. Several are in memory at once.
const PACK_SIZE: &str = "16MiB";
/// Largest pack file and chunk that the configuration of a repository may ask for, in bytes. restic's limit for pack
/// files.
const MAX_PACK_SIZE: u32 = 128 << 20;
const MAX_CHUNK_SIZE: usize = 64 << 20;
/// Threads that read and remove the files of one repository. At least two: one waits for the others.
const THREADS: usize = 4;

/// A repository with its index.
type Indexed = rustic_core::Repository<IndexedFullStatus>;

/// Where a repository is, and how to open it.
#[derive(Clone, Default)]
pub(crate) struct Location {
    /// The absolute path of a directory of this node, or `s3://BUCKET/PATH`.
    pub target: String,
    /// The password that protects the repository's key.
    pub password: String,
    /// Settings of the connection to a bucket: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_ENDPOINT_URL` and
    /// others.
    pub settings: BTreeMap<String, String>,
    /// The repository has only one volume or the state of a swarm, whichever machines have made its snapshots.
    pub is_of_swarm: bool,
}

impl std::fmt::Debug for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Location").field("target", &self.target).finish_non_exhaustive()
    }
}

/// Statistics of a backup or restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Files, links and devices.
    pub files: u64,
    /// Size of all files in bytes.
    pub size: u64,
    /// Bytes that the repository did not have, after compression.
    pub added: u64,
}

/// The state of a backup or restore that runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupProgress {
    /// The work that is done.
    pub summary: Summary,
    /// Bytes of files that were read, written or found unchanged. Unlike [`Summary::size`], it grows during a large
    /// file.
    pub processed: u64,
    /// Size of all files of the snapshot that is restored, if the snapshot records it.
    pub total: Option<u64>,
    /// Describes the lock of another program for which the work waits.
    pub waiting: Option<String>,
}

/// Connects the work on a repository with its caller.
#[derive(Debug, Clone)]
pub(crate) struct Context {
    /// Ends all work with an error.
    pub stop: CancellationToken,
    pub progress: watch::Sender<BackupProgress>,
}

impl Context {
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self { stop, progress: watch::Sender::new(BackupProgress::default()) }
    }

    fn summary(&self) -> Summary {
        self.progress.borrow().summary
    }

    fn count(&self, change: impl FnOnce(&mut Summary)) {
        self.progress.send_modify(|progress| change(&mut progress.summary));
    }

    /// Begins a pass over all files.
    fn begin(&self, total: Option<u64>) {
        self.progress.send_modify(|progress| (progress.processed, progress.total) = (0, total));
    }

    fn advance(&self, bytes: u64) {
        self.progress.send_modify(|progress| progress.processed = progress.processed.saturating_add(bytes));
    }

    /// Waits for about this time. It varies, because two programs that wait for each other must not try again at the
    /// same moment.
    fn pause(&self, time: Duration) -> io::Result<()> {
        let until = Instant::now() + time.mul_f64(rand::random_range(0.5..1.5));
        while !self.stop.is_cancelled() {
            let Some(left) = until.checked_duration_since(Instant::now()) else { return Ok(()) };
            std::thread::sleep(left.min(CANCEL_INTERVAL));
        }
        Err(cancelled())
    }
}

/// An open repository.
pub(crate) struct Repository {
    backend: Arc<Backend>,
    key: MasterKey,
    location: Location,
    /// This node.
    machine: Machine,
    /// When the volume that is backed up was created. Its snapshots record that.
    pub(crate) volume_created: Option<rustic_core::jiff::Timestamp>,
    /// The data version of that volume, which they record too.
    pub(crate) data_version: Option<DataVersion>,
    /// The directory with the dump that the next snapshot has as an additional file.
    pub(crate) dump_directory: Option<std::path::PathBuf>,
    /// See [`Location::is_of_swarm`].
    is_of_swarm: bool,
}

impl std::fmt::Debug for Repository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Repository").finish_non_exhaustive()
    }
}

impl Repository {
    /// Opens a repository. `create`: a missing one is created.
    ///
    /// # Errors
    /// The repository does not exist or can't be read, or the password is wrong.
    pub(crate) fn open(location: &Location, machine: Machine, create: bool, context: Context) -> io::Result<Self> {
        let Location { target, password, is_of_swarm, .. } = location;
        if password.is_empty() {
            return Err(invalid("the password of the repository is missing"));
        }
        // The library passes chunks through many threads, whose heaps would keep hundreds of megabytes after the work.
        skep_runtime::release_large_blocks();
        let store = file_store(location, context.stop.clone())?;
        let backend = Arc::new(Backend::new(store, target, context));
        for _ in 0..CREATE_ATTEMPTS {
            let key = if let Some(config) = backend.store.read(CONFIG)? {
                key::unlock(&*backend.store, &config, target, password)?
            } else if !create {
                let message = format!("{target} is no repository: nothing was backed up there");
                return Err(io::Error::new(io::ErrorKind::NotFound, message));
            } else if let Some(key) = initialize(&backend, password, &machine.hostname)? {
                key
            } else {
                backend.context.pause(CREATE_PAUSE)?;
                continue;
            };
            backend.set_key(&key)?;
            return Ok(Self {
                backend,
                key,
                location: location.clone(),
                machine,
                volume_created: None,
                data_version: None,
                dump_directory: None,
                is_of_swarm: *is_of_swarm,
            });
        }
        Err(invalid(format!("{target} has files of a repository, but no file {CONFIG}; use another place")))
    }

    /// The same repository for other work, to which a failure or cancellation of this one does not apply.
    fn reopen(&self, stop: CancellationToken) -> io::Result<Self> {
        let store = file_store(&self.location, stop.clone())?;
        let backend = Arc::new(Backend::new(store, &self.location.target, Context::new(stop)));
        backend.set_key(&self.key)?;
        let (key, location, machine) = (self.key.clone(), self.location.clone(), self.machine.clone());
        Ok(Self { backend, key, location, machine, dump_directory: None, ..*self })
    }

    /// Whether there is a repository. Needs no password.
    pub(crate) fn exists(location: &Location, stop: CancellationToken) -> io::Result<bool> {
        Ok(file_store(location, stop)?.read(CONFIG)?.is_some())
    }

    /// Encrypts content with the key of the repository.
    pub(crate) fn seal(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        key::Cipher::new(&self.key)?.seal(content)
    }

    /// Decrypts the result of [`Self::seal`].
    pub(crate) fn unseal(&self, sealed: &[u8]) -> io::Result<Vec<u8>> {
        key::Cipher::new(&self.key)?.open(sealed).ok_or_else(|| invalid("the snapshot was made in another repository"))
    }

    /// Opens the repository in the library, which consumes it when it loads the index.
    fn library(&self) -> io::Result<rustic_core::Repository<OpenStatus>> {
        let library = connect(&self.backend)?.open(&Credentials::Masterkey(self.key.clone())).map_err(library_error)?;
        check_config(library.config())?;
        Ok(library)
    }

    /// Calls `work` with threads of its own. In the library's global pool, a slow repository would block all others,
    /// and a panic would end the daemon.
    fn isolated<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let panicked = || invalid("the repository has invalid content; run `restic check` for details");
        let backend = Arc::clone(&self.backend);
        let pool = rayon::ThreadPoolBuilder::new()
            .num_threads(THREADS)
            .thread_name(|_| "backup".to_owned())
            .panic_handler(move |_| backend.fail(panicked()))
            .build()
            .map_err(io::Error::other)?;
        let result = catch_unwind(AssertUnwindSafe(|| pool.install(work))).unwrap_or_else(|_| Err(panicked()));
        // The library reports a consequence of the first error.
        result.map_err(|error| self.backend.check().err().unwrap_or(error))
    }
}

fn file_store(Location { target, settings, .. }: &Location, stop: CancellationToken) -> io::Result<Box<dyn FileStore>> {
    match target.strip_prefix("s3://") {
        Some(name) => Ok(Box::new(Bucket::new(name, settings, Handle::current(), stop)?)),
        None if Path::new(target).is_absolute() => Ok(Box::new(Directory { path: target.into(), stop })),
        None => Err(invalid(format!("{target:?}: use the absolute path of a directory, or s3://BUCKET/PATH"))),
    }
}

fn connect(backend: &Arc<Backend>) -> io::Result<rustic_core::Repository<()>> {
    let backends = RepositoryBackends::new(Arc::clone(backend) as _, None);
    rustic_core::Repository::new(&RepositoryOptions::default().no_cache(true), &backends).map_err(library_error)
}

/// Creates a repository. `None`: it has files already, because another program creates it at this moment, or was killed
/// while it did so.
fn initialize(backend: &Arc<Backend>, password: &str, hostname: &str) -> io::Result<Option<MasterKey>> {
    if !backend.store.list(FileKind::Key)?.is_empty() || !backend.store.list(FileKind::Snapshot)?.is_empty() {
        return Ok(None);
    }
    let (mut key, mut config) = (KeyOptions::default(), ConfigOptions::default());
    (key.hostname, key.username, key.with_created) = (Some(hostname.to_owned()), Some("root".to_owned()), true);
    (config.set_datapack_size, config.set_datapack_growfactor) = (PACK_SIZE.parse().ok(), Some(0));
    match connect(backend)?.init(&Credentials::Password(password.to_owned()), &key, &config).map_err(library_error) {
        Ok(library) => Ok(Some(library.key())),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
        Err(_) if backend.store.read(CONFIG)?.is_some() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Refuses settings with which the library would exhaust the memory or never end.
fn check_config(config: &ConfigFile) -> io::Result<()> {
    let chunks = [config.chunk_min_size(), config.chunk_size(), config.chunk_max_size()];
    let packs = [BlobType::Data, BlobType::Tree].map(|kind| config.packsize(kind));
    let is_valid = chunks.iter().all(|size| (4096..=MAX_CHUNK_SIZE).contains(size))
        && packs.iter().all(|(size, growth, _)| *size <= MAX_PACK_SIZE && *growth <= 128)
        // restic's polynomials have the degree 53.
        && config.poly().is_ok_and(|polynomial| polynomial >> 53 == 1);
    if is_valid {
        Ok(())
    } else {
        Err(invalid(format!("the file {CONFIG} of the repository has unsupported settings")))
    }
}

/// Reads a blob. The library does not compare it with its id: a directory could contain itself.
fn read_blob(library: &Indexed, kind: BlobType, id: BlobId) -> io::Result<Bytes> {
    let content = library.get_blob_cached(&id, kind).map_err(library_error)?;
    match id.blob_matches_reader(content.len() as u64, &mut &content[..]) {
        true => Ok(content),
        false => Err(invalid(format!("blob {id} of the repository is damaged"))),
    }
}

fn read_tree(library: &Indexed, id: TreeId) -> io::Result<Tree> {
    serde_json::from_slice(&read_blob(library, BlobType::Tree, id.into())?)
        .map_err(|error| invalid(format!("directory {id} of the repository: {error}")))
}

/// The error of the store that caused an error of the library, or else its message without advice for users of rustic.
#[allow(clippy::boxed_local, reason = "the library returns its errors in a box")]
fn library_error(error: Box<RusticError>) -> io::Error {
    let mut causes = std::iter::successors(std::error::Error::source(&*error), |cause| cause.source());
    if let Some(cause) = causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        return io::Error::new(cause.kind(), cause.to_string());
    }
    let text = error.display_log();
    let text = text.trim_start_matches("Error: ").split(" (kind: ").next().unwrap_or_default();
    invalid(format!("the repository is damaged or not supported: {}", text.replace(char::is_control, " ")))
}

fn cancelled() -> io::Error {
    io::Error::other("it was cancelled")
}

/// An error for invalid data or input.
fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

/// Adds the failed operation to an error.
fn with_context(what: &str, error: &dyn std::error::Error) -> io::Error {
    io::Error::other(format!("{what}: {}", skep_common::error_chain(error)))
}
