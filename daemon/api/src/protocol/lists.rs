//! Limits the lists of the swarm that are made or sent at a time.
//!
//! A list of a large cluster takes megabytes until its client has read it. Without a limit, a thousand clients would take the memory
//! and the processors that Raft needs.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use crate::ApiError;
use crate::access::connection::ConnectionHandle;
use crate::routes::route::{Route, Verb};

/// The lists that grow with the cluster.
const PATHS: [&str; 6] = ["/tasks", "/services", "/nodes", "/networks", "/secrets", "/configs"];
const TURNS: usize = 32;
/// How long a request waits for its turn.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A client that reads no chunk for this time is disconnected if no turn is free.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 64 << 10;

/// Clones share their turns.
#[derive(Clone, Debug)]
pub(crate) struct ListTurns(Arc<Semaphore>);

impl Default for ListTurns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TURNS)))
    }
}

pub(crate) fn is_list(route: &Route) -> bool {
    route.verb == Verb::Get && PATHS.contains(&route.path)
}

impl ListTurns {
    /// Waits for a turn before it awaits `list`, and keeps the turn until the client has read the body.
    pub(crate) async fn answer(self, client: ConnectionHandle, list: impl Future<Output = Response>) -> Response {
        let Ok(Ok(turn)) = timeout(WAIT_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await else {
            return ApiError::unavailable("too many clients ask this node for lists; try again later").into_response();
        };
        let response = list.await;
        if response.body().size_hint().upper().is_some_and(|bytes| bytes <= CHUNK_BYTES as u64) {
            return response;
        }
        response.map(|body| {
            let (chunks, sent) = mpsc::channel(1);
            tokio::spawn(async move {
                // Closed while `chunks` exists: otherwise, the body would end as if it were complete.
                if self.send(body, &chunks).await.is_none() && !chunks.is_closed() {
                    client.close();
                }
                drop(turn);
            });
            Body::from_stream(ReceiverStream::new(sent))
        })
    }

    /// `None`: the list has failed, or its client has gone or does not read.
    async fn send(&self, body: Body, chunks: &mpsc::Sender<Result<Bytes, axum::Error>>) -> Option<()> {
        let mut pages = body.into_data_stream();
        while let Some(page) = pages.next().await {
            for chunk in page.ok()?.chunks(CHUNK_BYTES) {
                let permit = loop {
                    match timeout(STALL_TIMEOUT, chunks.reserve()).await {
                        Ok(permit) => break permit.ok()?,
                        Err(_) if self.0.available_permits() == 0 => return None,
                        Err(_) => {}
                    }
                };
                // A copy, because a slice would keep the whole page after the end of the turn.
                permit.send(Ok(Bytes::copy_from_slice(chunk)));
            }
        }
        Some(())
    }
}
