//! Limits the lists of the swarm that are made or sent at a time.
//!
//! A list of a large cluster takes megabytes until its client has read it. Without a limit, a thousand clients would
//! take the memory and the CPUs that Raft needs.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tower::ServiceExt as _;

use crate::ApiError;
use crate::protocol::connection::ConnectionHandle;
use crate::protocol::route::{Route, Verb};

/// The lists that grow with the cluster.
const PATHS: [&str; 6] = ["/tasks", "/services", "/nodes", "/networks", "/secrets", "/configs"];
const TURNS: usize = 32;
/// How long a request waits for its turn.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// A client that reads no chunk for this time is disconnected if no turn is free.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// Clones share their turns.
#[derive(Clone, Debug)]
pub(crate) struct ListTurns {
    turns: Arc<Semaphore>,
    /// The threads of the runtime that may compute lists: all but one.
    threads: Arc<Semaphore>,
}

impl Default for ListTurns {
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1));
        Self { turns: Arc::new(Semaphore::new(TURNS)), threads: Arc::new(Semaphore::new(threads)) }
    }
}

pub(crate) fn is_list(route: &Route) -> bool {
    route.verb == Verb::Get && PATHS.contains(&route.path)
}

impl ListTurns {
    /// Answers an administrator. Limited callers have turns of their own, so they can't take these.
    pub(crate) async fn answer(
        &self,
        client: &ConnectionHandle,
        route: Option<Route>,
        router: Router,
        request: Request,
    ) -> Response {
        let response = Box::pin(async { router.oneshot(request).await.into_response() });
        match route.as_ref().is_some_and(is_list) {
            true => Box::pin(self.clone().list(client.clone(), response)).await,
            false => response.await,
        }
    }

    /// Waits for a turn before it awaits `list`, and keeps the turn until the client has read the body.
    async fn list(self, client: ConnectionHandle, list: impl Future<Output = Response>) -> Response {
        let Ok(Ok(turn)) = timeout(WAIT_TIMEOUT, Arc::clone(&self.turns).acquire_owned()).await else {
            return ApiError::unavailable("this node is busy with too many list requests; try again later")
                .into_response();
        };
        let response = self.compute(list).await;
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

    /// Awaits `work`, and takes one of the threads for each poll. A poll may convert a thousand objects, and the
    /// runtime looks at its timers and sockets only after dozens of polls. While `work` waits, for example for the
    /// leader, others can use the thread.
    async fn compute<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let thread = self.threads.acquire().await;
            // This returns after the runtime has looked at its timers and sockets.
            tokio::task::yield_now().await;
            if let Poll::Ready(result) = futures::poll!(&mut work) {
                return result;
            }
            drop(thread);
            futures::pending!();
        }
    }

    /// `None`: the list has failed, or its client has gone or does not read.
    async fn send(&self, body: Body, chunks: &mpsc::Sender<Result<Bytes, axum::Error>>) -> Option<()> {
        let mut pages = body.into_data_stream();
        while let Some(page) = self.compute(pages.next()).await {
            for chunk in page.ok()?.chunks(CHUNK_BYTES) {
                let permit = loop {
                    match timeout(STALL_TIMEOUT, chunks.reserve()).await {
                        Ok(permit) => break permit.ok()?,
                        Err(_) if self.turns.available_permits() == 0 => return None,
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

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_list_has_a_thread_while_it_computes_and_none_while_it_waits() {
        let lists = ListTurns { threads: Arc::new(Semaphore::new(1)), ..ListTurns::default() };
        let (sender, receiver) = oneshot::channel();
        let computing = lists.compute(async { sender.send(lists.threads.available_permits()) });
        assert_eq!(futures::join!(lists.compute(receiver), computing), (Ok(0), Ok(())));
    }
}
