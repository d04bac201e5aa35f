//! `swarm join`. As in Docker, a node that finds no manager stays pending and joins when a manager answers: nodes may
//! boot before their managers. It continues after a restart of the daemon.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use skep_api::ApiError;
use skep_api::backends::{Join, SwarmFacts, SwarmState};
use skep_common::record;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{Availability, Role};
use tokio_util::sync::CancellationToken;

use super::membership_state::{MembershipState, PendingJoin};
use super::{Node, internal};
use crate::addresses::{self, Addresses};
use crate::data_dir::swarm_record;
use crate::identity::{self, Clock, Identity, JoinError};
use crate::member::{self, ManagerStart, Withdrawn};

/// How long a client waits for a manager, as with Docker. An attempt that has found one is not interrupted.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a manager's machine may refuse connections. Then the join fails and the client can repeat it, as with
/// Docker.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The parameters of a join. The addresses were checked. Stored until the join has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct JoinParameters {
    token: String,
    /// [`Availability`] as a number.
    availability: i32,
    addresses: Addresses,
    remotes: Vec<String>,
}

/// Why an attempt failed.
enum JoinFailure {
    /// No manager answered: another attempt may succeed.
    NoManager(String),
    /// No manager answered, and a machine refused the connection.
    Refused(String),
    /// The request to a manager failed, for example because the manager stopped meanwhile. The client gets the error. A
    /// join in the background tries again.
    Attempt(ApiError),
    Final(ApiError),
}

impl Node {
    pub(crate) async fn join(self: Arc<Self>, request: Join) -> Result<(), ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        self.require_no_swarm()?;
        if request.remotes.is_empty() {
            return Err(ApiError::bad_request("give the address of a manager to join"));
        }
        let remotes: Vec<String> = request.remotes.iter().map(|remote| addresses::with_port(remote)).collect();
        let addresses = self.addresses(&request.addresses, addresses::source_towards(&remotes).await)?;
        let plan =
            JoinParameters { token: request.token, availability: request.availability.into(), addresses, remotes };
        self.store_join(&plan).map_err(|error| internal(anyhow::Error::from(error)))?;
        let cancel = CancellationToken::new();
        self.set_membership_state(MembershipState::Joining(PendingJoin {
            facts: plan.facts(),
            cancel: cancel.clone(),
        }));
        let started = Instant::now();
        loop {
            match self.try_join(&plan, &cancel).await {
                Err(JoinFailure::NoManager(error)) if started.elapsed() >= CLIENT_TIMEOUT => {
                    self.changes.running.spawn(Arc::clone(&self).join_later(plan, cancel));
                    return Err(ApiError::unavailable(format!(
                        "Timeout was reached before node joined. The attempt to join the swarm will continue in the \
                         background. Use the \"docker info\" command to see the current swarm status of your node.\n\
                         Last error: {error}"
                    )));
                }
                Err(JoinFailure::Refused(error)) if started.elapsed() >= REFUSED_TIMEOUT => {
                    self.end_join();
                    return Err(ApiError::internal(error));
                }
                Err(JoinFailure::NoManager(error) | JoinFailure::Refused(error)) => {
                    self.note_error(error);
                    cancel.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await;
                }
                Err(JoinFailure::Attempt(error) | JoinFailure::Final(error)) => {
                    self.end_join();
                    return Err(error);
                }
                Ok(()) => {
                    self.end_join();
                    return Ok(());
                }
            }
        }
    }

    /// Continues the join that was pending when the last daemon stopped.
    pub(crate) fn resume_join(self: &Arc<Self>) {
        let path = self.join_path();
        let plan: JoinParameters = match record::read(&path, record::json) {
            Ok(Some(plan)) if self.require_no_swarm().is_ok() => plan,
            Ok(Some(_)) => return self.forget_join(),
            Ok(None) => return,
            Err(error) => {
                let file = path.display();
                return tracing::error!(%file, %error, "failed to read the pending swarm join; use \"swarm join\" again");
            }
        };
        tracing::info!(managers = plan.remotes.join(", "), "this node still waits for a manager to join its swarm");
        let cancel = CancellationToken::new();
        self.set_membership_state(MembershipState::Joining(PendingJoin {
            facts: plan.facts(),
            cancel: cancel.clone(),
        }));
        self.changes.running.spawn(Arc::clone(self).join_later(plan, cancel));
    }

    fn join_path(&self) -> PathBuf {
        self.config.data_dir.join("join.json")
    }

    fn store_join(&self, plan: &JoinParameters) -> io::Result<()> {
        record::write_durably(&self.join_path(), None, &serde_json::to_vec(plan)?)
    }

    fn forget_join(&self) {
        if let Err(error) = skep_common::file::remove_durably(&self.join_path()) {
            tracing::warn!(%error, "failed to remove the file of the pending swarm join");
        }
    }

    /// The join has succeeded or failed.
    fn end_join(&self) {
        self.membership_state.write().take_join();
        self.forget_join();
    }

    /// Continues in the background until a manager answers or the node leaves.
    async fn join_later(self: Arc<Self>, plan: JoinParameters, cancel: CancellationToken) {
        while cancel.run_until_cancelled(tokio::time::sleep(RETRY_INTERVAL)).await.is_some() {
            let _guard = self.changes.exclusive.lock().await;
            if cancel.is_cancelled() {
                return;
            }
            let joined = self.try_join(&plan, &cancel).await;
            if cancel.is_cancelled() {
                // The node has left, or the next daemon continues.
                return;
            }
            match joined {
                Err(JoinFailure::NoManager(error) | JoinFailure::Refused(error)) => {
                    tracing::debug!(error, "no manager is reachable yet");
                    self.note_error(error);
                    continue;
                }
                Err(JoinFailure::Attempt(error)) => {
                    self.note_error(error.to_string());
                    continue;
                }
                Err(JoinFailure::Final(error)) => {
                    let message = error.to_string();
                    tracing::error!(error = message, "this node could not join the swarm");
                    self.set_membership_state(MembershipState::Failed(message));
                }
                Ok(()) => tracing::info!("this node has joined the swarm"),
            }
            self.end_join();
            return;
        }
    }

    async fn try_join(&self, plan: &JoinParameters, cancel: &CancellationToken) -> Result<(), JoinFailure> {
        // Bind the port before requesting a certificate: with a certificate, the swarm lists the node, even if it can't
        // listen. A worker checks the port too, because it may be promoted later.
        let listener =
            member::listen(plan.addresses.listen).await.map_err(|error| JoinFailure::Final(internal(error)))?;
        let requested = Box::pin(self.request_identity(plan));
        let identity = cancel.run_until_cancelled(requested).await;
        let stopped = || JoinFailure::Final(ApiError::unavailable("the attempt to join the swarm was canceled"));
        let identity = identity.ok_or_else(stopped)??;
        // From now on, `swarm leave` waits until the node has joined.
        self.membership_state.write().take_join().ok_or_else(stopped)?;
        let listener = (identity.subject.role == Role::Manager).then_some(listener);
        let membership = self.new_membership(plan.addresses.clone(), swarm_record::new_raft_id(), plan.remotes.clone());
        let node_id = identity.subject.node_id.clone();
        let started = self.start_new_member(identity, membership, listener, ManagerStart::Join).await;
        let advice = "if `node ls` on a manager lists this node, remove it there: `node demote` if it is a manager, then \
                      `node rm`";
        let started = started.map_err(|error| if error.is::<Withdrawn>() { error } else { error.context(advice) });
        started
            .with_context(|| format!("this node, {node_id}, could not join"))
            .map_err(|error| JoinFailure::Final(internal(error)))
    }

    /// Requests a certificate from one manager after the other.
    async fn request_identity(&self, plan: &JoinParameters) -> Result<Identity, JoinFailure> {
        let mut last = JoinFailure::NoManager("no address of a manager was given".to_owned());
        let node = identity::JoiningNode {
            hostname: self.host_info.hostname.clone(),
            availability: Availability::try_from(plan.availability).unwrap_or_default(),
            networks: addresses::subnets(),
            data_path: Some(plan.addresses.data_path),
        };
        for remote in &plan.remotes {
            match identity::join(remote, &plan.token, &node, &Clock::default()).await {
                Ok(identity) => return Ok(identity),
                // The other managers would refuse it for the same reason.
                Err(
                    error @ (JoinError::Token(_)
                    | JoinError::OtherCluster { .. }
                    | JoinError::TokenWrong { .. }
                    | JoinError::TokenRotated { .. }
                    | JoinError::Unsuitable { .. }),
                ) => {
                    return Err(JoinFailure::Final(ApiError::bad_request(error)));
                }
                Err(JoinError::Unreachable { source, address, hint })
                    if source.kind() == ErrorKind::ConnectionRefused =>
                {
                    last = JoinFailure::Refused(JoinError::Unreachable { source, address, hint }.to_string());
                }
                Err(error @ (JoinError::Unreachable { .. } | JoinError::Unavailable { .. })) => {
                    last = JoinFailure::NoManager(error.to_string());
                }
                Err(error) => last = JoinFailure::Attempt(internal(error)),
            }
        }
        Err(last)
    }

    fn note_error(&self, error: String) {
        if let MembershipState::Joining(pending) = &mut *self.membership_state.write() {
            pending.facts.error = error;
        }
    }

    /// Gives up a join that has found no manager. Returns whether there was one.
    pub(super) fn cancel_join(&self) -> bool {
        let was_pending = self.pause_join();
        if was_pending {
            self.forget_join();
        }
        was_pending
    }

    /// Stops a join that has found no manager, until [`Node::resume_join`]. Returns whether there was one.
    pub(super) fn pause_join(&self) -> bool {
        let pending = self.membership_state.write().take_join();
        pending.inspect(|pending| pending.cancel.cancel()).is_some()
    }
}

impl JoinParameters {
    fn facts(&self) -> SwarmFacts {
        SwarmFacts {
            state: SwarmState::Pending,
            node_address: self.addresses.advertise.ip().to_string(),
            managers: self.remotes.iter().map(|address| (OwnedNodeId::default(), address.clone())).collect(),
            ..SwarmFacts::default()
        }
    }
}
