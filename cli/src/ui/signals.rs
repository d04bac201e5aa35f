//! Passes SIGINT and SIGTERM on to a process in a container, so that a cancelled CI job ends what it has started.

use std::io;
use std::time::Duration;

use skep_common::Hinted;
use skep_terminal::SignalSet;
use tokio::time::timeout;

/// The CLI exits at this signal, as Docker's does: a process with the id 1 ignores the signals that it does not handle.
const LAST_SIGNAL: u32 = 3;
/// How long a node may take to deliver a signal.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// The signals that the CLI receives. They no longer end it.
pub(crate) struct Signals {
    interrupt: SignalSet,
    terminate: SignalSet,
}

impl Signals {
    /// Call it before the process starts, so that no signal ends the CLI alone.
    pub(crate) fn catch() -> io::Result<Self> {
        Ok(Self { interrupt: SignalSet::interrupt()?, terminate: SignalSet::terminate()? })
    }

    /// Runs `session`, and meanwhile calls `send` with the name of each signal.
    pub(crate) async fn forward_during<T>(
        mut self,
        session: impl Future<Output = anyhow::Result<T>>,
        send: impl AsyncFn(&'static str) -> skep_client::Result<()>,
    ) -> anyhow::Result<T> {
        let forward = async {
            for _ in 0..LAST_SIGNAL {
                let name = tokio::select! {
                    () = self.interrupt.recv() => "SIGINT",
                    () = self.terminate.recv() => "SIGTERM",
                };
                // Ignored: the process may have ended, and the session then reports how.
                let _ = timeout(SEND_TIMEOUT, send(name)).await;
            }
        };
        tokio::select! {
            biased;
            ended = session => ended,
            () = forward => {
                let message = format!("stopped waiting for the process: it did not exit after {LAST_SIGNAL} signals");
                Err(Hinted::new(message, "check with \"skep ps\" whether its container still runs").into())
            }
        }
    }
}
