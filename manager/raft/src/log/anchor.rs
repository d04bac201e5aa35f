//! A small file that stores the last durable position of the log, to detect a log that has lost entries.
//!
//! The log ends before its first unreadable record. This is correct after a crash during a write, but not if a disk has
//! lost acknowledged entries: the node would forget its votes and acknowledgements. So a log or vote that is older than
//! this file is refused.
//!
//! The file has two slots, which are written alternately after each sync of the log. This write is not synced: after a
//! power failure the file may be older than the log, but never newer. Before the log is truncated, the file is synced.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use prost::Message as _;
use skep_proto::v1;

use super::blocks::{allocate, open_in_place};
use super::crypt::Cipher;
use crate::codec;
use crate::types::{LogId, Vote};

/// Size of a slot in bytes.
const SLOT: u64 = 256;
/// btrfs stores a smaller file in its metadata, which it never writes in place.
const FILE_BYTES: u64 = 4096;
const AAD: &[u8] = b"anchor";

/// The last entry and the vote of a log.
#[derive(Clone, Copy, Default, Debug, PartialEq)]
pub(crate) struct LogPosition {
    pub(crate) last: Option<LogId>,
    pub(crate) vote: Option<Vote>,
}

/// What a log has lost, although it was durable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataLoss {
    #[error(
        "the last entry on disk is {}, but {} was acknowledged: the disk has lost data",
        entry_name(*.found), entry_name(*.durable)
    )]
    Entries { found: Option<LogId>, durable: Option<LogId> },
    #[error("the Raft vote for term {term} is missing: the disk has lost data")]
    Vote { term: u64 },
}

fn entry_name(id: Option<LogId>) -> String {
    id.map_or("no entry".into(), |id| format!("entry {} of term {}", id.index, id.leader_id.term))
}

impl LogPosition {
    /// Checks that a log at this position has lost nothing of what was `durable` before.
    pub(crate) fn check_complete(&self, durable: &Self) -> Result<(), DataLoss> {
        if self.last < durable.last {
            return Err(DataLoss::Entries { found: self.last, durable: durable.last });
        }
        if let Some(durable) = durable.vote
            && self.vote.is_none_or(|vote| vote < durable)
        {
            return Err(DataLoss::Vote { term: durable.leader_id.term });
        }
        Ok(())
    }
}

/// The open anchor file.
pub(crate) struct Anchor {
    file: File,
    cipher: Arc<Cipher>,
    sequence: u64,
}

impl Anchor {
    /// Opens or creates the file, and returns the newest position in it. A slot that can't be read is ignored, because
    /// a crash may have interrupted its write.
    pub(crate) fn open(path: &Path, cipher: Arc<Cipher>) -> io::Result<(Self, Option<LogPosition>)> {
        let file = open_in_place(path)?;
        if file.metadata()?.len() == 0 {
            allocate(&file, 0..FILE_BYTES)?;
        }
        let mut newest: Option<(u64, LogPosition)> = None;
        for slot in 0..2 {
            if let Some((sequence, position)) = read_slot(&file, slot, &cipher)
                && newest.as_ref().is_none_or(|(newest, _)| sequence > *newest)
            {
                newest = Some((sequence, position));
            }
        }
        let sequence = newest.as_ref().map_or(0, |(sequence, _)| *sequence);
        Ok((Self { file, cipher, sequence }, newest.map(|(_, position)| position)))
    }

    /// Writes a position. With `sync`, waits until it is durable.
    pub(crate) fn write(&mut self, position: &LogPosition, sync: bool) -> io::Result<()> {
        self.sequence += 1;
        let mut plain = self.sequence.to_be_bytes().to_vec();
        let vote = position.vote.as_ref().map(codec::vote_to);
        let last = position.last.as_ref().map(codec::log_id_to);
        // The message of a vote request has the needed fields: a vote and the last log id.
        plain.extend(v1::RaftVoteRequest { vote, last, ..Default::default() }.encode_to_vec());
        let sealed = self.cipher.seal(AAD, &plain).map_err(io::Error::other)?;
        let mut slot = Vec::with_capacity(sealed.len() + 2);
        slot.extend_from_slice(&u16::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes());
        slot.extend_from_slice(&sealed);
        self.file.write_all_at(&slot, (self.sequence % 2) * SLOT)?;
        if sync {
            self.file.sync_data()?;
        }
        Ok(())
    }
}

fn read_slot(file: &File, slot: u64, cipher: &Cipher) -> Option<(u64, LogPosition)> {
    let mut len = [0; 2];
    file.read_exact_at(&mut len, slot * SLOT).ok()?;
    let len = u16::from_be_bytes(len);
    if len == 0 || u64::from(len) + 2 > SLOT {
        return None;
    }
    let mut sealed = vec![0; usize::from(len)];
    file.read_exact_at(&mut sealed, slot * SLOT + 2).ok()?;
    let plain = cipher.open(AAD, &sealed, || "the log's anchor".into()).ok()?;
    let (sequence, rest) = plain.split_first_chunk::<8>()?;
    let request = v1::RaftVoteRequest::decode(rest).ok()?;
    let position = LogPosition { last: request.last.map(codec::log_id_of), vote: request.vote.map(codec::vote_of) };
    Some((u64::from_be_bytes(*sequence), position))
}
