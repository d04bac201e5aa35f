//! Answers the standby of this node's volumes. The caller may be hostile: it gets only its own volumes, and one thread
//! for snapshots and one for hashes.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use skep_engine::{StandbyStore, VolumeSnapshot};
use skep_proto::id::NodeId;
use skep_proto::v1::{SnapshotRequest, TreePiece, VolumeSnapshotHeader};
use skep_runtime::btrfs;
use skep_transfer::{ChangedPaths, hash_tree, send_snapshot};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Standbys, order_of};
use crate::transfer::{Error, QUEUED_PIECES, refusal};

/// How long the standby may take for one piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(120);

impl Standbys {
    /// Checks a call for a snapshot. Returns the answers, and the future that produces them.
    pub(crate) fn send(
        self: Arc<Self>,
        caller: &NodeId,
        request: SnapshotRequest,
    ) -> Result<(mpsc::Receiver<Result<TreePiece, Status>>, impl Future<Output = ()> + use<>), Status> {
        let order = order_of(self.orders().outgoing, &request.standby_id, caller)?;
        let permit = self.sending.take(&order.id)?;
        let ((pieces, answers), (output, mut read)) = (mpsc::channel(QUEUED_PIECES), mpsc::channel(1));
        let work = async move {
            let reader = spawn_blocking(move || {
                let (_permit, volumes) = (permit, self.engine.volumes());
                for name in order.volumes.iter().filter(|_| request.last) {
                    if !volumes.frozen().contains(name) {
                        return Err(Status::unavailable(format!("volume {name} is not frozen yet")));
                    }
                    self.engine.containers().outgoing_volume(name, true).map_err(refusal)?;
                }
                let send = &mut |piece| output.blocking_send(piece).is_ok();
                send_passes(&volumes.standby(&order.id), &order.volumes, request.base, send).map_err(refusal)
            });
            while let Some(piece) = read.recv().await {
                if pieces.send_timeout(Ok(piece), PIECE_TIMEOUT).await.is_err() {
                    return;
                }
            }
            if let Ok(Err(status)) = reader.await {
                drop(pieces.send_timeout(Err(status), PIECE_TIMEOUT).await);
            }
        };
        Ok((answers, work))
    }

    /// The hash of a snapshot that the caller has got.
    ///
    /// # Errors
    /// The caller is not the standby, or the snapshot is gone or can't be read.
    pub async fn hash_snapshot(&self, caller: &NodeId, request: &SnapshotRequest) -> Result<Vec<u8>, Status> {
        let order = order_of(self.orders().outgoing, &request.standby_id, caller)?;
        let _permit = self.hashing.take(&order.id)?;
        hash(self.engine.volumes().standby(&order.id), order.volumes, request.base).await.map_err(refusal)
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

fn send_passes(
    store: &StandbyStore,
    volumes: &[String],
    base: u64,
    send: &mut dyn FnMut(TreePiece) -> bool,
) -> Result<(), Error> {
    let (old, new) = store.take_snapshot(volumes, base)?;
    let mut announce = |base| {
        let snapshot = Some(VolumeSnapshotHeader { number: new.number, base, volumes: volumes.to_vec() });
        send(TreePiece { snapshot, ..TreePiece::default() });
    };
    if new.number == base {
        announce(base);
        return Ok(());
    }
    let old = old.and_then(|old| {
        let changes = changes(&old, &new).inspect_err(|error| tracing::warn!(%error, "the standby gets a whole copy"));
        Some((changes.ok()?, old))
    });
    announce(if old.is_some() { base } else { 0 });
    for content in volumes.iter().map(|name| VolumeSnapshot::content(name)) {
        let old = old.as_ref().map(|(changes, old)| (old.path.join(&content), changes.at(&content)));
        send_snapshot(old.as_ref().map(|(path, changes)| (path.as_path(), *changes)), &new.path.join(&content), send)?;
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
