//! The stream of messages that sends a snapshot.

use super::*;

/// Returns the messages and the size of the file. A chunk is read from disk only when the previous one was sent.
pub(super) fn chunks(
    to: u64,
    vote: &Vote,
    snapshot: Snapshot,
) -> (impl Stream<Item = v1::RaftSnapshotChunk> + use<>, u64) {
    use futures::StreamExt as _;
    use v1::raft_snapshot_chunk::Kind;
    let header =
        v1::RaftSnapshotHeader { to, vote: Some(codec::vote_to(vote)), meta: Some(codec::meta_to(&snapshot.meta)) };
    let file = snapshot.snapshot.0;
    let size = file.size();
    let data = futures::stream::unfold(Some((file.frames(), 0)), |state| async move {
        let (mut frames, bytes) = state?;
        let read = offload(move || frames.next_frame().map(|frame| (frames, frame))).await;
        match read.and_then(|read| read) {
            Ok((frames, Some(frame))) => {
                let bytes = bytes + frame.len() as u64;
                Some((Kind::Data(Bytes::from(frame)), Some((frames, bytes))))
            }
            Ok((_, None)) => Some((Kind::End(v1::RaftSnapshotEnd { bytes }), None)),
            // Without the end message, the receiver refuses the snapshot.
            Err(e) => {
                tracing::error!(error = %e, "failed to read the Raft snapshot for another manager");
                None
            }
        }
    });
    let chunks = futures::stream::iter([Kind::Header(header)]).chain(data);
    (chunks.map(|kind| v1::RaftSnapshotChunk { kind: Some(kind) }), size)
}
