//! Calls for conditions and for the failures of services.
//!
//! Conditions are needed most when the managers themselves have a problem. So the manager that gets the call answers
//! it, and waits for the others only briefly: without them, it says so and describes the last state that it knows.

use std::time::Duration;

use skep_health::conditions::{self, Consensus, Observations};
use skep_proto::id::ServiceFailuresId;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{GetRequest, HealthReport, HealthRequest, ListNodesRequest, Node, ObjectKind, ServiceFailures};
use skep_state::FindError;
use tonic::{Request, Status};

use super::{Control, InProcess, errors};
use crate::raft;

/// How long the leader may take to answer, and the managers to store a change. Longer than an election after a failure.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The conditions of the swarm, or of one object.
pub(crate) async fn get(control: &Control, request: HealthRequest) -> Result<HealthReport, Status> {
    let observed = observe(control).await;
    // Managers whose disks are full can't store the facts that say so.
    let state = control.reported_facts.applied_to(&control.store.view().state, observed.now);
    // A large cluster would block the other tasks of this thread.
    let derived = skep_budget::blocking(move || match request.reference.as_str() {
        "" => Ok(conditions::of_swarm(&state, &observed)),
        reference => conditions::of_object(&state, &observed, reference).map_err(|error| match error {
            FindError::NotFound => Status::not_found(format!("no such node, service, stack or volume: {reference}")),
            FindError::Ambiguous { .. } if state.find_node(reference) == Err(error.clone()) => {
                errors::find(ObjectKind::Node, reference, &error)
            }
            FindError::Ambiguous { .. } => errors::find(ObjectKind::Service, reference, &error),
        }),
    });
    derived.await.map_err(errors::overrun)?
}

async fn observe(control: &Control) -> Observations {
    let silence = format!("no response within {} s", TIMEOUT.as_secs());
    let (consensus, nodes) = match tokio::time::timeout(TIMEOUT, ask_leader(control)).await {
        Ok(Ok(nodes)) if control.raft.stores_entries(TIMEOUT).await => (Consensus::Healthy, nodes),
        Ok(Ok(nodes)) => (Consensus::Stalled { is_disk_full: control.raft.is_disk_full() }, nodes),
        _ if control.raft.is_disk_full() => (Consensus::Stalled { is_disk_full: true }, Vec::new()),
        Ok(Err(status)) => (Consensus::Unconfirmed(status.message().to_owned()), Vec::new()),
        Err(_) => (Consensus::Unconfirmed(silence), Vec::new()),
    };
    let voters: Vec<raft::Member> = control.raft.members().into_iter().filter(|member| member.voter).collect();
    Observations {
        now: control.clocks.now().into(),
        consensus,
        listed_nodes: nodes.into_iter().map(|node| (node.id().to_owned(), node)).collect(),
        voters: voters.iter().map(|voter| voter.id).collect(),
        silent_voters: voters.iter().map(|voter| voter.id).filter(|id| control.raft.is_down(*id)).collect(),
        conflict: control.successor().map(|successor| successor.conflict()),
    }
}

/// The nodes as the leader sees them. Afterwards the state of this manager is current.
async fn ask_leader(control: &Control) -> Result<Vec<Node>, Status> {
    let mut request = Request::new(ListNodesRequest {});
    request.extensions_mut().insert(InProcess);
    let nodes = control.list_nodes(request).await?.into_inner().nodes;
    control.current().await?;
    Ok(nodes)
}

/// The last failures of a service. A service that was removed is found by its name.
pub(super) async fn failures(control: &Control, request: GetRequest) -> Result<ServiceFailures, Status> {
    let (state, reference) = (control.current().await?.state, request.reference);
    if let Some(list) = state.service_failures(ServiceFailuresId::new(&reference)) {
        return Ok(list.as_ref().clone());
    }
    let service =
        state.find_service(&reference).map_err(|error| errors::find(ObjectKind::Service, &reference, &error))?;
    let list = state.service_failures(ServiceFailuresId::new(service.name()));
    Ok(list.map_or_else(ServiceFailures::default, |list| list.as_ref().clone()))
}
