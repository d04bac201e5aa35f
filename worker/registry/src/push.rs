//! Pushes an image: first the blobs that the registry does not have, several at the same time, then the manifest.

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, StatusCode, header};
use reqwest::{Body, Url};
use skep_image::{Descriptor, Digest, Reference, Store};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;

use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::progress::{Progress, Pushed};
use crate::session::{Access, Session};
use crate::transfer::short;
use crate::{Registries, retry};

/// Number of blobs that are sent at the same time.
const PARALLEL: usize = 3;
/// Size of the chunks that are read from disk, in bytes, and maximum number of chunks that wait for the network.
const CHUNK: usize = 64 << 10;
const QUEUE: usize = 16;

impl Registries {
    /// Pushes the image `source`, a name or an id, to the registry in `name`. Returns the digest of the manifest.
    pub async fn push(
        &self,
        source: &str,
        name: &Reference,
        credentials: &Credentials,
        progress: &Progress,
    ) -> Result<Digest> {
        let name = name.clone().without_digest().or_latest();
        let (store, wanted) = (Arc::clone(&self.store), source.to_owned());
        let image = spawn_blocking(move || store.portable(&wanted)).await??;
        for layer in &image.layers {
            progress.status(short(&layer.digest), "Preparing").await;
        }
        let session = self.connect(name.domain(), name.path(), Access::Push, credentials).await?;
        let permits = Semaphore::new(PARALLEL);
        let mut sent = Vec::new();
        for layer in &image.layers {
            sent.push(self.send(&session, layer, progress.clone(), &permits));
        }
        // Without progress: the configuration is not a layer.
        sent.push(self.send(&session, &image.config, Progress::default(), &permits));
        futures::future::try_join_all(sent).await?;
        let tag = name.tag().unwrap_or("latest");
        let url = session.of_repository(&format!("manifests/{tag}"))?;
        let put = |request: reqwest::RequestBuilder| {
            request.header(header::CONTENT_TYPE, &image.manifest_type).body(image.manifest.clone())
        };
        session.request(&Method::PUT, url, put).await?;
        let size = image.manifest.len();
        progress.pushed(Pushed { tag: tag.to_owned(), digest: image.digest.to_string(), size }).await;
        let (store, id, pushed) = (Arc::clone(&self.store), image.id, image.digest.clone());
        spawn_blocking(move || store.pushed(&id, &name, &pushed)).await??;
        Ok(image.digest)
    }

    /// Sends a blob if the registry does not have it.
    async fn send(&self, session: &Session, blob: &Descriptor, progress: Progress, permits: &Semaphore) -> Result<()> {
        let _permit = permits.acquire().await;
        let id = short(&blob.digest);
        let url = session.of_repository(&format!("blobs/{}", blob.digest))?;
        match session.request(&Method::HEAD, url, |request| request).await {
            Ok(_) => {
                progress.status(id, "Layer already exists").await;
                return Ok(());
            }
            Err(Error::Status { status: 404, .. }) => {}
            Err(error) => return Err(error),
        }
        let mut failed = 0;
        while let Err(error) = upload(session, &self.store, blob, &progress).await {
            failed += 1;
            let Some(pause) = retry::pause(&error, failed) else { return Err(error) };
            tracing::info!(digest = %blob.digest, %error, ?pause, "upload failed; trying again");
            progress.status(id, format!("Retrying in {} seconds", pause.as_secs().max(1))).await;
            tokio::time::sleep(pause).await;
        }
        progress.status(id, "Pushed").await;
        Ok(())
    }
}

async fn upload(session: &Session, store: &Arc<Store>, blob: &Descriptor, progress: &Progress) -> Result<()> {
    let begin = session.of_repository("blobs/uploads/")?;
    let response = session.authorized(&Method::POST, &begin, &|request| request).await?;
    let location = response.headers().get(header::LOCATION).and_then(|location| location.to_str().ok());
    let mut target: Url = location
        .and_then(|location| begin.join(location).ok())
        .ok_or_else(|| session.invalid("the answer has no address for the upload".to_owned()))?;
    target.query_pairs_mut().append_pair("digest", blob.digest.as_str());
    let put = |request: reqwest::RequestBuilder| {
        let body = read_blob(store, blob, progress);
        request
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, blob.size)
            .body(Body::wrap_stream(body))
    };
    let response = session.authorized(&Method::PUT, &target, &put).await?;
    if response.status() == StatusCode::CREATED {
        return Ok(());
    }
    Err(session.invalid(format!("it returned {} for an upload", response.status())))
}

/// Reads a blob on a separate thread. The thread ends when the stream is dropped.
fn read_blob(
    store: &Arc<Store>,
    blob: &Descriptor,
    progress: &Progress,
) -> impl futures::Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    let (chunks, stream) = mpsc::channel(QUEUE);
    let (store, blob, progress) = (Arc::clone(store), blob.clone(), progress.clone());
    spawn_blocking(move || {
        let mut reader = match store.open_blob(&blob.digest) {
            Ok(reader) => reader,
            Err(error) => return drop(chunks.blocking_send(Err(std::io::Error::other(error)))),
        };
        let mut done = 0;
        loop {
            let mut chunk = Vec::with_capacity(CHUNK);
            let read = reader.by_ref().take(CHUNK as u64).read_to_end(&mut chunk);
            done += chunk.len() as u64;
            let last = chunk.is_empty();
            let sent = match read {
                Ok(_) if last => return,
                Ok(_) => chunks.blocking_send(Ok(Bytes::from(chunk))),
                Err(error) => return drop(chunks.blocking_send(Err(error))),
            };
            if sent.is_err() {
                return;
            }
            progress.amount(short(&blob.digest), "Pushing", done, blob.size);
        }
    });
    ReceiverStream::new(stream)
}
