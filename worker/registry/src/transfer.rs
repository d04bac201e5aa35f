//! Fetches a blob into the image store. Receiving, writing and hashing run in parallel. After an interruption, the
//! transfer continues where it stopped.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{Method, StatusCode, header};
use skep_image::{Descriptor, Digest, Download, Fetched, Limits};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::progress::Progress;
use crate::session::{Session, broken};
use crate::{Registries, retry};

/// Maximum number of chunks that wait for the disk.
const QUEUE: usize = 16;
/// Maximum time between two chunks.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// If an attempt transferred at least this many bytes, the count of failed attempts starts again.
const PROGRESS_BYTES: u64 = 1 << 20;

/// The content of a blob as a stream of chunks.
pub type Chunks = BoxStream<'static, Result<Bytes>>;

/// A source of layers: a registry or another node.
pub trait Origin: fmt::Debug + Send + Sync {
    /// Its name, for errors.
    fn name(&self) -> &str;
    /// The content of a blob from an offset. Also returns the actual offset, which is 0 if the source does not support
    /// ranges.
    fn blob<'a>(&'a self, digest: &'a Digest, from: u64) -> BoxFuture<'a, Result<(u64, Chunks)>>;
    /// Whether the source says that the caller may read a blob. That does not prove that it has the blob.
    fn offers<'a>(&'a self, _digest: &'a Digest) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }
}

impl Origin for Session {
    fn name(&self) -> &str {
        &self.endpoint.host
    }

    fn offers<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(url) = self.of_repository(&format!("blobs/{digest}")) else { return false };
            self.authorized(&Method::HEAD, &url, &|request| request).await.is_ok()
        })
    }

    fn blob<'a>(&'a self, digest: &'a Digest, from: u64) -> BoxFuture<'a, Result<(u64, Chunks)>> {
        Box::pin(async move {
            let url = self.of_repository(&format!("blobs/{digest}"))?;
            let range = |request: reqwest::RequestBuilder| {
                if from > 0 { request.header(header::RANGE, format!("bytes={from}-")) } else { request }
            };
            let response = self.authorized(&Method::GET, &url, &range).await?;
            let begins = if response.status() == StatusCode::PARTIAL_CONTENT { from } else { 0 };
            let registry = self.endpoint.host.clone();
            let chunks = response.bytes_stream().map(move |chunk| chunk.map_err(|error| broken(&registry, &error)));
            Ok((begins, chunks.boxed()))
        })
    }
}

impl Registries {
    /// Fetches a blob unless the store has it from this source. Concurrent callers wait for the first one.
    pub(crate) async fn fetch(
        &self,
        origin: &dyn Origin,
        image: &Arc<Fetched>,
        blob: &Descriptor,
        progress: &Progress,
    ) -> Result<()> {
        let _turn = self.blobs.wait(&(image.source(), blob.digest.clone())).await;
        let id = short(&blob.digest);
        let (store, documents, digest) = (Arc::clone(&self.store), Arc::clone(image), blob.digest.clone());
        if spawn_blocking(move || store.has_blob(&documents, &digest)).await? {
            return Ok(());
        }
        let (mut failed, mut reached) = (0, 0);
        loop {
            let download = self.start_download(image.source(), blob).await?;
            let from = download.written();
            let Err(error) = transfer(origin, blob, download, progress).await else { return Ok(()) };
            if from >= reached + PROGRESS_BYTES {
                failed = 0;
            }
            (failed, reached) = (failed + 1, from);
            let Some(pause) = retry::pause(&error, failed) else { return Err(error) };
            tracing::info!(digest = %blob.digest, %error, ?pause, "transfer failed; trying again");
            progress.status(id, format!("Retrying in {} seconds", pause.as_secs().max(1))).await;
            tokio::time::sleep(pause).await;
        }
    }

    async fn start_download(&self, source: String, blob: &Descriptor) -> Result<Download> {
        let (store, blob) = (Arc::clone(&self.store), blob.clone());
        spawn_blocking(move || Ok(store.download(&source, &blob.digest, blob.size, &Limits::default())?)).await?
    }
}

/// Fetches the missing part of a blob and verifies its digest.
async fn transfer(origin: &dyn Origin, blob: &Descriptor, download: Download, progress: &Progress) -> Result<()> {
    let id = short(&blob.digest);
    let from = download.written();
    let mut resumed = from > 0;
    let mut written = download;
    if from < blob.size {
        let (begins, stream) = origin.blob(&blob.digest, from).await?;
        if begins != from {
            resumed = false;
            written = spawn_blocking(move || written.restart().map(|()| written)).await??;
        }
        written = receive(origin, blob, written, stream, progress).await?;
    }
    progress.status(id, "Verifying Checksum").await;
    let registry = origin.name().to_owned();
    spawn_blocking(move || {
        written.finish().map_err(|error| match error {
            skep_image::Error::DigestMismatch { expected, actual, .. } => {
                Error::Corrupt { registry, expected, actual, resumed }
            }
            other => other.into(),
        })
    })
    .await??;
    progress.status(id, "Download complete").await;
    Ok(())
}

/// Writes the stream to disk.
async fn receive(
    origin: &dyn Origin,
    blob: &Descriptor,
    written: Download,
    mut stream: Chunks,
    progress: &Progress,
) -> Result<Download> {
    let unreachable = |why| Error::Unreachable { registry: origin.name().to_owned(), why, refused: false };
    let mut done = written.written();
    let (chunks, received) = mpsc::channel(QUEUE);
    let writer = spawn_blocking(move || write(written, received));
    let mut broken = None;
    loop {
        let chunk = match tokio::time::timeout(CHUNK_TIMEOUT, stream.next()).await {
            Ok(None) => break,
            Ok(Some(chunk)) => chunk,
            Err(_) => Err(unreachable(format!("no data for {} s", CHUNK_TIMEOUT.as_secs()))),
        };
        match chunk {
            Ok(chunk) => {
                done += chunk.len() as u64;
                progress.amount(short(&blob.digest), "Downloading", done, blob.size);
                // Fails if the writer ended with an error, which is returned below.
                if chunks.send(chunk).await.is_err() {
                    break;
                }
            }
            Err(error) => {
                broken = Some(error);
                break;
            }
        }
    }
    drop(chunks);
    let written = writer.await??;
    match broken {
        Some(error) => Err(error),
        None if written.written() < blob.size => {
            Err(unreachable(format!("it ends after {} of {} bytes", written.written(), blob.size)))
        }
        None => Ok(written),
    }
}

fn write(mut download: Download, mut chunks: mpsc::Receiver<Bytes>) -> Result<Download> {
    while let Some(chunk) = chunks.blocking_recv() {
        download.write(&chunk)?;
    }
    Ok(download)
}

/// The short form of a digest for messages.
pub(crate) fn short(digest: &Digest) -> &str {
    &digest.hex()[..12]
}
