//! A new group that starts with the state of a backup.
//!
//! Writes a snapshot of that state and an empty log after it, as if this node had been the only member before.
//! [`Raft::open`] then restores the state like after a restart. After a crash before that, the directory must be
//! deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::storage::RaftLogStorage;

use super::error::{Error, Result};
use super::types::{LeaderId, LogId, Membership, Node, SnapshotMeta, StoredMembership, Vote};
use super::{Config, Dialer, Raft, SOLE_LEADER_TIMEOUT, SnapshotFn, StateMachine, close};
use crate::log::store::{Closer, LogStore};

/// The term of the snapshot. The first election has a higher one.
const TERM: u64 = 1;

impl Raft {
    /// Makes this node the first manager of a new cluster with the state that `state` writes, and waits until it leads.
    /// `index`: the log index of that state; the log continues after it.
    ///
    /// # Errors
    /// `AlreadyBootstrapped` if this node belongs to a cluster, else the errors of [`Raft::open`].
    pub async fn restore(
        config: Config,
        machine: Arc<dyn StateMachine>,
        dialer: Arc<dyn Dialer>,
        index: u64,
        state: SnapshotFn,
    ) -> Result<Self> {
        config.check()?;
        let written = config.clone();
        let written = tokio::task::spawn_blocking(move || write_snapshot(&written, index, state));
        let (mut log, closer, last) = written.await.map_err(Error::storage)??;
        let started = start_log(&mut log, last).await;
        close(Some(closer)).await?;
        started?;
        let raft = Self::open(config, machine, dialer).await?;
        let ready = async {
            raft.wait_until_leading().await?;
            raft.read_barrier(SOLE_LEADER_TIMEOUT).await
        };
        if let Err(error) = ready.await {
            raft.shutdown().await;
            return Err(error);
        }
        Ok(raft)
    }
}

/// Writes the snapshot and opens the empty log. Returns also the position of the snapshot.
fn write_snapshot(config: &Config, index: u64, state: SnapshotFn) -> Result<(LogStore, Closer, LogId)> {
    let (log, closer, snapshots) = crate::files::open(&config.dir, config.key)?;
    let position = log.position();
    if position.last.is_some() || position.vote.is_some() || snapshots.current().is_some() {
        closer.close().map_err(Error::storage)?;
        return Err(Error::AlreadyBootstrapped { id: config.node });
    }
    let last = LogId { leader_id: LeaderId { term: TERM, node_id: config.node }, index };
    let written = sole_member(config).and_then(|members| {
        let last_membership = StoredMembership::new(Some(last), members);
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        let written = snapshots.write(&meta, state).and_then(|file| snapshots.set_current(file, false));
        written.map_err(Error::storage)
    });
    if let Err(error) = written {
        closer.close().ok();
        return Err(error);
    }
    Ok((log, closer, last))
}

fn sole_member(config: &Config) -> Result<Membership> {
    let nodes = BTreeMap::from([(config.node, Node { addr: config.address.clone() })]);
    let members = Membership::new(vec![BTreeSet::from([config.node])], nodes);
    members.map_err(|error| Error::Membership(error.to_string()))
}

/// Makes the log continue after the snapshot.
async fn start_log(log: &mut LogStore, last: LogId) -> Result<()> {
    log.save_vote(&Vote { leader_id: last.leader_id, committed: false }).await.map_err(Error::storage)?;
    log.purge(last).await.map_err(Error::storage)
}
