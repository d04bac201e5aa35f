//! The standby's side: pulls snapshots, compares their hashes, grants the lease, and reports.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use skep_engine::StandbyStore;
use skep_lifecycle::standby::StandbyLedger;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ContainerSpec, LostWrites, MissingImage, SnapshotRequest, StandbyOrder, StandbyReport};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::pull::{PullPosition, Pulled, SnapshotPull};
use super::{Standbys, now, orders_in, source};
use crate::assignments::Assignments;
use crate::transfer::{Error, TransferPeer, describe};

/// The time between two requests for a snapshot, and between two checks of the report.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The same after a snapshot without changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause after failures that may repeat a resync.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Shorter failures are not reported: a daemon restarts, or does not have its order yet.
const REPORTED_FAILURES: u32 = 4;
/// How often the time of an unchanged copy is stored.
const MARK_INTERVAL: Duration = Duration::from_secs(20);
/// When the hashes are first compared, and again after a failure.
const FIRST_COMPARISON: Duration = Duration::from_mins(10);
const COMPARISON_INTERVAL: Duration = Duration::from_hours(24);
/// How often the images of the users are looked for.
const IMAGE_INTERVAL: Duration = Duration::from_secs(10);

/// A standby copy on this node.
pub(crate) struct StandbyCopy {
    id: String,
    store: StandbyStore,
    ledger: Mutex<StandbyLedger>,
    failure: Mutex<PassFailure>,
    missing_image: Mutex<Option<MissingImage>>,
    /// Held during a pass.
    progress: tokio::sync::Mutex<CopyProgress>,
}

/// Why the last passes have failed.
#[derive(Default, Clone)]
struct PassFailure {
    /// Empty: they have not.
    message: String,
    /// The primary has too little space for snapshots.
    is_paused: bool,
}

#[derive(Default)]
struct CopyProgress {
    position: PullPosition,
    /// When the time of the content was last stored.
    marked: Duration,
}

/// Keeps a copy up to date, until it is aborted.
pub(super) async fn follow(standbys: Arc<Standbys>, id: String) {
    let store = standbys.engine.volumes().standby(&id);
    let load = move || (store.complete_copy(), store.grant_time(), store.is_revoked(), store.versions(), store);
    let Ok((complete, grant_time, is_revoked, versions, store)) = spawn_blocking(load).await else { return };
    let content_time = complete.map(|(_, time)| time.into());
    let mut ledger = StandbyLedger::new(is_revoked, content_time, grant_time.map(Into::into), now());
    ledger.versions = versions;
    let position = PullPosition::at(complete.map_or(0, |(number, _)| number));
    let (ledger, progress) = (ledger.into(), CopyProgress { position, ..CopyProgress::default() }.into());
    let (failure, missing_image) = Default::default();
    let copy = Arc::new(StandbyCopy { id: id.clone(), store, ledger, failure, missing_image, progress });
    standbys.copies.lock().insert(id, Arc::clone(&copy));
    let standbys = &*standbys;
    tokio::join!(
        copy.pull(standbys),
        copy.report(standbys),
        copy.store_grants(),
        copy.compare(standbys),
        copy.fetch_images(standbys)
    );
}

impl StandbyCopy {
    pub(super) fn grant(&self, epoch: i64) -> bool {
        self.ledger.lock().grant(epoch, now())
    }

    /// What a promotion loses. `None`: the primary may still have a lease.
    pub(crate) fn lost_writes(&self, standbys: &Standbys) -> Option<LostWrites> {
        let order = self.order(standbys)?;
        self.ledger.lock().lost_writes(&order, now())
    }

    fn order(&self, standbys: &Standbys) -> Option<StandbyOrder> {
        standbys.orders().incoming.into_iter().find(|order| order.id == self.id)
    }

    /// Stops or resumes the grants as ordered, and keeps the report up to date.
    async fn report(&self, standbys: &Standbys) {
        let (mut assigned, mut reported) = (standbys.assigned.clone(), None);
        loop {
            let is_confirmed = assigned.borrow_and_update().is_confirmed();
            let Some(order) = self.order(standbys) else { return };
            let (store, is_revoked) = (self.store.clone(), order.is_revoked);
            if is_confirmed && is_revoked != self.ledger.lock().is_revoked {
                // The ledger must never promise more than the disk does.
                self.ledger.lock().is_revoked = false;
                match spawn_blocking(move || store.set_revoked(is_revoked)).await {
                    Ok(Ok(())) => self.ledger.lock().is_revoked = is_revoked,
                    error => tracing::warn!(?error, "the standby's failover state can't be saved to disk"),
                }
            }
            let failure = self.failure.lock().clone();
            let report = self.ledger.lock().report(&order, &failure.message, now());
            let is_paused = failure.is_paused && !report.is_current;
            let report = StandbyReport { is_paused, missing_image: self.missing_image.lock().clone(), ..report };
            if reported.as_ref() != Some(&report) {
                standbys.report(|facts| {
                    facts.copies.retain(|other| other.id != self.id);
                    facts.copies.push(reported.insert(report).clone());
                });
            }
            if let Ok(Err(_)) = timeout(PASS_INTERVAL, assigned.changed()).await {
                return;
            }
        }
    }

    /// Separate from the report, which must not wait for the disk.
    async fn store_grants(&self) {
        loop {
            sleep(IDLE_INTERVAL).await;
            let Some(time) = self.ledger.lock().grant_to_store() else { continue };
            let (store, wall_time) = (self.store.clone(), SystemTime::UNIX_EPOCH + time.since(UnixTime::EPOCH));
            match spawn_blocking(move || store.set_grant_time(wall_time)).await {
                Ok(Ok(())) => self.ledger.lock().stored_grant = time,
                error => tracing::debug!(?error, "the time of the last lease can't be stored"),
            }
        }
    }

    async fn pull(&self, standbys: &Standbys) {
        let (mut failures, mut reported) = (0_u32, None);
        loop {
            let began = Instant::now();
            let result = self.pass(standbys, false).await;
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            match &result {
                Ok(_) => (*self.failure.lock(), reported) = (PassFailure::default(), None),
                // Only when the kind of error changes, because each text is a log entry.
                Err(error) if failures >= REPORTED_FAILURES && reported != Some(discriminant(error)) => {
                    reported = Some(discriminant(error));
                    tracing::warn!(%error, "replication to the standby copy failed");
                    *self.failure.lock() =
                        PassFailure { message: describe(error), is_paused: matches!(error, Error::Paused(_)) };
                }
                Err(error) => tracing::debug!(%error, "the pass is repeated"),
            }
            let next = match result {
                Ok(0) => began + IDLE_INTERVAL,
                Ok(_) | Err(Error::Connection(_) | Error::NeedsResync | Error::Outgrown) => began + PASS_INTERVAL,
                // The primary had no work with this call.
                Err(Error::Paused(_) | Error::Refused(_)) if began.elapsed() < PASS_INTERVAL => began + IDLE_INTERVAL,
                Err(_) => Instant::now() + MAX_BACKOFF.min(PASS_INTERVAL.saturating_mul(failures)),
            };
            sleep_until(next).await;
        }
    }

    /// Gets a snapshot of this moment onto the disk. Returns the bytes that have travelled. `last`: the primary has to
    /// refuse if its volumes can still change.
    pub(crate) async fn pass(&self, standbys: &Standbys, last: bool) -> Result<u64, Error> {
        let mut progress = self.progress.lock().await;
        let order = self.order(standbys).unwrap_or_default();
        let (time, asked) = (SystemTime::now(), now());
        let pass = SnapshotPull { standbys, store: &self.store, order: &order, last };
        let Pulled { bytes, versions } = match Box::pin(pass.run(&mut progress.position)).await {
            Err(Error::Outgrown) => {
                self.make_room(&mut progress, order.volumes).await?;
                return Err(Error::Outgrown);
            }
            pulled => pulled?,
        };
        let known = self.ledger.lock().versions.clone();
        if bytes > 0 || versions != known || asked.steady >= progress.marked + MARK_INTERVAL {
            let (store, mut changed) = (self.store.clone(), versions.clone());
            changed.retain(|name, version| order.volumes.contains(name) && known.get(name) != Some(version));
            let mark = move || {
                store.set_content_time(time)?;
                changed.iter().try_for_each(|(name, version)| store.set_version(name, *version))
            };
            spawn_blocking(mark).await??;
            progress.marked = asked.steady;
        }
        let mut ledger = self.ledger.lock();
        ledger.complete_pass(asked);
        ledger.versions = versions;
        Ok(bytes)
    }

    /// Removes the old copies of volumes whose new content fits only without them. Otherwise they would never be
    /// protected again. The primary has just answered, so these copies are not the last data.
    async fn make_room(&self, progress: &mut CopyProgress, names: Vec<String>) -> Result<(), Error> {
        if self.ledger.lock().drop_content() {
            tracing::warn!("too little disk space for an incremental update; recreating the standby copy");
            *progress = CopyProgress::default();
            let store = self.store.clone();
            spawn_blocking(move || store.discard_all(&names)).await??;
        }
        Ok(())
    }

    /// Compares the copy with the primary's snapshot from time to time. One that differs is made again.
    async fn compare(&self, standbys: &Standbys) {
        loop {
            sleep(FIRST_COMPARISON).await;
            match self.is_equal(standbys).await {
                Ok(true) => sleep(COMPARISON_INTERVAL).await,
                Ok(false) => {
                    tracing::error!("the standby copy differs from the primary; recreating it");
                    self.discard().await;
                }
                Err(error) => tracing::warn!(%error, "the standby copy can't be compared with the primary"),
            }
        }
    }

    async fn discard(&self) {
        let (mut progress, store) = (self.progress.lock().await, self.store.clone());
        *progress = CopyProgress::default();
        let is_dropped = self.ledger.lock().drop_content();
        if is_dropped && let Ok(Err(error)) = spawn_blocking(move || store.discard()).await {
            tracing::warn!(%error, "failed to remove the damaged standby copy");
        }
    }

    async fn is_equal(&self, standbys: &Standbys) -> Result<bool, Error> {
        let (order, progress) = (self.order(standbys).unwrap_or_default(), self.progress.lock().await);
        let mut client =
            TransferPeer::default().client(&*standbys.connector, &order.peer_node_id, &order.peer_address)?;
        let base = progress.position.base;
        let request = SnapshotRequest { standby_id: self.id.clone(), base, ..SnapshotRequest::default() };
        let own = source::hash(self.store.clone(), order.volumes, base);
        // Passes pause while both nodes make a temporary snapshot.
        let resume = async move {
            sleep(PASS_INTERVAL).await;
            drop(progress);
        };
        let (own, original, ()) =
            tokio::join!(own, timeout(COMPARISON_INTERVAL, client.hash_snapshot(request)), resume);
        let original = original??.into_inner().hash;
        match own {
            // btrfs refuses to read a block whose checksum is wrong.
            Err(Error::Transfer(_)) => Ok(false),
            own => Ok(own? == original),
        }
    }

    /// Keeps the images of the users on this node, also after a prune.
    async fn fetch_images(&self, standbys: &Standbys) {
        let mut assigned = standbys.assigned.clone();
        while let Some(StandbyOrder { images, .. }) = self.order(standbys) {
            let has_other_images = |assignments: &Arc<Assignments>| {
                !orders_in(assignments).incoming.iter().any(|order| order.id == self.id && order.images == images)
            };
            let fetch = async {
                let has_all = self.fetch_missing(standbys, &images).await;
                sleep(if has_all { IMAGE_INTERVAL } else { MAX_BACKOFF }).await;
            };
            tokio::select! {
                () = fetch => {}
                is_open = async { assigned.wait_for(has_other_images).await.is_ok() } => if !is_open { return },
            }
        }
    }

    /// Pulls the images that this node lacks, and reports them meanwhile. Returns whether it has all of them.
    async fn fetch_missing(&self, standbys: &Standbys, images: &[ContainerSpec]) -> bool {
        let mut failed = None;
        for image in images {
            if standbys.images.has(&skep_proto::image::pinned(image)).await {
                continue;
            }
            let name = image.image.clone();
            self.missing_image.lock().get_or_insert_with(|| MissingImage { name: name.clone(), error: String::new() });
            if let Err(error) = standbys.images.ensure(image).await {
                tracing::warn!(image = name, %error, "failed to pre-pull an image on this standby node");
                failed = Some(MissingImage { name, error: describe(&error) });
            }
        }
        let has_all = failed.is_none();
        *self.missing_image.lock() = failed;
        has_all
    }
}
