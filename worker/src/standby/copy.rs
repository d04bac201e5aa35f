//! The standby's side: pulls snapshots, compares their hashes, grants the lease, and reports.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use prost::Message as _;
use skep_engine::{StandbyStore, VolumeSnapshot};
use skep_lifecycle::standby::StandbyLedger;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    ContainerSpec, LostWrites, MissingImage, SnapshotRequest, StandbyOrder, StandbyReport, TreePiece,
};
use skep_transfer::TreeReceiver;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Streaming;

use super::{Standbys, now, orders_in, source};
use crate::assignments::Assignments;
use crate::transfer::{Error, TransferPeer, describe, next_piece};

/// The time between two requests for a snapshot, and between two checks of the report.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// The same after a snapshot without changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest pause after failures that may repeat a whole copy.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Shorter failures are not reported: a daemon restarts, or does not have its order yet.
const REPORTED_FAILURES: u32 = 4;
/// How long the primary may take for one piece. Before the first, it writes its page cache back.
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);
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
    error: Mutex<String>,
    missing_image: Mutex<Option<MissingImage>>,
    /// Held during a pass.
    progress: tokio::sync::Mutex<CopyProgress>,
}

#[derive(Default)]
struct CopyProgress {
    peer: TransferPeer,
    /// The snapshot that the next pass changes; 0: it copies everything.
    base: u64,
    /// The subvolume that the last pass has completed. A failed or cancelled pass removes it.
    branch: Option<VolumeSnapshot>,
    marked: Duration,
}

/// Keeps a copy up to date, until it is aborted.
pub(super) async fn follow(standbys: Arc<Standbys>, id: String) {
    let store = standbys.engine.volumes().standby(&id);
    let load = move || (store.complete_copy(), store.grant_time(), store.is_revoked(), store);
    let Ok((complete, grant_time, is_revoked, store)) = spawn_blocking(load).await else { return };
    let content_time = complete.map(|(_, time)| time.into());
    let ledger = StandbyLedger::new(is_revoked, content_time, grant_time.map(Into::into), now()).into();
    let progress = CopyProgress { base: complete.map_or(0, |(number, _)| number), ..CopyProgress::default() }.into();
    let (error, missing_image) = Default::default();
    let copy = Arc::new(StandbyCopy { id: id.clone(), store, ledger, error, missing_image, progress });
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
                    error => tracing::warn!(?error, "the end of the grants can't be stored"),
                }
            }
            let report = self.ledger.lock().report(&order, &self.error.lock(), now());
            let report = StandbyReport { missing_image: self.missing_image.lock().clone(), ..report };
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
        let mut failures = 0_u32;
        loop {
            let began = Instant::now();
            let result = self.pass(standbys, false).await;
            failures = if result.is_ok() { 0 } else { failures.saturating_add(1) };
            match &result {
                Ok(_) => self.error.lock().clear(),
                // Only once, because each text is a log entry.
                Err(error) if failures == REPORTED_FAILURES => {
                    tracing::warn!(%error, "the standby copy fails");
                    *self.error.lock() = describe(error);
                }
                Err(error) => tracing::debug!(%error, "the pass is repeated"),
            }
            let next = match result {
                Ok(0) => began + IDLE_INTERVAL,
                Ok(_) | Err(Error::Connection(_)) => began + PASS_INTERVAL,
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
        // A failed pass closes its connection.
        let mut peer = std::mem::take(&mut progress.peer);
        let mut client = peer.client(&*standbys.connector, &order.peer_node_id, &order.peer_address)?;
        let (time, asked) = (SystemTime::now(), now());
        let request = SnapshotRequest { standby_id: self.id.clone(), base: progress.base, last };
        let mut pieces = timeout(PIECE_TIMEOUT, client.copy_snapshot(request)).await??.into_inner();
        let header = timeout(PIECE_TIMEOUT, next_piece(&mut pieces)).await??.snapshot.unwrap_or_default();
        if header.number == 0 || header.volumes != order.volumes || ![0, progress.base].contains(&header.base) {
            return Err(skep_transfer::Error::Invalid("snapshot").into());
        }
        let (store, mut bytes) = (self.store.clone(), 0);
        if header.number != header.base {
            let reused = progress.branch.take().filter(|branch| branch.number == header.base);
            let received = async {
                let branch = move || reused.map_or_else(|| store.branch(header.base), Ok);
                let mut branch = spawn_blocking(branch).await??;
                for name in &order.volumes {
                    bytes += receive(standbys, &branch, name, &mut pieces).await?;
                }
                branch.number = header.number;
                let (store, names) = (self.store.clone(), order.volumes.clone());
                Ok::<_, Error>(spawn_blocking(move || store.complete(&branch, &names).map(|()| branch)).await??)
            };
            let received = received.await;
            if received.as_ref().is_err_and(Error::is_mismatch) {
                progress.base = 0;
            }
            (progress.branch, progress.base) = (Some(received?), header.number);
        }
        if bytes > 0 || asked.steady >= progress.marked + MARK_INTERVAL {
            let store = self.store.clone();
            spawn_blocking(move || store.set_content_time(time)).await??;
            progress.marked = asked.steady;
        }
        self.ledger.lock().complete_pass(asked);
        // The primary takes the next call when it has ended this one.
        drop(timeout(PIECE_TIMEOUT, pieces.message()).await);
        progress.peer = peer;
        Ok(bytes)
    }

    /// Compares the copy with the primary's snapshot from time to time. One that differs is made again.
    async fn compare(&self, standbys: &Standbys) {
        loop {
            sleep(FIRST_COMPARISON).await;
            match self.is_equal(standbys).await {
                Ok(true) => sleep(COMPARISON_INTERVAL).await,
                Ok(false) => {
                    tracing::error!("the standby copy differs from its original, and is made again");
                    self.discard().await;
                }
                Err(error) => tracing::warn!(%error, "the standby copy can't be compared with its original"),
            }
        }
    }

    async fn discard(&self) {
        let (mut progress, store) = (self.progress.lock().await, self.store.clone());
        *progress = CopyProgress::default();
        let is_dropped = self.ledger.lock().drop_content();
        if is_dropped && let Ok(Err(error)) = spawn_blocking(move || store.discard()).await {
            tracing::warn!(%error, "the damaged standby copy can't be removed");
        }
    }

    async fn is_equal(&self, standbys: &Standbys) -> Result<bool, Error> {
        let (order, progress) = (self.order(standbys).unwrap_or_default(), self.progress.lock().await);
        let mut client =
            TransferPeer::default().client(&*standbys.connector, &order.peer_node_id, &order.peer_address)?;
        let request = SnapshotRequest { standby_id: self.id.clone(), base: progress.base, last: false };
        let own = source::hash(self.store.clone(), order.volumes, progress.base);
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
                tracing::warn!(image = name, %error, "the standby can't pull an image in advance");
                failed = Some(MissingImage { name, error: describe(&error) });
            }
        }
        let has_all = failed.is_none();
        *self.missing_image.lock() = failed;
        has_all
    }
}

/// Applies the pass for one volume, and writes it to the disk. Returns its bytes.
async fn receive(
    standbys: &Standbys,
    branch: &VolumeSnapshot,
    name: &str,
    pieces: &mut Streaming<TreePiece>,
) -> Result<u64, Error> {
    let (place, mut bytes) = (branch.incoming(name), 0);
    let mut receiver = spawn_blocking(move || TreeReceiver::create(&place.content, &place.scratch)).await??;
    loop {
        let (piece, volumes) = (timeout(PIECE_TIMEOUT, next_piece(pieces)).await??, standbys.engine.volumes().clone());
        let is_last = piece.end;
        bytes += piece.encoded_len() as u64;
        let apply = move || {
            volumes.make_room(0);
            receiver.apply(piece).and_then(|()| if is_last { receiver.sync() } else { Ok(()) }).map(|()| receiver)
        };
        receiver = spawn_blocking(apply).await??;
        if is_last {
            return Ok(bytes);
        }
    }
}
