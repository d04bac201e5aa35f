//! Reads the Raft log of a manager: a snapshot, and the write-ahead log after it.
//!
//! A file of the log has frames: 8 bytes with the length of a record and of its padding, little-endian, and the record.
//! Docker allocates the file in advance, so the frames end with zeros. Each record has the checksum of all records up
//! to it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use prost::Message;

use crate::docker::{HardState, RaftEntry, RaftSnapshot, SnapshotFile, WalRecord};
use crate::{Error, Result, file};

const SNAPSHOTS: &str = "raft/snap-v3-encrypted";
const LOG: &str = "raft/wal-v3-encrypted";
/// Size limit of a file in bytes. Docker's log files have 64 MB, and snapshots are smaller than the memory of a
/// manager.
const MAX_FILE: u64 = 1 << 30;

/// Types of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CHECKSUM: i64 = 4;
/// The unit in which disks write. After a power failure, a part of the last record may be zeros.
const SECTOR: usize = 512;

/// What is wrong with a file of the log.
#[derive(Debug, thiserror::Error)]
enum Damage {
    #[error(transparent)]
    Encoding(#[from] prost::DecodeError),
    #[error("the checksum does not match")]
    Checksum,
    #[error("entries are missing between this Raft log file and the previous one")]
    Gap,
    #[error("the record at byte {0} is incomplete")]
    Incomplete(usize),
    #[error("the record at byte {0}: {1}")]
    Record(usize, Box<Self>),
}

/// The content of the log.
#[derive(Default)]
pub(super) struct Log {
    /// Log index and encrypted data of the snapshot.
    pub(super) snapshot: Option<(u64, Vec<u8>)>,
    /// The committed entries after the snapshot, by index.
    pub(super) entries: BTreeMap<u64, RaftEntry>,
    /// The manager's own metadata.
    pub(super) metadata: Vec<u8>,
}

/// Reads the log in the directory `swarm` of a manager.
pub(super) fn read(directory: &Path) -> Result<Log> {
    let mut log = Log { snapshot: newest_snapshot(&directory.join(SNAPSHOTS))?, ..Log::default() };
    let logs = directory.join(LOG);
    let names: Vec<String> = file::names(&logs)?.into_iter().filter(|name| name.ends_with(".wal")).collect();
    if names.is_empty() {
        let why =
            "it has no log of a manager: give the directory `swarm` of a manager's data, usually /var/lib/docker/swarm";
        return Err(Error::damaged(&logs, why));
    }
    let mut reader = Reader::default();
    for (at, name) in names.iter().enumerate() {
        let path = logs.join(name);
        let content = file::read(&path, MAX_FILE)?;
        reader.file(&content, at + 1 == names.len()).map_err(|why| Error::damaged(&path, why.to_string()))?;
    }
    let first = log.snapshot.as_ref().map_or(1, |(index, _)| index.saturating_add(1));
    let mut entries = reader.entries.split_off(&first);
    entries.retain(|index, _| *index <= reader.commit);
    if entries.keys().zip(first..=u64::MAX).any(|(index, expected)| *index != expected) {
        return Err(Error::damaged(&logs, format!("entries after number {} are missing", first - 1)));
    }
    log.entries = entries;
    log.metadata = reader.metadata;
    Ok(log)
}

/// The newest snapshot without damage. The names are sorted by term and index.
fn newest_snapshot(directory: &Path) -> Result<Option<(u64, Vec<u8>)>> {
    let mut damage = None;
    for name in file::names(directory)?.iter().rev().filter(|name| name.ends_with(".snap")) {
        let path: PathBuf = directory.join(name);
        match parse_snapshot(&file::read(&path, MAX_FILE)?) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(why) => damage = damage.or(Some(Error::damaged(&path, why.to_string()))),
        }
    }
    damage.map_or(Ok(None), Err)
}

fn parse_snapshot(content: &[u8]) -> std::result::Result<(u64, Vec<u8>), Damage> {
    let file = SnapshotFile::decode(content)?;
    if file.crc != crc32c::crc32c(&file.data) {
        return Err(Damage::Checksum);
    }
    let snapshot = RaftSnapshot::decode(file.data.as_slice())?;
    Ok((snapshot.metadata.map_or(0, |metadata| metadata.index), snapshot.data))
}

/// Reads the files of a log in order.
#[derive(Default)]
struct Reader {
    checksum: Option<u32>,
    entries: BTreeMap<u64, RaftEntry>,
    commit: u64,
    metadata: Vec<u8>,
}

impl Reader {
    /// Reads a file. `last`: after a power failure, the last file can end with a part of a record.
    fn file(&mut self, content: &[u8], last: bool) -> std::result::Result<(), Damage> {
        let mut at = 0;
        while let Some(header) = content.get(at..at + 8) {
            let header = header.iter().rev().fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
            if header == 0 {
                return Ok(());
            }
            let length = usize::try_from(header & 0x00ff_ffff_ffff_ffff).unwrap_or(usize::MAX);
            let padding = if header >> 63 == 1 { (header >> 56 & 7) as usize } else { 0 };
            let end = (at + 8).saturating_add(length);
            let Some(record) = content.get(at + 8..end) else {
                return if last { Ok(()) } else { Err(Damage::Incomplete(at)) };
            };
            if let Err(why) = self.record(record) {
                return if last && is_torn(record, at + 8) { Ok(()) } else { Err(Damage::Record(at, why.into())) };
            }
            at = end + padding;
        }
        Ok(())
    }

    fn record(&mut self, record: &[u8]) -> std::result::Result<(), Damage> {
        let record = WalRecord::decode(record)?;
        if record.r#type == CHECKSUM {
            let is_next = self.checksum.is_none_or(|checksum| checksum == record.crc);
            self.checksum = Some(record.crc);
            return if is_next { Ok(()) } else { Err(Damage::Gap) };
        }
        let checksum = crc32c::crc32c_append(self.checksum.unwrap_or(0), &record.data);
        if checksum != record.crc {
            return Err(Damage::Checksum);
        }
        self.checksum = Some(checksum);

        match record.r#type {
            METADATA => self.metadata = record.data,
            ENTRY => {
                let entry = RaftEntry::decode(record.data.as_slice())?;
                // A new leader has replaced this entry and all later ones.
                drop(self.entries.split_off(&entry.index));
                self.entries.insert(entry.index, entry);
            }
            STATE => self.commit = HardState::decode(record.data.as_slice())?.commit,
            _ => {}
        }
        Ok(())
    }
}

/// Whether a whole sector of the record is zeros, because the machine stopped while it was written. `offset`: in the
/// file.
fn is_torn(record: &[u8], offset: usize) -> bool {
    let first = (SECTOR - offset % SECTOR).min(record.len());
    let (head, rest) = record.split_at(first);
    std::iter::once(head).chain(rest.chunks(SECTOR)).any(|sector| sector.iter().all(|byte| *byte == 0))
}
