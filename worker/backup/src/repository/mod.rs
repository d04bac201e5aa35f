//! Repositories in restic's format: encrypted, deduplicated and compressed. `restic` can read, check and change them, too.
//!
//! All functions block. An error is an [`io::Error`] whose text says what failed.

mod archive;
mod bucket;
mod chunk;
mod format;
mod key;
mod lock;
mod pack;
mod prune;
mod restore;
mod store;
mod text;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub use archive::Summary;
pub use format::{Id, Snapshot};

use bucket::Bucket;
use format::{BlobKind, Config, Index, KeyFile, VERSION};
use key::Key;
use lock::OwnLock;
use store::{CONFIG, Directory, FileKind, FileStore};

/// Compression level, as restic's default.
const LEVEL: i32 = 3;
/// First byte of a compressed file. Without compression, it is that of a JSON document.
const COMPRESSED: u8 = 2;
/// Maximum size of a decompressed file or blob in bytes.
const MAX_CONTENT: usize = 1 << 30;
/// Blobs from this size on are read alone, and smaller ones with their whole pack file: each request to a bucket takes some time.
const LARGE_BLOB: usize = 512 << 10;
/// Pack files that are kept in memory, of 16 MiB each.
const CACHED_PACKS: usize = 4;
/// How often, and with which pause, the creation of a repository is tried while another program creates it.
const CREATE_ATTEMPTS: usize = 20;
const CREATE_PAUSE: Duration = Duration::from_millis(500);
/// Number of keys that a password is tried with. Each attempt takes a tenth of a second.
const MAX_KEYS: usize = 20;

/// Where a repository is, and how to open it.
#[derive(Clone, Default)]
pub(crate) struct Location {
    /// The absolute path of a directory of this node, or `s3://BUCKET/PATH`.
    pub target: String,
    /// The password that protects the repository's key.
    pub password: String,
    /// Settings of the connection to a bucket: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_ENDPOINT_URL` and others.
    pub settings: BTreeMap<String, String>,
}

impl std::fmt::Debug for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Location").field("target", &self.target).finish_non_exhaustive()
    }
}

/// Where a blob is stored.
#[derive(Debug, Clone, Copy)]
struct BlobPlace {
    /// Index into [`Repository::packs`].
    pack: u32,
    offset: u32,
    length: u32,
    /// 0: the blob is not compressed.
    uncompressed_length: u32,
}

/// An open repository.
pub(crate) struct Repository {
    store: Box<dyn FileStore>,
    key: Key,
    config: Config,
    packs: Vec<Id>,
    blobs: HashMap<(BlobKind, Id), BlobPlace>,
    /// The last pack files that were read, newest first.
    cache: VecDeque<(u32, Vec<u8>)>,
    /// The name of this node.
    hostname: String,
    lock: Option<OwnLock>,
    /// Cancels the operations on the repository.
    stop: CancellationToken,
}

impl std::fmt::Debug for Repository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Repository").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Repository {
    /// Opens a repository. `create`: a missing one is created. Cancelling `stop` ends all work with an error.
    ///
    /// # Errors
    /// The repository does not exist or can't be read, or the password is wrong.
    pub(crate) fn open(location: &Location, hostname: &str, create: bool, stop: CancellationToken) -> io::Result<Self> {
        let Location { target, password, settings } = location;
        if password.is_empty() {
            return Err(invalid("the password of the repository is missing"));
        }
        let store: Box<dyn FileStore> = match target.strip_prefix("s3://") {
            Some(name) => Box::new(Bucket::new(name, settings, Handle::current(), stop.clone())?),
            None if Path::new(target).is_absolute() => Box::new(Directory(target.into())),
            None => {
                return Err(invalid(format!("{target:?}: use the absolute path of a directory, or s3://BUCKET/PATH")));
            }
        };
        let mut attempts = 0;
        let (key, config) = loop {
            if let Some(sealed) = store.read(CONFIG)? {
                let key = unlock(&*store, target, password)?;
                let config = key.open(&sealed).ok_or_else(|| invalid(format!("the file {CONFIG} is damaged")))?;
                break (key, serde_json::from_slice(&config)?);
            }
            if !create {
                return Err(invalid(format!("{target} is no repository: nothing was backed up there")));
            }
            if let Some(created) = initialize(&*store, password, hostname)? {
                break created;
            }
            attempts += 1;
            if attempts == CREATE_ATTEMPTS {
                return Err(invalid(format!(
                    "{target} has files of a repository, but no file {CONFIG}; use another place"
                )));
            }
            if stop.is_cancelled() {
                return Err(cancelled());
            }
            // Two programs that wait for each other must not try again at the same moment.
            std::thread::sleep(CREATE_PAUSE.mul_f64(rand::random_range(0.5..1.5)));
        };
        if !(1..=VERSION).contains(&config.version) {
            return Err(invalid(format!("{target} has format version {}, which Skep does not know", config.version)));
        }
        Ok(Self {
            store,
            key,
            config,
            packs: Vec::new(),
            blobs: HashMap::new(),
            cache: VecDeque::new(),
            hostname: hostname.to_owned(),
            lock: None,
            stop,
        })
    }

    /// All snapshots, oldest first.
    pub(crate) fn snapshots(&self) -> io::Result<Vec<(Id, Snapshot)>> {
        let mut found = Vec::new();
        for id in self.store.list(FileKind::Snapshot)? {
            // Another program may remove it at this moment.
            if let Some(snapshot) = self.file(FileKind::Snapshot, &id)? {
                found.push((id, snapshot));
            }
        }
        found.sort_by_key(|(_, snapshot): &(Id, Snapshot)| snapshot.time);
        Ok(found)
    }

    /// Loads the index of blobs. Ignores blobs of lost pack files, so that the next backup stores them again.
    fn load_index(&mut self) -> io::Result<()> {
        (self.packs, self.blobs) = (Vec::new(), HashMap::new());
        self.cache.clear();
        let indexes = self.store.list(FileKind::Index)?;
        // Read later than the list of indexes: a pack file is written before its index.
        let present: HashSet<Id> = self.store.list(FileKind::Pack)?.into_iter().collect();
        for id in indexes {
            self.check_stop()?;
            let index: Index = self.file(FileKind::Index, &id)?.unwrap_or_default();
            for pack in index.packs {
                if present.contains(&pack.id) {
                    self.add_pack(&pack)?;
                } else {
                    tracing::warn!(pack = %pack.id, "a file of the repository is lost");
                }
            }
        }
        Ok(())
    }

    fn add_pack(&mut self, pack: &format::IndexPack) -> io::Result<()> {
        let number = u32::try_from(self.packs.len()).map_err(|_| invalid("the repository has too many files"))?;
        self.packs.push(pack.id);
        for blob in &pack.blobs {
            let format::IndexBlob { id, kind, offset, length, uncompressed_length } = *blob;
            self.blobs.insert((kind, id), BlobPlace { pack: number, offset, length, uncompressed_length });
        }
        Ok(())
    }

    /// Reads a blob.
    fn blob(&mut self, kind: BlobKind, id: &Id) -> io::Result<Vec<u8>> {
        let missing = || invalid(format!("blob {id} is missing in the repository"));
        let place = *self.blobs.get(&(kind, *id)).ok_or_else(missing)?;
        let pack = *self.packs.get(place.pack as usize).ok_or_else(missing)?;
        let damaged = || invalid(format!("blob {id} in file {pack} is damaged"));
        let (offset, length) = (place.offset as usize, place.length as usize);
        let sealed = if length >= LARGE_BLOB {
            self.store.read_part(&FileKind::Pack.path(&pack), place.offset.into(), length)?
        } else {
            self.pack(place.pack, &pack)?.get(offset..offset + length).ok_or_else(damaged)?.to_vec()
        };
        let mut content = self.key.open(&sealed).ok_or_else(damaged)?;
        if place.uncompressed_length != 0 {
            content = decompress(&content, place.uncompressed_length as usize)?;
        }
        if Id::of(&content) == *id { Ok(content) } else { Err(damaged()) }
    }

    /// Reads a pack file. The next small blob is probably in the same one.
    fn pack(&mut self, number: u32, id: &Id) -> io::Result<&[u8]> {
        if let Some(position) = self.cache.iter().position(|(cached, _)| *cached == number) {
            self.cache.swap(0, position);
        } else {
            let missing = || invalid(format!("file {id} is missing in the repository"));
            let content = self.store.read(&FileKind::Pack.path(id))?.ok_or_else(missing)?;
            self.cache.truncate(CACHED_PACKS - 1);
            self.cache.push_front((number, content));
        }
        Ok(self.cache.front().map_or(&[], |(_, content)| content.as_slice()))
    }

    /// Reads a JSON file. `None`: it does not exist.
    fn file<T: DeserializeOwned>(&self, kind: FileKind, id: &Id) -> io::Result<Option<T>> {
        let path = kind.path(id);
        let Some(sealed) = self.store.read(&path)? else { return Ok(None) };
        let content = self.key.open(&sealed).ok_or_else(|| invalid(format!("{path} is damaged")))?;
        let content = match content.split_first() {
            Some((&COMPRESSED, rest)) => decompress(rest, MAX_CONTENT)?,
            _ => content,
        };
        serde_json::from_slice(&content).map(Some).map_err(|error| with_context(&path, &error))
    }

    /// Writes a JSON file.
    fn write_file(&self, kind: FileKind, content: &impl Serialize) -> io::Result<Id> {
        let mut content = serde_json::to_vec(content)?;
        if self.config.version >= 2 {
            let compressed = zstd::bulk::compress(&content, LEVEL)?;
            content = [&[COMPRESSED], compressed.as_slice()].concat();
        }
        let sealed = self.key.seal(&content)?;
        let id = Id::of(&sealed);
        self.store.write(&kind.path(&id), sealed)?;
        Ok(id)
    }

    fn polynomial(&self) -> io::Result<u64> {
        u64::from_str_radix(&self.config.chunker_polynomial, 16)
            .map_err(|_| invalid("the repository has an invalid polynomial"))
    }
}

/// Finds the key that a password gives access to.
fn unlock(store: &dyn FileStore, target: &str, password: &str) -> io::Result<Key> {
    for id in store.list(FileKind::Key)?.iter().take(MAX_KEYS) {
        let Some(file) = store.read(&FileKind::Key.path(id))? else { continue };
        let file: KeyFile = serde_json::from_slice(&file)?;
        if let Some(key) = Key::unlock(&file, password)? {
            return Ok(key);
        }
    }
    Err(invalid(format!("wrong password for {target}")))
}

/// Creates a repository. Its configuration is written last: without it, there is no repository. `None`: it has files already, because
/// another program creates it at this moment, or was killed while it did so.
///
/// Of two programs, at least the one that writes its key later sees the key of the other one, and gives up. So there is never a
/// second configuration, with another key for the content.
fn initialize(store: &dyn FileStore, password: &str, hostname: &str) -> io::Result<Option<(Key, Config)>> {
    if !store.list(FileKind::Key)?.is_empty() || !store.list(FileKind::Snapshot)?.is_empty() {
        return Ok(None);
    }
    let key = Key::random();
    let config = Config {
        version: VERSION,
        id: hex::encode(rand::random::<[u8; 32]>()),
        chunker_polynomial: format!("{:x}", chunk::random_polynomial()),
    };
    let file = serde_json::to_vec(&key.protect(password, hostname)?)?;
    let id = Id::of(&file);
    store.write(&FileKind::Key.path(&id), file)?;
    if store.list(FileKind::Key)?.iter().any(|other| *other != id) {
        store.remove(&FileKind::Key.path(&id))?;
        return Ok(None);
    }
    store.write(CONFIG, key.seal(&serde_json::to_vec(&config)?)?)?;
    Ok(Some((key, config)))
}

fn decompress(content: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    let size = zstd::zstd_safe::get_frame_content_size(content).ok().flatten();
    let size = size.and_then(|size| usize::try_from(size).ok()).unwrap_or(limit);
    if size > limit.min(MAX_CONTENT) {
        return Err(invalid("a compressed file is larger than it should be"));
    }
    zstd::bulk::decompress(content, size)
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
