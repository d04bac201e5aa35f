//! Copies the data of disk version 1 into a new block file. That version has the log in tables of the storage engine
//! fjall, and each snapshot in a file. Delete this module and that dependency when upgrades from version 1 end.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use prost::Message;
use skep_common::file::remove_durably;
use skep_proto::v1::{Command, Object, action, object};
use skep_state::State;

use super::anchor::{Anchor, LogPosition};
use super::blocks::{BlockFile, Chain, Part};
use super::crypt::Cipher;
use super::error::{DiskError, invalid};
use super::records::LogRecords;
use super::storage::Changes;
use crate::outdated;
use crate::raft::codec;
use crate::raft::snapshot::SnapshotStore;
use crate::raft::types::{Entry, Payload};

const TABLES: &str = "log";
/// Exists while the tables are created.
const INCOMPLETE: &str = "log.making";
const SNAPSHOTS: &str = "snapshots";
const ANCHOR: &str = "anchor";
/// A file without data.
const RESERVE: &str = "reserve";
/// The number of bytes that are copied with one write.
const BATCH_BYTES: usize = 4 << 20;

/// Copies the log and the snapshot in `dir`, if it has them. Refuses a state whose wire version is too old: no later
/// disk version has such a state.
pub(super) fn import(dir: &Path, file: &Arc<BlockFile>, records: &LogRecords) -> Result<(), DiskError> {
    let failed = |error| DiskError::of(dir, error);
    if !dir.join(TABLES).try_exists().map_err(failed)? || dir.join(INCOMPLETE).exists() {
        return Ok(());
    }
    let (_database, log, meta) = open_tables(dir).map_err(failed)?;
    if let Some(check) = meta.get("check").map_err(|error| failed(table_error(error)))?
        && file.cipher.open(b"meta/check", &check, String::new).is_err()
    {
        return Err(DiskError::WrongKey { dir: dir.into() });
    }
    let (position, wire_version) = copy_log(&log, &meta, &file.cipher, records).map_err(failed)?;
    let (_, anchored) = Anchor::open(&dir.join(ANCHOR), Arc::clone(&file.cipher)).map_err(failed)?;
    position.check_complete(&anchored.unwrap_or_default()).map_err(|loss| failed(invalid(loss)))?;
    copy_snapshot(&dir.join(SNAPSHOTS), file).map_err(failed)?;
    let Some(found) = wire_version.max(wire_version_of_snapshot(file)) else { return Ok(()) };
    outdated::check_oldest(found).map_err(DiskError::OldState)
}

/// The wire version that an entry gives the cluster.
fn wire_version_of(entry: &Entry) -> Option<u32> {
    let Payload::Normal(command) = &entry.payload else { return None };
    Command::decode(&command.0[..]).ok()?.actions.into_iter().find_map(|it| match it.kind {
        Some(action::Kind::Put(Object { kind: Some(object::Kind::Cluster(cluster)) })) => Some(cluster.wire_version),
        _ => None,
    })
}

/// `None` also for a damaged snapshot, which the start of Raft reports.
fn wire_version_of_snapshot(file: &Arc<BlockFile>) -> Option<u32> {
    let snapshot = SnapshotStore::open(Arc::clone(file)).ok()?.current()?;
    let (_, state) = snapshot.read(|input| State::decode_snapshot(input).map_err(io::Error::other)).ok()?;
    state.cluster().map(|cluster| cluster.wire_version)
}

/// Frees space for [`import`].
pub(super) fn remove_reserve(dir: &Path) -> io::Result<()> {
    remove_durably(&dir.join(RESERVE))
}

/// Removes the data that [`import`] has copied.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    let paths = [TABLES, SNAPSHOTS, ANCHOR, INCOMPLETE].map(|name| dir.join(name));
    let mut existing = paths.iter().filter(|path| path.exists());
    existing.try_for_each(|path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}

fn open_tables(dir: &Path) -> io::Result<(Database, Keyspace, Keyspace)> {
    let open = AssertUnwindSafe(|| {
        let database = Database::builder(dir.join(TABLES)).cache_size(BATCH_BYTES as u64).worker_threads(1).open()?;
        let log = database.keyspace("log", KeyspaceCreateOptions::default)?;
        let meta = database.keyspace("meta", KeyspaceCreateOptions::default)?;
        Ok((database, log, meta))
    });
    // The storage engine panics on some damaged journals.
    catch_unwind(open).map_err(|_| invalid("its journal is unreadable"))?.map_err(table_error)
}

fn table_error(error: fjall::Error) -> io::Error {
    match error {
        fjall::Error::Io(error) => error,
        other => invalid(other),
    }
}

fn value<T: Message + Default>(meta: &Keyspace, cipher: &Cipher, name: &str) -> io::Result<Option<T>> {
    let Some(sealed) = meta.get(name).map_err(table_error)? else { return Ok(None) };
    let plain = cipher.open(format!("meta/{name}").as_bytes(), &sealed, || format!("the value {name} of the log"));
    T::decode(&plain.map_err(invalid)?[..]).map(Some).map_err(invalid)
}

/// Also returns the highest wire version in the entries.
fn copy_log(
    log: &Keyspace,
    meta: &Keyspace,
    cipher: &Cipher,
    records: &LogRecords,
) -> io::Result<(LogPosition, Option<u32>)> {
    let mut last = value(meta, cipher, "purged")?.map(codec::log_id_of);
    if let Some(purged) = &last {
        records.purge(purged)?;
    }
    let (mut changes, mut bytes, mut wire_version) = (Changes::default(), 0, None);
    for guard in log.range(last.map_or(0, |id| id.index + 1).to_be_bytes()..) {
        let (key, sealed) = guard.into_inner().map_err(table_error)?;
        let plain = cipher.open(&[b"log/", &key[..]].concat(), &sealed, || "a log entry".into()).map_err(invalid)?;
        let entry = codec::decode_entry(plain).map_err(invalid)?;
        if let Some(before) = last.replace(entry.log_id).filter(|before| before.index + 1 != entry.log_id.index) {
            return Err(invalid(format!("entry {} is missing", before.index + 1)));
        }
        wire_version = wire_version_of(&entry).max(wire_version);
        changes.entries.push(vec![entry]);
        bytes += sealed.len();
        if bytes >= BATCH_BYTES {
            records.write(&std::mem::take(&mut changes))?;
            bytes = 0;
        }
    }
    changes.vote = value(meta, cipher, "vote")?.map(codec::vote_of);
    changes.committed = value(meta, cipher, "committed")?.map(codec::log_id_of);
    records.write(&changes)?;
    Ok((LogPosition { last, vote: changes.vote }, wire_version))
}

/// The format of a snapshot is the same in both versions.
fn copy_snapshot(dir: &Path, file: &BlockFile) -> io::Result<()> {
    if !dir.try_exists()? {
        return Ok(());
    }
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    // Names start with the zero-padded index.
    let newest = paths.iter().filter(|path| path.extension().is_some_and(|extension| extension == "snap")).max();
    let Some(mut source) = newest.map(File::open).transpose()? else { return Ok(()) };
    let (mut chain, mut at, mut buffer) = (Chain::default(), 0, vec![0; BATCH_BYTES]);
    while let len @ 1.. = source.read(&mut buffer)? {
        file.write(Part::Snapshot, &mut chain, at, &buffer[..len])?;
        at += len as u64;
    }
    file.commit(Part::Snapshot, |superblock| superblock.snapshot = chain)
}
