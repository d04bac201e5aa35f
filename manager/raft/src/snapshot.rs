//! Snapshots: the compressed state of the state machine, in encrypted frames in the block file.
//!
//! Format: magic, a random file id, an encrypted header (last log id and membership), then a zstd stream in frames of
//! at most 1 MiB. The associated data of a frame contains the file id, the frame's number, and whether it is the last
//! one, so that a missing, moved or foreign frame is detected. A snapshot is written to free blocks and synced, and
//! then the superblock lists it. The blocks of the previous one are reused when its last reader has ended.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use skep_proto::v1;

use super::codec;
use super::types::{LeaderId, Membership, SnapshotMeta};
use crate::log::blocks::{BlockFile, Chain, Part};
use crate::log::crypt;

/// Size limit of a frame in bytes, in files and in messages.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
const MAGIC: &[u8; 8] = b"SKEPSNP1";
const COMPRESSION_LEVEL: i32 = 1;

type FileId = [u8; 16];

/// A complete snapshot, open for reading.
pub(crate) struct SnapshotFile {
    pub(crate) meta: SnapshotMeta,
    file: Arc<BlockFile>,
    chain: Chain,
    id: FileId,
    /// Offset of the first frame.
    frames_at: u64,
}

/// The content of a snapshot, for openraft.
#[derive(Clone)]
pub(crate) struct SnapshotData(pub(crate) Arc<SnapshotFile>);

/// A snapshot, for openraft.
pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

/// The snapshots of one node: the current file, and files that are being written.
pub(crate) struct SnapshotStore {
    file: Arc<BlockFile>,
    current: Mutex<Option<Arc<SnapshotFile>>>,
}

impl SnapshotStore {
    /// Opens the snapshot in a block file.
    ///
    /// # Errors
    /// Its header is damaged.
    pub(crate) fn open(file: Arc<BlockFile>) -> io::Result<Self> {
        let chain = Some(file.superblock().snapshot).filter(|chain| chain.size() > 0);
        let current = chain.map(|chain| SnapshotFile::open(Arc::clone(&file), chain)).transpose()?;
        Ok(Self { file, current: Mutex::new(current.map(Arc::new)) })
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

    /// Whether new entries may soon wait for the next snapshot.
    pub(crate) fn is_urgent(&self) -> bool {
        self.file.room().is_short()
    }

    /// A snapshot without content, which is older than all others.
    pub(crate) fn empty(&self) -> SnapshotFile {
        let file = Arc::clone(&self.file);
        SnapshotFile {
            meta: SnapshotMeta::default(),
            file,
            chain: Chain::default(),
            id: FileId::default(),
            frames_at: 0,
        }
    }

    /// Begins a snapshot in free blocks.
    pub(crate) fn writer(&self, meta: &SnapshotMeta) -> io::Result<FrameWriter> {
        let id: FileId = crypt::random().map_err(io::Error::other)?;
        let mut writer = FrameWriter {
            out: SnapshotFile { meta: meta.clone(), id, ..self.empty() },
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

    /// Makes a file the current snapshot, and removes the previous one. A file of another store is copied. With
    /// `only_newer`, a file that is not newer than the current snapshot is ignored.
    pub(crate) fn set_current(&self, file: Arc<SnapshotFile>, only_newer: bool) -> io::Result<Arc<SnapshotFile>> {
        let file = if Arc::ptr_eq(&file.file, &self.file) { file } else { self.copy(&file)? };
        let mut current = self.current.lock();
        if let Some(old) = current.as_ref()
            && (Arc::ptr_eq(old, &file) || (only_newer && old.meta.last_log_id >= file.meta.last_log_id))
        {
            return Ok(Arc::clone(old));
        }
        self.file.commit(Part::Snapshot, |superblock| superblock.snapshot = file.chain.clone())?;
        *current = Some(Arc::clone(&file));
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
    fn open(file: Arc<BlockFile>, chain: Chain) -> io::Result<Self> {
        let (path, cipher) = (&file.path, &file.cipher);
        let damaged = |reason: &str| damaged(path, reason);
        let mut head = [0; 8 + 16 + 4];
        file.read(&chain, 0, &mut head).map_err(|_| damaged("it is too short"))?;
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
        file.read(&chain, head.len() as u64, &mut sealed).map_err(|_| damaged("it is too short"))?;
        let plain = cipher
            .open(&header_aad(&id), &sealed, || format!("the snapshot in {}", path.display()))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let meta = v1::RaftSnapshotMeta::decode(&plain[..]).map_err(|error| damaged(&error.to_string()))?;
        let meta = codec::meta_of(meta).map_err(|error| damaged(&error.to_string()))?;
        let frames_at = head.len() as u64 + u64::from(len);
        Ok(Self { meta, file, chain, id, frames_at })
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

    /// Size in bytes, rounded up to blocks.
    pub(crate) fn size(&self) -> u64 {
        self.chain.size()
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
        let sealed = self.out.file.cipher.seal(&header_aad(&self.out.id), &meta).map_err(io::Error::other)?;
        let len = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes();
        let header = [&MAGIC[..], &self.out.id, &len, &sealed].concat();
        self.out.file.write(Part::Snapshot, &mut self.out.chain, 0, &header)?;
        self.at = header.len() as u64;
        self.out.frames_at = self.at;
        Ok(())
    }

    fn write_frame(&mut self, last: bool) -> io::Result<()> {
        let aad = frame_aad(&self.out.id, self.number, last);
        let sealed = self.out.file.cipher.seal(&aad, &self.pending).map_err(io::Error::other)?;
        let len = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes();
        let frame = [&[u8::from(last)][..], &len, &sealed].concat();
        self.out.file.write(Part::Snapshot, &mut self.out.chain, self.at, &frame)?;
        // After each frame, because a sync of the log waits for all unwritten data of the file.
        self.out.file.sync(Part::Snapshot)?;
        self.at += frame.len() as u64;
        self.number += 1;
        self.pending.clear();
        Ok(())
    }

    /// Writes the last frame. The snapshot is durable then.
    pub(crate) fn finish(mut self) -> io::Result<Arc<SnapshotFile>> {
        self.write_frame(true)?;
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
        let SnapshotFile { file, chain, .. } = &*self.file;
        let path = &file.path;
        let mut head = [0; 5];
        file.read(chain, self.at, &mut head).map_err(|_| damaged(path, "its end is missing"))?;
        let last = head[0] == 1;
        let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if len > CHUNK_BYTES + crypt::OVERHEAD {
            return Err(damaged(path, "the length of a frame is invalid"));
        }
        let mut sealed = vec![0; len];
        file.read(chain, self.at + 5, &mut sealed).map_err(|_| damaged(path, "its end is missing"))?;
        let aad = frame_aad(&self.file.id, self.number, last);
        let what = || format!("frame {} of the snapshot in {}", self.number, path.display());
        let plain =
            file.cipher.open(&aad, &sealed, what).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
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
    let message = format!("the snapshot in {} is damaged: {reason}; {}", path.display(), crate::log::error::REJOIN);
    io::Error::new(io::ErrorKind::InvalidData, message)
}
