//! Lets the sessions that open at the same time share one read barrier. Each barrier is a round of heartbeats between
//! the managers, and all nodes connect at once after a failure of the network.
//!
//! A task of its own makes the barriers. If the sessions took turns, each would begin one just before its deadline, and
//! cancel it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Deadline for a barrier, including the wait for an earlier one.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(super) struct SharedBarrier(Arc<BarrierState>);

#[derive(Debug)]
struct BarrierState {
    /// The number of the last request.
    requested: watch::Sender<u64>,
    /// The last barrier that has ended: the number of the last request before its beginning, and its result.
    ended: watch::Sender<(u64, Result<(), Status>)>,
}

impl SharedBarrier {
    pub(super) fn new() -> Self {
        Self(Arc::new(BarrierState { requested: watch::Sender::new(0), ended: watch::Sender::new((0, Ok(()))) }))
    }

    /// Calls `barrier` whenever there are new requests, until `stop` is cancelled.
    pub(super) async fn run<F: Future<Output = Result<(), Status>>>(
        self,
        barrier: impl Fn() -> F,
        stop: CancellationToken,
    ) {
        let (mut requested, mut answered) = (self.0.requested.subscribe(), 0);
        let end = |last, result| self.0.ended.send_modify(|ended| *ended = (last, result));
        let answer = async {
            while let Ok(last) = requested.wait_for(|last| *last > answered).await.map(|last| *last) {
                end(last, barrier().await);
                answered = last;
            }
        };
        stop.run_until_cancelled(answer).await;
        end(u64::MAX, Err(Status::unavailable("this manager is shutting down")));
    }

    /// Returns when this manager has applied everything that was acknowledged before the call.
    pub(super) async fn wait(&self) -> Result<(), Status> {
        let (mut ended, mut number) = (self.0.ended.subscribe(), 0);
        self.0.requested.send_modify(|last| {
            *last += 1;
            number = *last;
        });
        // A barrier that is running now may have missed such a change.
        match tokio::time::timeout(TIMEOUT, ended.wait_for(|(last, _)| *last >= number)).await {
            Ok(Ok(ended)) => ended.1.clone(),
            _ => Err(Status::unavailable(
                "this manager can't verify that its copy of the swarm state is up to date; try another manager",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Time is simulated.
    #[tokio::test(start_paused = true)]
    async fn sessions_share_a_barrier_that_begins_after_their_requests() {
        let (shared, barriers, begun) = (SharedBarrier::new(), AtomicU32::new(0), Instant::now());
        let barrier = || async {
            barriers.fetch_add(1, Ordering::Relaxed);
            sleep(Duration::from_secs(1)).await;
            Ok(())
        };
        let session = async |delay_ms| {
            sleep(Duration::from_millis(delay_ms)).await;
            assert!(shared.wait().await.is_ok());
            begun.elapsed().as_secs()
        };
        let passed = tokio::select! {
            () = shared.clone().run(barrier, CancellationToken::new()) => Vec::new(),
            passed = join_all([0, 100, 200, 900].map(session)) => passed,
        };
        assert_eq!((passed, barriers.load(Ordering::Relaxed)), (vec![1, 2, 2, 2], 2));
    }
}
