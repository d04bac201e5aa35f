//! Reads the answer to a preview of a repository into memory.

use std::collections::BinaryHeap;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::PathBuf;

use bytes::{Buf as _, Bytes};
use futures::TryStreamExt as _;
use skep_client::ByteStream;
use skep_common::source::CHECKOUT_DIRECTORY;
use skep_compose::MemoryFiles;
use skep_model::source::PreviewHead;
use tokio::runtime::Handle;

use crate::error::API_TIMEOUT;

/// No larger file is a part of a stack; the others are for builds.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// The content of all files. Beyond it the largest are dropped, because those of a project are among the smallest.
const MAX_TOTAL_BYTES: u64 = 48 << 20;
/// The first line has a secret with variables, with escapes.
const MAX_HEAD_BYTES: u64 = 4 << 20;

/// Blocks, on a thread of the runtime.
pub(super) fn read(pieces: ByteStream) -> io::Result<(PreviewHead, MemoryFiles)> {
    let mut reader = BufReader::new(BlockingReader { pieces, rest: Bytes::new() });
    let mut line = Vec::new();
    reader.by_ref().take(MAX_HEAD_BYTES).read_until(b'\n', &mut line)?;
    let mut files = MemoryFiles::new(CHECKOUT_DIRECTORY);
    let (mut kept, mut total) = (BinaryHeap::<(u64, PathBuf)>::new(), 0);
    for entry in tar::Archive::new(reader).entries()? {
        let mut entry = entry?;
        let (path, size, kind) = (entry.path()?.into_owned(), entry.size(), entry.header().entry_type());
        if let Some(target) = entry.link_name()?.filter(|_| kind.is_symlink()) {
            files.add_link(&path, target.into_owned());
        } else if kind.is_file() && size > MAX_FILE_BYTES {
            files.add_unread(&path, size);
        } else if kind.is_file() {
            let mut content = Vec::with_capacity(size as usize);
            entry.read_to_end(&mut content)?;
            files.add(&path, content, entry.header().mode()? & 0o777);
            kept.push((size, path));
            total += size;
        }
        while total > MAX_TOTAL_BYTES
            && let Some((size, largest)) = kept.pop()
        {
            files.add_unread(&largest, size);
            total -= size;
        }
    }
    Ok((serde_json::from_slice(&line)?, files))
}

struct BlockingReader {
    pieces: ByteStream,
    rest: Bytes,
}

impl Read for BlockingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let next = Handle::current().block_on(tokio::time::timeout(API_TIMEOUT, self.pieces.try_next()))?;
            let Some(piece) = next.map_err(io::Error::other)? else { return Ok(0) };
            self.rest = piece;
        }
        (&mut self.rest).reader().read(buffer)
    }
}
