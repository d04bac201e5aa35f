//! Gets the volumes of a move from their source or from a backup, one pass for each order, and installs them after the
//! switch. [`skep_lifecycle::moves`] decides.
//!
//! While the users run, a broken connection starts the copy again. Once they are stopped, it ends the move: they must
//! not wait for a whole copy. Waits for the source have no deadline of their own, because the managers end a move that
//! does not advance.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ExponentialBuilder, Retryable as _};
use prost::Message;
use skep_engine::Volumes;
use skep_lifecycle::moves::{
    Incoming, InstallStep, LocalCopies, MoveStep, Pass, Preparation, install_step, next_step, preparation,
};
use skep_proto::v1::{CopyVolumeRequest, MoveOrder, MovePhase, MovedVolume, SnapshotSource, TreePiece};
use skep_transfer::TreeReceiver;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::{Moves, RETRY_DELAY, RestoreProgress};
use crate::standby::StandbyCopy;
use crate::transfer::{Error, TransferPeer, next_piece};

/// The pauses after broken connections. Together they last as long as a daemon may be away before its node is down.
const RECONNECT: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(Duration::from_secs(2))
    .with_max_times(35);
/// How often an adoption looks whether the lease has ended.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Each report of progress costs the managers a log entry.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Carries out the orders of a move to this node, and reports the results. Aborted when the move has ended.
pub(super) async fn receive(moves: Arc<Moves>, id: String) {
    let mut incoming = IncomingMove { moves, id, streams: Vec::new() };
    let mut orders = incoming.moves.orders.subscribe();
    loop {
        let order = orders.borrow_and_update().incoming.iter().find(|order| order.id == incoming.id).cloned();
        let Some(order) = order else { return };
        let result = match next_step(&order, &incoming.moves.last_report(&order.id), !incoming.streams.is_empty()) {
            MoveStep::Pass(pass) => Box::pin(incoming.pass(&order, pass)).await,
            MoveStep::Install => incoming.install(&order).await,
            MoveStep::Wait => {
                let Ok(()) = orders.changed().await else { return };
                Ok(())
            }
        };
        if let Err(error) = result {
            incoming.streams.clear();
            incoming.moves.report_error(&incoming.id, &error);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

struct IncomingMove {
    moves: Arc<Moves>,
    id: String,
    /// One for each volume, after a pass.
    streams: Vec<VolumeStream>,
}

/// The call for one volume, and its copy.
struct VolumeStream {
    requests: mpsc::Sender<CopyVolumeRequest>,
    pieces: Streaming<TreePiece>,
    receiver: TreeReceiver,
}

/// The bytes of one pass.
struct PassBytes {
    sent: u64,
    examined: u64,
    reported_at: Instant,
}

impl IncomingMove {
    async fn pass(&mut self, order: &MoveOrder, pass: Pass) -> Result<(), Error> {
        // The users must not wait for a download, nor for the changes that they make during one.
        for image in &order.images {
            self.moves.images.ensure(image).await?;
        }
        let (was_full, sent_bytes) = match pass {
            Pass::CopyLive => {
                // The managers may go on with the report of an earlier daemon.
                let mut orders = self.moves.orders.subscribe();
                let has_advanced = |now: &MoveOrder| now.id == order.id && now.phase() != MovePhase::Copying;
                let advanced = async { drop(orders.wait_for(|now| now.incoming.iter().any(has_advanced)).await) };
                tokio::select! {
                    copied = self.live_pass(order) => copied?,
                    () = advanced => return Err(Error::Restarted),
                }
            }
            Pass::CopyLast => (false, self.last_pass(order).await?),
            Pass::ConfirmCopy => self.confirm_copy(order).await.map(|()| (false, 0))?,
            Pass::PullSnapshot { is_last } => (false, Box::pin(self.pull_snapshot(order, is_last)).await?),
            Pass::AwaitLeaseEnd => {
                self.await_lease_end(order).await;
                (false, 0)
            }
            Pass::Prepare => self.prepare(order).await.map(|()| (true, 0))?,
        };
        tracing::info!(pass = order.pass, sent_bytes, "a pass is on disk");
        self.moves.report(&self.id, |report| {
            (report.completed_pass, report.was_full, report.sent_bytes) = (order.pass, was_full, sent_bytes);
        });
        Ok(())
    }

    async fn local_copies(&self, volume: &MovedVolume) -> Result<LocalCopies, Error> {
        let (volume, id) = (volume.clone(), self.id.clone());
        Ok(self.moves.on_disk(move |all| Ok(all.local_copies(&volume, &id))).await?)
    }

    async fn confirm_copy(&self, order: &MoveOrder) -> Result<(), Error> {
        for volume in &order.volumes {
            if self.local_copies(volume).await?.incoming == Incoming::Incomplete {
                return Err(Error::Restarted);
            }
        }
        Ok(())
    }

    /// The order of the standby copy may arrive after that of the move.
    async fn standby_copy(&self, order: &MoveOrder) -> Arc<StandbyCopy> {
        loop {
            match self.moves.standbys.copy(&order.standby_id) {
                Some(copy) => return copy,
                None => tokio::time::sleep(STANDBY_POLL_INTERVAL).await,
            }
        }
    }

    /// Brings the standby copy up to date, and returns the bytes.
    async fn pull_snapshot(&self, order: &MoveOrder, is_last: bool) -> Result<u64, Error> {
        let copy = self.standby_copy(order).await;
        let pass = || copy.pass(&self.moves.standbys, is_last);
        pass.retry(RECONNECT).when(|error| matches!(error, Error::Connection(_) | Error::NeedsResync)).await
    }

    async fn await_lease_end(&self, order: &MoveOrder) {
        loop {
            if let Some(lost) = self.standby_copy(order).await.lost_writes(&self.moves.standbys) {
                return self.moves.report(&self.id, |report| report.lost = Some(lost));
            }
            tokio::time::sleep(STANDBY_POLL_INTERVAL).await;
        }
    }

    /// Makes sure that this node has the chosen copy of each volume.
    async fn prepare(&self, order: &MoveOrder) -> Result<(), Error> {
        for volume in &order.volumes {
            // The managers have stopped the tasks. Any other container would block the switch, which can't be undone.
            if order.phase() == MovePhase::LastCopy {
                self.moves.engine.containers().require_no_running_user(&volume.name)?;
            }
            match preparation(volume, &self.local_copies(volume).await?) {
                Preparation::Ready => {}
                Preparation::Missing => return Err(Error::NoCopy(volume.name.clone())),
                Preparation::Restore(snapshot) => self.restore(order, volume, snapshot.cloned()).await?,
            }
        }
        Ok(())
    }

    /// Writes the incoming copy of a volume. The work ends when the future is dropped.
    async fn restore(
        &self,
        order: &MoveOrder,
        volume: &MovedVolume,
        snapshot: Option<SnapshotSource>,
    ) -> Result<(), Error> {
        let (stop, progress) = (CancellationToken::new(), watch::Sender::new(RestoreProgress::default()));
        let (_cancel, restored) = (stop.clone().drop_guard(), progress.subscribe());
        let (reader, volume, id) = (Arc::clone(&self.moves.snapshots), volume.clone(), self.id.clone());
        let subvolume = order.to_subvolume.then(|| id.clone());
        let fill = move |path: &Path| snapshot.map_or(Ok(()), |source| reader.restore(&source, path, stop, progress));
        let mut work = pin!(self.moves.on_disk(move |all| all.fill_incoming(&volume, &id, subvolume.as_deref(), fill)));
        loop {
            if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
                return Ok(result?);
            }
            let RestoreProgress { done_bytes, total_bytes } = *restored.borrow();
            self.moves
                .report(&self.id, |report| (report.examined_bytes, report.total_bytes) = (done_bytes, total_bytes));
        }
    }

    /// Returns whether the pass had to start from nothing, and its bytes.
    async fn live_pass(&mut self, order: &MoveOrder) -> Result<(bool, u64), Error> {
        let mut pauses = RECONNECT.build();
        loop {
            let is_full = self.streams.is_empty();
            let attempt = async {
                if is_full {
                    self.connect(order).await?;
                }
                self.copy(order).await
            };
            match (attempt.await, pauses.next()) {
                (Err(Error::Connection(error)), Some(pause)) => {
                    tracing::debug!(error, "the copy starts again");
                    self.streams.clear();
                    tokio::time::sleep(pause).await;
                }
                (result, _) => return result.map(|sent| (is_full, sent)),
            }
        }
    }

    async fn last_pass(&mut self, order: &MoveOrder) -> Result<u64, Error> {
        let sent = self.copy(order).await?;
        for VolumeStream { receiver, .. } in std::mem::take(&mut self.streams) {
            spawn_blocking(move || receiver.finish()).await??;
        }
        let (id, volumes) = (self.id.clone(), order.volumes.clone());
        self.moves.on_disk(move |all| volumes.iter().try_for_each(|one| all.complete_incoming(&one.name, &id))).await?;
        Ok(sent)
    }

    /// Opens a call for each volume, and checks that all of them fit on the disk.
    async fn connect(&mut self, order: &MoveOrder) -> Result<(), Error> {
        let failed = |error: &dyn std::error::Error| Error::Connection(error.to_string());
        let mut client =
            TransferPeer::default().client(&*self.moves.connector, &order.peer_node_id, &order.peer_address)?;
        let is_conversion = self.moves.orders.borrow().outgoing.iter().any(|outgoing| outgoing.id == order.id);
        let mut total_bytes = 0_u64;
        for volume in &order.volumes {
            let (requests, queued) = mpsc::channel(1);
            let name = volume.name.clone();
            let first = CopyVolumeRequest { move_id: order.id.clone(), volume: name.clone(), pass: 0, last: false };
            requests.send(first).await.map_err(|error| failed(&error))?;
            let mut pieces = client.copy_volume(ReceiverStream::new(queued)).await?.into_inner();
            total_bytes = total_bytes.saturating_add(next_piece(&mut pieces).await?.total_bytes);
            self.moves.engine.containers().release_copy(&name);
            let subvolume = order.to_subvolume.then(|| order.id.clone());
            let begin = if is_conversion { Volumes::begin_conversion } else { Volumes::begin_incoming };
            let place = self.moves.on_disk(move |all| begin(all, &name, subvolume.as_deref())).await?;
            // The copy of an earlier attempt must not count as used space.
            self.moves.remove_discarded().await?;
            let pool = order.to_subvolume.then(|| self.moves.engine.volumes().clone());
            let create = move || {
                pool.inspect(|volumes| volumes.make_room(total_bytes));
                let receiver = TreeReceiver::create(&place.content, &place.scratch)?;
                receiver.require_room(total_bytes).map_err(|why| Error::NoRoom(total_bytes, why))?;
                Ok::<_, Error>(receiver)
            };
            self.streams.push(VolumeStream { requests, pieces, receiver: spawn_blocking(create).await?? });
        }
        self.moves.report(&self.id, |report| report.total_bytes = total_bytes);
        Ok(())
    }

    /// Makes one pass over all volumes. Returns the bytes that have travelled.
    async fn copy(&mut self, order: &MoveOrder) -> Result<u64, Error> {
        let last = order.phase() == MovePhase::LastCopy;
        let mut bytes = PassBytes { sent: 0, examined: 0, reported_at: Instant::now() };
        for VolumeStream { requests, mut pieces, mut receiver } in std::mem::take(&mut self.streams) {
            // If the call has ended, the next piece says why.
            drop(requests.send(CopyVolumeRequest { pass: order.pass, last, ..CopyVolumeRequest::default() }).await);
            let mut is_complete = false;
            while !is_complete {
                let piece = next_piece(&mut pieces).await?;
                is_complete = piece.end;
                bytes.sent = bytes.sent.saturating_add(piece.encoded_len() as u64);
                bytes.examined = bytes.examined.saturating_add(piece.examined_bytes);
                receiver = spawn_blocking(move || receiver.apply(piece).map(|()| receiver)).await??;
                if bytes.reported_at.elapsed() >= PROGRESS_INTERVAL {
                    bytes.reported_at = Instant::now();
                    self.moves.report(&self.id, |report| report.examined_bytes = bytes.examined);
                }
            }
            if !last {
                receiver = spawn_blocking(move || receiver.sync().map(|()| receiver)).await??;
            }
            self.streams.push(VolumeStream { requests, pieces, receiver });
        }
        Ok(bytes.sent)
    }

    async fn install(&mut self, order: &MoveOrder) -> Result<(), Error> {
        let order = order.clone();
        self.moves.on_disk(move |all| order.volumes.iter().try_for_each(|one| install(all, &order, one))).await?;
        tracing::info!("the volumes belong to this node");
        self.moves.report(&self.id, |report| (report.installed, report.error) = (true, String::new()));
        Ok(())
    }
}

fn install(all: &Volumes, order: &MoveOrder, volume: &MovedVolume) -> skep_engine::Result<()> {
    loop {
        match install_step(order, volume, &all.local_copies(volume, &order.id)) {
            InstallStep::Displace => all.displace(&volume.name)?,
            InstallStep::Promote => return all.standby(&order.standby_id).promote(volume),
            InstallStep::TakeIncoming => return all.install_incoming(volume, &order.id),
            InstallStep::TakeFormer(former) => {
                return all.mark_installed(&volume.name, &order.id).and_then(|()| all.take_former(volume, former));
            }
            InstallStep::TakeRetained => {
                return all.mark_installed(&volume.name, &order.id).and_then(|()| all.adopt(volume));
            }
            InstallStep::Fail => {
                return Err(skep_engine::Error::Failed(format!(
                    "the copy of volume {} that was chosen for the move no longer exists",
                    volume.name
                )));
            }
            InstallStep::TakeExisting => return all.adopt(volume),
        }
    }
}
