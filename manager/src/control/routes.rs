//! Calls for the host names of services, their certificates, and their common settings.

use skep_domain::routing::certificates::{self, RenewalError};
use skep_domain::routing::{report, settings};
use skep_proto::v1::{Action, Empty, GetRequest, ListRoutesResponse, RoutingView, UpdateRoutingRequest};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, errors};

/// All routes.
pub(super) async fn list(control: &Control, _: Empty) -> Result<ListRoutesResponse, Status> {
    Ok(ListRoutesResponse { routes: report::list(&control.current().await?.state, control.clocks.now().into()) })
}

/// The settings, without keys.
pub(super) async fn get_settings(control: &Control, _: Empty) -> Result<RoutingView, Status> {
    Ok(settings::view(&control.current().await?.state))
}

/// Changes some of the settings.
pub(super) async fn update_settings(
    control: &Control,
    call: &Call,
    request: UpdateRoutingRequest,
) -> Result<Empty, Status> {
    let plan = |state: &State| match settings::updated(state, request.clone()) {
        Ok(routing) => Ok((vec![Action::put(routing)], Empty {})),
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    };
    control.change_current(call, plan).await
}

/// Makes the certificate of a name due. The leader's loop orders it.
pub(super) async fn renew(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    // First, because the other errors tell something about the name.
    call.permit().iter().try_for_each(|permit| permit.check_renewal(&request.reference)).map_err(errors::denied)?;
    let plan =
        |state: &State| match certificates::request_renewal(state, &request.reference, control.clocks.now().into()) {
            Ok(action) => Ok((vec![action], Empty {})),
            Err(error @ RenewalError::Unknown(_)) => Err(Status::not_found(error.to_string())),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        };
    control.change_current(call, plan).await
}
