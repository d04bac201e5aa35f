//! This node's part in moves of volumes. The managers order each step, and decide from the reports whether a move goes
//! on.
//!
//! The loop here freezes, thaws and retires volumes, and keeps one task for each move to this node (`target`). That
//! task pulls the content from the other node, where `source` answers.

mod source;
mod target;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use skep_engine::{Engine, Volumes};
use skep_proto::v1::{MoveOrders, MovePhase, MoveReport, NodeFacts, SnapshotSource};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use crate::Connector;
use crate::assignments::Assignments;
use crate::facts::Facts;
use crate::images::Images;
use crate::standby::Standbys;
use crate::transfer::{SendingPermits, describe};

/// The pause before a step on the disk is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Reads the backups from which volumes are recovered.
pub trait SnapshotReader: Send + Sync + 'static {
    /// Writes the files of a snapshot into an empty directory. Blocks.
    ///
    /// # Errors
    /// `stop` was cancelled, the repository can't be read, or the directory can't be written.
    fn restore(
        &self,
        source: &SnapshotSource,
        directory: &Path,
        stop: CancellationToken,
        progress: watch::Sender<RestoreProgress>,
    ) -> skep_engine::Result<()>;
}

/// How far a restore is.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreProgress {
    /// The bytes that are written.
    pub done_bytes: u64,
    /// The bytes of the snapshot. 0: unknown.
    pub total_bytes: u64,
}

/// The moves of this node.
pub(crate) struct Moves {
    engine: Engine,
    connector: Arc<dyn Connector>,
    images: Arc<Images>,
    snapshots: Arc<dyn SnapshotReader>,
    facts: Facts,
    pub(crate) standbys: Arc<Standbys>,
    /// The orders that this node has prepared for: a source has frozen the volumes of each move in its last copy.
    orders: watch::Sender<MoveOrders>,
    /// The volumes that are being sent.
    sending: SendingPermits,
    /// Copies were discarded or retired.
    has_garbage: Notify,
}

impl Moves {
    pub(crate) fn new(
        engine: Engine,
        connector: Arc<dyn Connector>,
        images: Arc<Images>,
        snapshots: Arc<dyn SnapshotReader>,
        facts: Facts,
        standbys: Arc<Standbys>,
    ) -> Arc<Self> {
        let (orders, sending, has_garbage) = Default::default();
        let moves = Self { engine, connector, images, snapshots, facts, standbys, orders, sending, has_garbage };
        moves.report_frozen();
        Arc::new(moves)
    }

    /// Follows the assignments until the future is dropped. `manager`: the one with which this node has a session.
    pub(crate) async fn run(
        self: Arc<Self>,
        assigned: watch::Receiver<Arc<Assignments>>,
        manager: watch::Receiver<Option<String>>,
    ) {
        tokio::select! {
            () = self.follow(assigned.clone()) => {}
            () = self.sweep(assigned, manager) => {}
        }
    }

    async fn follow(self: &Arc<Self>, mut assigned: watch::Receiver<Arc<Assignments>>) {
        let mut incoming: BTreeMap<String, AbortOnDropHandle<()>> = BTreeMap::new();
        let mut applied = None;
        loop {
            let orders = self.orders_in(&assigned.borrow_and_update());
            if let Some(orders) = &orders
                && applied.as_ref() != Some(orders)
            {
                incoming.retain(|id, _| orders.incoming.iter().any(|order| order.id == *id));
                applied = self.apply(orders).await.then(|| orders.clone());
                for order in &orders.incoming {
                    incoming.entry(order.id.clone()).or_insert_with(|| {
                        let span = tracing::info_span!("move", id = order.id);
                        let receive = target::receive(Arc::clone(self), order.id.clone());
                        AbortOnDropHandle::new(tokio::spawn(receive.instrument(span)))
                    });
                }
            }
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_DELAY), if applied != orders => {}
            }
        }
    }

    /// `None`: the assignments are those of an earlier daemon, so a move may have gone on since.
    fn orders_in(&self, assignments: &Assignments) -> Option<MoveOrders> {
        assignments.is_confirmed().then(|| match assignments.node() {
            Some(node) => node.moves.clone().unwrap_or_default(),
            // The node leaves its swarm, and its volumes are its own again.
            None => MoveOrders { thaw: self.engine.volumes().frozen().into_iter().collect(), ..MoveOrders::default() },
        })
    }

    /// Carries out the orders that need only this node's disk, and passes all on. Returns whether nothing has to be
    /// repeated.
    async fn apply(&self, orders: &MoveOrders) -> bool {
        let mut prepared = orders.clone();
        for order in orders.outgoing.iter().filter(|order| order.phase() == MovePhase::LastCopy) {
            let volumes = order.volumes.clone();
            let freeze = self.on_disk(move |all| volumes.iter().try_for_each(|volume| all.freeze(&volume.name)));
            if let Err(error) = freeze.await {
                prepared.outgoing.retain(|other| other.id != order.id);
                self.report_error(&order.id, &error);
            }
        }
        let (orders, is_prepared) = (orders.clone(), prepared == *orders);
        self.orders.send_replace(prepared);
        self.facts.update(|facts| {
            let is_current = |id: &str| orders.outgoing.iter().chain(&orders.incoming).any(|order| order.id == id);
            facts.moves.iter_mut().for_each(|moves| moves.reports.retain(|report| is_current(&report.id)));
        });
        let released = self.on_disk(move |volumes| {
            let incoming = orders.incoming.iter().flat_map(|order| &order.volumes);
            let mut results = vec![volumes.retain_incoming(&incoming.map(|volume| volume.name.as_str()).collect())];
            results.extend(orders.thaw.iter().map(|name| volumes.thaw(name)));
            results.extend(orders.retire.iter().map(|name| volumes.retire(name)));
            results.into_iter().collect::<skep_engine::Result<()>>()
        });
        let released =
            released.await.inspect_err(|error| tracing::warn!(%error, "cleanup after a volume move failed; retrying"));
        self.report_frozen();
        self.has_garbage.notify_one();
        is_prepared && released.is_ok()
    }

    /// Removes the copies that are no longer needed. Apart from `follow`, because it may take minutes.
    async fn sweep(&self, assigned: watch::Receiver<Arc<Assignments>>, manager: watch::Receiver<Option<String>>) {
        loop {
            let current = Arc::clone(&assigned.borrow());
            // The node that has got a volume may have been the only manager.
            let is_informed = manager.borrow().is_some() && current.is_confirmed();
            let expired = self.on_disk(move |volumes| {
                let may_be_last = |name: &str| {
                    let claim = current.node().and_then(|node| node.volumes.iter().find(|claim| claim.name == name));
                    // The volume may be gone before the managers know that.
                    !is_informed
                        || claim.is_some_and(|claim| claim.may_be_lost || (claim.needed && !volumes.is_present(name)))
                };
                Ok(volumes.expire_retained(SystemTime::now(), may_be_last))
            });
            let next = expired.await.unwrap_or_default().map(|left| tokio::time::Instant::now() + left);
            drop(self.remove_discarded().await);
            tokio::select! {
                () = self.has_garbage.notified() => {}
                () = self.standbys.has_ended_copies.notified() => {}
                () = tokio::time::sleep_until(next.unwrap_or_else(tokio::time::Instant::now)), if next.is_some() => {}
            }
        }
    }

    async fn remove_discarded(&self) -> skep_engine::Result<()> {
        let volumes = self.engine.volumes().clone();
        Ok(spawn_blocking(move || volumes.sweep()).await?)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Volumes) -> skep_engine::Result<T> + Send + 'static,
    ) -> skep_engine::Result<T> {
        let volumes = self.engine.volumes().clone();
        spawn_blocking(move || work(&volumes)).await?
    }

    fn report_frozen(&self) {
        let frozen: Vec<String> = self.engine.volumes().frozen().into_iter().collect();
        self.facts.update(|facts| {
            facts.moves.get_or_insert_default().frozen_volumes = frozen;
            facts.moves.take_if(|moves| moves.reports.is_empty() && moves.frozen_volumes.is_empty());
        });
    }

    fn last_report(&self, id: &str) -> MoveReport {
        let find = |facts: &NodeFacts| facts.moves.as_ref()?.reports.iter().find(|report| report.id == id).cloned();
        self.facts.read(find).unwrap_or_default()
    }

    /// Changes the report about a move.
    fn report(&self, id: &str, change: impl FnOnce(&mut MoveReport)) {
        self.facts.update(|facts| {
            let reports = &mut facts.moves.get_or_insert_default().reports;
            let at = reports.binary_search_by(|report| report.id.as_str().cmp(id)).unwrap_or_else(|at| {
                reports.insert(at, MoveReport { id: id.to_owned(), ..MoveReport::default() });
                at
            });
            change(&mut reports[at]);
        });
    }

    fn report_error(&self, id: &str, error: &dyn std::error::Error) {
        let error = describe(error);
        tracing::warn!(id, error, "a step of a volume move failed");
        self.report(id, |report| report.error = error);
    }
}
