//! One pass of a standby: asks for a snapshot, and applies the answer to a branch of what it has.
//!
//! With a snapshot that both nodes have, only the changes since that one are read. Otherwise the standby continues from
//! any earlier copy of the volumes with a resync. Only a node without one gets everything.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use prost::Message as _;
use skep_engine::{StandbyStore, VolumeSnapshot};
use skep_proto::v1::{DataVersion, SnapshotRequest, StandbyOrder, TreePiece, VolumeSnapshotHeader};
use skep_transfer::{TreeReceiver, index_tree, measure_tree};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::Standbys;
use crate::transfer::{Error, QUEUED_PIECES, TransferPeer, next_piece};

/// How long the primary may take for one piece. Before the first, it writes its page cache back.
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);
/// The entries of an index in one request. They describe at most 8 MiB of files, and stay below its size limit.
const INDEX_ENTRIES: usize = 128;

/// Where the next pass begins.
#[derive(Default)]
pub(super) struct PullPosition {
    peer: TransferPeer,
    /// The snapshot that both nodes have; 0: there is none.
    pub(super) base: u64,
    /// The subvolume that the last pass has completed. A failed or cancelled pass removes it.
    branch: Option<VolumeSnapshot>,
    /// The passes in a row that have failed because this node's disk is full.
    full_passes: u32,
    /// An earlier copy could not be read, so the next pass copies everything.
    is_copy_damaged: bool,
}

/// The result of a complete pass.
pub(super) struct Pulled {
    /// What has travelled.
    pub(super) bytes: u64,
    pub(super) versions: BTreeMap<String, DataVersion>,
}

pub(super) struct SnapshotPull<'a> {
    pub(super) standbys: &'a Standbys,
    pub(super) store: &'a StandbyStore,
    pub(super) order: &'a StandbyOrder,
    /// The primary has to refuse if its volumes can still change.
    pub(super) last: bool,
}

impl PullPosition {
    pub(super) fn at(base: u64) -> Self {
        Self { base, ..Self::default() }
    }
}

impl SnapshotPull<'_> {
    /// # Errors
    /// [`Error::Outgrown`] if the pass has filled the disk, and the volumes would fit in place of their old copies.
    pub(super) async fn run(&self, position: &mut PullPosition) -> Result<Pulled, Error> {
        let result = self.ask_and_apply(position).await;
        match &result {
            Ok(_) => (position.full_passes, position.is_copy_damaged) = (0, false),
            Err(error) if error.is_disk_full() => {
                position.full_passes = position.full_passes.saturating_add(1);
                drop(self.on_disk(|store, _| Ok(store.release_space()?)).await);
            }
            Err(error) if error.is_mismatch() => position.base = 0,
            Err(_) => {}
        }
        result
    }

    async fn ask_and_apply(&self, position: &mut PullPosition) -> Result<Pulled, Error> {
        let (order, base) = (self.order, position.base);
        let can_resync = order.can_resync && !position.is_copy_damaged;
        let earlier = match can_resync && base == 0 {
            true => self.on_disk(|store, names| Ok(store.branch_earlier_copy(names)?)).await?,
            false => None,
        };
        let has_copy = earlier.is_some() || can_resync && base != 0;
        // The second failure shows that the space of an earlier attempt was not the cause.
        let measure = position.full_passes >= 2;
        let first = SnapshotRequest {
            standby_id: order.id.clone(),
            base,
            last: self.last,
            has_copy,
            measure,
            index: Vec::new(),
        };
        let (requests, queued) = mpsc::channel(QUEUED_PIECES);
        drop(requests.send(first).await);
        let contents = earlier.iter().flat_map(|copy| order.volumes.iter().map(|name| copy.incoming(name).content));
        let contents: Vec<PathBuf> = contents.collect();
        // Otherwise the sender is dropped, which ends the requests.
        let index = earlier.is_some().then(move || spawn_blocking(move || send_index(&contents, &requests)));

        // A failed pass closes its connection, which also ends the index.
        let mut peer = std::mem::take(&mut position.peer);
        let mut client = peer.client(&*self.standbys.connector, &order.peer_node_id, &order.peer_address)?;
        let mut pieces = timeout(PIECE_TIMEOUT, client.copy_snapshot(ReceiverStream::new(queued))).await??.into_inner();
        let header = timeout(PIECE_TIMEOUT, next_piece(&mut pieces)).await??.snapshot.unwrap_or_default();
        if header.number == 0 || header.volumes != order.volumes || ![0, base].contains(&header.base) {
            return Err(skep_transfer::Error::Invalid("snapshot").into());
        }
        if has_copy && header.base != base {
            (position.base, position.branch) = (0, None);
            return Err(Error::NeedsResync);
        }
        let mut bytes = 0;
        if header.number != header.base {
            let fits_alone = measure && self.fits_without_old_copies(header.total_bytes).await.unwrap_or(false);
            let reused = earlier.or(position.branch.take().filter(|branch| branch.number == header.base));
            let applied = self.apply(&header, reused, &mut pieces).await;
            if fits_alone && applied.as_ref().is_err_and(Error::is_disk_full) {
                return Err(Error::Outgrown);
            }
            if let Some(index) = index.filter(|index| applied.is_err() && index.is_finished()) {
                position.is_copy_damaged = matches!(index.await, Ok(Err(skep_transfer::Error::Read { .. })));
            }
            let branch;
            (branch, bytes) = applied?;
            (position.branch, position.base) = (Some(branch), header.number);
        }
        // The primary takes the next call when it has ended this one.
        drop(timeout(PIECE_TIMEOUT, pieces.message()).await);
        position.peer = peer;
        let mut versions = header.versions;
        versions.retain(|name, _| order.volumes.contains(name));
        Ok(Pulled { bytes, versions })
    }

    /// Applies the passes for all volumes, and makes the result the complete copy. Also returns their bytes.
    async fn apply(
        &self,
        header: &VolumeSnapshotHeader,
        reused: Option<VolumeSnapshot>,
        pieces: &mut Streaming<TreePiece>,
    ) -> Result<(VolumeSnapshot, u64), Error> {
        let base = header.base;
        let mut branch = self.on_disk(move |store, _| Ok(reused.map_or_else(|| store.branch(base), Ok)?)).await?;
        let mut bytes = 0;
        for name in &self.order.volumes {
            bytes += self.receive(&branch, name, pieces).await?;
        }
        branch.number = header.number;
        self.on_disk(move |store, names| Ok(store.complete(&branch, names).map(|()| (branch, bytes))?)).await
    }

    /// Applies the pass for one volume, and writes it to the disk. Returns its bytes.
    async fn receive(
        &self,
        branch: &VolumeSnapshot,
        name: &str,
        pieces: &mut Streaming<TreePiece>,
    ) -> Result<u64, Error> {
        let (place, mut bytes) = (branch.incoming(name), 0);
        let mut receiver = spawn_blocking(move || TreeReceiver::create(&place.content, &place.scratch)).await??;
        loop {
            let piece = timeout(PIECE_TIMEOUT, next_piece(pieces)).await??;
            let is_last = piece.end;
            bytes += piece.encoded_len() as u64;
            let apply = move || {
                receiver.apply(piece)?;
                if is_last { receiver.sync().map(|()| receiver) } else { Ok(receiver) }
            };
            receiver = spawn_blocking(apply).await??;
            if is_last {
                return Ok(bytes);
            }
        }
    }

    /// `total_bytes`: the size of the volumes; 0 from a primary with an earlier version.
    async fn fits_without_old_copies(&self, total_bytes: u64) -> Result<bool, Error> {
        self.on_disk(move |store, names| {
            let space = store.reclaimable(names)?;
            let measure = |contents: &[PathBuf]| contents.iter().map(|path| measure_tree(path)).sum::<Result<u64, _>>();
            let freed = measure(&space.removed)?.saturating_sub(measure(&space.displaced)?);
            // Without any spare bytes, the disk may lack more than the old copies have.
            let fits = space.spare_bytes > 0 && (1..=space.spare_bytes.saturating_add(freed)).contains(&total_bytes);
            Ok(freed > 0 && fits)
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&StandbyStore, &[String]) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (store, names) = (self.store.clone(), self.order.volumes.clone());
        spawn_blocking(move || work(&store, &names)).await?
    }
}

/// Sends the indexes of some directories, until the call ends.
fn send_index(contents: &[PathBuf], requests: &mpsc::Sender<SnapshotRequest>) -> Result<(), skep_transfer::Error> {
    let flush = |index| requests.blocking_send(SnapshotRequest { index, ..SnapshotRequest::default() }).is_ok();
    for content in contents {
        let mut entries = Vec::new();
        index_tree(content, &mut |entry| {
            entries.push(entry);
            entries.len() < INDEX_ENTRIES || flush(std::mem::take(&mut entries))
        })?;
        flush(entries);
    }
    Ok(())
}
