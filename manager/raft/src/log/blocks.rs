//! The file that contains the log and the snapshots. Its blocks are allocated before they are needed, and are written
//! in place again and again. So a manager needs no free block and no free inode of the file system, which tasks can use
//! up.
//!
//! The first two blocks are slots for the [`Superblock`], which lists the blocks of the log and of the current
//! snapshot. The slots are written alternately, so a crash leaves one intact. A block is free when neither the durable
//! superblock nor a reader or writer has a [`Chain`] with it. [`super::room`] decides the size of the file.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use prost::Message;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use skep_proto::v1;

use super::crypt::Cipher;
use super::error::{DiskError, invalid};
use super::room::{BLOCK, Room};

const SLOTS: u64 = 2;
const AAD: &[u8] = b"superblock";

/// The number of a block after the superblock's slots. The block is in use while a clone exists.
type Block = Arc<u64>;

/// The blocks of a stream of bytes.
#[derive(Clone, Default)]
pub(crate) struct Chain {
    /// The number of blocks that were dropped from the start. Offsets still count them.
    dropped: u64,
    blocks: Arc<Vec<Block>>,
}

/// What the file contains.
#[derive(Clone, Default)]
pub(crate) struct Superblock {
    pub(crate) log: Chain,
    /// Without blocks if there is no snapshot.
    pub(crate) snapshot: Chain,
    pub(crate) values: SuperblockValues,
}

/// The values that are stored in the superblock itself, so that they need no free block.
#[derive(Clone, Message)]
pub(crate) struct SuperblockValues {
    /// Counts the writes of the superblock.
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(message, optional, tag = "2")]
    pub(crate) vote: Option<v1::RaftVote>,
    #[prost(message, optional, tag = "3")]
    pub(crate) committed: Option<v1::RaftLogId>,
    #[prost(message, optional, tag = "4")]
    pub(crate) purged: Option<v1::RaftLogId>,
    /// Offset of the log's first record.
    #[prost(uint64, tag = "5")]
    pub(crate) log_start: u64,
}

/// A slot has the length of this message after encryption, a checksum, and the encrypted message. The checksum tells a
/// damaged slot from a wrong key.
#[derive(Message)]
struct StoredSuperblock {
    #[prost(message, required, tag = "1")]
    values: SuperblockValues,
    #[prost(uint64, tag = "2")]
    log_dropped: u64,
    #[prost(uint64, repeated, tag = "3")]
    log: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    snapshot: Vec<u64>,
}

/// Who syncs the file. The kernel reports a failed write once to each descriptor, so each has its own.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    Log,
    Snapshot,
}

/// See the module documentation.
pub(crate) struct BlockFile {
    pub(crate) path: PathBuf,
    pub(crate) cipher: Arc<Cipher>,
    /// A descriptor for each [`Part`]. `None`: closed.
    files: RwLock<Option<[File; 2]>>,
    /// Held from a part's sync until the file is closed because of its failure.
    syncing: [Mutex<()>; 2],
    superblock: Mutex<Superblock>,
    blocks: Mutex<Vec<Block>>,
    /// Never held during I/O.
    room: Mutex<Room>,
}

impl Chain {
    /// Size of the blocks in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK
    }

    /// The offset after the last block.
    pub(crate) fn end(&self) -> u64 {
        self.dropped * BLOCK + self.size()
    }

    /// The blocks that contain a range of the stream.
    pub(crate) fn slice(&self, range: Range<u64>) -> Self {
        let kept = range.start / BLOCK..range.end.div_ceil(BLOCK);
        Self { dropped: kept.start, blocks: Arc::new(kept.map_while(|number| self.get(number).cloned()).collect()) }
    }

    fn get(&self, number: u64) -> Option<&Block> {
        self.blocks.get(usize::try_from(number.checked_sub(self.dropped)?).ok()?)
    }

    /// Divides `len` bytes at an offset of the stream, and calls `access` with each part and its offset in the file.
    fn each_part(
        &self,
        offset: u64,
        len: usize,
        mut access: impl FnMut(Range<usize>, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < len {
            let at = offset + done as u64;
            let block = self.get(at / BLOCK).ok_or(io::ErrorKind::UnexpectedEof)?;
            let end = len.min(done + (BLOCK - at % BLOCK) as usize);
            access(done..end, block_offset(**block) + at % BLOCK)?;
            done = end;
        }
        Ok(())
    }
}

impl BlockFile {
    /// Creates a file without content. `reserve`: see [`Room`].
    pub(crate) fn create(path: &Path, cipher: Arc<Cipher>, reserve: u64) -> io::Result<Self> {
        allocate(&open_in_place(path)?, 0..block_offset(0))?;
        let file = Self::without_content(path, cipher, reserve)?;
        file.commit(Part::Log, |_| {})?;
        Ok(file)
    }

    /// Opens a file of [`Self::create`].
    pub(crate) fn open(path: &Path, cipher: Arc<Cipher>, reserve: u64) -> Result<Self, DiskError> {
        let dir = path.parent().unwrap_or(path);
        let failed = |error| DiskError::of(dir, error);
        let file = Self::without_content(path, cipher, reserve).map_err(failed)?;
        // A killed process may have left writes that can be read, but are not durable.
        file.sync(Part::Log).map_err(failed)?;
        let mut superblocks = Vec::new();
        for slot in 0..SLOTS {
            let mut bytes = vec![0; BLOCK as usize];
            file.with(Part::Log, |file| file.read_exact_at(&mut bytes, slot * BLOCK)).map_err(failed)?;
            let Some(sealed) = slot_content(&bytes) else { continue };
            let plain = file.cipher.open(AAD, sealed, String::new);
            let plain = plain.map_err(|_| DiskError::WrongKey { dir: dir.into() })?;
            superblocks.push(StoredSuperblock::decode(&plain[..]).map_err(|error| failed(invalid(error)))?);
        }
        let newest = superblocks.into_iter().max_by_key(|superblock| superblock.values.sequence);
        newest
            .ok_or_else(|| invalid("its superblock is unreadable"))
            .and_then(|superblock| file.load(superblock))
            .map_err(failed)?;
        Ok(file)
    }

    fn without_content(path: &Path, cipher: Arc<Cipher>, reserve: u64) -> io::Result<Self> {
        let files = [open_in_place(path)?, open_in_place(path)?];
        let size = files[0].metadata()?.len();
        // A copy of the file may have holes. On a full disk this can fail although it has none.
        fallocate(&files[0], FallocateFlags::empty(), 0, size).ok();
        let count = (size / BLOCK).saturating_sub(SLOTS);
        Ok(Self {
            path: path.into(),
            cipher,
            files: RwLock::new(Some(files)),
            syncing: Default::default(),
            superblock: Mutex::default(),
            blocks: Mutex::new((0..count).map(Arc::new).collect()),
            room: Mutex::new(Room { reserve, ..Room::default() }),
        })
    }

    fn load(&self, stored: StoredSuperblock) -> io::Result<()> {
        let chain = |dropped, numbers: &[u64]| {
            let all = self.blocks.lock();
            let blocks: Option<_> = numbers.iter().map(|number| all.get(*number as usize).cloned()).collect();
            blocks.map(|blocks| Chain { dropped, blocks: Arc::new(blocks) }).ok_or(io::ErrorKind::UnexpectedEof)
        };
        let (log, snapshot) = (chain(stored.log_dropped, &stored.log)?, chain(0, &stored.snapshot)?);
        *self.superblock.lock() = Superblock { log, snapshot, values: stored.values };
        self.resize(Part::Log)
    }

    /// The durable superblock.
    pub(crate) fn superblock(&self) -> Superblock {
        self.superblock.lock().clone()
    }

    /// Does not wait for the disk.
    pub(crate) fn room(&self) -> Room {
        *self.room.lock()
    }

    /// Waits for running reads and writes. All later ones fail.
    pub(crate) fn close(&self) {
        *self.files.write() = None;
    }

    fn with<T>(&self, part: Part, access: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        let files = self.files.read();
        access(&files.as_ref().ok_or_else(|| io::Error::other("the raft log is closed"))?[part as usize])
    }

    /// Reads from a stream. `UnexpectedEof`: the chain ends before.
    pub(crate) fn read(&self, chain: &Chain, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.with(Part::Log, |file| {
            chain.each_part(offset, bytes.len(), |range, at| file.read_exact_at(&mut bytes[range], at))
        })
    }

    /// Writes to a stream, and adds blocks to its chain. `StorageFull`: no block is free, and the file can't grow.
    pub(crate) fn write(&self, part: Part, chain: &mut Chain, offset: u64, bytes: &[u8]) -> io::Result<()> {
        while chain.end() < offset + bytes.len() as u64 {
            Arc::make_mut(&mut chain.blocks).push(self.take(part)?);
        }
        self.with(part, |file| chain.each_part(offset, bytes.len(), |range, at| file.write_all_at(&bytes[range], at)))
    }

    /// Makes all writes durable. A failure closes the file, because a repeated sync could succeed although data is
    /// lost.
    pub(crate) fn sync(&self, part: Part) -> io::Result<()> {
        let _syncing = self.syncing[part as usize].lock();
        self.with(part, File::sync_data).inspect_err(|_| self.close()).map_err(io::Error::other)
    }

    /// Changes the superblock, and makes it and all writes durable. After a crash during this call, the new superblock
    /// may be on disk without the writes since the last sync.
    pub(crate) fn commit(&self, part: Part, change: impl FnOnce(&mut Superblock)) -> io::Result<()> {
        let mut durable = self.superblock.lock();
        let mut superblock = durable.clone();
        change(&mut superblock);
        superblock.values.sequence += 1;
        let slot = self.encode(&superblock)?;
        self.with(part, |file| file.write_all_at(&slot, superblock.values.sequence % SLOTS * BLOCK))?;
        self.sync(part)?;
        *durable = superblock;
        drop(durable);
        self.resize(part)
    }

    fn encode(&self, superblock: &Superblock) -> io::Result<Vec<u8>> {
        let numbers = |chain: &Chain| chain.blocks.iter().map(|block| **block).collect();
        let (log, snapshot) = (numbers(&superblock.log), numbers(&superblock.snapshot));
        let stored =
            StoredSuperblock { values: superblock.values.clone(), log_dropped: superblock.log.dropped, log, snapshot };
        let sealed = self.cipher.seal(AAD, &stored.encode_to_vec()).map_err(io::Error::other)?;
        let len = u32::try_from(sealed.len()).map_err(io::Error::other)?.to_be_bytes();
        let slot = [&len[..], digest(&SHA256, &sealed).as_ref(), &sealed].concat();
        if slot.len() as u64 > BLOCK { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(slot) }
    }

    /// Takes the first free block, so that the end of the file becomes free.
    fn take(&self, part: Part) -> io::Result<Block> {
        let mut blocks = self.blocks.lock();
        let count = blocks.len();
        let free = blocks.iter().position(is_free).unwrap_or(count);
        if free == count {
            self.grow(part, &mut blocks, count as u64 + 1)?;
        }
        blocks.get(free).cloned().ok_or_else(|| io::ErrorKind::StorageFull.into())
    }

    /// Gives the file the size of [`Room::target`], as far as the disk allows.
    pub(crate) fn resize(&self, part: Part) -> io::Result<()> {
        let (superblock, mut blocks) = (self.superblock.lock(), self.blocks.lock());
        let capacity = blocks.len() as u64 * BLOCK;
        let room = Room { capacity, log: superblock.log.size(), snapshot: superblock.snapshot.size(), ..self.room() };
        let used = blocks.iter().rfind(|block| !is_free(block)).map_or(0, |last| **last + 1);
        let count = room.target().div_ceil(BLOCK).max(used);
        // A full disk may refuse even to shorten a file.
        if count < blocks.len() as u64 && self.with(part, |file| file.set_len(block_offset(count))).is_ok() {
            blocks.truncate(count as usize);
        }
        self.grow(part, &mut blocks, count)?;
        *self.room.lock() = Room { capacity: blocks.len() as u64 * BLOCK, ..room };
        Ok(())
    }

    /// Adds blocks until there are `count`, or until the file system refuses one.
    fn grow(&self, part: Part, blocks: &mut Vec<Block>, count: u64) -> io::Result<()> {
        let before = blocks.len();
        let has = |from, to| self.with(part, |file| allocate(file, block_offset(from)..block_offset(to))).is_ok();
        let has_all = count <= before as u64 || has(before as u64, count);
        blocks.extend((before as u64..count).take_while(|number| has_all || has(*number, number + 1)).map(Arc::new));
        // A superblock must not become durable before the blocks that it lists exist.
        if blocks.len() > before { self.sync(part) } else { Ok(()) }
    }
}

/// Opens or creates a file whose blocks are overwritten without new ones.
pub(super) fn open_in_place(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
    if file.metadata()?.len() == 0 {
        // For btrfs. File systems that always write in place refuse or ignore the flag.
        ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW)).ok();
    }
    Ok(file)
}

/// Allocates a range at the end of a file: less than a block, or whole blocks.
pub(super) fn allocate(file: &File, range: Range<u64>) -> io::Result<()> {
    let len = range.end - range.start;
    match rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::empty(), range.start, len)) {
        Err(Errno::OPNOTSUPP) => {
            let zeros = vec![0; len.min(BLOCK) as usize];
            range.step_by(zeros.len()).try_for_each(|at| file.write_all_at(&zeros, at))
        }
        result => Ok(result?),
    }
}

fn is_free(block: &Block) -> bool {
    Arc::strong_count(block) == 1
}

fn block_offset(number: u64) -> u64 {
    (SLOTS + number) * BLOCK
}

/// The encrypted superblock in a slot. `None`: the slot is unused or damaged.
fn slot_content(slot: &[u8]) -> Option<&[u8]> {
    let (len, rest) = slot.split_first_chunk()?;
    let (sum, rest) = rest.split_at_checked(SHA256_OUTPUT_LEN)?;
    rest.get(..u32::from_be_bytes(*len) as usize).filter(|sealed| digest(&SHA256, sealed).as_ref() == sum)
}
