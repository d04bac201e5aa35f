//! The owner's side of leases: begins and ends terms as the managers order, and asks the standby for grants.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_lifecycle::standby::{GRANT_TIMEOUT, LEASE, LeaseChange, RENEWAL_INTERVAL, lease_change};
use skep_proto::v1::{LeaseRequest, StandbyOrder};
use skep_runtime::Fence;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{RETRY_DELAY, Standbys, orders_in};
use crate::assignments::Assignments;
use crate::transfer::{Error, Peer};

/// The pause after a request without a grant.
const REPEAT_DELAY: Duration = Duration::from_millis(250);

impl Standbys {
    /// Keeps one task for each term that the volumes obey.
    pub(super) async fn follow_terms(self: &Arc<Self>) {
        let mut renewals: BTreeMap<(String, i64), AbortOnDropHandle<()>> = BTreeMap::new();
        let mut assigned = self.assigned.clone();
        loop {
            let current = Arc::clone(&assigned.borrow_and_update());
            let mut orders = orders_in(&current).outgoing;
            let is_settled = !current.is_confirmed() || self.apply_terms(&current, &orders).await;
            drop(current);
            orders.retain(|order| order.term != 0 && self.engine.volumes().obeys_term(&order.volumes, order.term));
            renewals.retain(|(id, term), _| orders.iter().any(|order| order.id == *id && order.term == *term));
            self.report(|facts| facts.unanswered_terms.retain(|term| orders.iter().any(|order| order.term == *term)));
            for order in orders {
                let entry = renewals.entry((order.id.clone(), order.term));
                entry.or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(Arc::clone(self).renew(order))));
            }
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                () = sleep(RETRY_DELAY), if !is_settled => {}
            }
        }
    }

    /// Returns whether nothing has to be repeated.
    async fn apply_terms(&self, assignments: &Assignments, orders: &[StandbyOrder]) -> bool {
        let mut terms = self.engine.volumes().lease_terms();
        for name in orders.iter().filter(|order| order.term != 0).flat_map(|order| &order.volumes) {
            terms.entry(name.clone()).or_default();
        }
        let mut is_settled = true;
        for (name, stored) in terms {
            let claims = assignments.node().map_or(&[][..], |node| &node.volumes);
            let is_owner = claims.iter().any(|claim| claim.name == name && claim.named);
            let change = lease_change(stored, orders.iter().find(|order| order.volumes.contains(&name)), is_owner);
            if change == LeaseChange::Keep && is_owner {
                continue;
            }
            let volumes = self.engine.volumes().clone();
            let apply = move || match volumes.find(&name) {
                Ok(_) => volumes.change_lease(&name, change),
                Err(_) => volumes.change_lease(&name, LeaseChange::Lift),
            };
            if let Ok(Err(error)) = spawn_blocking(apply).await {
                tracing::debug!(%error, "the change of a lease is repeated");
                is_settled = false;
            }
        }
        is_settled
    }

    /// Asks for leases of one term, until it is aborted. A complaint stays until the managers have ended the term.
    async fn renew(self: Arc<Self>, order: StandbyOrder) {
        let mut peer = Peer::default();
        loop {
            let mut granted = std::pin::pin!(async {
                while let Err(error) = self.ask(&order, &mut peer).await {
                    tracing::debug!(standby = order.id, %error, "the lease is not renewed");
                    peer = Peer::default();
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

    async fn ask(&self, order: &StandbyOrder, peer: &mut Peer) -> Result<(), Error> {
        let mut client = peer.client(&*self.connector, &order.peer_node_id, &order.peer_address)?;
        let (request, asked) = (LeaseRequest { standby_id: order.id.clone(), term: order.term }, Fence::now());
        timeout(LEASE / 2, client.renew_lease(request)).await??;
        Ok(self.engine.volumes().extend_leases(&order.volumes, order.term, asked)?)
    }
}
