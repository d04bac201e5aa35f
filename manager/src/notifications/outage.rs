//! Tells the targets that the managers have no leader or can't store changes. No outbox can be stored then, so one
//! manager keeps it in its memory. Each manager runs this loop.

use std::sync::Arc;

use futures::future::join_all;
use skep_health::notifications::{self, Notifier};
use skep_health::outbox;
use skep_proto::v1::{Condition, NotificationTarget};
use tokio::time::sleep;

use super::{INTERVAL, conditions, now, send};
use crate::control::Control;

/// Runs until it is dropped.
pub(crate) async fn run(control: Control) {
    let (mut notifier, mut copies) = (Notifier::default(), Vec::new());
    loop {
        sleep(INTERVAL).await;
        let state = control.store.view().state;
        copies = state.notification_targets().map(|stored| copy(stored, &copies)).collect();
        // The manager that has announced an outage also has to see its end.
        let has_announced = copies.iter().any(|copy| !copy.announced.is_empty());
        let is_watching = has_announced || (!copies.is_empty() && is_responsible(&control));
        let outage = if is_watching { find(&control).await } else { None };
        notifier.plan_outage(&mut copies, outage, now(&control), &mut skep_proto::id::new);
        join_all(copies.iter_mut().map(|copy| deliver(&control, copy))).await;
    }
}

fn copy(stored: &Arc<NotificationTarget>, copies: &[NotificationTarget]) -> NotificationTarget {
    let known = copies.iter().find(|copy| copy.id == stored.id && copy.meta().created_ns == stored.meta().created_ns);
    known.cloned().unwrap_or_else(|| NotificationTarget {
        announced: Vec::new(),
        outbox: Vec::new(),
        status: None,
        ..stored.as_ref().clone()
    })
}

/// The leader is; without one, the voter with the lowest id among those that reach each other.
fn is_responsible(control: &Control) -> bool {
    let (raft, leadership) = (&control.raft, control.raft.leadership().borrow().clone());
    let voters = raft.members().into_iter().filter(|member| member.voter && !raft.is_down(member.id));
    leadership.is_self || (leadership.leader.is_none() && voters.map(|voter| voter.id).min() == Some(raft.id()))
}

async fn find(control: &Control) -> Option<Condition> {
    let (raft, has_leader) = (&control.raft, control.raft.leadership().borrow().leader.is_some());
    // This check is much cheaper than the conditions.
    if has_leader && !raft.is_disk_full() && raft.stores_entries(INTERVAL).await {
        return None;
    }
    notifications::outage(conditions(control).await?)
}

async fn deliver(control: &Control, copy: &mut NotificationTarget) {
    if let Some(message) = outbox::due(copy, now(control)).cloned() {
        let result = send(control, copy, &message).await;
        outbox::record(copy, &message.id, result.as_ref().copied(), now(control));
    }
}
