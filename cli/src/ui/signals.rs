//! Passes signals on to a process in a container, so that a cancelled CI job ends what it has started.

use std::io;
use std::time::Duration;

use futures::future::select_all;
use skep_common::Hinted;
use skep_terminal::SignalSet;
use tokio::time::{sleep, timeout};

/// The signals that count towards [`LAST_SIGNAL`]. The others usually ask for a reload, or a report.
const STOP_SIGNALS: [&str; 2] = ["SIGINT", "SIGTERM"];
/// The CLI exits at this signal, as Docker's does: a process with the id 1 ignores the signals that it does not handle.
const LAST_SIGNAL: u32 = 3;
/// How long a node may take to deliver a signal.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the CLI waits after a signal was not delivered. The process may have just ended, and its exit code follows.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The signals that the CLI receives. They no longer end it.
pub(crate) struct Signals(Vec<(&'static str, SignalSet)>);

impl Signals {
    /// Call it before the process starts, so that no signal ends the CLI alone.
    pub(crate) fn catch() -> io::Result<Self> {
        SignalSet::forwardable().map(Self)
    }

    /// Runs `session`, and meanwhile calls `send` with the name of each signal.
    pub(crate) async fn forward_during<T>(
        mut self,
        session: impl Future<Output = anyhow::Result<T>>,
        send: impl AsyncFn(&'static str) -> skep_client::Result<()>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            biased;
            ended = session => ended,
            reason = self.forward(send) => {
                let message = format!("stopped waiting for the process: {reason}");
                Err(Hinted::new(message, "check with \"skep ps\" whether its container still runs").into())
            }
        }
    }

    /// Returns why the CLI should not wait for the process any longer.
    async fn forward(&mut self, send: impl AsyncFn(&'static str) -> skep_client::Result<()>) -> String {
        let mut stop_signals = 0;
        while stop_signals < LAST_SIGNAL {
            let name = self.next().await;
            stop_signals += u32::from(STOP_SIGNALS.contains(&name));
            if !matches!(timeout(SEND_TIMEOUT, send(name)).await, Ok(Ok(()))) {
                sleep(EXIT_TIMEOUT).await;
                return format!("its node did not deliver {name}");
            }
        }
        format!("it did not exit after {LAST_SIGNAL} signals")
    }

    /// Waits for a signal, and returns its name.
    async fn next(&mut self) -> &'static str {
        let ((), index, _) = select_all(self.0.iter_mut().map(|(_, signal)| Box::pin(signal.recv()))).await;
        self.0[index].0
    }
}
