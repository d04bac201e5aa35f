//! Tells nodes where the leader is, if their daemons run but send no heartbeats. They may know only managers that are
//! gone: the swarm was restored from a backup on another machine, or all managers were replaced while the node was off.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_admission::untrusted::{self, AnnouncementAnswer, Checked};
use skep_proto::id::NodeId;
use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::{AnnounceLeaderRequest, Node};

use crate::ca::root::{self, RootCa};
use crate::control::Control;
use crate::dialer::NODE_PORT;

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How much of a node's error is logged.
const MAX_REFUSAL_CHARS: usize = 255;

/// Why this manager could not announce itself.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the swarm is not initialised yet")]
    NoCluster,
    #[error("this manager is not in the swarm's node list")]
    NotListed,
    #[error(transparent)]
    Proof(#[from] root::Error),
    #[error(transparent)]
    Channel(#[from] std::io::Error),
    #[error("{0}")]
    Refused(String),
    #[error("it did not answer")]
    Timeout,
}

/// Tells `node` the address of this manager. Returns whether the node answers that it is a manager of the swarm that
/// this one replaces.
pub(crate) async fn announce_leader(control: &Control, node: &Node) -> bool {
    let Ok(address) = node.description().data_path_address.parse() else { return false };
    let Some(answer) = announce_at(control, Some(node.id()), address).await else { return false };
    let state = control.store.view().state;
    let is_known = |manager: &SocketAddr| {
        state.managers().filter_map(|node| node.manager.as_ref()).any(|known| known.address == manager.to_string())
    };
    // The node may be in a swarm that has replaced this one, and that can't find this manager. The worker's word proves
    // nothing, so that swarm is told, and announces itself.
    if let Some(manager) = answer.manager.filter(|manager| !is_known(manager)) {
        announce_at(control, None, manager.ip()).await;
    }
    answer.manages_other_swarm
}

/// Tells the node at an address where this manager is. `node_id`: `None` for any manager.
pub(crate) async fn announce_at(
    control: &Control,
    node_id: Option<&NodeId>,
    address: IpAddr,
) -> Option<Checked<AnnouncementAnswer>> {
    let address = SocketAddr::new(address, NODE_PORT).to_string();
    let told = async {
        let channel =
            node_id.map_or_else(|| control.dialer.channel(&address), |id| control.dialer.node_channel(&address, id));
        let client = ManagerAddressClient::new(channel?);
        let mut client = client.max_decoding_message_size(untrusted::MAX_ANSWER_BYTES);
        let mut refusal = Error::NoCluster;
        for request in requests(control)? {
            match client.announce_leader(request).await {
                Ok(answer) => return Ok(untrusted::announcement_answer(answer.into_inner())),
                Err(status) => refusal = Error::Refused(skep_common::text::line(status.message(), MAX_REFUSAL_CHARS)),
            }
        }
        Err(refusal)
    };
    let answer = tokio::time::timeout(TIMEOUT, told).await.unwrap_or(Err(Error::Timeout));
    tracing::debug!(
        node.id = node_id.map(NodeId::as_str),
        address,
        ?answer,
        "the address of this manager was announced"
    );
    answer.ok()
}

/// One request for each root CA in the state. During a rotation, and after the restore of a backup that was made during
/// one, a node may know only one of them.
pub(crate) fn requests(control: &Control) -> Result<Vec<AnnounceLeaderRequest>, Error> {
    let (state, raft_id) = (control.store.view().state, control.raft.id());
    let cluster = state.cluster().ok_or(Error::NoCluster)?;
    let next = cluster.root_rotation.as_ref().and_then(|rotation| rotation.root_ca.as_ref());
    let own = state.managers().find_map(|node| {
        let manager = node.manager.as_ref().filter(|manager| manager.raft_id == raft_id)?;
        Some((node.id().to_owned(), manager.address.clone()))
    });
    let (node_id, address) = own.ok_or(Error::NotListed)?;
    let (generation_base, restored) = (cluster.generation_base, cluster.restored);
    let unsigned = AnnounceLeaderRequest { address, raft_id, generation_base, restored, ..Default::default() };
    let request = |root| Ok(RootCa::load(root)?.sign_announcement(&node_id, unsigned.clone())?);
    next.into_iter().chain(cluster.root_ca.as_ref()).map(request).collect()
}
