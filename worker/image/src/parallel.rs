//! Uses several cores for the compression and the digest of one layer. Each takes about as long as writing its files.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, Builder, JoinHandle, ScopedJoinHandle};

use libdeflater::{CompressionLvl, Compressor};

use crate::codec::decompress;
use crate::digest::{Digest, Digester};

/// What passes between two threads at once, and how many such chunks wait.
const CHUNK_BYTES: usize = 256 << 10;
const QUEUED_CHUNKS: usize = 16;
/// The input of one member of a gzip stream. A member starts without a dictionary, which costs 0.3 % at this size.
const MEMBER_BYTES: usize = 4 << 20;
/// The fastest level that compresses, because a push waits for the compression.
const GZIP_LEVEL: i32 = 1;
/// Limits the memory for members.
const MAX_THREADS: usize = 8;

/// Decompresses a stream on a second thread while `consume` reads it. With `is_hashed`, a third one computes the digest
/// of the content. That covers at least what `consume` has read.
pub(crate) fn decompressed<T>(
    stream: impl Read + Send,
    is_hashed: bool,
    consume: impl FnOnce(&mut dyn Read) -> T,
) -> io::Result<(T, Option<Digest>)> {
    let ((to_reader, chunks), (to_hasher, unhashed)) = (sync_channel(QUEUED_CHUNKS), sync_channel(QUEUED_CHUNKS));
    let to_hasher = is_hashed.then_some(to_hasher);
    let produce = move || {
        let copied = decompress(stream).and_then(|mut content| {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                let read = content.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
                let chunk = Chunk(Arc::new(chunk));
                to_hasher.iter().for_each(|to_hasher| drop(to_hasher.send(chunk.clone())));
                if to_reader.send(Ok(chunk)).is_err() || read? == 0 {
                    return Ok(());
                }
            }
        });
        copied.unwrap_or_else(|error| drop(to_reader.send(Err(error))));
    };
    let hash = move || {
        let mut digester = Digester::default();
        unhashed.into_iter().for_each(|chunk: Chunk| digester.update(chunk));
        digester.finish()
    };
    thread::scope(|scope| {
        let mut reader = ChunkReader { chunks, current: Cursor::default() };
        let hasher = is_hashed.then(|| Builder::new().spawn_scoped(scope, hash)).transpose()?;
        let producer = Builder::new().spawn_scoped(scope, produce)?;
        let result = consume(&mut reader);
        // Ends the producer if the consumer has stopped early.
        drop(reader);
        join(producer);
        Ok((result, hasher.map(join)))
    })
}

/// Lets two functions read a stream at the same time, `second` on a thread of its own. Each sees an end when the other
/// one returns.
pub(crate) fn teed<A, B: Send>(
    stream: impl Read,
    first: impl FnOnce(&mut dyn Read) -> A,
    second: impl FnOnce(&mut dyn Read) -> B + Send,
) -> io::Result<(A, B)> {
    let (copies, chunks) = sync_channel(QUEUED_CHUNKS);
    thread::scope(|scope| {
        let read_copy = move || second(&mut ChunkReader { chunks, current: Cursor::default() });
        let thread = Builder::new().spawn_scoped(scope, read_copy)?;
        let result = first(&mut Tee { stream, copies });
        Ok((result, join(thread)))
    })
}

/// Lets the disk write what a file has got so far, while the CPUs continue. Otherwise the final sync would have
/// all of that work.
pub(crate) fn start_writeback(file: &File) {
    // The kernel starts to write the dirty pages, and drops only the others. An error shows in the final sync.
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

struct Tee<R> {
    stream: R,
    copies: SyncSender<io::Result<Chunk>>,
}

impl<R: Read> Read for Tee<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        Ok(self.copies.send(Ok(Chunk(Arc::new(buffer[..count].to_vec())))).map_or(0, |()| count))
    }
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

#[derive(Clone, Default)]
struct Chunk(Arc<Vec<u8>>);

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

struct ChunkReader {
    chunks: Receiver<io::Result<Chunk>>,
    current: Cursor<Chunk>,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.current.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let Ok(next) = self.chunks.recv() else { return Ok(0) };
            self.current = Cursor::new(next?);
        }
    }
}

/// Compresses a stream as a series of gzip members (RFC 1952, 2.2). The result does not depend on the number of cores
/// or on the time, so the same content always has the same digest.
pub(crate) struct ParallelGzip<R> {
    plain: R,
    /// The next members, two for each core: their times differ, and the reader needs time as well.
    members: VecDeque<JoinHandle<io::Result<Vec<u8>>>>,
    output: Cursor<Vec<u8>>,
}

impl<R: Read> ParallelGzip<R> {
    pub(crate) fn new(plain: R) -> Self {
        Self { plain, members: VecDeque::new(), output: Cursor::default() }
    }

    /// The next member; empty at the end.
    fn compress(&mut self) -> io::Result<Vec<u8>> {
        let threads = MAX_THREADS.min(2 * thread::available_parallelism().map_or(1, NonZero::get));
        while self.members.len() < threads {
            let mut input = Vec::with_capacity(MEMBER_BYTES);
            if self.plain.by_ref().take(MEMBER_BYTES as u64).read_to_end(&mut input)? == 0 {
                break;
            }
            self.members.push_back(Builder::new().spawn(move || gzip_member(&input))?);
        }
        let next = self.members.pop_front();
        next.map_or(Ok(Vec::new()), |thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    }
}

fn gzip_member(input: &[u8]) -> io::Result<Vec<u8>> {
    let mut compressor = Compressor::new(CompressionLvl::new(GZIP_LEVEL).unwrap_or_default());
    let mut member = vec![0; compressor.gzip_compress_bound(input.len())];
    let length = compressor.gzip_compress(input, &mut member).map_err(io::Error::other)?;
    member.truncate(length);
    Ok(member)
}

impl<R: Read> Read for ParallelGzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.output.position() == self.output.get_ref().len() as u64 {
            self.output = Cursor::new(self.compress()?);
        }
        self.output.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_of_several_members_returns_with_its_digest_and_a_cut_stream_fails() -> io::Result<()> {
        let plain: Vec<u8> = (0..=250).cycle().take(2 * MEMBER_BYTES + 7).collect();
        let mut packed = Vec::new();
        ParallelGzip::new(plain.as_slice()).read_to_end(&mut packed)?;
        let mut unpacked = Vec::new();
        let (read, digest) = decompressed(packed.as_slice(), true, |content| content.read_to_end(&mut unpacked))?;
        assert!(read.is_ok() && unpacked == plain && digest == Some(Digest::of(&plain)));
        let cut = decompressed(&packed[..packed.len() - 3], false, |content| content.read_to_end(&mut unpacked))?;
        assert!(cut.0.is_err() && cut.1.is_none());
        decompressed(packed.as_slice(), true, |_| ()).map(drop)
    }
}
