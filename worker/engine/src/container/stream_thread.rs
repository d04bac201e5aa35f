//! Threads for the pipes of programs in containers.
//!
//! A program can hold the lock of its pipe for ever, for example in a `splice` from a silent socket. Each other read,
//! write or close then waits in the kernel, also with `O_NONBLOCK`. On a thread of the runtime, that would stop the
//! whole daemon.

use std::io;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Polls and drops `work` on a new thread. Dropping the receiver of its result cancels it.
pub(super) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let ((mut sender, result), runtime) = (oneshot::channel(), Handle::current());
    let work = async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            result = work => drop(sender.send(result)),
        }
    };
    std::thread::Builder::new().name("exec-streams".into()).spawn(move || runtime.block_on(work))?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_that_blocks_leaves_the_runtime_alone_and_ends_with_its_receiver() -> io::Result<()> {
        let (unlock, lock) = std::sync::mpsc::channel::<()>();
        let ((start, started), (pipe, closed)) = (oneshot::channel(), oneshot::channel::<()>());
        let result = spawn(async move {
            let _held = (pipe, start.send(()), lock.recv());
            std::future::pending::<()>().await;
        })?;
        assert_eq!(started.await, Ok(()));
        drop((result, unlock));
        assert!(closed.await.is_err());
        Ok(())
    }
}
