//! Lets the sessions that open at the same time share one read barrier. Each barrier is a round of heartbeats between the managers,
//! and all nodes connect at once after a failure of the network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tonic::Status;

use crate::control::raft_error;
use crate::raft::Raft;

/// Deadline for a barrier, including the wait for earlier ones.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct SharedBarrier {
    raft: Arc<Raft>,
    /// The number of the last barrier that has begun.
    begun: AtomicU64,
    /// The number and the result of the last one that has ended. Locked while one runs.
    ended: Mutex<(u64, Result<(), Status>)>,
}

impl SharedBarrier {
    pub(super) fn new(raft: Arc<Raft>) -> Self {
        Self { raft, begun: AtomicU64::new(0), ended: Mutex::new((0, Ok(()))) }
    }

    /// Returns when this manager has applied everything that was acknowledged before the call.
    pub(super) async fn wait(&self) -> Result<(), Status> {
        // A barrier that is running now may have missed such a change.
        let too_early = self.begun.load(Ordering::SeqCst);
        let passed = async {
            let mut ended = self.ended.lock().await;
            if ended.0 <= too_early {
                let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
                *ended = (number, self.raft.read_barrier(TIMEOUT).await.map(drop).map_err(raft_error));
            }
            ended.1.clone()
        };
        let late =
            |_| Err(Status::unavailable("this manager can't confirm that its state is current; try another one"));
        tokio::time::timeout(TIMEOUT, passed).await.unwrap_or_else(late)
    }
}
