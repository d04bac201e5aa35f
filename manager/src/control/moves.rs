//! Calls for moves of volumes, and for drains that need some.

use std::sync::Arc;

use skep_domain::volumes::move_error::MoveError;
use skep_plan::moves::{self, MoveMode};
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{DrainForecast, DrainRequest, GetRequest, MoveVolumeRequest, Node, VolumeMoveView};
use skep_state::State;
use tonic::Status;

use super::nodes::find as find_node;
use super::{Call, Control, now};

/// Starts a move. The leader's plans carry it out.
pub(super) async fn start(
    control: &Control,
    call: &Call,
    request: MoveVolumeRequest,
) -> Result<VolumeMoveView, Status> {
    let mode = match (request.adopt, request.force) {
        (false, _) => MoveMode::Copy,
        (true, false) => MoveMode::Adopt,
        (true, true) => MoveMode::ForcedAdopt,
    };
    let plan = |state: &State| {
        let target = find_node(state, &request.node)?;
        let started = match request.recovery.first_key_value() {
            None => moves::start(state, &request.volume, &target, mode, &call.id, now()),
            Some((volume, source)) if request.is_restore => {
                moves::recovery::start_restore(state, (volume, source), &call.id, now())
            }
            Some(_) => moves::recovery::start(state, &request.recovery, &target, &call.id, now()),
        };
        started.map(|(actions, record)| (actions, moves::view(state, record))).map_err(refusal)
    };
    control.change_current(call, plan).await
}

/// Ends the move of a volume before its switch.
pub(super) async fn cancel(control: &Control, call: &Call, request: GetRequest) -> Result<VolumeMoveView, Status> {
    let plan = |state: &State| {
        let (actions, record) = moves::cancel(state, &request.reference).map_err(refusal)?;
        Ok((actions, moves::view(state, record)))
    };
    control.change_current(call, plan).await
}

/// The move of a volume that is in progress, or else its last one.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<VolumeMoveView, Status> {
    let (state, name) = (control.current().await?.state, request.reference);
    let record = moves::find(&state, &name)
        .ok_or_else(|| Status::not_found(format!("no current or past move of volume {name} was found")))?;
    Ok(moves::view_at(&state, record, now()))
}

/// What a drain would do.
pub(super) async fn forecast(control: &Control, request: DrainRequest) -> Result<DrainForecast, Status> {
    let state = control.current().await?.state;
    let (node, others) = drained_nodes(&state, &request)?;
    // It tries a node for each task.
    let forecast = skep_budget::blocking(move || moves::forecast(&state, &node, &others, now()));
    forecast.await.map_err(super::errors::overrun)
}

/// Starts the moves that a drain needs.
pub(super) async fn start_drain(
    control: &Control,
    call: &Call,
    request: DrainRequest,
) -> Result<DrainForecast, Status> {
    let plan = |state: &State| {
        let (node, others) = drained_nodes(state, &request)?;
        Ok(moves::start_drain(state, &node, &others, request.start_first, &call.id, now()))
    };
    control.change_current(call, plan).await
}

fn drained_nodes(state: &State, request: &DrainRequest) -> Result<(Arc<Node>, Vec<OwnedNodeId>), Status> {
    let others = request.others.iter().map(|other| Ok(find_node(state, other)?.id().to_owned()));
    Ok((find_node(state, &request.node)?, others.collect::<Result<_, Status>>()?))
}

fn refusal(error: MoveError) -> Status {
    // It travels in a header, and repeats what the client has sent.
    let message = skep_common::shortened(&error.to_string(), super::errors::MAX_REFUSAL);
    match error {
        MoveError::NotFound(_) => Status::not_found(message),
        _ => Status::failed_precondition(message),
    }
}
