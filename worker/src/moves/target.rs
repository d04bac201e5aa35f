//! Pulls the volumes of a move from their source, one pass for each order, and installs them after the switch.
//!
//! While the users run, a broken connection starts the copy again. Once they are stopped, it ends the move: they must
//! not wait for a whole copy. Waits for the source have no deadline of their own, because the managers end a move that
//! does not advance.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ExponentialBuilder, Retryable as _};
use prost::Message;
use skep_engine::Volumes;
use skep_proto::v1::{CopyVolumeRequest, MoveOrder, MovePhase, TreePiece};
use skep_transfer::TreeReceiver;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{Moves, RETRY_DELAY};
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
    let mut incoming = IncomingMove { moves, id, streams: Vec::new(), completed_pass: 0 };
    while let Some(order) = incoming.next_order().await {
        let result = match order.phase() {
            MovePhase::Switched => incoming.install(&order).await,
            _ => incoming.pass(&order).await,
        };
        match result {
            Ok(()) if order.phase() == MovePhase::Switched => return,
            Ok(()) => incoming.completed_pass = order.pass,
            Err(error) => {
                incoming.streams.clear();
                incoming.moves.report_error(&incoming.id, &error);
                // The managers end the move, unless they have switched already.
                incoming.completed_pass = u32::MAX;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

struct IncomingMove {
    moves: Arc<Moves>,
    id: String,
    /// One for each volume, after a pass.
    streams: Vec<VolumeStream>,
    completed_pass: u32,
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
    /// Waits for an order that is not carried out yet.
    async fn next_order(&mut self) -> Option<MoveOrder> {
        let (mut orders, id, completed) = (self.moves.orders.subscribe(), &self.id, self.completed_pass);
        let is_next =
            |order: &MoveOrder| order.id == *id && (order.pass > completed || order.phase() == MovePhase::Switched);
        let orders = orders.wait_for(|orders| orders.incoming.iter().any(is_next)).await.ok()?;
        orders.incoming.iter().find(|order| is_next(order)).cloned()
    }

    async fn pass(&mut self, order: &MoveOrder) -> Result<(), Error> {
        // The users must not wait for a download, nor for the changes that they make during one.
        for image in &order.images {
            self.moves.images.ensure(image).await?;
        }
        let (id, volumes) = (self.id.clone(), order.volumes.clone());
        let (was_full, sent_bytes) = match order.phase() {
            _ if !order.standby_id.is_empty() => (false, Box::pin(self.pass_of_standby(order)).await?),
            _ if order.adopt => {
                self.moves.on_disk(move |all| volumes.iter().try_for_each(|one| all.require_copy(&one.name))).await?;
                (true, 0)
            }
            MovePhase::Copying => {
                // The managers may go on with the report of an earlier daemon.
                let mut orders = self.moves.orders.subscribe();
                let has_advanced = |now: &MoveOrder| now.id == id && now.phase() != MovePhase::Copying;
                let advanced = async { drop(orders.wait_for(|now| now.incoming.iter().any(has_advanced)).await) };
                tokio::select! {
                    copied = self.live_pass(order) => copied?,
                    () = advanced => return Err(Error::Restarted),
                }
            }
            MovePhase::LastCopy if !self.streams.is_empty() => (false, self.last_pass(order).await?),
            _ => {
                let is_complete = self
                    .moves
                    .on_disk(move |all| Ok(volumes.iter().all(|one| all.is_incoming_complete(&one.name, &id))));
                if !is_complete.await? {
                    return Err(Error::Restarted);
                }
                (false, 0)
            }
        };
        tracing::info!(pass = order.pass, sent_bytes, "a pass is on disk");
        self.moves.report(&self.id, |report| {
            (report.completed_pass, report.was_full, report.sent_bytes) = (order.pass, was_full, sent_bytes);
        });
        Ok(())
    }

    /// Brings the standby copy up to date, and returns the bytes. An adoption waits for the end of the lease instead.
    async fn pass_of_standby(&mut self, order: &MoveOrder) -> Result<u64, Error> {
        let standbys = &*self.moves.standbys;
        loop {
            match standbys.copy(&order.standby_id) {
                Some(copy) if !order.adopt => {
                    let pass = || copy.pass(standbys, order.phase() == MovePhase::LastCopy);
                    return pass.retry(RECONNECT).when(|error| matches!(error, Error::Connection(_))).await;
                }
                Some(copy) => {
                    if let Some(lost) = copy.lost_writes(standbys) {
                        self.moves.report(&self.id, |report| report.lost = Some(lost));
                        return Ok(0);
                    }
                }
                None => {}
            }
            tokio::time::sleep(STANDBY_POLL_INTERVAL).await;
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
        let (id, adopt, volumes) = (self.id.clone(), order.adopt, order.volumes.clone());
        let standby_id = order.standby_id.clone();
        let install = self.moves.on_disk(move |all| {
            if !standby_id.is_empty() {
                return all.standby(&standby_id).promote(&volumes);
            }
            volumes.iter().try_for_each(|volume| match adopt {
                true => all.adopt(volume),
                false => all.install_incoming(volume, &id),
            })
        });
        install.await?;
        tracing::info!("the volumes belong to this node");
        self.moves.report(&self.id, |report| (report.installed, report.error) = (true, String::new()));
        Ok(())
    }
}
