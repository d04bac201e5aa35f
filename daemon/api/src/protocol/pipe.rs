//! Bounded pipes between the streams of requests and the blocking code that reads or writes archives.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::backends::Upload;

/// Chunks of an upload or download that may wait.
const CAPACITY: usize = 16;
/// Bytes that are collected before they are sent.
const BUFFER: usize = 64 << 10;

/// A blocking reader of an upload. The client waits while the reader is busy.
pub(crate) fn reader(mut upload: Upload) -> impl Read + Send + 'static {
    let (sender, receiver) = mpsc::channel::<io::Result<Bytes>>(CAPACITY);
    // Ends with the upload, or when the reader has gone.
    tokio::spawn(async move {
        while let Some(chunk) = upload.next().await {
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    });
    PipeReader { receiver, current: Bytes::new() }
}

struct PipeReader {
    receiver: mpsc::Receiver<io::Result<Bytes>>,
    current: Bytes,
}

impl Read for PipeReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            match self.receiver.blocking_recv() {
                Some(chunk) => self.current = chunk?,
                None => return Ok(0),
            }
        }
        let n = out.len().min(self.current.len());
        self.current.copy_to_slice(&mut out[..n]);
        Ok(n)
    }
}

/// The blocking end of a download.
pub(crate) type Writer = io::BufWriter<ChunkWriter>;

/// See [`Writer`].
#[derive(Debug)]
pub(crate) struct ChunkWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChunkWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let gone = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected");
        self.0.blocking_send(Ok(Bytes::copy_from_slice(data))).map_err(gone)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A download that `write` produces. It ends with an error if `write` fails.
pub(crate) fn download<E, W>(write: impl FnOnce(Writer) -> W) -> Upload
where
    E: std::fmt::Display + Send + 'static,
    W: Future<Output = Result<(), E>> + Send + 'static,
{
    let (chunks, stream) = mpsc::channel(CAPACITY);
    let written = write(Writer::with_capacity(BUFFER, ChunkWriter(chunks.clone())));
    // Ends with the files, or when the reader has gone.
    tokio::spawn(async move {
        if let Err(error) = written.await {
            let _ = chunks.send(Err(io::Error::other(error.to_string()))).await;
        }
    });
    Box::pin(ReceiverStream::new(stream))
}
