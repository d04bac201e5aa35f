//! Stores content by digest. Large uncompressed tars are compressed with zstd on disk. The digest is always that of the
//! original content.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;

use crate::codec::{Compression, Hashing, sniff};
use crate::digest::{Digest, Digester};
use crate::error::{Error, Result, io_at};
use crate::manifest::Descriptor;
use crate::store::damaged;
use crate::store::staging::sync_parent;

/// Content below this size in bytes is not compressed.
const PACK_FROM: usize = 64 << 10;
const PACK_LEVEL: i32 = 1;
const PACKED: &str = "zst";
const MISMATCH: &str = "the content does not match the digest";
/// What is read at once, and how many such chunks wait for the disk.
const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS: usize = 4;

/// A blob in a staging directory.
#[derive(Clone, Debug)]
pub(crate) struct Staged {
    pub(crate) digest: Digest,
    /// Size of the original content in bytes.
    pub(crate) size: u64,
    pub(crate) compression: Compression,
    path: PathBuf,
    packed: bool,
    /// The digest was computed while this file was written. An older file may have been damaged since.
    new: bool,
}

/// Copies a stream to the new file `path` and computes its digest.
pub(crate) fn stage(stream: impl Read, path: PathBuf) -> Result<Staged> {
    let (compression, mut stream) = sniff(stream).map_err(Error::reading)?;
    let mut head = Vec::with_capacity(PACK_FROM);
    stream.by_ref().take(PACK_FROM as u64).read_to_end(&mut head).map_err(Error::reading)?;
    let packed = compression == Compression::None && head.len() == PACK_FROM;
    let file = File::create_new(&path).map_err(io_at("create", &path))?;
    let disk = file.try_clone().map_err(io_at("open", &path))?;
    let mut content = Hashing::new(head.chain(stream));
    if packed {
        let mut encoder = zstd::stream::write::Encoder::new(file, PACK_LEVEL).map_err(io_at("write", &path))?;
        copy(&mut content, &mut encoder, &disk, &path)?;
        encoder.finish().map_err(io_at("write", &path))?;
    } else {
        copy(&mut content, &mut { file }, &disk, &path)?;
    }
    let (_, digest, size) = content.finish();
    Ok(Staged { digest, size, compression, path, packed, new: true })
}

/// Writes a new uncompressed tar to the file `path`, compressed with zstd.
pub(crate) fn create<T>(path: PathBuf, write: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> Result<(Staged, T)> {
    let file = File::create_new(&path).map_err(io_at("create", &path))?;
    let encoder = zstd::stream::write::Encoder::new(file, PACK_LEVEL).map_err(io_at("write", &path))?;
    let mut content = Hashing::new(encoder);
    let written = write(&mut content).map_err(io_at("pack a layer into", &path))?;
    let (encoder, digest, size) = content.finish();
    encoder.finish().map_err(io_at("write", &path))?;
    Ok((Staged { digest, size, compression: Compression::None, path, packed: true, new: true }, written))
}

/// Like `io::copy`, but with different errors for reading and writing. A second thread writes, because the compression
/// takes about as long as the digest.
fn copy(from: &mut impl Read, to: &mut (impl Write + Send), disk: &File, path: &Path) -> Result<()> {
    let (chunks, queued) = mpsc::sync_channel::<Vec<u8>>(QUEUED_CHUNKS);
    let mut write =
        |chunk: Vec<u8>| skep_tree::check_room(disk, chunk.len() as u64).and_then(|()| to.write_all(&chunk));
    thread::scope(|scope| {
        let writer = thread::Builder::new().spawn_scoped(scope, || queued.into_iter().try_for_each(&mut write));
        let writer = writer.map_err(io_at("write", path))?;
        let read = loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            match from.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk) {
                // If the writer has ended, it has the error.
                Ok(1..) if chunks.send(chunk).is_ok() => {}
                end => break end,
            }
        };
        drop(chunks);
        writer.join().unwrap_or_else(|panic| resume_unwind(panic)).map_err(io_at("write", path))?;
        read.map(drop).map_err(Error::reading)
    })
}

impl Staged {
    /// A file whose digest was already verified.
    pub(crate) fn existing(digest: Digest, size: u64, path: PathBuf, packed: bool) -> Result<Self> {
        let (compression, _) = sniff(open_file(&path, packed)?).map_err(io_at("read", &path))?;
        Ok(Self { digest, size, compression, path, packed, new: false })
    }

    /// The digest of the uncompressed content, if it is known without reading the file again.
    pub(crate) fn diff_id(&self) -> Option<&Digest> {
        (self.new && self.compression == Compression::None).then_some(&self.digest)
    }

    pub(crate) fn descriptor(&self, media_type: &str) -> Descriptor {
        Descriptor::new(media_type, self.digest.clone(), self.size)
    }

    /// The original content.
    pub(crate) fn open(&self) -> Result<Box<dyn Read + Send>> {
        open_file(&self.path, self.packed)
    }

    /// The content of a document of at most `limit` bytes.
    pub(crate) fn document(&self, limit: u64) -> Result<Vec<u8>> {
        crate::limits::LimitExceeded::check("bytes of a manifest or config", self.size, limit)?;
        let mut bytes = Vec::new();
        self.open()?.read_to_end(&mut bytes).map_err(io_at("read", &self.path))?;
        Ok(bytes)
    }
}

/// The blobs of a store.
#[derive(Clone, Debug)]
pub(crate) struct Blobs {
    dir: PathBuf,
}

impl Blobs {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub(crate) fn path(&self, digest: &Digest, packed: bool) -> PathBuf {
        let path = self.dir.join(digest.hex());
        if packed { path.with_extension(PACKED) } else { path }
    }

    /// Moves a staged blob into the store, if the store does not have it. The caller must hold the lock.
    pub(crate) fn adopt(&self, blob: &Staged) -> Result<()> {
        if self.contains(&blob.digest) {
            return Ok(());
        }
        let path = self.path(&blob.digest, blob.packed);
        fs::rename(&blob.path, &path).map_err(io_at("create", &path))
    }

    /// Replaces the store's copy of a blob with one that was just verified and synced: the old one may be damaged. The
    /// caller must hold the lock.
    pub(crate) fn refresh(&self, blob: &Staged) -> Result<()> {
        if !blob.new || !self.contains(&blob.digest) || !blob.path.exists() {
            return Ok(());
        }
        let (path, other) = (self.path(&blob.digest, blob.packed), self.path(&blob.digest, !blob.packed));
        fs::rename(&blob.path, &path).map_err(io_at("replace", &path))?;
        sync_parent(&path)?;
        if other.exists() { fs::remove_file(&other).map_err(io_at("remove", &other)) } else { Ok(()) }
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        [false, true].into_iter().any(|packed| self.path(digest, packed).exists())
    }

    /// The original content. If it is damaged, the last read fails and the blob is removed, so that a transfer of the
    /// image restores it.
    pub(crate) fn open(&self, digest: &Digest) -> Result<Box<dyn Read + Send>> {
        let (path, packed) = self.file(digest);
        let inode = match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged(&path, "the file is missing")),
            found => found.map_err(io_at("open", &path))?.ino(),
        };
        let (content, expected) = (open_file(&path, packed)?, digest.clone());
        Ok(Box::new(Verified { content, hasher: Some(Digester::default()), expected, path, inode }))
    }

    /// The file of a blob, and whether it is packed.
    fn file(&self, digest: &Digest) -> (PathBuf, bool) {
        let packed = self.path(digest, true).exists();
        (self.path(digest, packed), packed)
    }

    /// Reads a small document and verifies its digest.
    pub(crate) fn document(&self, digest: &Digest) -> Result<Vec<u8>> {
        let (path, packed) = self.file(digest);
        let mut bytes = Vec::new();
        open_file(&path, packed)?.read_to_end(&mut bytes).map_err(io_at("read", &path))?;
        if Digest::of(&bytes) == *digest {
            return Ok(bytes);
        }
        Err(damaged(&path, MISMATCH))
    }

    /// Removes all blobs for which `keep` returns false. Returns their number and size on disk.
    pub(crate) fn retain(&self, keep: impl Fn(&str) -> bool) -> Result<(usize, u64)> {
        let mut removed = (0, 0);
        for entry in fs::read_dir(&self.dir).map_err(io_at("read", &self.dir))? {
            let path = entry.map_err(io_at("read", &self.dir))?.path();
            let hex = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
            if !keep(hex) {
                let bytes = fs::metadata(&path).map_or(0, |metadata| metadata.len());
                fs::remove_file(&path).map_err(io_at("remove", &path))?;
                removed = (removed.0 + 1, removed.1 + bytes);
            }
        }
        Ok(removed)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }
}

/// The reader of [`Blobs::open`].
struct Verified {
    content: Box<dyn Read + Send>,
    /// `None`: the end was reached, and the digest is right.
    hasher: Option<Digester>,
    expected: Digest,
    path: PathBuf,
    inode: u64,
}

impl Verified {
    fn discard(&self) -> io::Error {
        // A load may have replaced the file meanwhile.
        if fs::metadata(&self.path).is_ok_and(|now| now.ino() == self.inode) && fs::remove_file(&self.path).is_ok() {
            tracing::error!(
                digest = %self.expected,
                "removed a damaged image layer from this node's disk; pull or load the image again"
            );
        }
        io::Error::other(damaged(&self.path, MISMATCH))
    }
}

impl Read for Verified {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = match self.content.read(buffer) {
            // An error of the decoder. Those of the kernel may be temporary.
            Err(error) if error.raw_os_error().is_none() => return Err(self.discard()),
            read => read?,
        };
        match &mut self.hasher {
            Some(hasher) if read > 0 || buffer.is_empty() => hasher.update(&buffer[..read]),
            hasher => {
                if hasher.take().is_some_and(|hasher| hasher.finish() != self.expected) {
                    // Further reads fail, too.
                    self.hasher = Some(Digester::default());
                    return Err(self.discard());
                }
            }
        }
        Ok(read)
    }
}

fn open_file(path: &Path, packed: bool) -> Result<Box<dyn Read + Send>> {
    let file = File::open(path).map_err(io_at("open", path))?;
    Ok(if packed {
        Box::new(zstd::stream::read::Decoder::new(file).map_err(io_at("open", path))?)
    } else {
        Box::new(io::BufReader::with_capacity(1 << 16, file))
    })
}
