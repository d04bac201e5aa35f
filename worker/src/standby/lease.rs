//! The owner's side of leases: begins and ends terms as the managers order, and asks the standby for grants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Fuse, FusedFuture as _};
use skep_engine::Volumes;
use skep_lifecycle::standby::{GRANT_TIMEOUT, LEASE, LeaseChange, RENEWAL_INTERVAL, lease_change};
use skep_proto::v1::{LeaseRequest, StandbyOrder};
use skep_runtime::Fence;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{RETRY_DELAY, Standbys, orders_in};
use crate::assignments::Assignments;
use crate::transfer::{Error, TransferPeer};

/// The pause after a request without a grant.
const REPEAT_DELAY: Duration = Duration::from_millis(250);

/// By the name of the volume.
type LeaseChanges = BTreeMap<String, LeaseChange>;

impl Standbys {
    /// Keeps one task for each term that the volumes obey. It never waits for the disk, because deadlines do not.
    pub(super) async fn follow_terms(self: &Arc<Self>) {
        let mut renewals: BTreeMap<(String, i64), AbortOnDropHandle<()>> = BTreeMap::new();
        let (mut assigned, mut stored) = (self.assigned.clone(), LeaseChanges::new());
        let mut storing = std::pin::pin!(Fuse::terminated());
        loop {
            let current = Arc::clone(&assigned.borrow_and_update());
            let mut orders = orders_in(&current).outgoing;
            let unfinished = self.apply(self.lease_changes(&current, &orders), &std::mem::take(&mut stored));
            drop(current);
            if !unfinished.is_empty() && storing.is_terminated() {
                storing.set(store(self.engine.volumes().clone(), unfinished).fuse());
            }
            orders.retain(|order| order.term != 0 && self.engine.volumes().obeys_term(&order.volumes, order.term));
            renewals.retain(|(id, term), _| orders.iter().any(|order| order.id == *id && order.term == *term));
            self.report(|facts| facts.unanswered_terms.retain(|term| orders.iter().any(|order| order.term == *term)));
            for order in orders {
                let entry = renewals.entry((order.id.clone(), order.term));
                entry.or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).renew(order))));
            }
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                done = &mut storing, if !storing.is_terminated() => stored = done,
            }
        }
    }

    fn lease_changes(&self, assignments: &Assignments, orders: &[StandbyOrder]) -> LeaseChanges {
        let Some(node) = assignments.node().filter(|_| assignments.is_confirmed()) else { return LeaseChanges::new() };
        let mut terms = self.engine.volumes().lease_terms();
        for name in orders.iter().filter(|order| order.term != 0).flat_map(|order| &order.volumes) {
            terms.entry(name.clone()).or_default();
        }
        let changes = terms.into_iter().map(|(name, term)| {
            let is_owner = node.volumes.iter().any(|claim| claim.name == name && claim.named);
            let change = lease_change(term, orders.iter().find(|order| order.volumes.contains(&name)), is_owner);
            (name, change)
        });
        changes.filter(|(_, change)| *change != LeaseChange::Keep).collect()
    }

    /// Changes the deadlines. Returns the changes that are not finished.
    fn apply(&self, changes: LeaseChanges, stored: &LeaseChanges) -> LeaseChanges {
        // A deadline begins only when this node can ask for the lease, which needs all volumes of the term.
        let unstored = Vec::from_iter(changes.iter().filter(|it| stored.get(it.0) != Some(it.1)).map(|it| *it.1));
        let is_unfinished = |(name, change): &(String, LeaseChange)| {
            let is_stored = !unstored.contains(change);
            let applied = self.engine.volumes().change_lease(name, *change, is_stored);
            applied.inspect_err(|error| tracing::warn!(volume = name, %error, "a lease can't be changed")).is_err()
                || !is_stored
        };
        changes.into_iter().filter(is_unfinished).collect()
    }

    /// Asks for leases of one term, until it is aborted. A complaint stays until the managers have ended the term.
    async fn renew(self: Arc<Self>, order: StandbyOrder) {
        let mut peer = TransferPeer::default();
        loop {
            let mut granted = std::pin::pin!(async {
                while let Err(error) = self.ask(&order, &mut peer).await {
                    tracing::debug!(standby = order.id, %error, "the lease is not renewed");
                    peer = TransferPeer::default();
                    sleep(REPEAT_DELAY).await;
                }
            });
            if timeout(GRANT_TIMEOUT - RENEWAL_INTERVAL, &mut granted).await.is_err() {
                tracing::warn!(volumes = ?order.volumes, "the standby grants no lease; asking the managers");
                self.report(|facts| {
                    facts.unanswered_terms.retain(|term| *term != order.term);
                    facts.unanswered_terms.push(order.term);
                });
                granted.await;
            }
            sleep(RENEWAL_INTERVAL).await;
        }
    }

    async fn ask(&self, order: &StandbyOrder, peer: &mut TransferPeer) -> Result<(), Error> {
        let mut client = peer.client(&*self.connector, &order.peer_node_id, &order.peer_address)?;
        let (request, asked) = (LeaseRequest { standby_id: order.id.clone(), term: order.term }, Fence::now());
        timeout(LEASE / 2, client.renew_lease(request)).await??;
        Ok(self.engine.volumes().extend_leases(&order.volumes, order.term, asked)?)
    }
}

/// Writes terms to the disk, and returns those that are there.
async fn store(volumes: Volumes, mut changes: LeaseChanges) -> LeaseChanges {
    let count = changes.len();
    let write = move || {
        changes.retain(|name, change| {
            let stored = volumes.store_lease_term(name, *change);
            stored.inspect_err(|error| tracing::debug!(%error, "the change of a lease is repeated")).is_ok()
        });
        changes
    };
    let stored = spawn_blocking(write).await.unwrap_or_default();
    // The short pause also limits the attempts while the files in memory can't be written.
    sleep(if stored.len() < count { RETRY_DELAY } else { REPEAT_DELAY }).await;
    stored
}
