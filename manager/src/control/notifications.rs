//! Calls for the targets of notifications. No answer and no error contains the address of a target.

use std::sync::Arc;

use skep_common::Hinted;
use skep_plan::validate;
use skep_proto::id::NotificationTargetId;
use skep_proto::v1::{Action, Empty, GetRequest, NotificationTarget, NotificationTargetView, NotificationTargetViews};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, errors};
use crate::notifications;

/// Stores a new target.
pub(super) async fn add(control: &Control, call: &Call, request: NotificationTarget) -> Result<Empty, Status> {
    if notifications::address(&request.url).is_none() {
        return Err(Status::invalid_argument(
            "URL: use an address of at most 2 kB that begins with https:// or http://",
        ));
    }
    let target = validate::notification_target(&call.view.state, &request).map_err(errors::invalid)?;
    control.change(call, vec![Action::put(target)], Empty {}).await
}

/// All targets by name.
pub(super) async fn list(control: &Control, _: Empty) -> Result<NotificationTargetViews, Status> {
    let state = control.current().await?.state;
    let targets = state.notification_targets().map(|target| NotificationTargetView {
        name: target.id.clone(),
        format: target.format,
        severity: target.severity,
        waiting: target.outbox.len() as u64,
        status: target.status.clone(),
    });
    Ok(NotificationTargetViews { targets: targets.collect() })
}

/// Removes a target with the messages that wait for it.
pub(super) async fn remove(control: &Control, call: &Call, request: GetRequest) -> Result<Empty, Status> {
    let target = find(&call.view.state, &request.reference)?;
    control.change(call, vec![Action::remove(target.id(), 0)], Empty {}).await
}

/// Sends a message from the leader, which also sends all others.
pub(super) async fn test(control: &Control, request: GetRequest) -> Result<Empty, Status> {
    let target = find(&control.current().await?.state, &request.reference)?;
    notifications::test(control, &target).await.map_err(|failure| {
        let message = format!("target {} has not accepted the message: {}", target.id, failure.error);
        Status::failed_precondition(Hinted::new(message, "check its address and type, and that managers can reach it"))
    })?;
    Ok(Empty {})
}

fn find(state: &State, name: &str) -> Result<Arc<NotificationTarget>, Status> {
    let missing = || Hinted::new(format!("target {name:.64} not found"), "\"skep notify ls\" lists the targets");
    state.notification_target(NotificationTargetId::new(name)).ok_or_else(|| Status::not_found(missing()))
}
