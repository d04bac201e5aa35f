//! Deletes tracked connections to endpoints that were removed or don't answer.

use std::collections::VecDeque;
use std::time::Duration;

use skep_net_plan::{Flush, NodePlan, Step, flushes};
use tokio::time::{Instant, sleep_until};

use super::Reconciler;
use crate::apply;

/// The most flushes that are stored. The oldest ones are dropped.
const MAX_FLUSHES: usize = 1024;
/// How long a draining endpoint may take to answer its last connections. Shorter than one second, after which a client
/// repeats its SYN packet.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Flushes that still have to be done.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    /// Flushes that failed and are repeated in the next round.
    failed: Vec<Flush>,
    /// Flushes of unanswered connections with their times, the earliest first.
    later: VecDeque<(Instant, Flush)>,
}

impl Flushes {
    pub(super) fn none_failed(&self) -> bool {
        self.failed.is_empty()
    }

    fn postpone(&mut self, flushes: impl IntoIterator<Item = Flush>) {
        let at = Instant::now() + ANSWER_TIMEOUT;
        self.later.extend(flushes.into_iter().map(|flush| (at, flush)));
        let excess = self.later.len().saturating_sub(MAX_FLUSHES);
        self.later.drain(..excess);
    }
}

impl Reconciler {
    /// Does the flushes that this round's steps require, and repeats failed ones.
    pub(super) async fn flush(&mut self, wanted: &NodePlan, steps: &[Step]) {
        let mut pending = std::mem::take(&mut self.flushes.failed);
        pending.extend(flushes(&self.addresses.slots, &wanted.slots, steps, &self.desired.networks));
        pending.sort();
        pending.dedup();
        let (later, now): (Vec<_>, Vec<_>) = pending.into_iter().partition(|flush| flush.unanswered);
        self.flushes.postpone(later);
        for (flush, error) in apply::flush(&self.open_namespaces, now).await {
            tracing::warn!(
                namespace = %flush.namespace, %error,
                "failed to delete stale conntrack entries; trying again"
            );
            self.flushes.failed.push(flush);
        }
        let excess = self.flushes.failed.len().saturating_sub(MAX_FLUSHES);
        self.flushes.failed.drain(..excess);
    }

    /// Waits until flushes of unanswered connections are due. Then call [`Reconciler::flush_unanswered`].
    pub(crate) async fn unanswered(&self) {
        match self.flushes.later.front() {
            Some((at, _)) => sleep_until(*at).await,
            None => std::future::pending().await,
        }
    }

    /// Does the due flushes of unanswered connections.
    pub(crate) async fn flush_unanswered(&mut self) {
        let now = Instant::now();
        let due = self.flushes.later.iter().take_while(|(at, _)| *at <= now).count();
        let due: Vec<_> = self.flushes.later.drain(..due).map(|(_, flush)| flush).collect();
        let failed = apply::flush(&self.open_namespaces, due).await;
        for (flush, error) in &failed {
            tracing::warn!(
                namespace = %flush.namespace, %error,
                "failed to delete the conntrack entries of unanswered connections; trying again"
            );
        }
        self.flushes.postpone(failed.into_iter().map(|(flush, _)| flush));
    }
}
