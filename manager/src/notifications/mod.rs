//! The leader's loops for notifications. [`skep_health::notifications`] decides what targets get; this module stores and
//! sends it.
//!
//! A message leaves the outbox after its target has accepted it. If the leader fails in between, the next one sends it
//! again, with the same id.

mod format;
pub(crate) mod outage;
mod transport;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Condition, HealthReport, HealthRequest, Notification, NotificationTarget};
use tokio::sync::Notify;
use tokio::time::sleep;
use skep_health::outbox::{DeliveryFailure, self};
use skep_health::notifications::Notifier;

use crate::control::{Control, health};
use crate::store;
pub(crate) use transport::address;

/// The time between two checks of the conditions. Each examines all services.
const INTERVAL: Duration = Duration::from_secs(5);
/// Deadline for one proposal.
const DEADLINE: Duration = Duration::from_secs(20);
/// The pause after the result of a delivery was not stored.
const STORE_RETRY: Duration = Duration::from_millis(500);

/// Runs until it is dropped.
pub(crate) async fn run(control: &Control) {
    let planned = Notify::new();
    tokio::join!(plan_loop(control, &planned), delivery_loop(control, &planned));
}

/// Sends a message that is not in the outbox. A success ends the pause after earlier failures.
pub(crate) async fn test(control: &Control, target: &NotificationTarget) -> Result<(), DeliveryFailure> {
    let condition = Condition { message: format!("target {} gets notifications", target.id), ..Condition::default() };
    let (id, at_ns) = (skep_proto::id::new(), now(control).as_ns());
    let message = Notification { id, at_ns, condition: Some(condition), ..Notification::default() };
    send(control, target, &message).await?;
    if let Err(error) = record(control, target, &message, Ok(())).await {
        tracing::debug!(target.name = target.id, %error, "the result of a test was not stored");
    }
    Ok(())
}

async fn plan_loop(control: &Control, planned: &Notify) {
    let mut notifier = Notifier::default();
    loop {
        let has_targets = control.store.view().state.notification_targets().next().is_some();
        let report = if has_targets { conditions(control).await } else { None };
        if let Some(report) = report.filter(|report| report.current) {
            let (state, now) = (control.store.view().state, now(control));
            let targets = notifier.plan(&state, &report, now, &mut skep_proto::id::new);
            // The next round replaces what is refused.
            let actions = targets.into_iter().map(Action::put).collect();
            if let Err(error) = store::propose_plan(&control.raft, now, actions, DEADLINE).await {
                tracing::debug!(%error, "notifications were not stored");
            }
        } else {
            notifier = Notifier::default();
        }
        planned.notify_one();
        sleep(INTERVAL).await;
    }
}

/// Targets are served at the same time, so that one that hangs delays no other.
async fn delivery_loop(control: &Control, planned: &Notify) {
    let (mut deliveries, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        tokio::select! {
            Some(name) = deliveries.next() => drop(busy.remove(&name)),
            () = planned.notified() => {}
        }
        let state = control.store.view().state;
        for target in state.notification_targets() {
            if let Some(message) = outbox::due(target, now(control))
                && busy.insert(target.id.clone())
            {
                deliveries.push(Box::pin(deliver(control, Arc::clone(target), message.clone())));
            }
        }
    }
}

/// Returns the name of the target once the result is stored. Without that, the message would be sent again.
async fn deliver(control: &Control, target: Arc<NotificationTarget>, message: Notification) -> String {
    let result = send(control, &target, &message).await;
    while let Err(error) = record(control, &target, &message, result.as_ref().copied()).await {
        tracing::debug!(target.name = target.id, %error, "the result of a notification was not stored; trying again");
        sleep(STORE_RETRY).await;
    }
    target.id.clone()
}

async fn send(control: &Control, target: &NotificationTarget, message: &Notification) -> Result<(), DeliveryFailure> {
    let state = control.store.view().state;
    let own = state.managers().find(|node| node.raft_id() == Some(control.raft.id()));
    let payload = format::payload(target.format(), message, own.map_or("a manager", |node| node.name()));
    let result = transport::post(&target.url, payload).await;
    match &result {
        Ok(()) => tracing::info!(target.name = target.id, notification.id = message.id, "a notification was sent"),
        Err(DeliveryFailure { error, .. }) => {
            tracing::warn!(target.name = target.id, notification.id = message.id, error, "a notification has failed");
        }
    }
    result
}

/// Changes the newest version of a target, unless a user has replaced it.
async fn record(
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

async fn conditions(control: &Control) -> Option<HealthReport> {
    let report = health::get(control, HealthRequest::default()).await;
    report.inspect_err(|status| tracing::warn!(error = status.message(), "no conditions for notifications")).ok()
}

fn now(control: &Control) -> UnixTime {
    control.clocks.now().into()
}
