//! Keeps a second machine with a node's identity out of the swarm, for example a clone of a virtual machine. Both would
//! run the node's tasks, each with its own volumes.
//!
//! A node may also get another address. So the manager asks the former address whether another worker runs there as
//! this node.

use std::net::SocketAddr;
use std::time::Duration;

use skep_admission::untrusted;
use skep_common::Hinted;
use skep_proto::v1::manager_address_client::ManagerAddressClient;
use skep_proto::v1::{CurrentManagerRequest, Node, NodeDescription};
use tonic::Status;

use crate::control::Control;
use crate::dialer::NODE_PORT;

/// How long a machine that has accepted the connection may take to answer. Workers wait 15 s for a session.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a node asks for a session with other addresses than those of its last one. `source`: that of the connection.
pub(super) fn has_moved(node: &Node, reported: &NodeDescription, source: Option<&str>) -> bool {
    node.description().data_path_address != reported.data_path_address
        || source.is_some_and(|source| source != node.status().address)
}

/// Fails if a worker with another instance id has the node's certificate and runs at its stored address.
pub(super) async fn require_only_instance(control: &Control, node: &Node, instance_id: &str) -> Result<(), Status> {
    let NodeDescription { hostname, data_path_address, .. } = node.description();
    // A node has no address before its first session.
    let Ok(address) = data_path_address.parse() else { return Ok(()) };
    let channel = control.dialer.node_channel(&SocketAddr::new(address, NODE_PORT).to_string(), node.id())?;
    let mut client = ManagerAddressClient::new(channel).max_decoding_message_size(untrusted::MAX_ANSWER_BYTES);
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.current_manager(CurrentManagerRequest::default())).await;
    let facts = match answer {
        Ok(Ok(answer)) => untrusted::worker_facts(answer.into_inner(), &control.store.view().state),
        // The address is unused, or it belongs to another machine now.
        Ok(Err(_)) => return Ok(()),
        Err(_) => {
            return Err(Status::unavailable(format!(
                "timed out checking for a duplicate of this node at its former address {address}; try again"
            )));
        }
    };
    if facts.instance_id.as_deref().is_none_or(|running| running == instance_id) {
        return Ok(());
    }
    let refusal = Hinted::new(
        format!(
            "node {hostname} already runs at {address} with the same node ID (a cloned disk), so this machine gets \
             no tasks"
        ),
        "run \"skep swarm leave --force\" on the copy, and let it join as a new node",
    );
    Err(Status::already_exists(refusal.to_string()))
}
