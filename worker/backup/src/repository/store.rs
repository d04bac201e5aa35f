//! Where the files of a repository are: in a directory or in a bucket. Both have restic's default layout.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use rustic_core::Id;
use rustix::fs::{Mode, OFlags};
use tokio_util::sync::CancellationToken;

use super::{CANCEL_INTERVAL, cancelled, invalid, with_context};

/// Maximum number of files of one kind: 64 TB in pack files.
pub(super) const MAX_FILES: usize = 4_000_000;
/// Maximum time of an operation on a directory, whose file server may be gone. As long as a request to a bucket may
/// take.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The same for work that was cancelled: time to remove its lock.
const CANCELLED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a file that is read as a whole, in bytes. Index files of large repositories have some megabytes.
pub(super) const MAX_FILE: u64 = 512 << 20;

/// How the name of a file begins until it is complete. Earlier versions have used the same.
const PARTIAL_PREFIX: &str = ".tmp";

/// The type of a repository file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Key,
    Lock,
    Snapshot,
    Index,
    Pack,
}

impl FileKind {
    fn directory(self) -> &'static str {
        match self {
            Self::Key => "keys",
            Self::Lock => "locks",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Pack => "data",
        }
    }

    /// The path prefix of all files of a kind, which ends with a slash.
    pub(super) fn prefix(self) -> String {
        format!("{}/", self.directory())
    }

    /// The path of a file within the repository.
    pub(super) fn path(self, id: &Id) -> String {
        let name = id.to_hex().as_str().to_owned();
        match self {
            Self::Pack => format!("data/{}/{name}", &name[..2]),
            _ => format!("{}/{name}", self.directory()),
        }
    }
}

/// The path of the file that makes a directory a repository.
pub(super) const CONFIG: &str = "config";

/// A file in a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listed {
    pub(super) id: Id,
    /// In bytes.
    pub(super) size: u32,
    /// When it was written, by the clock of the store.
    pub(super) modified: Option<SystemTime>,
}

/// Files by their path within the repository. Called from blocking code.
pub(super) trait FileStore: Send + Sync {
    /// The content of a file; `None`: it does not exist.
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>>;
    /// A part of a file that exists. It is shorter at the end of the file.
    fn read_part(&self, path: &str, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Writes a new file. It exists completely or not at all, and is durable when this returns.
    fn write(&self, path: &str, content: Vec<u8>) -> io::Result<()>;
    /// Removes a file; a missing one is no error.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// All files of a kind.
    fn list(&self, kind: FileKind) -> io::Result<Vec<Listed>>;
    /// The paths of pack files that are being written, or were when their writer was killed.
    fn partial_packs(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }
    /// Whether the files are in a file system of this machine.
    fn is_local(&self) -> bool {
        false
    }
}

/// A repository in a directory of this machine.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) stop: CancellationToken,
}

impl Directory {
    /// Calls `operation` with the full path of a file. It runs in a thread, because a system call can't be interrupted.
    pub(super) fn with_deadline<T: Send + 'static>(
        &self,
        verb: &str,
        path: &str,
        operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (full, (sender, receiver), started) = (self.path.join(path), mpsc::channel(), Instant::now());
        let what = format!("cannot {verb} {}", full.display());
        std::thread::Builder::new().spawn(move || drop(sender.send(operation(&full))))?;
        loop {
            let error = match receiver.recv_timeout(CANCEL_INTERVAL) {
                Ok(Ok(result)) => return Ok(result),
                Ok(Err(error)) => error,
                Err(RecvTimeoutError::Disconnected) => io::Error::other("the I/O thread exited unexpectedly"),
                Err(_) if started.elapsed() > TIMEOUT => io::Error::other("the file system is not responding"),
                Err(_) if started.elapsed() > CANCELLED_TIMEOUT && self.stop.is_cancelled() => cancelled(),
                Err(_) => continue,
            };
            return Err(with_context(&what, &error));
        }
    }
}

impl FileStore for Directory {
    fn is_local(&self) -> bool {
        true
    }

    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        self.with_deadline("read", path, |path| match read_file(path, MAX_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        })
    }

    fn read_part(&self, path: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.with_deadline("read", path, move |path| {
            let (mut file, size) = open_regular(path)?;
            file.seek(SeekFrom::Start(offset))?;
            read_up_to(file, size.saturating_sub(offset).min(length as u64))
        })
    }

    fn write(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        let is_pack = path.starts_with(&FileKind::Pack.prefix());
        self.with_deadline("write", path, move |path| {
            let parent = path.parent().unwrap_or(path);
            create_directory(parent)?;
            // The temporary file is new and has a random name, so it is never a link or a pipe of somebody else.
            let mut file = tempfile::NamedTempFile::with_prefix_in(PARTIAL_PREFIX, parent)?;
            // The node's state may be on the same disk. The other files are small, and the removal of data needs them.
            if is_pack {
                skep_tree::check_room(file.as_file(), content.len() as u64)?;
            }
            file.write_all(&content)?;
            file.as_file().sync_all()?;
            file.persist(path)?;
            sync_parent(path)
        })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        // A snapshot or index that returns after a power failure would refer to data that was removed after it.
        let is_referrer = [FileKind::Snapshot, FileKind::Index].iter().any(|kind| path.starts_with(&kind.prefix()));
        self.with_deadline("remove", path, move |path| match fs::remove_file(path) {
            Ok(()) if is_referrer => sync_parent(path),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        })
    }

    fn list(&self, kind: FileKind) -> io::Result<Vec<Listed>> {
        self.with_deadline("read", kind.directory(), move |top| {
            let mut found = Vec::new();
            match kind {
                FileKind::Pack => {
                    (0..=u8::MAX).try_for_each(|byte| list(&top.join(format!("{byte:02x}")), &mut found))?
                }
                _ => list(top, &mut found)?,
            }
            Ok(found)
        })
    }

    fn partial_packs(&self) -> io::Result<Vec<String>> {
        self.with_deadline("read", FileKind::Pack.directory(), |top| {
            let mut found = Vec::new();
            for directory in (0..=u8::MAX).map(|byte| format!("{byte:02x}")) {
                let entries = fs::read_dir(top.join(&directory)).into_iter().flatten().map_while(Result::ok);
                let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
                let partial = names.filter(|name| name.starts_with(PARTIAL_PREFIX)).take(MAX_FILES - found.len());
                found.extend(partial.map(|name| format!("{}{directory}/{name}", FileKind::Pack.prefix())));
            }
            Ok(found)
        })
    }
}

/// Adds the regular files of a directory whose names are ids. A missing directory has none.
fn list(directory: &Path, found: &mut Vec<Listed>) -> io::Result<()> {
    let is_missing = |error: &io::Error| matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
    let entries = match fs::read_dir(directory) {
        Err(error) if is_missing(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let Some(id) = path.file_name().and_then(|name| name.to_str()?.parse().ok()) else { continue };
        match fs::metadata(&path) {
            Ok(about) if about.is_file() => {
                let size = u32::try_from(about.len()).unwrap_or(u32::MAX);
                found.push(Listed { id, size, modified: about.modified().ok() });
            }
            Ok(_) => tracing::warn!(
                path = %path.display(),
                "ignored an entry in the backup repository: not a regular file"
            ),
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error),
        }
        if found.len() > MAX_FILES {
            return Err(invalid("the directory has too many files"));
        }
    }
    Ok(())
}

/// Reads a regular file of at most `limit` bytes.
pub(crate) fn read_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    match open_regular(path)? {
        (_, size) if size > limit => Err(invalid(format!("it is larger than {} KiB", limit >> 10))),
        (file, size) => read_up_to(file, size),
    }
}

fn read_up_to(file: File, length: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
    file.take(length).read_to_end(&mut content).map(|_| content)
}

/// Opens a file, and returns it with its size. Checks its type first: opening a pipe blocks, and opening a device has
/// effects.
fn open_regular(path: &Path) -> io::Result<(File, u64)> {
    let found = File::from(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    if !found.metadata()?.is_file() {
        return Err(invalid("it is not a regular file"));
    }
    let file = File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?;
    let size = file.metadata()?.len();
    Ok((file, size))
}

/// Creates a directory and its parents, so that they survive a power failure.
fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|directory| !directory.exists()).collect();
    fs::create_dir_all(path)?;
    missing.into_iter().try_for_each(sync_parent)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(rustix::fs::fsync(rustix::fs::open(path.parent().unwrap_or(path), flags, Mode::empty())?)?)
}
