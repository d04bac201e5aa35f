//! The log's tables on disk: the entries by index, and the vote, the last committed and the last purged entry. All values are
//! encrypted ([`super::crypt`]).
//!
//! [`crate::raft::log::writer`] decides when to write, [`crate::raft::log::store`] when to read. When the tables are opened, all entries are
//! read, and there must be no gap. [`super::disk_storage`] checks that no acknowledged entry is missing.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use prost::Message as _;
use skep_proto::v1;

use super::anchor::LogPosition;
use super::crypt::{Cipher, CryptError};
use super::storage::Changes;
use crate::raft::codec;
use crate::raft::types::{Entry, LogId, Vote, entry_bytes};

/// The caches are small: replication mostly reads new entries, which `log_state` keeps.
const CACHE_BYTES: u64 = 2 << 20;
const MEMTABLE_BYTES: u64 = 1 << 20;
/// Smaller, because a memtable keeps all earlier values of its few keys.
const META_MEMTABLE_BYTES: u64 = 128 << 10;
const MAX_JOURNAL_BYTES: u64 = 64 << 20;
/// The number of entries that are removed in one batch.
const PURGE_BATCH: u64 = 4096;
/// The plaintext of the value that checks the data-encryption key.
const KEY_CHECK: &[u8] = b"skep raft log";

/// Why the log can't be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskError {
    #[error("the raft log in {dir} is damaged: {reason}; {REJOIN}")]
    Damaged { dir: PathBuf, reason: String },
    #[error("the raft log in {dir} was written with another data-encryption key; use the key of this manager")]
    WrongKey { dir: PathBuf },
    #[error("the raft log in {dir} is in use by another process; stop that process first")]
    Locked { dir: PathBuf },
    #[error("the raft log in {dir} can't be used: {source}")]
    Io { dir: PathBuf, source: io::Error },
}

/// Advice for a manager whose log or snapshot is lost.
pub(crate) const REJOIN: &str = "move the raft directory away and start the daemon again: this manager then joins the \
     others under a new id and gets the state from them (if there is no other manager: restore a backup)";

/// The content of the tables when they are opened.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogId>,
    pub(crate) purged: Option<LogId>,
    /// Index of the first entry, or of the next one if there is none.
    pub(crate) first: u64,
    pub(crate) last: Option<LogId>,
}

/// The open tables.
pub(crate) struct Disk {
    db: Database,
    log: Keyspace,
    meta: Keyspace,
    cipher: Arc<Cipher>,
}

/// Changes that are written atomically.
type Batch = fjall::OwnedWriteBatch;

/// Makes the entries of a directory durable.
fn sync(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

impl Disk {
    /// Opens or creates the tables in `dir`, and checks their content.
    pub(crate) fn open(dir: &Path, cipher: Arc<Cipher>) -> Result<(Self, Loaded), DiskError> {
        let io = |source| DiskError::Io { dir: dir.into(), source };
        std::fs::create_dir_all(dir).map_err(io)?;
        // Empty tables that were not completely created before a crash may be invalid. Create them again.
        let (log_dir, incomplete) = (dir.join("log"), dir.join("log.making"));
        if incomplete.exists() && log_dir.exists() {
            std::fs::remove_dir_all(&log_dir).map_err(io)?;
        }
        let is_new = !log_dir.exists();
        if is_new {
            std::fs::File::create(&incomplete).and_then(|file| file.sync_all()).map_err(io)?;
            sync(dir).map_err(io)?;
        }
        let tables = AssertUnwindSafe(|| -> fjall::Result<(Database, Keyspace, Keyspace)> {
            let db = Database::builder(&log_dir)
                .cache_size(CACHE_BYTES)
                .worker_threads(1)
                .max_journaling_size(MAX_JOURNAL_BYTES)
                .open()?;
            let options = |bytes| KeyspaceCreateOptions::default().max_memtable_size(bytes);
            let log = db.keyspace("log", || options(MEMTABLE_BYTES))?;
            let meta = db.keyspace("meta", || options(META_MEMTABLE_BYTES))?;
            Ok((db, log, meta))
        });
        // The storage engine panics on some damaged journals.
        let opened = catch_unwind(tables)
            .map_err(|_| DiskError::Damaged { dir: dir.into(), reason: "its journal is unreadable".into() })?;
        let (db, log, meta) = opened.map_err(|e| match e {
            fjall::Error::Locked => DiskError::Locked { dir: dir.into() },
            error => DiskError::Damaged { dir: dir.into(), reason: error.to_string() },
        })?;
        let disk = Self { db, log, meta, cipher };
        disk.check_key(dir)?;
        if is_new {
            std::fs::remove_file(&incomplete).and_then(|()| sync(dir)).map_err(io)?;
        }
        let loaded = disk.load().map_err(|error| match is_newer_format(&error) {
            true => io(error),
            false => DiskError::Damaged { dir: dir.into(), reason: error.to_string() },
        })?;
        Ok((disk, loaded))
    }

    fn check_key(&self, dir: &Path) -> Result<(), DiskError> {
        let damaged = |reason: String| DiskError::Damaged { dir: dir.into(), reason };
        match self.meta.get("check").map_err(|e| damaged(e.to_string()))? {
            Some(sealed) => match self.cipher.open(b"meta/check", &sealed, || "the key check".into()) {
                Ok(plain) if plain == KEY_CHECK => Ok(()),
                _ => Err(DiskError::WrongKey { dir: dir.into() }),
            },
            None => {
                if !self.log.is_empty().map_err(|e| damaged(e.to_string()))? {
                    return Err(damaged("it has entries but no key check".into()));
                }
                let sealed = self.cipher.seal(b"meta/check", KEY_CHECK).map_err(|e| damaged(e.to_string()))?;
                let mut batch = self.batch();
                batch.insert(&self.meta, "check", sealed);
                self.commit(batch, true).map_err(|e| damaged(e.to_string()))
            }
        }
    }

    fn load(&self) -> io::Result<Loaded> {
        let decode = |e: prost::DecodeError| io::Error::new(io::ErrorKind::InvalidData, e);
        let log_id = |name: &'static str| -> io::Result<Option<LogId>> {
            let Some(plain) = self.meta(name)? else { return Ok(None) };
            Ok(Some(codec::log_id_of(v1::RaftLogId::decode(&plain[..]).map_err(decode)?)))
        };
        let vote = match self.meta("vote")? {
            Some(plain) => Some(codec::vote_of(v1::RaftVote::decode(&plain[..]).map_err(decode)?)),
            None => None,
        };
        let committed = log_id("committed")?;
        let purged = log_id("purged")?;
        let mut last = purged;
        let mut first = None;
        let mut expected = purged.map(|id| id.index + 1);
        for guard in self.log.range(expected.unwrap_or(0).to_be_bytes()..) {
            let (key, value) = guard.into_inner().map_err(io::Error::other)?;
            let entry = self.decode(&key, &value)?;
            let index = entry.log_id.index;
            if let Some(expected) = expected.filter(|expected| *expected != index) {
                return Err(invalid(format!("entry {expected} is missing before entry {index}")));
            }
            expected = Some(index + 1);
            first.get_or_insert(index);
            last = Some(entry.log_id);
        }
        let first = first.or(purged.map(|id| id.index + 1)).unwrap_or(0);
        Ok(Loaded { vote, committed, purged, first, last })
    }

    fn meta(&self, name: &'static str) -> io::Result<Option<Vec<u8>>> {
        let Some(sealed) = self.meta.get(name).map_err(io::Error::other)? else { return Ok(None) };
        let plain = self.cipher.open(&meta_aad(name), &sealed, || format!("the value {name} of the log"));
        plain.map(Some).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
    }

    /// Reads the entries `first..=last`, but not more than `max_bytes` except for the first entry.
    ///
    /// # Errors
    /// `InvalidData` if an entry is missing or can't be read.
    pub(crate) fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut expected = first;
        for guard in self.log.range(first.to_be_bytes()..=last.to_be_bytes()) {
            let (key, value) = guard.into_inner().map_err(io::Error::other)?;
            let entry = self.decode(&key, &value)?;
            if entry.log_id.index != expected {
                break;
            }
            bytes += entry_bytes(&entry);
            if bytes > max_bytes && !entries.is_empty() {
                return Ok(entries);
            }
            expected += 1;
            entries.push(entry);
        }
        if expected != last + 1 {
            return Err(invalid(format!("log entry {expected} is missing on this manager; {REJOIN}")));
        }
        Ok(entries)
    }

    fn decode(&self, key: &[u8], sealed: &[u8]) -> io::Result<Entry> {
        let index =
            <[u8; 8]>::try_from(key).map(u64::from_be_bytes).map_err(|_| invalid("a log key is not an index"))?;
        let plain = self
            .cipher
            .open(&entry_aad(index), sealed, || format!("log entry {index}"))
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        let entry = codec::decode_entry(plain).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        if entry.log_id.index != index {
            return Err(invalid(format!("log entry {index} contains the index {}", entry.log_id.index)));
        }
        Ok(entry)
    }

    fn batch(&self) -> Batch {
        self.db.batch()
    }

    /// See [`super::storage::Storage::write`].
    pub(crate) fn write(&self, changes: &Changes) -> io::Result<()> {
        let mut batch = self.batch();
        for entry in changes.entries.iter().flatten() {
            self.put_entry(&mut batch, entry)?;
        }
        if let Some(vote) = &changes.vote {
            self.put_meta(&mut batch, "vote", &codec::vote_to(vote).encode_to_vec())?;
        }
        if let Some(committed) = &changes.committed {
            self.put_meta(&mut batch, "committed", &codec::log_id_to(committed).encode_to_vec())?;
        }
        self.commit(batch, changes.must_be_durable())
    }

    fn put_entry(&self, batch: &mut Batch, entry: &Entry) -> io::Result<()> {
        let index = entry.log_id.index;
        let sealed = self.cipher.seal(&entry_aad(index), &codec::encode_entry(entry)).map_err(io::Error::other)?;
        batch.insert(&self.log, index.to_be_bytes(), sealed);
        Ok(())
    }

    fn put_meta(&self, batch: &mut Batch, name: &'static str, plain: &[u8]) -> io::Result<()> {
        let sealed = self.cipher.seal(&meta_aad(name), plain).map_err(io::Error::other)?;
        batch.insert(&self.meta, name, sealed);
        Ok(())
    }

    /// Writes a batch. With `sync`, it is durable on return.
    fn commit(&self, batch: Batch, sync: bool) -> io::Result<()> {
        let mode = if sync { Some(PersistMode::SyncData) } else { None };
        batch.durability(mode).commit().map_err(|e| match e {
            // Keeps the kind of the error, which may be `StorageFull`.
            fjall::Error::Io(e) => e,
            other => io::Error::other(other),
        })
    }

    /// Removes `first..=last` from the end of the log, durably.
    pub(crate) fn truncate(&self, first: u64, last: u64) -> io::Result<()> {
        let mut batch = self.batch();
        for index in first..=last {
            batch.remove(&self.log, index.to_be_bytes());
        }
        self.commit(batch, true)
    }

    /// Removes `first..=upto` from the start of the log. The new start is written first, so that an incomplete purge leaves
    /// only unused entries and no gap. It is synced, because the anchor is written afterwards.
    pub(crate) fn purge(&self, first: u64, upto: &LogId) -> io::Result<()> {
        let mut batch = self.batch();
        self.put_meta(&mut batch, "purged", &codec::log_id_to(upto).encode_to_vec())?;
        self.commit(batch, true)?;
        let mut from = first;
        while from <= upto.index {
            let to = upto.index.min(from.saturating_add(PURGE_BATCH - 1));
            let mut batch = self.batch();
            for index in from..=to {
                batch.remove(&self.log, index.to_be_bytes());
            }
            self.commit(batch, false)?;
            from = to + 1;
        }
        Ok(())
    }

    /// The lowest stored index. An incomplete purge may have left lower ones than the start of the log.
    pub(crate) fn first_index(&self) -> Option<u64> {
        let key = self.log.first_key_value()?.key().ok()?;
        <[u8; 8]>::try_from(&key[..]).ok().map(u64::from_be_bytes)
    }
}

/// What a log has lost, although it was durable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataLoss {
    #[error("its last entry is {}, but {} was acknowledged: the disk has lost data", entry_name(*.found), entry_name(*.durable))]
    Entries { found: Option<LogId>, durable: Option<LogId> },
    #[error("the vote of term {term} is missing: the disk has lost data")]
    Vote { term: u64 },
}

fn entry_name(id: Option<LogId>) -> String {
    id.map_or("no entry".into(), |id| format!("entry {} of term {}", id.index, id.leader_id.term))
}

/// Checks that the log has lost nothing. `durable` is the position that was durable before, `found` the current one.
pub(crate) fn check_complete(durable: &LogPosition, found: &LogPosition) -> Result<(), DataLoss> {
    if found.last < durable.last {
        return Err(DataLoss::Entries { found: found.last, durable: durable.last });
    }
    if let Some(durable) = durable.vote
        && found.vote.is_none_or(|vote| vote < durable)
    {
        return Err(DataLoss::Vote { term: durable.leader_id.term });
    }
    Ok(())
}

/// Whether a later version of Skep wrote the value. The value is not damaged then.
pub(crate) fn is_newer_format(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(CryptError::Version { .. }))
}

fn entry_aad(index: u64) -> [u8; 12] {
    let mut aad = *b"log/\0\0\0\0\0\0\0\0";
    aad[4..].copy_from_slice(&index.to_be_bytes());
    aad
}

fn meta_aad(name: &str) -> Vec<u8> {
    [b"meta/", name.as_bytes()].concat()
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}
