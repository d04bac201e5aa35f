//! Archives on their way to the node: made while they are sent or read from a file, with a bar on a terminal.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::stream::try_unfold;
use futures::{Stream, TryStreamExt as _};
use indicatif::ProgressBar;
use tokio::fs::File;
use tokio::sync::mpsc;
use tokio_util::io::ReaderStream;

use crate::platform;

/// Size of the chunks in which files are read, in bytes.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// Number of chunks that are buffered.
const CHANNEL_CAPACITY: usize = 4;

/// Reads a file, or else standard input. Also returns the size in bytes, unless it is a pipe or device.
pub(crate) async fn file(path: Option<&Path>) -> Result<(ReaderStream<File>, Option<u64>)> {
    let file = match path {
        Some(path) => File::open(path).await.with_context(|| format!("{} can't be read", path.display()))?,
        None => File::from_std(platform::duplicate(io::stdin())?),
    };
    let size = file.metadata().await.ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());
    Ok((ReaderStream::with_capacity(file, CHUNK_BYTES), size))
}

/// Advances a bar by the bytes that pass.
pub(crate) fn counted(
    source: impl Stream<Item = io::Result<Bytes>>,
    bar: ProgressBar,
) -> impl Stream<Item = io::Result<Bytes>> {
    source.inspect_ok(move |piece| bar.inc(piece.len() as u64))
}

/// Runs `write` on a thread and returns its output as a stream. An error of `write` ends the stream.
pub(crate) fn stream(
    write: impl FnOnce(ChunkWriter) -> io::Result<()> + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + Sync + 'static {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    // Writing fails when the receiver is dropped, which ends the thread.
    let writer = tokio::task::spawn_blocking(move || write(ChunkWriter(sender)));
    try_unfold((receiver, writer), |(mut receiver, writer)| async move {
        match receiver.recv().await {
            Some(piece) => Ok(Some((piece, (receiver, writer)))),
            None => writer.await.map_err(io::Error::other)?.map(|()| None),
        }
    })
}

/// Begins an archive that nodes can read. Symbolic links stay links.
pub(crate) fn archive<W: Write>(out: W) -> tar::Builder<BufWriter<W>> {
    let mut archive = tar::Builder::new(BufWriter::with_capacity(CHUNK_BYTES, out));
    archive.follow_symlinks(false);
    // Nodes do not read the format for sparse files.
    archive.sparse(false);
    archive
}

/// The header of a regular file of root. It has all numbers, because nodes refuse a header that lacks one.
pub(crate) fn file_header(size: u64) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(size);
    header
}

/// The writing end of the stream. Writes block while the buffer is full.
pub(crate) struct ChunkWriter(mpsc::Sender<Bytes>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.blocking_send(Bytes::copy_from_slice(bytes)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
