//! Threads for the pipes of programs in containers.
//!
//! A program can hold the lock of its pipe for ever, for example in a `splice` from a silent socket. Each other read,
//! write or close then waits in the kernel, also with `O_NONBLOCK`. On a thread of the runtime, that would stop the
//! whole daemon. Such a thread can't be ended, so [`admit`] limits their number.

use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// A thread that still runs this long after it was cancelled counts as blocked.
const END_TIMEOUT: Duration = Duration::from_secs(1);
/// A container with this many blocked threads gets no more. A few may only be slow.
const MAX_OF_CONTAINER: usize = 16;
/// With this many blocked threads on the node, only containers without any get more.
const MAX_OF_NODE: usize = 256;

/// Cancelled threads that may still run, with the id of their container and the time of the cancellation.
static CANCELLED: Mutex<Vec<(String, Instant, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// Charges a thread to its container if the thread outlives this value. Keep it for as long as the work is wanted.
pub(super) struct ThreadGuard(Option<(String, JoinHandle<()>)>);

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        let mut cancelled = CANCELLED.lock();
        cancelled.extend(self.0.take().map(|(container, thread)| (container, Instant::now(), thread)));
        cancelled.retain(|(_, _, thread)| !thread.is_finished());
    }
}

/// Fails if a container blocks too many threads. Call it before a program starts: closing its pipes may block, too.
pub(super) fn admit(container: &str, now: Instant) -> io::Result<()> {
    let cancelled = CANCELLED.lock();
    let blocked = cancelled.iter().filter(|(_, at, thread)| now >= *at + END_TIMEOUT && !thread.is_finished());
    let own = blocked.clone().filter(|(id, ..)| id == container).count();
    if own >= MAX_OF_CONTAINER || (own > 0 && blocked.count() >= MAX_OF_NODE) {
        let text = format!("earlier exec streams of container {container} are stuck; restart the container");
        return Err(io::Error::other(text));
    }
    Ok(())
}

/// Polls and drops `work` on a new thread. Dropping the receiver of its result cancels it.
pub(super) fn spawn<T: Send + 'static>(
    container: &str,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<(oneshot::Receiver<T>, ThreadGuard)> {
    let ((mut sender, result), runtime) = (oneshot::channel(), Handle::current());
    let work = async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result = work => drop(sender.send(result)),
        }
    };
    let thread = std::thread::Builder::new().name("exec-streams".into()).spawn(move || runtime.block_on(work))?;
    Ok((result, ThreadGuard(Some((container.to_owned(), thread)))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_container_that_blocks_many_threads_gets_no_more() -> io::Result<()> {
        let (mut unlocks, mut threads) = (Vec::new(), Vec::new());
        for _ in 0..MAX_OF_CONTAINER {
            let ((unlock, lock), (start, started)) = (std::sync::mpsc::channel::<()>(), oneshot::channel());
            threads.push(spawn("hostile", async move { (start.send(()), lock.recv()) })?);
            unlocks.push(unlock);
            assert_eq!(started.await, Ok(()));
        }
        let before = Instant::now();
        admit("hostile", before + END_TIMEOUT)?;
        drop(threads);
        admit("hostile", before)?;
        let later = Instant::now() + END_TIMEOUT;
        assert!(admit("hostile", later).is_err());
        admit("other", later)?;
        drop(unlocks);
        let ended = async {
            while admit("hostile", later).is_err() {
                tokio::task::yield_now().await;
            }
        };
        Ok(tokio::time::timeout(Duration::from_secs(60), ended).await?)
    }

    #[tokio::test]
    async fn work_that_blocks_leaves_the_runtime_alone_and_ends_with_its_receiver() -> io::Result<()> {
        let (unlock, lock) = std::sync::mpsc::channel::<()>();
        let ((start, started), (pipe, closed)) = (oneshot::channel(), oneshot::channel::<()>());
        let (result, _guard) = spawn("one", async move {
            let _held = (pipe, start.send(()), lock.recv());
            std::future::pending::<()>().await;
        })?;
        assert_eq!(started.await, Ok(()));
        drop((result, unlock));
        assert!(closed.await.is_err());
        Ok(())
    }
}
