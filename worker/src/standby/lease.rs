//! The primary's side of leases: begins and ends epochs as the managers order, and asks the standby for grants.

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
    /// Keeps one task for each epoch that the volumes obey. It never waits for the disk, because deadlines do not.
    pub(super) async fn follow_epochs(self: &Arc<Self>) {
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
            orders.retain(|order| order.epoch != 0 && self.engine.volumes().obeys_epoch(&order.volumes, order.epoch));
            renewals.retain(|(id, epoch), _| orders.iter().any(|order| order.id == *id && order.epoch == *epoch));
            self.report(|facts| {
                facts.unanswered_epochs.retain(|epoch| orders.iter().any(|order| order.epoch == *epoch))
            });
            for order in orders {
                let entry = renewals.entry((order.id.clone(), order.epoch));
                entry.or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).renew(order))));
            }
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                done = &mut storing, if !storing.is_terminated() => stored = done,
            }
        }
    }

    /// Whether the manager at this address is also a standby that has stopped granting leases to this node.
    pub(crate) fn is_silent_standby(&self, manager_address: &str) -> bool {
        let unanswered = self.facts.read(|facts| facts.standby.as_ref().map(|facts| facts.unanswered_epochs.clone()));
        let mut orders = self.orders().outgoing;
        orders.retain(|order| order.peer_manager_address == manager_address);
        orders.iter().any(|order| unanswered.iter().flatten().any(|epoch| *epoch == order.epoch))
    }

    fn lease_changes(&self, assignments: &Assignments, orders: &[StandbyOrder]) -> LeaseChanges {
        let Some(node) = assignments.node().filter(|_| assignments.is_confirmed()) else { return LeaseChanges::new() };
        let mut epochs = self.engine.volumes().lease_epochs();
        for name in orders.iter().filter(|order| order.epoch != 0).flat_map(|order| &order.volumes) {
            epochs.entry(name.clone()).or_default();
        }
        let changes = epochs.into_iter().map(|(name, epoch)| {
            let is_primary = node.volumes.iter().any(|claim| claim.name == name && claim.named);
            let change = lease_change(epoch, orders.iter().find(|order| order.volumes.contains(&name)), is_primary);
            (name, change)
        });
        changes.filter(|(_, change)| *change != LeaseChange::Keep).collect()
    }

    /// Changes the deadlines. Returns the changes that are not finished.
    fn apply(&self, changes: LeaseChanges, stored: &LeaseChanges) -> LeaseChanges {
        // A deadline begins only when this node can ask for the lease, which needs all volumes of the epoch.
        let unstored = Vec::from_iter(
            changes.iter().filter(|change| stored.get(change.0) != Some(change.1)).map(|change| *change.1),
        );
        let is_unfinished = |(name, change): &(String, LeaseChange)| {
            let is_stored = !unstored.contains(change);
            let applied = self.engine.volumes().change_lease(name, *change, is_stored);
            applied
                .inspect_err(
                    |error| tracing::warn!(volume = name, %error, "failed to update the volume's failover timer"),
                )
                .is_err()
                || !is_stored
        };
        changes.into_iter().filter(is_unfinished).collect()
    }

    /// Asks for leases of one epoch, until it is aborted. A complaint stays until the managers have ended the epoch.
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
                tracing::warn!(volumes = ?order.volumes, "the standby node did not confirm in time that this node is \
                    still the volumes' primary; asking the managers");
                self.report(|facts| {
                    facts.unanswered_epochs.retain(|epoch| *epoch != order.epoch);
                    facts.unanswered_epochs.push(order.epoch);
                });
                granted.await;
            }
            sleep(RENEWAL_INTERVAL).await;
        }
    }

    async fn ask(&self, order: &StandbyOrder, peer: &mut TransferPeer) -> Result<(), Error> {
        let mut client = peer.client(&*self.connector, &order.peer_node_id, &order.peer_address)?;
        let (request, asked) = (LeaseRequest { standby_id: order.id.clone(), epoch: order.epoch }, Fence::now());
        timeout(LEASE / 2, client.renew_lease(request)).await??;
        Ok(self.engine.volumes().extend_leases(&order.volumes, order.epoch, asked)?)
    }
}

/// Writes epochs to the disk, and returns those that are there.
async fn store(volumes: Volumes, mut changes: LeaseChanges) -> LeaseChanges {
    let count = changes.len();
    let write = move || {
        changes.retain(|name, change| {
            let stored = volumes.store_lease_epoch(name, *change);
            stored.inspect_err(|error| tracing::debug!(%error, "the change of a lease is repeated")).is_ok()
        });
        changes
    };
    let stored = spawn_blocking(write).await.unwrap_or_default();
    // The short pause also limits the attempts while the files in memory can't be written.
    sleep(if stored.len() < count { RETRY_DELAY } else { REPEAT_DELAY }).await;
    stored
}
