//! Keeps work off the threads that serve Raft, sessions and other clients.
//!
//! A second runtime would not do: the connections and tasks that a request starts for the whole node would stay on it.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use crate::{Budget, Overrun};

/// Runs `work` after another thread has taken over the other tasks of this one.
pub fn aside<T>(work: impl FnOnce() -> T) -> T {
    let has_threads = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_threads { tokio::task::block_in_place(work) } else { work() }
}

/// Awaits `work`. Each poll runs [`aside`], with one of the permits of `threads`.
pub async fn poll_aside<T>(threads: &Semaphore, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let mut thread = Some(threads.acquire().await);
        let polled = poll_fn(|cx| match thread.take() {
            Some(_thread) => aside(|| work.as_mut().poll(cx)).map(Some),
            None => Poll::Ready(None),
        });
        if let Some(result) = polled.await {
            return result;
        }
    }
}

impl Budget {
    /// Awaits `work`, and charges its polls, which run [`aside`], one at a time. So `work` must not call this for the
    /// same budget. Tasks that it spawns are not charged.
    pub async fn meter<T>(&self, work: impl Future<Output = T>) -> Result<T, Overrun> {
        let mut work = Box::pin(work);
        let charged = poll_fn(|cx| match self.run(|| work.as_mut().poll(cx))? {
            Poll::Ready(result) => Poll::Ready(Ok(result)),
            Poll::Pending => self.verdict().map_or_else(|overrun| Poll::Ready(Err(overrun)), |()| Poll::Pending),
        });
        poll_aside(&self.0.polls, charged).await
    }
}

/// Runs `work` on a thread for blocking work, with the current budget if there is one. It starts when it is awaited.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Overrun> {
    let paid = match Budget::current() {
        Some(budget) => Some((Arc::clone(&budget.0.threads).acquire_owned().await, budget)),
        None => None,
    };
    let done = tokio::task::spawn_blocking(move || match paid {
        Some((_thread, budget)) => budget.run(work),
        None => Ok(work()),
    });
    done.await.map_err(|error| error.try_into_panic().map_or(Overrun::Cancelled, |panic| resume_unwind(panic)))?
}
