//! Connects the library to a [`FileStore`], and limits what a repository can make it do.

use std::collections::{HashSet, VecDeque};
use std::io::{self, Read as _};
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::repofile::MasterKey;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};

use super::key::Cipher;
use super::store::{CONFIG, FileKind, FileStore, MAX_FILE};
use super::{Context, cancelled, invalid};

/// Maximum size of a decompressed file or blob in bytes.
const MAX_CONTENT: u64 = 1 << 30;
/// First byte of a compressed file. Without compression, it is that of a JSON document.
pub(super) const COMPRESSED: u8 = 2;
/// Size of a pack file without blobs in bytes.
const MIN_PACK: u32 = 36;
/// Small blobs are read with the part of their pack file around them, because each request to a bucket takes some time.
const WINDOW: u32 = 2 << 20;
const LARGE_BLOB: u32 = 512 << 10;
/// Parts of pack files that are kept in memory.
const CACHED_WINDOWS: usize = 16;

/// The files of an open repository. The threads of the library share it.
pub(super) struct Backend {
    pub(super) store: Box<dyn FileStore>,
    pub(super) context: Context,
    /// The snapshot that the library has made. It is written to the store only after it was verified.
    pub(super) new_snapshot: Mutex<Option<(Id, Vec<u8>)>>,
    /// Pack files that stay, also if the library removes them.
    pub(super) protected: Mutex<HashSet<Id>>,
    target: String,
    cipher: OnceLock<Cipher>,
    /// The first error that ends the work. The library skips files after an error, and goes on.
    failure: OnceLock<io::Error>,
    /// Pack file, offset and content of the parts that were read last, newest first.
    windows: Mutex<VecDeque<(Id, u32, Bytes)>>,
}

impl Backend {
    pub(super) fn new(store: Box<dyn FileStore>, target: &str, context: Context) -> Self {
        Self {
            store,
            context,
            new_snapshot: Mutex::default(),
            protected: Mutex::default(),
            target: target.to_owned(),
            cipher: OnceLock::new(),
            failure: OnceLock::new(),
            windows: Mutex::default(),
        }
    }

    pub(super) fn set_key(&self, key: &MasterKey) -> io::Result<()> {
        let cipher = Cipher::new(key)?;
        self.cipher.get_or_init(|| cipher);
        Ok(())
    }

    pub(super) fn cipher(&self) -> io::Result<&Cipher> {
        self.cipher
            .get()
            .ok_or_else(|| io::Error::other("internal error: the backup repository was used before its key was loaded"))
    }

    /// Makes all further work on the repository fail with this error.
    pub(super) fn fail(&self, error: io::Error) {
        self.failure.get_or_init(|| error);
    }

    /// Fails if the work has failed or was cancelled.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None if self.context.stop.is_cancelled() => Err(cancelled()),
            None => Ok(()),
        }
    }

    fn call<T>(&self, operation: impl FnOnce() -> io::Result<T>) -> RusticResult<T> {
        let result = self.check().and_then(|()| operation());
        result.map_err(|error| RusticError::with_source(ErrorKind::Backend, "the store has failed", error))
    }

    /// Refuses a file or blob that is too large when it is decompressed. The library has no limit.
    fn check_size(&self, path: &str, sealed: &[u8]) -> io::Result<()> {
        // The library reports content that it can't decrypt or decompress.
        let Some(content) = self.cipher()?.open(sealed) else { return Ok(()) };
        let decoder = zstd::Decoder::with_buffer(content.strip_prefix(&[COMPRESSED]).unwrap_or(&content))?;
        match io::copy(&mut decoder.take(MAX_CONTENT + 1), &mut io::sink()) {
            Ok(size) if size > MAX_CONTENT => Err(invalid(format!("{path} of the repository is too large"))),
            _ => Ok(()),
        }
    }

    /// Reads up to `length` bytes of a pack file.
    fn read_part(&self, path: &str, id: &Id, offset: u32, length: u32) -> io::Result<Bytes> {
        let (start, inner) = (offset - offset % WINDOW, offset % WINDOW);
        if length >= LARGE_BLOB || inner + length > WINDOW {
            return self.store.read_part(path, offset.into(), length as usize).map(Bytes::from);
        }
        let mut windows = self.windows.lock();
        let cached = windows.iter().position(|(pack, offset, _)| (pack, *offset) == (id, start));
        let content = match cached.and_then(|position| windows.remove(position)) {
            Some((_, _, content)) => content,
            None => self.store.read_part(path, start.into(), WINDOW as usize)?.into(),
        };
        windows.push_front((*id, start, content.clone()));
        windows.truncate(CACHED_WINDOWS);
        Ok(content.get(inner as usize..(inner + length) as usize).map(Bytes::copy_from_slice).unwrap_or_default())
    }

    /// Writes the key of a new repository. Of two programs, at least the one that writes its key later sees the key of
    /// the other one, and gives up. So there is never a second configuration, with another key for the content.
    fn write_first_key(&self, id: &Id, content: Vec<u8>) -> io::Result<()> {
        let path = FileKind::Key.path(id);
        self.store.write(&path, content)?;
        if self.store.list(FileKind::Key)?.iter().all(|key| key.id == *id) {
            return Ok(());
        }
        self.store.remove(&path)?;
        Err(io::ErrorKind::AlreadyExists.into())
    }
}

/// `None`: the configuration, which is one file.
fn kind_of(kind: FileType) -> Option<FileKind> {
    match kind {
        FileType::Config => None,
        FileType::Index => Some(FileKind::Index),
        FileType::Key => Some(FileKind::Key),
        FileType::Snapshot => Some(FileKind::Snapshot),
        FileType::Pack => Some(FileKind::Pack),
    }
}

fn path_of(kind: FileType, id: &Id) -> String {
    kind_of(kind).map_or_else(|| CONFIG.to_owned(), |kind| kind.path(id))
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.target.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        self.call(|| match kind_of(kind) {
            Some(kind) => {
                let files = self.store.list(kind)?.into_iter().map(|file| (file.id, file.size));
                // An emptied pack file counts as lost. The library would compute a negative position of its header.
                Ok(files.filter(|(_, size)| kind != FileKind::Pack || *size >= MIN_PACK).collect())
            }
            None => Ok(self.store.read(CONFIG)?.map(|_| (Id::default(), 0)).into_iter().collect()),
        })
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let path = path_of(kind, id);
        self.call(|| {
            let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{path} is missing in the repository"));
            let sealed = self.store.read(&path)?.ok_or_else(missing)?;
            // Managers record ids, and a node with the password could replace the file.
            if kind == FileType::Snapshot && !id.blob_matches_reader(sealed.len() as u64, &mut sealed.as_slice()) {
                return Err(invalid(format!("{path} of the repository is damaged")));
            }
            self.check_size(&path, &sealed)?;
            Ok(sealed.into())
        })
    }

    fn read_partial(&self, kind: FileType, id: &Id, _cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let path = path_of(kind, id);
        self.call(|| {
            if u64::from(length) > MAX_FILE {
                return Err(invalid(format!("a blob in {path} of the repository is too large")));
            }
            let sealed = self.read_part(&path, id, offset, length)?;
            if sealed.len() != length as usize {
                return Err(invalid(format!("{path} of the repository is shorter than expected")));
            }
            self.check_size(&path, &sealed)?;
            Ok(sealed)
        })
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        path_of(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _cacheable: bool, content: BytesList) -> RusticResult<()> {
        let content: Vec<u8> = content.into_vec().concat();
        let size = content.len() as u64;
        self.call(|| match kind {
            FileType::Key => self.write_first_key(id, content),
            FileType::Snapshot => {
                *self.new_snapshot.lock() = Some((*id, content));
                Ok(())
            }
            FileType::Config | FileType::Index | FileType::Pack => {
                match self.store.write(&path_of(kind, id), content) {
                    Ok(()) if kind == FileType::Pack => self.context.count(|summary| summary.added += size),
                    Ok(()) => {}
                    Err(error) => self.fail(error),
                }
                self.check()
            }
        })
    }

    fn remove(&self, kind: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        let is_protected = self.protected.lock().contains(id);
        self.call(|| if is_protected { Ok(()) } else { self.store.remove(&path_of(kind, id)) })
    }
}
