//! Runs blocking work, such as file access and compression, on other threads.
//!
//! On a single-threaded runtime, the work runs on the calling thread. The simulation needs this, because its order of
//! events may depend only on the seed.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

/// Nice value of threads with low priority.
const LOW_PRIORITY: i32 = 15;

fn is_single_threaded() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `work` on a thread for blocking work.
///
/// # Errors
/// `work` panicked.
pub(crate) async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if is_single_threaded() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs long `work` on a new thread with low priority.
///
/// # Errors
/// The thread could not be created, or `work` panicked.
pub(crate) async fn offload_low_priority<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if is_single_threaded() {
        return Ok(work());
    }
    let (done, wait) = oneshot::channel();
    std::thread::Builder::new().name(name.into()).spawn(move || {
        // On Linux, this changes only the calling thread. If it fails, the thread runs with normal priority.
        rustix::process::setpriority_process(None, LOW_PRIORITY).ok();
        done.send(work()).ok();
    })?;
    wait.await.map_err(|_| io::Error::other(format!("the thread {name} panicked")))
}
