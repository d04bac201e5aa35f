//! Calls for the volumes that the cluster knows. Their data belongs to the nodes.

use skep_plan::volumes::{self, RemovalError};
use skep_proto::v1::{Empty, GetRequest, ListVolumesResponse};
use skep_state::State;
use tonic::Status;

use super::{Call, Control};

/// The volumes of all nodes, as they were last reported.
pub(super) async fn list(control: &Control, _: Empty) -> Result<ListVolumesResponse, Status> {
    Ok(ListVolumesResponse { volumes: volumes::list(&control.current().await?.state) })
}

/// Ends a volume whose node has nothing to remove.
pub(super) async fn remove(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    let plan = |state: &State| match volumes::removal(state, &request.reference) {
        Ok(action) => Ok((vec![action], Empty {})),
        Err(error @ RemovalError::Unknown(_)) => Err(Status::not_found(error.to_string())),
        Err(error @ RemovalError::Refused(_)) => Err(Status::failed_precondition(error.to_string())),
    };
    control.change_current(call, plan).await
}
