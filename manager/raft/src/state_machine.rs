//! Connects the caller's state machine to openraft: applies committed entries, and makes and restores snapshots.
//!
//! The state machine is in memory. After a restart, it is restored from the newest snapshot and the entries after it.

use std::io;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;

use super::log::storage::is_full;
use super::offload::{offload, offload_low_priority};
use super::snapshot::{Snapshot, SnapshotData, SnapshotStore};
use super::types::{Blob, LogId, Payload, SnapshotMeta, StoredMembership, TypeConfig};
use super::{SnapshotFn, StateMachine};

/// A batch ends with this number of entries, or of bytes in their commands. Its first proposer and the other tasks of
/// the thread wait for all of it.
const BATCH_ENTRIES: usize = 64;
const BATCH_BYTES: usize = 512 << 10;

/// The caller's state machine, and the last applied entry.
pub(crate) struct StateMachineAdapter {
    inner: Arc<dyn StateMachine>,
    snapshots: Arc<SnapshotStore>,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl StateMachineAdapter {
    pub(crate) fn new(inner: Arc<dyn StateMachine>, snapshots: Arc<SnapshotStore>) -> Self {
        Self { inner, snapshots, applied: None, membership: StoredMembership::default() }
    }

    /// Applies entries, and then answers their proposers.
    fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let commands: Vec<_> =
            batch.iter().filter_map(|(entry, _)| Some((entry.log_id.index, command_of(&entry.payload)?))).collect();
        let mut replies = self.inner.apply_batch(&commands)?.into_iter();
        debug_assert_eq!(replies.len(), commands.len(), "each command has a reply");
        for (entry, responder) in batch {
            let reply = command_of(&entry.payload).and_then(|_| replies.next()).unwrap_or_default();
            if let Payload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(Blob(reply.into()));
            }
        }
        Ok(())
    }
}

fn command_of(payload: &Payload) -> Option<&[u8]> {
    match payload {
        Payload::Normal(command) => Some(&command.0),
        Payload::Blank | Payload::Membership(_) => None,
    }
}

/// Writes a snapshot of the state as it was when the builder was created.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    /// In a mutex only because the library requires `Sync`.
    encode: Mutex<Option<SnapshotFn>>,
    snapshots: Arc<SnapshotStore>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let encode = self.encode.get_mut().take();
        let encode = encode.ok_or_else(|| io::Error::other("a snapshot builder can be used only once"))?;
        let (meta, snapshots) = (self.meta.clone(), Arc::clone(&self.snapshots));
        let write = move || snapshots.write(&meta, encode).and_then(|file| snapshots.set_current(file, true));
        let written = if self.snapshots.is_urgent() {
            offload(write).await?
        } else {
            offload_low_priority("raft-snapshot", write).await?
        };
        let file = match written {
            // An error would stop openraft. It ignores a snapshot that is not newer than its own.
            Err(error) if is_full(&error) => {
                tracing::warn!(%error, "the disk has no space for a snapshot; the raft log keeps its entries");
                Arc::new(self.snapshots.empty())
            }
            written => written?,
        };
        Ok(Snapshot { meta: file.meta.clone(), snapshot: SnapshotData(file) })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachineAdapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            bytes += command_of(&entry.payload).map_or(0, <[u8]>::len);
            batch.push((entry, responder));
            if batch.len() >= BATCH_ENTRIES || bytes >= BATCH_BYTES {
                self.apply_batch(std::mem::take(&mut batch))?;
                bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        self.apply_batch(batch)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            meta: SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() },
            encode: Mutex::new(Some(self.inner.snapshot())),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        let (inner, snapshots) = (Arc::clone(&self.inner), Arc::clone(&self.snapshots));
        offload(move || {
            let file = snapshots.set_current(snapshot.0, false)?;
            file.read(|state| inner.restore(state))
        })
        .await??;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = self.snapshots.current();
        Ok(current.map(|file| Snapshot { meta: file.meta.clone(), snapshot: SnapshotData(file) }))
    }
}
