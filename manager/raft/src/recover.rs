//! Recovery from a lost quorum: one manager continues alone with its own log (`--force-new-cluster`).
//!
//! Appends an entry to the log, without the Raft protocol, that makes this node the only member. The entry has a new
//! term. When Raft starts, this node is the only voter. It becomes leader, and commits all entries of its log, also
//! those that were not acknowledged. The node gets a new Raft id, so that it ignores calls of the old group. Callers
//! that use the old id are told that their group was superseded. This can be repeated after a crash at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt as _;

use super::error::{Error, Result};
use super::types::{Entry, LeaderId, LogId, Membership, Node, Payload, TypeConfig, Vote};
use super::{Config, Dialer, Raft, StateMachine, close};
use crate::log::store::LogStore;

impl Raft {
    /// Opens this node as the only manager of a new cluster, and waits until it leads. Changes that only the other
    /// managers had are lost. `config.node` must be a new Raft id, and `config.former` must contain the old ones. A
    /// former manager that is started again stops when it reaches this one. A majority of them that can't reach this
    /// one continues as a separate cluster.
    ///
    /// # Errors
    /// `Membership` if this node never belonged to a cluster, else the errors of [`Raft::open`].
    pub async fn force_new_cluster(
        config: Config,
        machine: Arc<dyn StateMachine>,
        dialer: Arc<dyn Dialer>,
    ) -> Result<Self> {
        config.check()?;
        let (dir, key) = (config.dir.clone(), config.key);
        let opened = tokio::task::spawn_blocking(move || crate::files::open(&dir, key));
        let (mut log, closer, snapshots) = opened.await.map_err(Error::storage)??;
        let snapshot = snapshots.current().and_then(|file| file.meta.last_log_id);
        let rewritten = append_sole_membership(&mut log, snapshot, &config).await;
        close(Some(closer)).await?;
        rewritten?;
        let raft = Self::open(config, machine, dialer).await?;
        if let Err(error) = raft.wait_until_leading().await {
            raft.shutdown().await;
            return Err(error);
        }
        Ok(raft)
    }
}

async fn append_sole_membership(log: &mut LogStore, snapshot: Option<LogId>, config: &Config) -> Result<()> {
    // After a crash, the log may still have the entries that a received snapshot replaces.
    if let Some(at) = snapshot
        && log.position().last < Some(at)
    {
        log.truncate_after(Some(at)).await.map_err(Error::storage)?;
        log.purge(at).await.map_err(Error::storage)?;
    }
    let position = log.position();
    let (Some(last), Some(vote)) = (position.last, position.vote) else {
        let reason = format!("manager {:x} never belonged to a cluster; create a cluster instead", config.node);
        return Err(Error::Membership(reason));
    };
    let term = vote.leader_id.term.max(last.leader_id.term) + 1;
    let leader_id = LeaderId { term, node_id: config.node };
    let nodes = BTreeMap::from([(config.node, Node { addr: config.address.clone() })]);
    let membership = Membership::new(vec![BTreeSet::from([config.node])], nodes);
    let membership = membership.map_err(|error| Error::Membership(error.to_string()))?;
    let log_id = LogId { leader_id, index: last.index + 1 };
    let entry = Entry { log_id, payload: Payload::Membership(membership) };
    // The vote first, because the log must not have an entry of a higher term than the vote.
    log.save_vote(&Vote { leader_id, committed: false }).await.map_err(Error::storage)?;
    let (done, wait) = TypeConfig::oneshot();
    log.append([entry], IOFlushed::signal(done)).await.map_err(Error::storage)?;
    wait.await.map_err(Error::storage)?.map_err(Error::storage)
}
