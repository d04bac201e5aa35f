//! The leader's loops for notifications. [`skep_health::notifications`] decides what targets get; this module stores
//! and sends it.
//!
//! A message leaves the outbox after its target has accepted it. If the leader fails in between, the next one sends it
//! again, with the same id.

pub(crate) mod outage;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use skep_health::notifications::Notifier;
use skep_health::outbox;
use skep_proto::v1::{Action, HealthReport, HealthRequest, Notification, NotificationTarget};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::control::notifications::{now, record, send};
use crate::control::{Control, health};
use crate::store;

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

async fn conditions(control: &Control) -> Option<HealthReport> {
    let report = health::get(control, HealthRequest::default()).await;
    report
        .inspect_err(|status| {
            tracing::warn!(error = status.message(), "failed to read the swarm's status for notifications")
        })
        .ok()
}
