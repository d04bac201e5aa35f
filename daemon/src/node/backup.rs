//! Encodes the state of the swarm for a backup, and creates a swarm from one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream;
use skep_admission::untrusted::{self, WorkerFacts};
use skep_api::ApiError;
use skep_api::backends::{Restore, Restored};
use skep_common::Hinted;
use skep_manager::backup::{Backup, FORMAT, Header};
use skep_manager::ca::Issuer;
use skep_manager::peer::Peer;
use skep_proto::id::NodeId;
use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::peers_client::PeersClient;
use skep_proto::v1::{self, CurrentManagerRequest, ProbeNodeRequest, Role};
use skep_state::State;
use skep_worker::images::PORT;
use tokio::net::TcpStream;

use super::{Node, internal};
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::identity::{Clock, Dialer, Identity};
use crate::member::{self, ManagerStart};
use crate::node::restore_plan::{self, Chosen, NewManager, RestorePlan, Survey};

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
    /// The whole state of the swarm, encoded. `user`: who asks for it. `state_only`: see [`Header::state_only`].
    pub(crate) async fn encode_state(&self, user: &str, state_only: bool) -> Result<Vec<u8>, ApiError> {
        let manager = self.manager().ok_or_else(|| ApiError::unavailable("this node is not a manager"))?;
        let (_, hostname) = self.names();
        let user = if user.is_empty() { "unknown" } else { user };
        let header = Header {
            format: FORMAT,
            version: crate::VERSION.to_owned(),
            created: jiff::Timestamp::try_from(SystemTime::now())
                .map_err(internal)?
                .round(jiff::Unit::Second)
                .map_err(internal)?
                .to_string(),
            created_by: format!("{user}@{hostname}"),
            state_only,
        };
        tracing::info!(user, "the swarm's state is handed out for a backup");
        let backup = manager.backup(header).await.map_err(ApiError::unavailable)?;
        // Compression takes a moment.
        let encoded = tokio::task::spawn_blocking(move || backup.encode()).await.map_err(internal)?;
        encoded.map_err(internal)
    }

    /// Creates a swarm with the state of a backup, and this node as its only manager. Checks everything before
    /// it writes to the disk.
    pub(crate) async fn restore(self: Arc<Self>, request: Restore) -> Result<Restored, ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        self.require_no_swarm()?;
        let bytes = request.backup;
        let backup = tokio::task::spawn_blocking(move || Backup::decode(&bytes, crate::VERSION)).await;
        let backup = backup.map_err(internal)?.map_err(ApiError::bad_request)?;
        let addresses = self.addresses(&request.addresses, None)?;
        let listener = member::listen(addresses.listen).await.map_err(internal)?;
        let own = NewManager {
            node_id: skep_proto::id::new().into(),
            raft_id: swarm_record::new_raft_id(),
            address: addresses.advertise.to_string(),
            description: self.host_info.description(&self.config, addresses.data_path),
            availability: request.availability,
            volumes: self.engine().volumes().list().iter().map(|volume| volume.name.clone()).collect(),
        };
        let state = backup.state.clone();
        let chosen = Chosen::find(&state, &request.nodes)?;
        let dialer = Dialer::new(self.holder(issue(&state, &own.node_id)?));
        let former_managers = || state.managers().filter_map(|node| node.manager.as_ref());
        let others = former_managers().map(|manager| manager.address.clone()).filter(|address| *address != own.address);
        require_lost_managers(&dialer, others.collect()).await?;
        let survey = ask_nodes(&dialer, &state, &chosen).await?;
        let RestorePlan { mut backup, warnings } = restore_plan::plan(backup, &own, &chosen, &survey)?;
        let state_only = backup.header.state_only;
        // The backups of the volumes are where the settings say.
        let target = request.target.filter(|_| !state_only);
        backup.suspend_backups(target.as_deref()).map_err(restore_plan::invalid)?;
        let restored = Restored {
            node_id: own.node_id.to_string(),
            warnings,
            created: backup.header.created.clone(),
            autolock: state.cluster().is_some_and(|cluster| !cluster.unlock_key.is_empty()),
            lost_volumes: restore_plan::lost_volumes(&backup.state, &own, &survey),
            state_only,
        };
        let (identity, raft_id) = (issue(&state, &own.node_id)?, own.raft_id);
        let former_ids: Vec<u64> =
            former_managers().map(|manager| manager.raft_id).take(swarm_record::MAX_FORMER_IDS).collect();
        let membership = SwarmRecord {
            founding: true,
            former_raft_ids: former_ids,
            ..self.new_membership(addresses, raft_id, Vec::new())
        };
        let start = ManagerStart::Restore(Box::new(backup));
        self.start_new_member(identity, membership, Some(listener), start).await.map_err(internal)?;
        if let Some(member) = self.member() {
            member.record_init().map_err(internal)?;
        }
        Ok(restored)
    }
}

/// Fails if a former manager still runs. There would be two swarms with the same nodes, and the state of that manager
/// is newer.
async fn require_lost_managers(dialer: &Dialer, addresses: Vec<String>) -> Result<(), ApiError> {
    let answers = addresses.iter().map(async |address| is_manager(dialer, address).await.then_some(address));
    match join_all(answers).await.into_iter().flatten().next() {
        None => Ok(()),
        Some(address) => Err(ApiError::conflict(format!(
            "the manager at {address} of this swarm still runs, and its state is newer than the backup: let this node join it. \
             If the swarm has no leader, use `swarm init --force-new-cluster` there. To go back to the backup, use `swarm leave \
             --force` on all its managers first."
        ))),
    }
}

/// What a node of the backup has answered.
struct NodeAnswer {
    node: Arc<v1::Node>,
    facts: WorkerFacts,
}

/// Asks the nodes of the backup what has happened since. Fails if one still has a manager: this machine may be cut off
/// from that manager, or the backup was restored on another machine before.
async fn ask_nodes(dialer: &Dialer, state: &State, chosen: &Chosen) -> Result<Survey, ApiError> {
    let nodes: Vec<_> = state.nodes().filter(|node| !chosen.excluded.contains(&node.id)).cloned().collect();
    let deadline = tokio::time::Instant::now() + LOSS_TIMEOUT;
    loop {
        let asked = stream::iter(nodes.clone()).map(|node| ask_node(dialer.clone(), state.clone(), node));
        let answers: Vec<_> = asked.buffer_unordered(MAX_ASKED).filter_map(std::future::ready).collect().await;
        let connected = answers.iter().find_map(|answer| Some((Arc::clone(&answer.node), answer.facts.manager?)));
        let Some((node, manager)) = connected else {
            let survey: Survey = answers
                .into_iter()
                .map(|answer| (answer.node.id.clone(), answer.facts.removed.iter().map(ToString::to_string).collect()))
                .collect();
            let is_open = |node: &Arc<v1::Node>| !survey.contains_key(&node.id) && !chosen.admitted.contains(&node.id);
            require_no_daemon(nodes.into_iter().filter(is_open).collect()).await?;
            return Ok(survey);
        };
        // A node may need some time to notice that its manager is lost.
        if tokio::time::Instant::now() > deadline || is_manager(dialer, &manager.to_string()).await {
            return Err(ApiError::conflict(format!(
                "node {} is connected to a manager of this swarm at {manager}, so there would be two swarms with the same nodes: \
                 let this node join that manager. To go back to the backup, use `swarm leave --force` on that manager first. If \
                 there is no such manager, do not trust the node, and add `--without {}`.",
                node.description().hostname,
                node.id
            )));
        }
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Fails if a daemon runs at the address of a node that has not answered. After a rotation of the CA, the nodes of a
/// working swarm refuse the certificates of an earlier backup.
async fn require_no_daemon(silent: Vec<Arc<v1::Node>>) -> Result<(), ApiError> {
    let probes = stream::iter(silent).map(|node| async move {
        let address = SocketAddr::new(node.description().data_path_address.parse().ok()?, PORT);
        tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok().map(|_| node)
    });
    let running: Vec<_> = probes.buffer_unordered(MAX_ASKED).filter_map(std::future::ready).collect().await;
    let Some(node) = running.first() else { return Ok(()) };
    let (id, v1::NodeDescription { hostname, data_path_address, .. }) = (&node.id, node.description());
    Err(ApiError::conflict(Hinted::new(
        format!(
            "a daemon runs at {data_path_address}, the address of node {hostname}, but does not accept this backup's CA: the CA was \
             rotated after the backup, and the swarm may still work, or the machine is in another swarm now"
        ),
        format!("use a newer backup, or add \"--without {id}\" or \"--with {id}\""),
    )))
}

/// `None`: the node does not answer.
async fn ask_node(dialer: Dialer, state: State, node: Arc<v1::Node>) -> Option<NodeAnswer> {
    let address = SocketAddr::new(node.description().data_path_address.parse().ok()?, PORT);
    let channel = dialer.node_channel(&address.to_string(), node.id(), CONNECT_TIMEOUT).ok()?;
    let mut client = ManagerAddressClient::new(channel).max_decoding_message_size(untrusted::MAX_ANSWER_BYTES);
    let request = CurrentManagerRequest { node_ids: state.nodes().map(|node| node.id.clone()).collect() };
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.current_manager(request)).await.ok()?.ok()?.into_inner();
    Some(NodeAnswer { node, facts: untrusted::worker_facts(answer, &state).into_inner() })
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
fn issue(state: &State, node_id: &NodeId) -> Result<Identity, ApiError> {
    let cluster = state.cluster().ok_or_else(|| restore_plan::invalid("it contains no swarm"))?;
    let issuer = Issuer::of(&cluster).map_err(restore_plan::invalid)?;
    let subject = Peer { node_id: node_id.to_owned(), role: Role::Manager, cluster_id: cluster.id.clone() };
    Identity::issue(&issuer, &subject, cluster.certificate_lifetime(), &Clock::default()).map_err(internal)
}
