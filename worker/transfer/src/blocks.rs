//! Finds the changed blocks of a file. In a move, the sender remembers a hash of each block that it has sent, so the
//! receiver never has to read its copy. In a resync, the receiver sends these hashes.

use std::fs::File;
use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{FileData, FileHole};

/// The smallest block: a page of PostgreSQL.
const MIN_BLOCK_BYTES: u64 = 8 << 10;
/// What is read at once, and the largest block.
const CHUNK_BYTES: u64 = 512 << 10;
/// Larger trees get larger blocks, so that the hashes take about 50 MB up to a size of 1 TB.
const MAX_BLOCKS: u64 = 2 << 20;

/// The size of the blocks for a tree, in bytes.
pub(crate) fn block_bytes(tree_bytes: u64) -> u64 {
    (tree_bytes / MAX_BLOCKS).clamp(MIN_BLOCK_BYTES, CHUNK_BYTES).next_power_of_two()
}

/// A block of the receiver's copy that is no hole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SentBlock {
    pub(crate) offset: u64,
    /// The first half of a BLAKE3 hash. Clients of a database choose its content, so a checksum would not do.
    pub(crate) hash: [u8; 16],
}

/// Compares a file with its copy, one chunk after the other.
pub(crate) struct BlockComparison<'a, I: Iterator> {
    file: &'a File,
    /// The size that the receiver has given its copy. If the file shrinks meanwhile, the rest counts as zeros.
    size: u64,
    block_bytes: u64,
    /// The blocks with data that are not read yet, up to the next hole.
    extent: Range<u64>,
    old: Peekable<I>,
    new: Vec<SentBlock>,
    buffer: Vec<u8>,
}

impl<'a, I: Iterator<Item = SentBlock>> BlockComparison<'a, I> {
    /// `sent`: the blocks of the copy, in ascending order.
    pub(crate) fn new(file: &'a File, size: u64, block_bytes: u64, sent: I) -> Self {
        let old = sent.peekable();
        Self { file, size, block_bytes, extent: 0..0, old, new: Vec::new(), buffer: Vec::new() }
    }

    /// The bytes that this step has read, and the changes for them. `None`: the copy is complete.
    pub(crate) fn step(&mut self) -> io::Result<Option<(u64, Vec<Kind>)>> {
        if self.extent.is_empty() {
            self.extent = self.next_extent()?;
        }
        let start = self.extent.start;
        if let Some(SentBlock { offset, .. }) = self.old.next_if(|block| block.offset < start) {
            while self.old.next_if(|block| block.offset < start).is_some() {}
            return Ok(Some((0, vec![Kind::Hole(FileHole { offset, length: start - offset })])));
        }
        if self.extent.is_empty() {
            return Ok(None);
        }
        let length = (self.extent.end - start).min(CHUNK_BYTES);
        self.read(start, length as usize)?;
        self.extent.start += length;
        let mut changed: Vec<Range<usize>> = Vec::new();
        for (index, content) in self.buffer.chunks(self.block_bytes as usize).enumerate() {
            let at = index * self.block_bytes as usize;
            let mut block = SentBlock { offset: start + at as u64, hash: [0; 16] };
            block.hash.copy_from_slice(&blake3::hash(content).as_bytes()[..16]);
            self.new.push(block);
            if self.old.next_if(|old| old.offset == block.offset) == Some(block) {
                continue;
            }
            match changed.last_mut() {
                Some(run) if run.end == at => run.end += content.len(),
                _ => changed.push(at..at + content.len()),
            }
        }
        let data = |run: Range<usize>| {
            Kind::Data(FileData { offset: start + run.start as u64, content: self.buffer[run].to_vec().into() })
        };
        Ok(Some((length, changed.into_iter().map(data).collect())))
    }

    /// The blocks that were read since the last call.
    pub(crate) fn take_blocks(&mut self) -> Vec<SentBlock> {
        std::mem::take(&mut self.new)
    }

    /// The blocks that the copy has after all steps.
    pub(crate) fn finish(mut self) -> Vec<SentBlock> {
        self.new.shrink_to_fit();
        self.new
    }

    /// The next whole blocks with data. At the end, the empty range at the file's size.
    fn next_extent(&self) -> io::Result<Range<u64>> {
        let (from, size) = (self.extent.end, self.size);
        let find = |wanted| match seek(self.file, wanted) {
            // No data follows, or the file has shrunk.
            Err(Errno::NXIO) => Ok(size),
            found => found.map(|offset| offset.min(size)),
        };
        let data = if from < size { find(SeekFrom::Data(from))? } else { size };
        if data == size {
            return Ok(size..size);
        }
        let hole = find(SeekFrom::Hole(data))?.max(data + 1);
        Ok(data - data % self.block_bytes..hole.next_multiple_of(self.block_bytes).min(size))
    }

    fn read(&mut self, offset: u64, length: usize) -> io::Result<()> {
        if self.buffer.len() != length {
            self.buffer = vec![0; length];
        }
        let mut filled = 0;
        while filled < length {
            match self.file.read_at(&mut self.buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.buffer[filled..].fill(0);
        Ok(())
    }
}
