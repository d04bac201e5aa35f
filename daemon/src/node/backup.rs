//! `skep swarm backup` and `skep swarm restore`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream;
use skep_api::ApiError;
use skep_api::facilities::Restore;
use skep_manager::backup::{Backup, FORMAT, Header};
use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{CurrentManagerRequest, ProbeNodeRequest};
use skep_worker::images::PORT;

use super::{Node, internal};
use crate::backup::{self, NewManager, Restored};
use crate::identity::{Clock, Dialer, Identity};
use crate::member::{self, ManagerStart};
use crate::swarm_record::{self, SwarmRecord};

/// How long former managers may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long nodes may take to notice that their manager is lost: a heartbeat, and a probe of the manager's machine.
const LOSS_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the nodes are asked during that time.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of nodes that are asked at a time.
const MAX_ASKED: usize = 64;

impl Node {
    /// The whole state of the swarm, encoded. `user`: who asks for it.
    pub(crate) async fn backup(&self, user: String) -> Result<Vec<u8>, ApiError> {
        let manager = self.manager().ok_or_else(|| ApiError::unavailable("this node is not a manager"))?;
        let (_, hostname) = self.names();
        let user = if user.is_empty() { "unknown" } else { &user };
        let header = Header {
            format: FORMAT,
            version: crate::VERSION.to_owned(),
            created: jiff::Timestamp::try_from(SystemTime::now())
                .map_err(internal)?
                .round(jiff::Unit::Second)
                .map_err(internal)?
                .to_string(),
            created_by: format!("{user}@{hostname}"),
        };
        tracing::info!(user, "the swarm's state is handed out for a backup");
        let backup = manager.backup(header).await.map_err(|error| ApiError::unavailable(error.to_string()))?;
        // Compression takes a moment.
        let encoded = tokio::task::spawn_blocking(move || backup.encode()).await.map_err(internal)?;
        encoded.map_err(internal)
    }

    /// Creates a swarm with the state of a backup, and this node as its only manager. Returns the node's id. Checks everything
    /// before it writes to the disk.
    pub(crate) async fn restore(self: Arc<Self>, request: Restore) -> Result<String, ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        self.require_no_swarm()?;
        let bytes = request.backup;
        let backup = tokio::task::spawn_blocking(move || Backup::decode(&bytes, crate::VERSION)).await;
        let backup = backup.map_err(internal)?.map_err(|error| ApiError::bad_request(error.to_string()))?;
        let addresses = self.addresses(&request.addresses)?;
        let listener = member::listen(addresses.listen).await.map_err(internal)?;
        let own = NewManager {
            node_id: skep_proto::id::new(),
            raft_id: swarm_record::new_raft_id(),
            address: addresses.advertise.to_string(),
            description: self.host_info.description(&self.config, addresses.data_path),
            availability: request.availability,
        };
        let (raft_id, address, node_id) = (own.raft_id, own.address.clone(), own.node_id.clone());
        let restored = backup::plan(backup, own)?;
        self.require_lost_managers(&restored, &address).await?;
        self.require_nodes_without_manager(&restored).await?;
        let identity = issue(&restored)?;
        let former_ids = restored.former_managers.iter().map(|(id, _)| *id).take(swarm_record::MAX_FORMER_IDS);
        let membership = SwarmRecord {
            founding: true,
            former_raft_ids: former_ids.collect(),
            ..self.new_membership(addresses, raft_id, Vec::new())
        };
        let start = ManagerStart::Restore(Box::new(restored.backup));
        self.start_new_member(identity, membership, Some(listener), start).await.map_err(internal)?;
        if let Some(member) = self.member() {
            member.record_init().map_err(internal)?;
        }
        Ok(node_id)
    }

    /// Fails if a former manager still runs. There would be two swarms with the same nodes, and the state of that manager is newer.
    async fn require_lost_managers(&self, restored: &Restored, own: &str) -> Result<(), ApiError> {
        let dialer = Dialer::new(self.holder(issue(restored)?));
        let others = restored.former_managers.iter().map(|(_, address)| address).filter(|address| *address != own);
        let answers = others.map(async |address| is_manager(&dialer, address).await.then_some(address));
        match join_all(answers).await.into_iter().flatten().next() {
            None => Ok(()),
            Some(address) => Err(ApiError::conflict(format!(
                "the manager at {address} of this swarm still runs, and its state is newer than the backup: let this node join it. \
                 If the swarm has no leader, use `swarm init --force-new-cluster` there. To go back to the backup, use `swarm leave \
                 --force` on all its managers first."
            ))),
        }
    }

    /// Fails if a node of the swarm still has a manager. This machine may be cut off from that manager, or the backup was restored on
    /// another machine before.
    async fn require_nodes_without_manager(&self, restored: &Restored) -> Result<(), ApiError> {
        let dialer = Dialer::new(self.holder(issue(restored)?));
        let deadline = tokio::time::Instant::now() + LOSS_TIMEOUT;
        loop {
            let asked = stream::iter(restored.nodes.clone()).map(|(id, name, address)| {
                let channel = dialer.node_channel(&SocketAddr::new(address, PORT).to_string(), &id, CONNECT_TIMEOUT);
                async move {
                    let mut client = ManagerAddressClient::new(channel.ok()?);
                    let asked = client.current_manager(CurrentManagerRequest::default());
                    let answer = tokio::time::timeout(ANSWER_TIMEOUT, asked).await.ok()?.ok()?.into_inner();
                    (!answer.address.is_empty()).then_some((name, answer.address))
                }
            });
            let connected =
                std::pin::pin!(asked.buffer_unordered(MAX_ASKED).filter_map(std::future::ready)).next().await;
            let Some((node, manager)) = connected else { return Ok(()) };
            // A node may need some time to notice that its manager is lost.
            if tokio::time::Instant::now() > deadline || is_manager(&dialer, &manager).await {
                return Err(ApiError::conflict(format!(
                    "node {node} is connected to a manager of this swarm at {manager}, so there would be two swarms with the same nodes: \
                     let this node join that manager. To go back to the backup, use `swarm leave --force` on that manager first."
                )));
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }
}

/// Whether a manager of the swarm answers at an address.
async fn is_manager(dialer: &Dialer, address: &str) -> bool {
    let Ok(channel) = dialer.channel(address, CONNECT_TIMEOUT) else { return false };
    let mut client = PeersClient::new(channel);
    match tokio::time::timeout(ANSWER_TIMEOUT, client.probe_node(ProbeNodeRequest::default())).await {
        Ok(Ok(_)) => true,
        // A status without a cause was sent by a manager, which does not know this node.
        Ok(Err(status)) => std::error::Error::source(&status).is_none(),
        Err(_) => false,
    }
}

/// A certificate for the new manager.
fn issue(restored: &Restored) -> Result<Identity, ApiError> {
    let Restored { issuer, subject, certificate_lifetime, .. } = restored;
    Identity::issue(issuer, subject, *certificate_lifetime, &Clock::default()).map_err(internal)
}
