//! Keeps work off the threads that serve Raft, sessions and other clients.
//!
//! A second runtime would not do: the connections and tasks that a request starts for the whole node would stay on it.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};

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

    /// Runs `work` on a thread for blocking work, as the only work of this budget. Dropping the future cancels it.
    pub async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overrun> {
        let _cancellation = self.cancel_on_drop();
        in_pool(move || self.run(work)).await
    }
}

/// Runs `work` on a thread for blocking work, with the current budget. Without one, dropping the future cancels the
/// work. It starts when it is awaited.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Overrun> {
    let Some(budget) = Budget::current() else { return Budget::unlimited().run_blocking(work).await };
    let thread = Arc::clone(&budget.0.threads).acquire_owned().await;
    in_pool(move || {
        let _thread = thread;
        budget.run(work)
    })
    .await
}

/// Runs `work` that waits for a client, such as an upload or a download. Dropping the future cancels it.
///
/// It gets a new thread: clients that stall would otherwise take all threads for blocking work, which Raft needs, too.
pub async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Overrun> {
    let budget = Budget::unlimited();
    let _cancellation = budget.cancel_on_drop();
    let (sender, receiver) = oneshot::channel();
    let run = move || drop(sender.send(catch_unwind(AssertUnwindSafe(|| budget.run(work)))));
    std::thread::Builder::new().name("transfer".to_owned()).spawn(run).map_err(|_| Overrun::Busy)?;
    receiver.await.map_err(|_| Overrun::Cancelled)?.unwrap_or_else(|panic| resume_unwind(panic))
}

async fn in_pool<T: Send + 'static>(work: impl FnOnce() -> Result<T, Overrun> + Send + 'static) -> Result<T, Overrun> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| error.try_into_panic().map_or(Overrun::Cancelled, |panic| resume_unwind(panic)))?
}
