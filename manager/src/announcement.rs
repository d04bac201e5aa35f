//! Tells nodes where the leader is, if their daemons run but send no heartbeats. They may know only managers that are gone: the
//! swarm was restored from a backup on another machine, or all managers were replaced while the node was off.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::{AnnounceLeaderRequest, Node};

use crate::ca::RootCa;
use crate::control::Control;

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How much of a node's error is logged.
const MAX_REFUSAL_CHARS: usize = 255;

/// Tells `node`, which serves other nodes at `port`, the address of this manager. Returns whether the node answers that it is a manager
/// of the swarm that this one replaces.
pub(crate) async fn announce_leader(control: &Control, node: &Node, port: u16) -> bool {
    let told = async {
        let address: IpAddr =
            node.description().data_path_address.parse().map_err(|_| "it has no address".to_owned())?;
        let channel = control.dialer.node_channel(&SocketAddr::new(address, port).to_string(), &node.id);
        let client = ManagerAddressClient::new(channel.map_err(|error| error.to_string())?);
        let mut client = client.max_decoding_message_size(skep_plan::untrusted::MAX_ANSWER_BYTES);
        let mut refusal = "there is no cluster".to_owned();
        for request in requests(control)? {
            match client.announce_leader(request).await {
                Ok(answer) => return Ok(answer.into_inner().manages_other_swarm),
                Err(status) => refusal = skep_common::text::line(status.message(), MAX_REFUSAL_CHARS),
            }
        }
        Err(refusal)
    };
    match tokio::time::timeout(TIMEOUT, told).await {
        Ok(Ok(manages_other_swarm)) => {
            tracing::debug!(node.id, manages_other_swarm, "the node was told where the leader is");
            return manages_other_swarm;
        }
        Ok(Err(error)) => tracing::debug!(node.id, error, "the node was not told where the leader is"),
        Err(_) => tracing::debug!(node.id, "the node did not answer"),
    }
    false
}

/// One request for each root CA in the state. During a rotation, and after the restore of a backup that was made during one, a node may
/// know only one of them.
pub(crate) fn requests(control: &Control) -> Result<Vec<AnnounceLeaderRequest>, String> {
    let (state, raft_id) = (control.store.view().state, control.raft.id());
    let cluster = state.cluster().ok_or("there is no cluster")?;
    let next = cluster.root_rotation.as_ref().and_then(|rotation| rotation.root_ca.as_ref());
    let own = state.managers().find_map(|node| {
        let manager = node.manager.as_ref().filter(|manager| manager.raft_id == raft_id)?;
        Some((node.id.clone(), manager.address.clone()))
    });
    let (node_id, address) = own.ok_or("this manager is not listed")?;
    let request = |root| {
        let proof = RootCa::load(root).and_then(|root| root.prove_member(&node_id, raft_id));
        Ok(AnnounceLeaderRequest {
            address: address.clone(),
            raft_id,
            proof: proof.map_err(|error| error.to_string())?.into(),
            generation_base: cluster.generation_base,
            restored: cluster.restored,
        })
    };
    next.into_iter().chain(cluster.root_ca.as_ref()).map(request).collect()
}
