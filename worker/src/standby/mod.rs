//! This node's part in standby copies. As the primary of volumes, it holds their lease (`lease`) and sends snapshots
//! (`source`). As their standby, it grants that lease and pulls the snapshots (`copy`, `pull`).
//!
//! Both go on with the orders of an earlier daemon, so they need no manager. Only a manager ends a copy or an epoch.

mod copy;
mod lease;
mod pull;
mod source;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_engine::{Engine, Volumes};
use skep_lifecycle::standby::{LeaseChange, Moment};
use skep_proto::id::NodeId;
use skep_proto::v1::{LeaseRequest, StandbyFacts, StandbyOrder, StandbyOrders};
use skep_runtime::Fence;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::MissedTickBehavior;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Instrument as _;

use crate::Connector;
use crate::assignments::Assignments;
use crate::facts::Facts;
use crate::images::Images;
use crate::transfer::SendingPermits;
pub(crate) use copy::StandbyCopy;

/// The pause before a step on the disk is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a node with subvolumes looks for the snapshots of ended copies.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node that lacks btrfs looks for it again.
const SUPPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The standby copies from and to this node.
pub struct Standbys {
    engine: Engine,
    connector: Arc<dyn Connector>,
    images: Arc<Images>,
    facts: Facts,
    assigned: watch::Receiver<Arc<Assignments>>,
    /// Those to this node, by id.
    copies: Mutex<BTreeMap<String, Arc<StandbyCopy>>>,
    sending: SendingPermits,
    hashing: SendingPermits,
    /// A copy may have become retained content, which has to expire.
    pub(crate) has_ended_copies: Notify,
}

impl Standbys {
    pub(crate) fn new(
        engine: Engine,
        connector: Arc<dyn Connector>,
        images: Arc<Images>,
        facts: Facts,
        assigned: watch::Receiver<Arc<Assignments>>,
    ) -> Arc<Self> {
        let (copies, sending, hashing, has_ended_copies) = Default::default();
        Arc::new(Self { engine, connector, images, facts, assigned, copies, sending, hashing, has_ended_copies })
    }

    /// Follows the assignments until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.follow_epochs(), self.follow_copies(), self.report_support());
    }

    /// Grants a lease to the primary of volumes.
    ///
    /// # Errors
    /// This node is not the caller's standby, or is about to take over.
    pub fn grant_lease(&self, caller: &NodeId, request: &LeaseRequest) -> Result<(), Status> {
        order_of(self.orders().incoming, &request.standby_id, caller)?;
        let is_granted = self.copy(&request.standby_id).is_some_and(|copy| copy.grant(request.epoch));
        is_granted.then_some(()).ok_or_else(|| {
            Status::unavailable(
                "the standby node refused to confirm that this node is the volume's primary; a failover \
                 may be in progress",
            )
        })
    }

    pub(crate) fn copy(&self, id: &str) -> Option<Arc<StandbyCopy>> {
        self.copies.lock().get(id).cloned()
    }

    fn orders(&self) -> StandbyOrders {
        orders_in(&self.assigned.borrow())
    }

    /// Keeps one task for each copy to this node, and removes what has ended.
    async fn follow_copies(self: &Arc<Self>) {
        let mut tasks: BTreeMap<String, AbortOnDropHandle<()>> = BTreeMap::new();
        let (mut assigned, mut applied) = (self.assigned.clone(), None);
        let mut cleanup = tokio::time::interval(CLEANUP_INTERVAL);
        cleanup.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let current = Arc::clone(&assigned.borrow_and_update());
            let StandbyOrders { outgoing, incoming } = orders_in(&current);
            for (id, task) in Vec::from_iter(tasks.extract_if(.., |id, _| incoming.iter().all(|order| order.id != *id)))
            {
                task.abort();
                drop(task.await);
                self.copies.lock().remove(&id);
                self.report(|facts| facts.copies.retain(|report| report.id != id));
            }
            for StandbyOrder { id, .. } in &incoming {
                tasks.entry(id.clone()).or_insert_with(|| {
                    let follow = copy::follow(Arc::clone(self), id.clone());
                    AbortOnDropHandle::new(tokio::spawn(follow.instrument(tracing::info_span!("standby", id))))
                });
            }
            let wanted = current.node().filter(|_| current.is_confirmed()).map(|node| {
                let superseded = node.volumes.iter().filter(|claim| claim.superseded).map(|claim| claim.name.clone());
                (
                    BTreeSet::from_iter(outgoing.into_iter().chain(incoming).map(|order| order.id)),
                    Vec::from_iter(superseded),
                )
            });
            if let Some((ids, superseded)) = wanted.clone().filter(|_| wanted != applied) {
                let volumes = self.engine.volumes().clone();
                match spawn_blocking(move || release(&volumes, &ids, &superseded)).await {
                    Ok(Ok(())) => applied.clone_from(&wanted),
                    error => tracing::debug!(?error, "the end of a standby copy is repeated"),
                }
                self.has_ended_copies.notify_one();
            }
            drop(current);
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_DELAY), if wanted.is_some() && wanted != applied => {}
                _ = cleanup.tick(), if wanted == applied && self.engine.volumes().has_subvolumes() => {
                    if let Some((ids, _)) = wanted {
                        self.remove_late_snapshots(ids).await;
                    }
                }
            }
        }
    }

    /// A pass that was in progress when its copy ended can still create a snapshot. `ids`: the copies that go on.
    async fn remove_late_snapshots(&self, ids: BTreeSet<String>) {
        let volumes = self.engine.volumes().clone();
        if let Ok(Err(error)) = spawn_blocking(move || volumes.retain_standbys(&ids)).await {
            tracing::debug!(%error, "the snapshot of an ended standby copy can't be removed yet");
        }
        self.has_ended_copies.notify_one();
    }

    async fn report_support(&self) {
        loop {
            let volumes = self.engine.volumes().clone();
            let reason = spawn_blocking(move || volumes.why_no_snapshots()).await.unwrap_or_default();
            self.report(|facts| facts.unsupported = reason.unwrap_or_default().to_owned());
            if reason.is_none() {
                return;
            }
            tokio::time::sleep(SUPPORT_INTERVAL).await;
        }
    }

    fn report(&self, change: impl FnOnce(&mut StandbyFacts)) {
        self.facts.update(|facts| {
            change(facts.standby.get_or_insert_default());
            facts.standby.take_if(|standby| *standby == StandbyFacts::default());
        });
    }
}

/// Ends all copies but those with these ids, and frees the names of volumes whose standby has taken over.
fn release(volumes: &Volumes, ids: &BTreeSet<String>, superseded: &[String]) -> Result<(), crate::transfer::Error> {
    let (ended, frozen) = (volumes.retain_standbys(ids), volumes.frozen());
    for name in superseded.iter().filter(|name| volumes.subvolume_of(name).is_some() && !frozen.contains(*name)) {
        volumes.displace(name)?;
    }
    Ok(ended?)
}

/// Ends all copies and leases of a node that has left its swarm. Call when its tasks have ended.
pub(crate) async fn leave(volumes: Volumes) {
    let end = move || {
        for name in volumes.lease_epochs().keys() {
            volumes.store_lease_epoch(name, LeaseChange::Lift)?;
            volumes.change_lease(name, LeaseChange::Lift, true)?;
        }
        release(&volumes, &BTreeSet::new(), &[])
    };
    if let Ok(Err(error)) = spawn_blocking(end).await {
        tracing::warn!(%error, "replication of a volume from the previous swarm can't be stopped");
    }
}

fn orders_in(assignments: &Assignments) -> StandbyOrders {
    assignments.node().and_then(|node| node.standby.clone()).unwrap_or_default()
}

/// The order that allows a call of another node.
fn order_of(orders: Vec<StandbyOrder>, id: &str, caller: &NodeId) -> Result<StandbyOrder, Status> {
    let order = orders.into_iter().find(|order| order.id == id && order.peer_node_id == caller.as_str());
    order.ok_or_else(|| {
        Status::permission_denied(format!("this node is not configured to replicate these volumes with node {caller}"))
    })
}

fn now() -> Moment {
    Moment { steady: Fence::now(), unix: SystemTime::now().into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_other_node_of_a_standby_copy_may_call() {
        let order =
            |id: &str, peer: &str| StandbyOrder { id: id.into(), peer_node_id: peer.into(), ..Default::default() };
        for (id, caller, is_allowed) in [("1", "n2", true), ("1", "n3", false), ("earlier", "n2", false)] {
            let found = order_of(vec![order("1", "n2"), order("2", "n3")], id, NodeId::new(caller));
            assert_eq!(found.is_ok(), is_allowed, "{id} {caller}");
        }
    }
}
