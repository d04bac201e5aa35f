//! Answers the standby of this node's volumes. The caller may be hostile: it gets only its own volumes, and one thread
//! for snapshots and one for hashes.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{StandbyStore, VolumeSnapshot, Volumes};
use skep_proto::id::NodeId;
use skep_proto::v1::{IndexEntry, SnapshotRequest, StandbyOrder, TreePiece, VolumeSnapshotHeader};
use skep_runtime::btrfs;
use skep_transfer::{ChangedPaths, hash_tree, measure_tree, resync_snapshot, send_snapshot};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{Standbys, order_of};
use crate::transfer::{Error, QUEUED_PIECES, refusal};

/// How long the standby may take for one piece, and for one request.
const PIECE_TIMEOUT: Duration = Duration::from_secs(120);

type Pieces = mpsc::Sender<Result<TreePiece, Status>>;

impl Standbys {
    /// Checks a call for a snapshot. Returns the answers, and the future that produces them.
    pub(crate) async fn send(
        self: Arc<Self>,
        caller: &NodeId,
        mut requests: Streaming<SnapshotRequest>,
    ) -> Result<(mpsc::Receiver<Result<TreePiece, Status>>, impl Future<Output = ()> + use<>), Status> {
        let request = timeout(PIECE_TIMEOUT, requests.message()).await.unwrap_or(Ok(None))?;
        let request = request.ok_or_else(|| {
            Status::invalid_argument("the replication request from the standby node is missing or timed out")
        })?;
        let order = order_of(self.orders().outgoing, &request.standby_id, caller)?;
        let permit = self.sending.take(&order.id)?;
        let (pieces, answers) = mpsc::channel(QUEUED_PIECES);
        let work = async move {
            let (store, mut shortages) = (self.engine.volumes().standby(&order.id), self.engine.volumes().shortages());
            // The thread ends when the other ends of its channels are dropped.
            let ((output, read), (received, mut index)) = (mpsc::channel(1), mpsc::channel(1));
            let reader = spawn_blocking(move || {
                let _permit = permit;
                self.require_frozen(order.volumes.iter().filter(|_| request.last))?;
                let index = &mut std::iter::from_fn(|| index.blocking_recv()).flatten();
                let send = &mut |piece| output.blocking_send(piece).is_ok();
                send_passes(self.engine.volumes(), &order, &request, index, send).map_err(status_of)
            });
            let is_paused = tokio::select! {
                () = pass_pieces_on(read, &pieces) => false,
                never = pass_index_on(requests, received) => match never {},
                // The open files of a removed snapshot would keep its space.
                _ = shortages.changed() => true,
            };
            let result = reader.await;
            if is_paused {
                drop(spawn_blocking(move || store.release_space()).await);
            }
            if let Ok(Err(status)) = result {
                let status = if is_paused { paused() } else { status };
                drop(pieces.send_timeout(Err(status), PIECE_TIMEOUT).await);
            }
        };
        Ok((answers, work))
    }

    fn require_frozen<'a>(&self, names: impl Iterator<Item = &'a String>) -> Result<(), Status> {
        for name in names {
            if !self.engine.volumes().frozen().contains(name) {
                return Err(Status::unavailable(format!(
                    "volume {name} is not yet locked against writes for the final copy"
                )));
            }
            self.engine.containers().outgoing_volume(name, true).map_err(refusal)?;
        }
        Ok(())
    }

    /// The hash of a snapshot that the caller has got.
    ///
    /// # Errors
    /// The caller is not the standby, or the snapshot is gone or can't be read.
    pub async fn hash_snapshot(&self, caller: &NodeId, request: &SnapshotRequest) -> Result<Vec<u8>, Status> {
        let order = order_of(self.orders().outgoing, &request.standby_id, caller)?;
        let _permit = self.hashing.take(&order.id)?;
        let (store, mut shortages) = (self.engine.volumes().standby(&order.id), self.engine.volumes().shortages());
        tokio::select! {
            hashed = hash(store, order.volumes, request.base) => hashed.map_err(refusal),
            _ = shortages.changed() => Err(paused()),
        }
    }
}

/// The hash of volumes in a snapshot, on either node. The work ends when the future is dropped.
pub(super) async fn hash(store: StandbyStore, volumes: Vec<String>, number: u64) -> Result<Vec<u8>, Error> {
    let stop = CancellationToken::new();
    let _cancel = stop.clone().drop_guard();
    let hash = move || {
        // The next passes remove the snapshot itself.
        let branch = store.branch(number)?;
        let hash =
            |name: &String| hash_tree(&branch.path.join(VolumeSnapshot::content(name)), &|| !stop.is_cancelled());
        Ok(volumes.iter().map(hash).collect::<Result<Vec<_>, _>>()?.concat())
    };
    spawn_blocking(hash).await?
}

fn status_of(error: Error) -> Status {
    match error {
        Error::Disk(shortage) if shortage.kind() == io::ErrorKind::QuotaExceeded => {
            Status::resource_exhausted(shortage.to_string())
        }
        error => refusal(error),
    }
}

fn paused() -> Status {
    Status::resource_exhausted("replication is paused until the primary has more disk space for snapshots")
}

/// Ends with the pieces, or when the caller stops reading.
async fn pass_pieces_on(mut read: mpsc::Receiver<TreePiece>, pieces: &Pieces) {
    while let Some(piece) = read.recv().await
        && pieces.send_timeout(Ok(piece), PIECE_TIMEOUT).await.is_ok()
    {}
}

async fn pass_index_on(mut requests: Streaming<SnapshotRequest>, index: mpsc::Sender<Vec<IndexEntry>>) -> Infallible {
    while let Ok(Ok(Some(request))) = timeout(PIECE_TIMEOUT, requests.message()).await
        && index.send(request.index).await.is_ok()
    {}
    drop(index);
    std::future::pending().await
}

fn send_passes(
    volumes: &Volumes,
    order: &StandbyOrder,
    request: &SnapshotRequest,
    index: &mut dyn Iterator<Item = IndexEntry>,
    send: &mut dyn FnMut(TreePiece) -> bool,
) -> Result<(), Error> {
    let version = |name: &String| Some((name.clone(), volumes.find(name).ok()?.data_version?));
    let versions = order.volumes.iter().filter_map(version).collect();
    let (old, new) = volumes.standby(&order.id).take_snapshot(&order.volumes, request.base)?;
    let contents: Vec<PathBuf> = order.volumes.iter().map(|name| VolumeSnapshot::content(name)).collect();
    let measured = contents.iter().filter(|_| request.measure).map(|content| measure_tree(&new.path.join(content)));
    let total_bytes = measured.sum::<Result<u64, _>>()?;

    let is_unchanged = new.number == request.base;
    let old = old.filter(|_| !is_unchanged).and_then(|old| {
        let changes = changes(&old, &new).inspect_err(|error| {
            tracing::warn!(
                %error,
                "failed to compare the volume's snapshots; the standby needs a full resync"
            )
        });
        Some((changes.ok()?, old))
    });
    let base = if is_unchanged || old.is_some() { request.base } else { 0 };
    let header =
        VolumeSnapshotHeader { number: new.number, base, volumes: order.volumes.clone(), versions, total_bytes };
    send(TreePiece { snapshot: Some(header), ..TreePiece::default() });
    if is_unchanged || request.has_copy && base != request.base {
        return Ok(());
    }
    for content in contents {
        let path = new.path.join(&content);
        match &old {
            Some((changes, old)) => send_snapshot(Some((&old.path.join(&content), changes.at(&content))), &path, send)?,
            None if request.has_copy => resync_snapshot(index, &path, send)?,
            None => send_snapshot(None, &path, send)?,
        }
    }
    Ok(())
}

fn changes(old: &VolumeSnapshot, new: &VolumeSnapshot) -> io::Result<ChangedPaths> {
    let (mut reader, writer) = io::pipe()?;
    std::thread::scope(|scope| {
        let send = move || btrfs::send_changes(&old.path, &new.path, writer.as_fd());
        let kernel = std::thread::Builder::new().spawn_scoped(scope, send)?;
        let changes = ChangedPaths::read(&mut reader);
        io::copy(&mut reader, &mut io::sink())?;
        kernel.join().unwrap_or(Ok(())).and(changes)
    })
}
