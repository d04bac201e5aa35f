//! Passes commands to openraft in groups.
//!
//! Each append costs every manager messages, a sync and a copy of paths in its state, however few entries it has. So
//! the commands that arrive during a commit wait for its end, and share the next one. A command that arrives alone does
//! not wait.

use std::time::Duration;

use openraft::errors::Fatal;
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use super::types::{Blob, TypeConfig};
use super::{Core, Inner};

/// The most commands of a group.
pub(super) const MAX_COMMANDS: usize = 256;
/// The longest wait for the group before. With a slower disk or network, several groups are in flight.
const MAX_WAIT: Duration = Duration::from_millis(10);

/// A command that waits for its group.
pub(crate) struct QueuedCommand {
    command: Blob,
    responder: ProgressResponder<TypeConfig, ClientWriteResult<TypeConfig>>,
    /// Closed when the proposer has its result, or has given up.
    proposer: oneshot::Receiver<()>,
}

impl Inner {
    /// Like openraft's `client_write`.
    pub(super) async fn write_in_group(
        &self,
        command: Blob,
    ) -> Result<ClientWriteResult<TypeConfig>, Fatal<TypeConfig>> {
        let ((responder, result), (_waiting, proposer)) = (ProgressResponder::complete_only(), oneshot::channel());
        if self.commands.send(QueuedCommand { command, responder, proposer }).await.is_ok()
            && let Ok(result) = result.await
        {
            return Ok(result);
        }
        // Each call returns the reason why openraft has stopped.
        self.core.with_raft_state(|_| ()).await.and(Err(Fatal::Stopped))
    }
}

/// Runs until openraft stops, or the sender is dropped.
pub(super) async fn run(core: Core, mut commands: mpsc::Receiver<QueuedCommand>) {
    let mut group = Vec::new();
    while commands.recv_many(&mut group, MAX_COMMANDS).await > 0 {
        let mut first = None;
        for QueuedCommand { command, responder, mut proposer } in group.drain(..) {
            if proposer.try_recv() == Err(TryRecvError::Closed) {
                continue;
            }
            if core.client_write_ff(command, Some(responder)).await.is_err() {
                return;
            }
            first.get_or_insert(proposer);
        }
        if let Some(proposer) = first {
            tokio::time::timeout(MAX_WAIT, proposer).await.ok();
        }
    }
}
