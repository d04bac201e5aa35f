//! Calls for the volumes that the cluster knows. Their data belongs to the nodes.

use skep_domain::volumes::{self, RemovalError};
use skep_proto::v1::{BackupChange, BackupPlanRequest, Empty, GetRequest, ListVolumesResponse};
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

/// Notes that a plan for backups comes from an administrator.
pub(super) async fn note_backup_plan(control: &Control, call: &Call, plan: BackupPlanRequest) -> Result<Empty, Status> {
    control.change_current(call, |state: &State| Ok((Vec::from_iter(volumes::note_plan(state, &plan)), Empty {}))).await
}

/// Changes the settings of the swarm's backups, begins a round, or stores a result.
pub(super) async fn change_backups(control: &Control, call: &Call, change: BackupChange) -> Result<Empty, Status> {
    let plan = |state: &State| match skep_domain::volumes::swarm_backups::change(state, &change, super::now()) {
        Ok(action) => Ok((Vec::from_iter(action), Empty {})),
        Err(error) => Err(Status::failed_precondition(error.to_string())),
    };
    control.change_current(call, plan).await
}
