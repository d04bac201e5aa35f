//! Calls for the targets of notifications, and the delivery of one message. No answer and no error contains the address
//! of a target.

use std::sync::Arc;
use std::time::Duration;

use skep_common::Hinted;
use skep_health::outbox::{self, DeliveryFailure};
use skep_proto::id::NotificationTargetId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, Condition, Empty, GetRequest, Notification, NotificationTarget, NotificationTargetView,
    NotificationTargetViews,
};
use skep_state::State;
use tonic::Status;

use super::{Call, Control, MAX_ATTEMPTS, errors};
use crate::store;
use crate::webhook::{format, transport};

/// Deadline for storing the result of a delivery.
const DEADLINE: Duration = Duration::from_secs(20);
/// How long the removal of a stack or service waits for its notifications to be stored.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(3);

/// Stores a new target.
pub(super) async fn add(control: &Control, call: &Call, request: NotificationTarget) -> Result<Empty, Status> {
    if transport::address(&request.url).is_none() {
        return Err(Status::invalid_argument(
            "URL: use an address of at most 2 kB that begins with https:// or http://",
        ));
    }
    let target = skep_health::notifications::new_target(&call.view.state, &request).map_err(errors::invalid)?;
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

/// Queues the messages about the failed deployments of a stack whose history may be about to go. An error does not
/// prevent the removal, which a user may need to free a disk.
pub(super) async fn before_removal(control: &Control, stack: &str) {
    // A delivery or a round of the leader may change a target at the same time.
    for _ in 0..MAX_ATTEMPTS {
        let (state, now) = (control.store.view().state, now(control));
        let targets = skep_health::notifications::before_removal(&state, stack, now, &mut skep_proto::id::new);
        if targets.is_empty() {
            return;
        }
        let actions = targets.into_iter().map(Action::put).collect();
        if let Err(error) = store::propose_plan(&control.raft, now, actions, REMOVAL_DEADLINE).await {
            tracing::warn!(stack, %error, "failed to queue notifications about failed deployments");
            return;
        }
    }
}

/// Sends a message from the leader, which also sends all others.
pub(super) async fn test(control: &Control, request: GetRequest) -> Result<Empty, Status> {
    let target = find(&control.current().await?.state, &request.reference)?;
    send_test(control, &target).await.map_err(|failure| {
        let message = format!("failed to send the test notification to target {}: {}", target.id, failure.error);
        Status::failed_precondition(Hinted::new(message, "check its address and type, and that managers can reach it"))
    })?;
    Ok(Empty {})
}

fn find(state: &State, name: &str) -> Result<Arc<NotificationTarget>, Status> {
    let missing = || Hinted::new(format!("target {name:.64} not found"), "\"skep notify ls\" lists the targets");
    state.notification_target(NotificationTargetId::new(name)).ok_or_else(|| Status::not_found(missing()))
}

/// Sends a message that is not in the outbox. A success ends the pause after earlier failures.
async fn send_test(control: &Control, target: &NotificationTarget) -> Result<(), DeliveryFailure> {
    let condition = Condition { message: format!("target {} gets notifications", target.id), ..Condition::default() };
    let (id, at_ns) = (skep_proto::id::new(), now(control).as_ns());
    let message = Notification { id, at_ns, condition: Some(condition), ..Notification::default() };
    send(control, target, &message).await?;
    if let Err(error) = record(control, target, &message, Ok(())).await {
        tracing::debug!(target.name = target.id, %error, "the result of a test was not stored");
    }
    Ok(())
}

pub(crate) async fn send(
    control: &Control,
    target: &NotificationTarget,
    message: &Notification,
) -> Result<(), DeliveryFailure> {
    let state = control.store.view().state;
    let own = state.managers().find(|node| node.raft_id() == Some(control.raft.id()));
    let payload = format::payload(target.format(), message, own.map_or("a manager", |node| node.name()));
    let result = transport::post(&target.url, payload).await;
    match &result {
        Ok(()) => tracing::info!(target.name = target.id, notification.id = message.id, "a notification was sent"),
        Err(DeliveryFailure { error, .. }) => {
            tracing::warn!(
                target.name = target.id,
                notification.id = message.id,
                error,
                "failed to send a notification"
            );
        }
    }
    result
}

/// Changes the newest version of a target, unless a user has replaced it.
pub(crate) async fn record(
    control: &Control,
    used: &NotificationTarget,
    message: &Notification,
    result: Result<(), &DeliveryFailure>,
) -> Result<(), store::Error> {
    let newest = control.store.view().state.notification_target(used.id());
    let Some(mut target) = newest.filter(|newest| newest.url == used.url).map(Arc::unwrap_or_clone) else {
        return Ok(());
    };
    outbox::record(&mut target, &message.id, result, now(control));
    store::propose(&control.raft, now(control), vec![Action::put(target)], DEADLINE).await.map(drop)
}

pub(crate) fn now(control: &Control) -> UnixTime {
    control.clocks.now().into()
}
