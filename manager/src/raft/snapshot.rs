//! Snapshot files: the compressed state of the state machine, in encrypted frames.
//!
//! Format: magic, a random file id, an encrypted header (last log id and membership), then a zstd stream in frames of at most
//! 1 MiB. The associated data of a frame contains the file id, the frame's number, and whether it is the last one, so that a
//! missing, moved or foreign frame is detected. A file is written under a temporary name, synced and renamed. Then the previous
//! snapshot is removed; open readers of it can continue.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use skep_proto::v1;

use super::codec;
use super::types::{LeaderId, LogId, Node, SnapshotMeta};
use crate::raft::log::crypt::{self, Cipher};

/// Size limit of a frame in bytes, in files and in messages.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const MAGIC: &[u8; 8] = b"SKEPSNP1";
const COMPRESSION_LEVEL: i32 = 1;
const EXTENSION: &str = "snap";

type FileId = [u8; 16];

/// A complete snapshot file, open for reading. A file with a temporary name is removed when this is dropped.
pub(crate) struct SnapshotFile {
    pub(crate) meta: SnapshotMeta,
    file: File,
    id: FileId,
    cipher: Arc<Cipher>,
    /// Offset of the first frame.
    frames_at: u64,
    name: Mutex<FileName>,
}

struct FileName {
    path: PathBuf,
    is_temporary: bool,
}

/// The content of a snapshot, for openraft.
#[derive(Clone)]
pub(crate) struct SnapshotData(pub(crate) Arc<SnapshotFile>);

/// A snapshot, for openraft.
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, u64, Node, SnapshotData>;

/// The snapshots of one node: the current file, and files that are being written.
pub(crate) struct SnapshotStore {
    dir: PathBuf,
    cipher: Arc<Cipher>,
    current: Mutex<Option<Arc<SnapshotFile>>>,
}

impl SnapshotStore {
    /// Opens `dir`, finds the newest snapshot, and removes all other files.
    ///
    /// # Errors
    /// The newest snapshot is damaged. An older one is of no use, because the log entries after it were removed.
    pub(crate) fn open(dir: PathBuf, cipher: Arc<Cipher>) -> io::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        let mut found: Vec<PathBuf> = Vec::new();
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            match path.extension().and_then(|e| e.to_str()) {
                Some(EXTENSION) => found.push(path),
                Some("tmp") => std::fs::remove_file(&path)?,
                _ => {}
            }
        }
        // Names start with the zero-padded index, so this sorts by age.
        found.sort();
        let newest = found.pop();
        let current = match newest {
            Some(path) => Some(Arc::new(SnapshotFile::open(path, Arc::clone(&cipher))?)),
            None => None,
        };
        for path in found {
            std::fs::remove_file(path)?;
        }
        Ok(Self { dir, cipher, current: Mutex::new(current) })
    }

    /// Reads the newest snapshot completely.
    ///
    /// # Errors
    /// `InvalidData` if it is damaged.
    pub(crate) fn check(&self) -> io::Result<()> {
        self.current().map_or(Ok(()), |file| io::copy(&mut file.frames(), &mut io::sink()).map(drop))
    }

    pub(crate) fn current(&self) -> Option<Arc<SnapshotFile>> {
        self.current.lock().clone()
    }

    /// Creates a temporary file.
    pub(crate) fn writer(&self, meta: &SnapshotMeta) -> io::Result<FrameWriter> {
        let id: FileId = crypt::random().map_err(io::Error::other)?;
        let path = self.dir.join(format!("{}.tmp", hex::encode(id)));
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        let mut writer = FrameWriter {
            out: SnapshotFile {
                meta: meta.clone(),
                file,
                id,
                cipher: Arc::clone(&self.cipher),
                frames_at: 0,
                name: Mutex::new(FileName { path, is_temporary: true }),
            },
            at: 0,
            number: 0,
            pending: Vec::new(),
        };
        writer.write_header()?;
        Ok(writer)
    }

    /// Creates a complete file with the data that `encode` writes.
    pub(crate) fn write(
        &self,
        meta: &SnapshotMeta,
        encode: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<Arc<SnapshotFile>> {
        let mut encoder = zstd::Encoder::new(self.writer(meta)?, COMPRESSION_LEVEL)?;
        encode(&mut encoder)?;
        encoder.finish()?.finish()
    }

    /// Makes a file the current snapshot, and removes the previous one. A file in another directory is copied. With
    /// `only_newer`, a file that is not newer than the current snapshot is ignored.
    pub(crate) fn set_current(&self, file: Arc<SnapshotFile>, only_newer: bool) -> io::Result<Arc<SnapshotFile>> {
        let file = if file.dir().as_deref() == Some(&self.dir) { file } else { self.copy(&file)? };
        let mut current = self.current.lock();
        if let Some(old) = current.as_ref()
            && (Arc::ptr_eq(old, &file) || (only_newer && old.meta.last_log_id >= file.meta.last_log_id))
        {
            return Ok(Arc::clone(old));
        }
        let index = file.meta.last_log_id.map_or(0, |id: LogId| id.index);
        let path = self.dir.join(format!("{index:020}-{}.{EXTENSION}", hex::encode(&file.id[..4])));
        file.rename(path)?;
        File::open(&self.dir)?.sync_all()?;
        if let Some(old) = current.replace(Arc::clone(&file)) {
            old.remove()?;
        }
        Ok(file)
    }

    fn copy(&self, file: &Arc<SnapshotFile>) -> io::Result<Arc<SnapshotFile>> {
        let mut writer = self.writer(&file.meta)?;
        let mut frames = file.frames();
        while let Some(frame) = frames.next_frame()? {
            writer.write_all(&frame)?;
        }
        writer.finish()
    }
}

impl SnapshotFile {
    fn open(path: PathBuf, cipher: Arc<Cipher>) -> io::Result<Self> {
        let damaged = |reason: &str| damaged(&path, reason);
        let file = File::open(&path)?;
        let mut head = [0; 8 + 16 + 4];
        file.read_exact_at(&mut head, 0).map_err(|_| damaged("it is too short"))?;
        if &head[..8] != MAGIC {
            return Err(damaged("it is not a snapshot file"));
        }
        let mut id = FileId::default();
        id.copy_from_slice(&head[8..24]);
        let len = u32::from_be_bytes([head[24], head[25], head[26], head[27]]);
        if len as usize > CHUNK_BYTES {
            return Err(damaged("the length of its header is invalid"));
        }
        let mut sealed = vec![0; len as usize];
        file.read_exact_at(&mut sealed, head.len() as u64).map_err(|_| damaged("it is too short"))?;
        let plain = cipher
            .open(&header_aad(&id), &sealed, || format!("the snapshot {}", path.display()))
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        let meta = v1::RaftSnapshotMeta::decode(&plain[..]).map_err(|e| damaged(&e.to_string()))?;
        let meta = codec::meta_of(meta).map_err(|e| damaged(&e.to_string()))?;
        let frames_at = head.len() as u64 + u64::from(len);
        let name = Mutex::new(FileName { path, is_temporary: false });
        Ok(Self { meta, file, id, cipher, frames_at, name })
    }

    /// A reader of all frames.
    pub(crate) fn frames(self: &Arc<Self>) -> FrameReader {
        FrameReader { file: Arc::clone(self), at: self.frames_at, number: 0, done: false, buffer: Vec::new(), read: 0 }
    }

    /// Calls `restore` with the uncompressed content.
    pub(crate) fn read<T>(self: &Arc<Self>, restore: impl FnOnce(&mut dyn Read) -> io::Result<T>) -> io::Result<T> {
        let mut decoder = zstd::Decoder::new(self.frames())?;
        let result = restore(&mut decoder)?;
        // `restore` may not read to the end. Read the rest, to detect a missing last frame.
        io::copy(&mut decoder, &mut io::sink())?;
        Ok(result)
    }

    /// Size of the file in bytes, or 0 if this is unknown.
    pub(crate) fn size(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.len())
    }

    fn dir(&self) -> Option<PathBuf> {
        self.name().path.parent().map(Path::to_path_buf)
    }

    fn name(&self) -> parking_lot::MutexGuard<'_, FileName> {
        self.name.lock()
    }

    fn rename(&self, path: PathBuf) -> io::Result<()> {
        let mut name = self.name();
        std::fs::rename(&name.path, &path)?;
        *name = FileName { path, is_temporary: false };
        Ok(())
    }

    fn remove(&self) -> io::Result<()> {
        match std::fs::remove_file(&self.name().path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        }
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if self.name().is_temporary {
            // If this fails, the next start removes the file.
            self.remove().ok();
        }
    }
}

/// Writes a stream as encrypted frames.
pub(crate) struct FrameWriter {
    out: SnapshotFile,
    at: u64,
    number: u64,
    pending: Vec<u8>,
}

impl FrameWriter {
    fn write_header(&mut self) -> io::Result<()> {
        let meta = codec::meta_to(&self.out.meta).encode_to_vec();
        let sealed = self.out.cipher.seal(&header_aad(&self.out.id), &meta).map_err(io::Error::other)?;
        let len = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes();
        let header = [&MAGIC[..], &self.out.id, &len, &sealed].concat();
        self.out.file.write_all_at(&header, 0)?;
        self.at = header.len() as u64;
        self.out.frames_at = self.at;
        Ok(())
    }

    fn write_frame(&mut self, last: bool) -> io::Result<()> {
        let aad = frame_aad(&self.out.id, self.number, last);
        let sealed = self.out.cipher.seal(&aad, &self.pending).map_err(io::Error::other)?;
        let len = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes();
        let frame = [&[u8::from(last)][..], &len, &sealed].concat();
        self.out.file.write_all_at(&frame, self.at)?;
        self.at += frame.len() as u64;
        self.number += 1;
        self.pending.clear();
        Ok(())
    }

    /// Writes the last frame and syncs the file.
    pub(crate) fn finish(mut self) -> io::Result<Arc<SnapshotFile>> {
        self.write_frame(true)?;
        self.out.file.sync_all()?;
        Ok(Arc::new(self.out))
    }
}

impl Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() >= CHUNK_BYTES {
            self.write_frame(false)?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.pending.len());
        self.pending.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads and decrypts frames.
pub(crate) struct FrameReader {
    file: Arc<SnapshotFile>,
    at: u64,
    number: u64,
    done: bool,
    buffer: Vec<u8>,
    read: usize,
}

impl FrameReader {
    /// The content of the next frame, still compressed. `None` after the last frame.
    pub(crate) fn next_frame(&mut self) -> io::Result<Option<Vec<u8>>> {
        if self.done {
            return Ok(None);
        }
        let path = self.file.name().path.clone();
        let mut head = [0; 5];
        self.file.file.read_exact_at(&mut head, self.at).map_err(|_| damaged(&path, "its end is missing"))?;
        let last = head[0] == 1;
        let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if len > CHUNK_BYTES + crypt::OVERHEAD {
            return Err(damaged(&path, "the length of a frame is invalid"));
        }
        let mut sealed = vec![0; len];
        self.file.file.read_exact_at(&mut sealed, self.at + 5).map_err(|_| damaged(&path, "its end is missing"))?;
        let aad = frame_aad(&self.file.id, self.number, last);
        let what = || format!("frame {} of the snapshot {}", self.number, path.display());
        let plain =
            self.file.cipher.open(&aad, &sealed, what).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        self.at += 5 + len as u64;
        self.number += 1;
        self.done = last;
        Ok(Some(plain))
    }
}

impl Read for FrameReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.read == self.buffer.len() {
            let Some(frame) = self.next_frame()? else { return Ok(0) };
            self.buffer = frame;
            self.read = 0;
        }
        let taken = out.len().min(self.buffer.len() - self.read);
        out[..taken].copy_from_slice(&self.buffer[self.read..self.read + taken]);
        self.read += taken;
        Ok(taken)
    }
}

fn header_aad(id: &FileId) -> Vec<u8> {
    [b"snapshot/header/", &id[..]].concat()
}

fn frame_aad(id: &FileId, number: u64, last: bool) -> Vec<u8> {
    [b"snapshot/frame/", &id[..], &number.to_be_bytes(), &[u8::from(last)]].concat()
}

fn damaged(path: &Path, reason: &str) -> io::Error {
    let message = format!("the snapshot {} is damaged: {reason}; {}", path.display(), crate::raft::log::disk::REJOIN);
    io::Error::new(io::ErrorKind::InvalidData, message)
}
