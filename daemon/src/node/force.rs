//! `swarm init --force-new-cluster`: a manager that has lost the other managers permanently becomes the only manager of
//! a new cluster with the same state.
//!
//! Decides whether this node may do so; `skep_manager` does the work. Called by `init`, and at the daemon's start if it
//! stopped during an earlier attempt.

use std::time::Duration;

use anyhow::Result;
use skep_proto::id::OwnedNodeId;

use super::membership_state::MembershipState;
use super::{Node, internal};
use crate::addresses;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::identity::{Clock, Holder, Identity};
use crate::member::{self, ManagerStart, Member};
use skep_api::ApiError;
use skep_api::backends::Init;

/// How long a quorum has to confirm its leader. That is enough for an election among busy managers.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// Makes this manager the only one of a new cluster. Validates the request before it stops the member. Once
    /// `swarm.json` has `forcing`, this can't be cancelled: after a failure, the next start or the next request
    /// continues.
    pub(super) async fn force_new_cluster(&self, request: &Init) -> Result<OwnedNodeId, ApiError> {
        let member = self.member();
        let (old, identity) = self.require_manager_state(member.as_deref())?;
        if let Some(manager) = member.as_ref().and_then(|member| member.manager())
            && manager.raft().members().len() > 1
        {
            require_no_quorum(&manager).await?;
        }
        let given = &request.addresses;
        let interfaces = addresses::interfaces().map_err(internal)?;
        let addresses =
            addresses::change(&old.addresses, &given.listen, &given.advertise, &given.data_path, &interfaces)
                .map_err(ApiError::bad_request)?;
        // This node's own manager may use the port; it is stopped below.
        let listener = match &member {
            Some(member) if member.membership().addresses.listen == addresses.listen => None,
            _ => Some(member::listen(addresses.listen).await.map_err(internal)?),
        };
        let node_id = identity.current().subject.node_id.clone();
        let membership = old.for_new_cluster(addresses, swarm_record::new_raft_id());
        if let Some(member) = member {
            // Stopped before `swarm.json` is written: the member writes this file too.
            self.set_membership_state(MembershipState::Outside);
            member.shutdown().await;
        }
        let started = match swarm_record::save(&self.config.data_dir, &membership) {
            Ok(()) => self.start_new_cluster(identity, membership, listener).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = &started {
            let message = format!(
                "the new cluster could not be created: {error:#}; run `swarm init --force-new-cluster` again, or restart the \
                 daemon"
            );
            self.set_membership_state(MembershipState::Failed(message));
        }
        started.map(|()| node_id).map_err(internal)
    }

    /// This node's swarm record and identity. Fails unless the node is a manager that the swarm has not removed.
    fn require_manager_state(&self, member: Option<&Member>) -> Result<(SwarmRecord, Holder), ApiError> {
        let data_dir = &self.config.data_dir;
        let old = swarm_record::load(data_dir).map_err(internal)?.ok_or_else(|| {
            ApiError::unavailable(
                "This node is not part of a swarm, so it has no state for a new cluster. Use `swarm init` without \
                 --force-new-cluster.",
            )
        })?;
        let identity = match member {
            Some(member) => member.identity(),
            None => {
                let loaded = Identity::load(&self.identity_dir(), &Clock::default()).map_err(internal)?;
                self.holder(loaded.ok_or_else(|| internal(anyhow::anyhow!("this node's certificate is missing")))?)
            }
        };
        if let Some(removal) =
            self.removed.borrow().as_ref().filter(|removed| removed.node_id == identity.current().subject.node_id)
        {
            return Err(ApiError::unavailable(removal));
        }
        // A manager that was never admitted to the Raft group has no state.
        let is_manager = match member {
            Some(member) => member.manager().is_some_and(|manager| !manager.raft().members().is_empty()),
            None => identity.current().is_manager() && data_dir.join("raft").exists(),
        };
        if !is_manager {
            return Err(ApiError::unavailable(
                "This node is not a swarm manager. Only a manager has the state that the new cluster needs; run this command on \
                 a manager node.",
            ));
        }
        Ok((old, identity))
    }

    /// Starts the member as the only manager of the new cluster, then removes `forcing` from `swarm.json`.
    pub(super) async fn start_new_cluster(
        &self,
        identity: Holder,
        membership: SwarmRecord,
        listener: Option<tokio::net::TcpListener>,
    ) -> Result<()> {
        self.start_member(identity, membership, listener, ManagerStart::ForceNewCluster).await?;
        if let Some(member) = self.member() {
            member.record_force()?;
        }
        tracing::warn!("this node is the only manager of a new cluster (--force-new-cluster)");
        Ok(())
    }
}

/// Fails while the managers have a quorum, or if they have removed this node: the others would continue as a second
/// cluster. It asks them, because a manager believes in its leader for seconds after the quorum is lost.
async fn require_no_quorum(manager: &skep_manager::Manager) -> Result<(), ApiError> {
    let raft = manager.raft();
    let is_confirmed = raft.read_barrier(QUORUM_TIMEOUT).await.is_ok();
    if let Some(removal) = raft.removal() {
        return Err(ApiError::unavailable(removal));
    }
    // The barrier also fails if only this manager lags behind, for example because its disk is slow.
    let has_leader = raft.leadership().borrow().leader.is_some();
    if is_confirmed || (has_leader && raft.quorum().is_ok()) {
        return Err(ApiError::unavailable(
            "The swarm has a leader and a quorum of managers, so --force-new-cluster is not needed. To remove managers, demote \
             them with `node demote`.",
        ));
    }
    Ok(())
}
