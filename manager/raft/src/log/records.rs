//! The entries of the log, as a stream of records in the block file. One thread changes them; any thread reads them.
//!
//! A record is a length and an encrypted entry. Its associated data is the authentication tag of the record before it.
//! So the former content of a block, and whatever follows an incomplete or removed record, can't be decrypted: the log
//! ends there.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use skep_proto::v1;

use super::blocks::{BlockFile, Chain, Part};
use super::crypt::{OVERHEAD, TAG, random};
use super::error::{REJOIN, invalid};
use super::storage::{Changes, Loaded};
use crate::codec;
use crate::codec::MAX_MESSAGE_BYTES;
use crate::types::{Entry, LogId, entry_bytes};

const LENGTH_BYTES: usize = size_of::<u32>();
/// Each entry fits into a message.
const MAX_RECORD_BYTES: usize = 2 * MAX_MESSAGE_BYTES;

#[derive(Message)]
#[prost(skip_debug)]
struct EntryRecord {
    #[prost(bytes = "vec", tag = "1")]
    entry: Vec<u8>,
    /// Only in the last record of a write.
    #[prost(message, optional, tag = "2")]
    committed: Option<v1::RaftLogId>,
}

/// See the module documentation.
pub(super) struct LogRecords {
    file: Arc<BlockFile>,
    /// Never held during I/O.
    offsets: Mutex<Offsets>,
}

/// Where the durable records are.
#[derive(Default)]
struct Offsets {
    chain: Chain,
    /// Index of the first entry, if there is one.
    first: u64,
    starts: VecDeque<u64>,
    end: u64,
    committed: Option<LogId>,
}

impl Offsets {
    /// The number of records before an index, and the offset after them.
    fn before(&self, index: u64) -> (usize, u64) {
        let count = index.saturating_sub(self.first).min(self.starts.len() as u64) as usize;
        (count, self.starts.get(count).copied().unwrap_or(self.end))
    }

    fn push(&mut self, index: u64, end: u64) {
        if self.starts.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.first + self.starts.len() as u64, "the log has no gap");
        self.starts.push_back(self.end);
        self.end = end;
    }
}

impl LogRecords {
    /// Starts the log of a new file. Random bytes stand for the tag before the first record.
    pub(super) fn create(file: Arc<BlockFile>) -> io::Result<Self> {
        let (mut chain, end) = (Chain::default(), TAG as u64);
        file.write(Part::Log, &mut chain, 0, &random::<TAG>().map_err(io::Error::other)?)?;
        file.commit(Part::Log, |superblock| (superblock.log, superblock.values.log_start) = (chain.clone(), end))?;
        Ok(Self { file, offsets: Mutex::new(Offsets { chain, end, ..Offsets::default() }) })
    }

    /// Reads all records.
    pub(super) fn open(file: Arc<BlockFile>) -> io::Result<(Self, Loaded)> {
        let superblock = file.superblock();
        let [committed, purged] =
            [superblock.values.committed, superblock.values.purged].map(|id| id.map(codec::log_id_of));
        let first = purged.map_or(0, |id| id.index + 1);
        let mut offsets =
            Offsets { chain: superblock.log, first, end: superblock.values.log_start, committed, ..Offsets::default() };
        let mut last = purged;
        while let Some((record, end)) = read_record(&file, &offsets.chain, offsets.end)? {
            let id = codec::decode_entry(record.entry).map_err(invalid)?.log_id;
            if let Some(expected) = last.map(|last| last.index + 1).filter(|expected| *expected != id.index) {
                return Err(invalid(format!("entry {expected} is missing before entry {}", id.index)));
            }
            offsets.push(id.index, end);
            offsets.committed = offsets.committed.max(record.committed.map(codec::log_id_of));
            last = Some(id);
        }
        let vote = superblock.values.vote.map(codec::vote_of);
        let loaded = Loaded { vote, committed: offsets.committed, purged, first: offsets.first, last };
        Ok((Self { file, offsets: Mutex::new(offsets) }, loaded))
    }

    /// Writes changes durably. Can be repeated after `StorageFull`.
    pub(super) fn write(&self, changes: &Changes) -> io::Result<()> {
        let (mut chain, start) = {
            let offsets = self.offsets.lock();
            (offsets.chain.clone(), offsets.end)
        };
        let (last, committed) = (changes.last(), changes.committed.as_ref().map(codec::log_id_to));
        let (mut tag, mut bytes, mut ends) = ([0; TAG], Vec::new(), Vec::new());
        self.file.read(&chain, start - TAG as u64, &mut tag)?;
        for entry in changes.entries.iter().flatten() {
            let committed = committed.filter(|_| Some(entry.log_id) == last);
            let plain = EntryRecord { entry: codec::encode_entry(entry), committed }.encode_to_vec();
            let sealed = self.file.cipher.seal(&record_aad(&tag), &plain).map_err(io::Error::other)?;
            tag.copy_from_slice(&sealed[sealed.len() - TAG..]);
            bytes.extend(u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes());
            bytes.extend(sealed);
            ends.push((entry.log_id.index, start + bytes.len() as u64));
        }
        let size = chain.size();
        self.file.write(Part::Log, &mut chain, start, &bytes)?;
        if chain.size() == size && changes.vote.is_none() && last.is_some() {
            self.file.sync(Part::Log)?;
        } else {
            self.file.commit(Part::Log, |superblock| {
                superblock.log = chain.clone();
                superblock.values.vote = changes.vote.as_ref().map(codec::vote_to).or(superblock.values.vote);
                // Not together with entries, which a crash may lose.
                superblock.values.committed = committed.filter(|_| last.is_none()).or(superblock.values.committed);
            })?;
        }
        let mut offsets = self.offsets.lock();
        offsets.chain = chain;
        offsets.committed = changes.committed.or(offsets.committed);
        ends.into_iter().for_each(|(index, end)| offsets.push(index, end));
        Ok(())
    }

    /// Removes the entries from `first` on, durably.
    pub(super) fn truncate(&self, first: u64) -> io::Result<()> {
        let (mut chain, (count, end), committed, old_end) = {
            let offsets = self.offsets.lock();
            (offsets.chain.clone(), offsets.before(first), offsets.committed, offsets.end)
        };
        if end == old_end {
            return Ok(());
        }
        self.file.write(Part::Log, &mut chain, end, &[0; LENGTH_BYTES + OVERHEAD])?;
        self.file.sync(Part::Log)?;
        let chain = chain.slice(chain.end() - chain.size()..end);
        let committed = committed.as_ref().map(codec::log_id_to);
        self.file.commit(Part::Log, |superblock| {
            (superblock.log, superblock.values.committed) = (chain.clone(), committed)
        })?;
        let mut offsets = self.offsets.lock();
        offsets.starts.truncate(count);
        (offsets.chain, offsets.end) = (chain, end);
        Ok(())
    }

    /// Removes the entries up to `upto`, durably.
    pub(super) fn purge(&self, upto: &LogId) -> io::Result<()> {
        let (chain, count, start, committed) = {
            let offsets = self.offsets.lock();
            let (count, start) = offsets.before(upto.index + 1);
            (offsets.chain.slice(start - TAG as u64..offsets.end), count, start, offsets.committed)
        };
        self.file.commit(Part::Log, |superblock| {
            (superblock.log, superblock.values.log_start) = (chain.clone(), start);
            superblock.values.purged = Some(codec::log_id_to(upto));
            superblock.values.committed = committed.as_ref().map(codec::log_id_to);
        })?;
        let mut offsets = self.offsets.lock();
        offsets.starts.drain(..count);
        offsets.first += count as u64;
        offsets.chain = chain;
        Ok(())
    }

    /// See [`super::storage::Storage::read`].
    pub(super) fn read(&self, first: u64, last: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let (chain, (_, mut at)) = {
            let offsets = self.offsets.lock();
            (offsets.chain.clone(), offsets.before(first))
        };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for index in first..=last {
            let missing = || invalid(format!("log entry {index} is missing on this manager; {REJOIN}"));
            let (record, end) = read_record(&self.file, &chain, at)?.ok_or_else(missing)?;
            let entry = codec::decode_entry(record.entry).map_err(invalid)?;
            if entry.log_id.index != index {
                return Err(missing());
            }
            bytes += entry_bytes(&entry);
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
            at = end;
        }
        Ok(entries)
    }
}

/// The record at an offset, and the offset after it. `None`: the log ends here.
fn read_record(file: &BlockFile, chain: &Chain, at: u64) -> io::Result<Option<(EntryRecord, u64)>> {
    let content = at + LENGTH_BYTES as u64;
    if content > chain.end() {
        return Ok(None);
    }
    let mut head = [0; TAG + LENGTH_BYTES];
    file.read(chain, at - TAG as u64, &mut head)?;
    let [tag @ .., a, b, c, d] = head;
    let len = u32::from_be_bytes([a, b, c, d]);
    let end = content + u64::from(len);
    if len as usize > MAX_RECORD_BYTES || end > chain.end() {
        return Ok(None);
    }
    let mut sealed = vec![0; len as usize];
    file.read(chain, content, &mut sealed)?;
    let Ok(plain) = file.cipher.open(&record_aad(&tag), &sealed, String::new) else { return Ok(None) };
    Ok(Some((EntryRecord::decode(&plain[..]).map_err(invalid)?, end)))
}

fn record_aad(previous: &[u8; TAG]) -> Vec<u8> {
    [b"record/", &previous[..]].concat()
}
