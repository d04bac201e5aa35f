//! Stores blobs while they are received from a registry or another node. After an interruption, the received part stays
//! below `downloads/`, and the next transfer continues there. A file gets its final name after its digest was verified.
//! Each source has its own files, so that none completes what another one has sent.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use crate::digest::{Digest, Digester};
use crate::error::{Error, Result, io_at};
use crate::limits::{LimitExceeded, Limits};
use crate::store::Store;
use crate::store::blob::Staged;
use crate::store::staging::Staging;
use crate::transfer::fetched::Fetched;

const PARTIAL: &str = "part";
/// Downloads that were not continued for this time are removed.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

/// How often the reader of a download looks for more bytes, and how long it waits for any.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A blob that is being written.
#[derive(Debug)]
pub struct Download {
    file: File,
    partial: PathBuf,
    complete: PathBuf,
    hasher: Digester,
    digest: Digest,
    size: u64,
    written: u64,
}

impl Store {
    /// Whether the source of an image need not send a blob.
    #[must_use]
    pub fn has_blob(&self, image: &Fetched, digest: &Digest) -> bool {
        self.downloaded(&image.source(), digest).exists() || self.has_proven_blob(image, digest)
    }

    fn has_proven_blob(&self, image: &Fetched, digest: &Digest) -> bool {
        // A transfer from the same source may have ended since this one began.
        let has_arrived =
            || self.layers_from(&image.source()).is_ok_and(|all| all.iter().any(|(blob, _)| blob == digest));
        self.blobs.contains(digest) && (image.proven.has_blob(digest) || has_arrived())
    }

    /// Opens the download of a blob of `size` bytes. Continues an interrupted one, after its [`Download`] is dropped.
    pub fn download(&self, source: &str, digest: &Digest, size: u64, limits: &Limits) -> Result<Download> {
        LimitExceeded::check("bytes of a layer", size, limits.archive_bytes)?;
        let complete = self.downloaded(source, digest);
        let partial = complete.with_extension(PARTIAL);
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(&partial);
        let file = file.map_err(io_at("open", &partial))?;
        // The writer of a cancelled transfer may still have chunks. They would replace bytes that this one has hashed.
        file.lock().map_err(io_at("lock", &partial))?;
        let mut download =
            Download { file, partial, complete, hasher: Digester::default(), digest: digest.clone(), size, written: 0 };
        download.resume()?;
        Ok(download)
    }

    /// Reads a blob of `size` bytes that is proven for an image, or is arriving for it. Blocks for missing bytes while
    /// `is_expected` returns true. The digest may not be verified yet.
    pub fn open_arriving(
        &self,
        image: &Fetched,
        digest: &Digest,
        size: u64,
        is_expected: impl Fn() -> bool + Send + 'static,
    ) -> Result<Box<dyn Read + Send>> {
        let complete = self.downloaded(&image.source(), digest);
        let open = || {
            let file = File::open(&complete).or_else(|_| File::open(complete.with_extension(PARTIAL))).ok();
            Ok(if self.has_proven_blob(image, digest) { Some(None) } else { file.map(Some) })
        };
        match wait_for(&is_expected, open).map_err(io_at("open", &complete))? {
            Some(file) => Ok(Box::new(GrowingFile { file, is_expected }.take(size))),
            None => self.blobs.open(digest),
        }
    }

    /// Removes old interrupted downloads.
    pub fn sweep_downloads(&self) -> Result<()> {
        let dir = self.downloads();
        for entry in fs::read_dir(&dir).map_err(io_at("read", &dir))? {
            let entry = entry.map_err(io_at("read", &dir))?;
            let changed = entry.metadata().and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::now());
            if changed.elapsed().is_ok_and(|age| age > MAX_AGE) {
                fs::remove_file(entry.path()).map_err(io_at("remove", &entry.path()))?;
            }
        }
        Ok(())
    }

    /// Removes the received parts of layers that no transfer is writing. Returns their size in bytes.
    pub fn remove_interrupted_downloads(&self) -> Result<u64> {
        let (dir, mut bytes) = (self.downloads(), 0);
        for entry in fs::read_dir(&dir).map_err(io_at("read", &dir))? {
            let path = entry.map_err(io_at("read", &dir))?.path();
            if path.extension().is_some_and(|extension| extension == PARTIAL)
                && let Ok(file) = File::open(&path)
                && file.try_lock().is_ok()
                && fs::remove_file(&path).is_ok()
            {
                bytes += file.metadata().map_or(0, |metadata| metadata.len());
            }
        }
        Ok(bytes)
    }

    /// Removes the complete download of a blob if its file has another digest, as after a power loss. Returns whether
    /// it did.
    pub fn remove_damaged_download(&self, source: &str, digest: &Digest) -> Result<bool> {
        let path = self.downloaded(source, digest);
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(io_at("open", &path))?,
        };
        let mut hasher = Digester::default();
        if hash_file(&mut file, &mut hasher).is_ok() && hasher.finish() == *digest {
            return Ok(false);
        }
        tracing::warn!(%digest, "removed a downloaded image layer that was damaged on this node's disk");
        fs::remove_file(&path).map(|()| true).map_err(io_at("remove", &path))
    }

    fn downloaded(&self, source: &str, digest: &Digest) -> PathBuf {
        self.downloads().join(format!("{}-{}", digest.hex(), Digest::of(source.as_bytes()).hex()))
    }

    /// Links a blob from the downloads or from the store into a staging directory, so that it can't be removed.
    pub(crate) fn staged_blob(
        &self,
        source: &str,
        digest: &Digest,
        size: u64,
        staging: &mut Staging,
    ) -> Result<Option<Staged>> {
        let target = staging.fresh();
        let linked = |source: PathBuf| match fs::hard_link(&source, &target) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(io_at("link", &source)(error)),
        };
        for (source, packed) in [
            (self.downloaded(source, digest), false),
            (self.blobs.path(digest, false), false),
            (self.blobs.path(digest, true), true),
        ] {
            if linked(source)? {
                return Staged::existing(digest.clone(), size, target, packed).map(Some);
            }
        }
        Ok(None)
    }

    /// Removes a complete download after the store has adopted the blob.
    pub(crate) fn forget_download(&self, source: &str, digest: &Digest) {
        if let Err(error) = fs::remove_file(self.downloaded(source, digest))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%digest, %error, "download not removed");
        }
    }
}

fn hash_file(file: &mut File, hasher: &mut Digester) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(()),
            read => hasher.update(&buffer[..read]),
        }
    }
}

/// A file that has no end: its reader waits for more.
struct GrowingFile<F> {
    file: File,
    is_expected: F,
}

impl<F: Fn() -> bool> Read for GrowingFile<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait_for(&self.is_expected, || Ok(Some(self.file.read(buffer)?).filter(|read| *read > 0 || buffer.is_empty())))
    }
}

/// Repeats an attempt until it has a result. The last one is made after the transfer has ended.
fn wait_for<T>(is_expected: impl Fn() -> bool, mut attempt: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
    let began = Instant::now();
    loop {
        let is_last = !is_expected() || began.elapsed() > STALL_TIMEOUT;
        match attempt()? {
            Some(result) => return Ok(result),
            None if is_last => return Err(io::Error::other("the download of the image layer to this node stopped")),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

impl Download {
    /// Number of received bytes.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Reads the received part, because the digest includes it.
    fn resume(&mut self) -> Result<()> {
        hash_file(&mut self.file, &mut self.hasher).map_err(io_at("read", &self.partial))?;
        self.written = self.file.stream_position().map_err(io_at("read", &self.partial))?;
        if self.written > self.size { self.restart() } else { Ok(()) }
    }

    /// Starts from the beginning, for a source that does not support ranges.
    pub fn restart(&mut self) -> Result<()> {
        self.file.set_len(0).map_err(io_at("empty", &self.partial))?;
        self.file.seek(SeekFrom::Start(0)).map_err(io_at("empty", &self.partial))?;
        (self.hasher, self.written) = (Digester::default(), 0);
        Ok(())
    }

    /// Appends content.
    pub fn write(&mut self, content: &[u8]) -> Result<()> {
        let written = self.written + content.len() as u64;
        if written > self.size {
            return Err(Error::Invalid(format!("{} has more than the stated {} bytes", self.digest, self.size)));
        }
        skep_tree::check_room(&self.file, content.len() as u64)
            .and_then(|()| self.file.write_all(content))
            .map_err(io_at("write", &self.partial))?;
        self.hasher.update(content);
        self.written = written;
        Ok(())
    }

    /// Verifies the digest and keeps the blob for its image. Removes a blob with another digest.
    pub fn finish(self) -> Result<()> {
        if self.written < self.size {
            let (written, size) = (self.written, self.size);
            return Err(Error::Invalid(format!("{} ends after {written} of {size} bytes", self.digest)));
        }
        let actual = self.hasher.finish();
        if actual != self.digest {
            fs::remove_file(&self.partial).map_err(io_at("remove", &self.partial))?;
            return Err(Error::DigestMismatch { what: "a layer".to_owned(), expected: self.digest, actual });
        }
        fs::rename(&self.partial, &self.complete).map_err(io_at("create", &self.complete))
    }
}
