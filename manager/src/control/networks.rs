//! Calls for networks.

use std::sync::Arc;

use skep_admission::validate;
use skep_common::Hinted;
use skep_proto::v1::{
    Action, CreateNetworkRequest, Empty, GetRequest, ListNetworksRequest, ListNetworksResponse, Network, ObjectKind,
};
use skep_state::State;
use tonic::{Code, Status};

use super::{Call, Control, MAX_ATTEMPTS, errors};

/// Creates a network. The same command allocates its subnet and VNI.
pub(super) async fn create(control: &Control, call: &Call, request: CreateNetworkRequest) -> Result<Network, Status> {
    let spec = request.spec.ok_or_else(|| Status::invalid_argument("the request has no network spec"))?;
    let answer = Network { id: request.id, ..Network::default() };
    let _creating = control.creating_network.lock().await;
    let mut attempts = 1;
    loop {
        let state = control.store.view().state;
        let network = validate::network(&state, spec.clone(), answer.id()).map_err(errors::invalid)?;
        match control.change(call, vec![Action::put(network)], answer.clone()).await {
            // The state has changed since it was read: allocate another subnet.
            Err(status) if is_conflict(&status) && attempts < MAX_ATTEMPTS => attempts += 1,
            result => return result,
        }
    }
}

/// Whether the state refused the network because of another object.
fn is_conflict(status: &Status) -> bool {
    matches!(status.code(), Code::AlreadyExists | Code::FailedPrecondition)
}

/// One network by id, prefix or name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<Network, Status> {
    let view = control.current().await?;
    Ok(find(&view.state, &request.reference)?.as_ref().clone())
}

/// All networks.
pub(super) async fn list(control: &Control, _: ListNetworksRequest) -> Result<ListNetworksResponse, Status> {
    let view = control.current().await?;
    let networks =
        view.state.networks().filter(|network| !network.removing).map(|network| network.as_ref().clone()).collect();
    Ok(ListNetworksResponse { networks })
}

/// Removes a network that no service uses. If tasks of removed services still use it, the network is hidden from
/// clients and keeps its subnet until these tasks have ended.
pub(super) async fn remove(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    let plan = |state: &State| {
        let network = find(state, &request.reference)?;
        match validate::network_removal(state, &network) {
            Ok(()) => {
                let version = network.meta().version;
                Ok((vec![Action::remove(network.id(), version)], Empty {}))
            }
            Err(validate::Error::UsersStopping(_)) => {
                let removing = Network { removing: true, ..network.as_ref().clone() };
                Ok((vec![Action::put(removing)], Empty {}))
            }
            // The users may be services of other stacks.
            Err(validate::Error::InUse(_)) if call.rights.as_ref().is_some_and(|rights| !rights.all_stacks) => {
                let why =
                    Hinted::new(format!("network {} is in use", network.name()), "remove or change what uses it first");
                Err(errors::invalid(validate::Error::InUse(why.into())))
            }
            Err(error) => Err(errors::invalid(error)),
        }
    };
    control.change_current(call, plan).await
}

fn find(state: &State, reference: &str) -> Result<Arc<Network>, Status> {
    state.find_network(reference).map_err(|error| errors::find(ObjectKind::Network, reference, &error))
}
