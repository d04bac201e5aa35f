//! Finds and reads the objects of a pack file, with limited memory. `gix` decodes the entries and applies the deltas.
//!
//! The index is built here, because the one of `gix` needs memory without a limit: it holds the base of each level of a
//! tree of deltas. `gix` also reads every file into memory; here, only deltas are. The test
//! `the_index_of_gix_needs_too_much_memory` shows both.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use flate2::bufread::ZlibDecoder;
use gix::ObjectId;
use gix::objs::Kind;
use gix::odb::pack::data::decode::entry::ResolvedBase;
use gix::odb::pack::data::entry::Header;
use gix::odb::pack::{cache, data};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::errors::{cancelled, failed, invalid, too_large};

pub(super) const HASH: gix::hash::Kind = gix::hash::Kind::Sha1;
/// Maximum memory for a delta: its instructions, and twice the size of the file.
pub(super) const MAX_DELTA_MEMORY: usize = 128 << 20;
/// A chain of deltas that needs at most this much memory does not wait for [`DELTA`].
const SMALL_DELTA_MEMORY: u64 = 1 << 20;
/// Maximum number of deltas in a chain. Git writes no longer chains.
const MAX_CHAIN_DELTAS: usize = 4095;
/// Maximum number of bytes that are read and written to apply a chain, which can't be interrupted. Enough for the
/// largest deltas at Git's default depth of 50.
const MAX_CHAIN_WORK: u64 = 4 << 30;
/// The instructions of a delta begin with two sizes of at most 10 bytes each.
const DELTA_HEADER_BYTES: usize = 20;
/// Maximum number of objects. The index needs about 60 bytes for each. Linux has 100,000.
const MAX_OBJECTS: u32 = 1_000_000;
/// Size of the pieces in which objects are read.
const PIECE: usize = 64 << 10;

/// Locked while a large delta is in memory, so that [`MAX_DELTA_MEMORY`] is the limit for all builds together.
static DELTA: Mutex<()> = Mutex::new(());

/// Gets the content of an object in pieces that are not empty.
pub(super) type Consumer<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// A pack file with an index.
pub(super) struct Pack {
    entries: data::File,
    /// The same file. Large objects are read from it, so that they do not stay in the mapping of `entries`.
    file: File,
    index: BTreeMap<ObjectId, Indexed>,
    stop: CancellationToken,
}

#[derive(Clone, Copy)]
struct Indexed {
    offset: data::Offset,
    /// The bytes of the content.
    size: u64,
}

/// The entries from which the content of a delta is computed.
struct Chain {
    deltas: Vec<data::Entry>,
    base: data::Entry,
}

impl Pack {
    /// Opens a pack, and computes the id of each object.
    pub(super) fn open(path: &Path, stop: CancellationToken) -> io::Result<Self> {
        let limit = Some(MAX_DELTA_MEMORY as u64);
        let limits = data::DecodeLimits { max_entry_bytes: limit, max_decode_workspace_bytes: limit };
        let entries = data::File::at(path, HASH).map_err(failed)?.with_decode_limits(limits);
        if entries.num_objects() > MAX_OBJECTS {
            return Err(too_large(&format!("it has more than {MAX_OBJECTS} files and directories")));
        }
        let mut pack = Self { entries, file: File::open(path)?, index: BTreeMap::new(), stop };
        let (mut offset, mut deltas) = (data::header::SIZE as u64, Vec::new());
        for _ in 0..pack.entries.num_objects() {
            let entry = pack.entries.entry(offset).map_err(failed)?;
            let compressed = if let Some(kind) = entry.header.as_kind() {
                let mut hasher = gix::hash::hasher(HASH);
                hasher.update(&gix::objs::encode::loose_header(kind, entry.decompressed_size));
                let compressed = pack.inflate(&entry, &mut |piece| {
                    hasher.update(piece);
                    Ok(())
                })?;
                let indexed = Indexed { offset, size: entry.decompressed_size };
                pack.index.insert(hasher.try_finalize().map_err(failed)?, indexed);
                compressed
            } else {
                deltas.push(offset);
                pack.inflate(&entry, &mut |_| Ok(()))?
            };
            offset = entry.data_offset + compressed;
        }
        // The base of a delta may be a later delta.
        while !deltas.is_empty() {
            let before = deltas.len();
            for offset in std::mem::take(&mut deltas) {
                let entry = pack.entries.entry(offset).map_err(failed)?;
                let identify = |kind, bytes: &[u8]| {
                    Ok((gix::objs::compute_hash(HASH, kind, bytes).map_err(failed)?, bytes.len() as u64))
                };
                match pack.with_delta(entry, identify)? {
                    Some((id, size)) => drop(pack.index.entry(id).or_insert(Indexed { offset, size })),
                    None => deltas.push(offset),
                }
            }
            if deltas.len() == before {
                return Err(invalid("the server sent a delta without its base"));
            }
        }
        Ok(pack)
    }

    /// The bytes of a file, without reading it.
    pub(super) fn size(&self, id: &gix::oid) -> io::Result<u64> {
        let indexed = self.index.get(id).ok_or_else(|| invalid(format!("the server did not send the blob {id}")))?;
        Ok(indexed.size)
    }

    /// Passes the content of an object to `consume`.
    pub(super) fn stream(&self, id: &gix::oid, kind: Kind, consume: Consumer<'_>) -> io::Result<()> {
        let missing = || invalid(format!("the server did not send the {kind} {id}"));
        let entry = self.entries.entry(self.index.get(id).ok_or_else(missing)?.offset).map_err(failed)?;
        match entry.header.as_kind() {
            Some(found) if found == kind => self.inflate(&entry, consume).map(drop),
            Some(_) => Err(missing()),
            None => {
                let pieces = |found, bytes: &[u8]| {
                    if found == kind { bytes.chunks(PIECE).try_for_each(consume) } else { Err(missing()) }
                };
                self.with_delta(entry, pieces)?.ok_or_else(missing)
            }
        }
    }

    /// Reads an object of at most `limit` bytes into memory.
    pub(super) fn read(&self, id: &gix::oid, kind: Kind, limit: usize) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        self.stream(id, kind, &mut |piece| {
            content.extend_from_slice(piece);
            if content.len() > limit {
                Err(too_large(&format!("its {kind} {id} has more than {limit} bytes")))
            } else {
                Ok(())
            }
        })?;
        Ok(content)
    }

    /// Decompresses the data of an entry. Returns its compressed size.
    fn inflate(&self, entry: &data::Entry, consume: Consumer<'_>) -> io::Result<u64> {
        (&self.file).seek(SeekFrom::Start(entry.data_offset))?;
        let mut decoder = ZlibDecoder::new(BufReader::new(&self.file));
        let mut piece = vec![0; PIECE];
        while !self.stop.is_cancelled() {
            match (decoder.read(&mut piece)?, decoder.total_out()) {
                (0, size) if size == entry.decompressed_size => return Ok(decoder.total_in()),
                (length @ 1.., size) if size <= entry.decompressed_size => consume(&piece[..length])?,
                _ => return Err(invalid("the server sent an object with a wrong size")),
            }
        }
        Err(cancelled())
    }

    /// Applies a delta, and calls `consume` with the result. `None`: its base is not in the index.
    fn with_delta<T>(
        &self,
        entry: data::Entry,
        consume: impl FnOnce(Kind, &[u8]) -> io::Result<T>,
    ) -> io::Result<Option<T>> {
        let Some(chain) = self.chain(&entry)? else { return Ok(None) };
        let _lock = (self.check_cost(&chain)? > SMALL_DELTA_MEMORY).then(|| DELTA.lock());
        if self.stop.is_cancelled() {
            return Err(cancelled());
        }
        let find_base = |id: &gix::oid, _: &mut Vec<u8>| {
            self.index.get(id).map(|base| self.entries.entry(base.offset).map(ResolvedBase::InPack)).transpose()
        };
        let (mut bytes, mut inflate) = (Vec::new(), gix::zlib::Inflate::default());
        match self.entries.decode_entry(entry, &mut bytes, &mut inflate, &find_base, &mut cache::Never) {
            Ok(object) => consume(object.kind, &bytes).map(Some),
            Err(error) if error.is_resource_exhausted() => Err(too_large(&format!(
                "a delta of its files needs more than {} MiB of memory",
                MAX_DELTA_MEMORY >> 20
            ))),
            Err(error) => Err(failed(error)),
        }
    }

    /// Follows the bases of a delta, and reads only headers. `None`: one of them is not in the index.
    fn chain(&self, delta: &data::Entry) -> io::Result<Option<Chain>> {
        let (mut deltas, mut entry) = (Vec::new(), delta.clone());
        while !self.stop.is_cancelled() {
            let base_offset = match entry.header {
                Header::OfsDelta { base_distance } => entry.checked_base_pack_offset(base_distance),
                Header::RefDelta { base_id } => self.index.get(&base_id).map(|base| base.offset),
                Header::Commit | Header::Tree | Header::Blob | Header::Tag => {
                    return Ok(Some(Chain { deltas, base: entry }));
                }
            };
            let Some(base_offset) = base_offset else { return Ok(None) };
            if deltas.len() == MAX_CHAIN_DELTAS {
                return Err(invalid(format!("the server sent a chain of more than {MAX_CHAIN_DELTAS} deltas")));
            }
            deltas.push(entry);
            entry = self.entries.entry(base_offset).map_err(failed)?;
        }
        Err(cancelled())
    }

    /// Refuses a chain that exceeds [`MAX_CHAIN_WORK`]. Returns the bytes of memory that it needs.
    fn check_cost(&self, chain: &Chain) -> io::Result<u64> {
        let (mut work, mut instructions, mut largest) = (0_u64, 0, chain.base.decompressed_size);
        for delta in &chain.deltas {
            let mut header = Vec::new();
            let compressed = self.inflate(delta, &mut |piece| {
                header.extend(piece.iter().take(DELTA_HEADER_BYTES - header.len()));
                Ok(())
            })?;
            let size = result_size(&header).ok_or_else(|| invalid("the server sent a delta without a size"))?;
            work = work.saturating_add(size).saturating_add(compressed + delta.decompressed_size);
            if work > MAX_CHAIN_WORK {
                return Err(too_large(&format!("a chain of its deltas has more than {} GiB", MAX_CHAIN_WORK >> 30)));
            }
            instructions += delta.decompressed_size;
            largest = largest.max(size);
        }
        Ok(largest.saturating_mul(2).saturating_add(instructions))
    }
}

/// The second size in the header of a delta. Each byte has 7 bits of a size, the lowest first, and a flag that more
/// bytes follow.
fn result_size(header: &[u8]) -> Option<u64> {
    let is_last = |byte: &u8| byte & 0x80 == 0;
    let bytes = header.split_inclusive(is_last).nth(1).filter(|bytes| bytes.last().is_some_and(is_last))?;
    bytes.iter().rev().try_fold(0_u64, |size, byte| Some(size.checked_mul(0x80)? | u64::from(byte & 0x7f)))
}
