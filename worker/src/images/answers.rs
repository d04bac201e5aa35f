//! Limits the answers of a node that sends an image. Digests protect the content; these limits protect the memory and
//! the time of the node that receives it.

use std::time::Duration;

use futures::{Stream, stream};
use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType};
use prost::{DecodeError, Message};
use skep_common::text;
use skep_image::{Fetched, Proven};
use skep_proto::v1::{BlobPiece, GetImageRequest, GetImageResponse, ImageDocument};
use tokio::time::Instant;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::wanted::WantedImage;

/// Size limit of the documents of an image in bytes. Each has up to 4 MiB.
const MAX_DOCUMENT_BYTES: usize = 24 << 20;
/// The most indexes above a manifest. Images have one or two.
const MAX_INDEXES: usize = 8;
/// The most characters of a media type or an error.
const MAX_TEXT_CHARS: usize = 255;
/// How long a node may make this one wait for a layer, in addition to the time for its bytes.
const INITIAL_WAIT: Duration = Duration::from_secs(25);
/// The time for one byte: 64 KiB per second. A slower node could delay a task for days.
const WAIT_PER_BYTE: Duration = Duration::from_nanos(15_259);

/// An answer that drops surplus indexes while it is decoded. Each takes 2 bytes on the wire, and 56 in memory.
#[derive(Debug, Default)]
struct BoundedDocuments(GetImageResponse);

impl Message for BoundedDocuments {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        self.0.merge_field(tag, wire_type, buffer, context)?;
        self.0.indexes.truncate(MAX_INDEXES);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// Calls `GetImage`. The caller compares the documents with the digest.
pub(super) async fn documents(channel: Channel, wanted: &WantedImage) -> Result<Fetched, Status> {
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_DOCUMENT_BYTES);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let request =
        Request::new(GetImageRequest { digest: wanted.digest.to_string(), repository: wanted.repository.clone() });
    let codec = tonic_prost::ProstCodec::<GetImageRequest, BoundedDocuments>::default();
    let answer = client.unary(request, PathAndQuery::from_static("/skep.v1.Images/GetImage"), codec).await?;
    let GetImageResponse { indexes, manifest, config, in_registry } = answer.into_inner().0;
    let document = |ImageDocument { content, media_type }| (content.to_vec(), text::line(&media_type, MAX_TEXT_CHARS));
    let (manifest, manifest_type) = document(manifest.unwrap_or_default());
    Ok(Fetched {
        indexes: indexes.into_iter().map(document).collect(),
        manifest,
        manifest_type,
        config: config.to_vec(),
        references: Vec::new(),
        pinned: vec![wanted.name.pinned(wanted.digest.clone())],
        in_registry,
        for_task: true,
        proven: if wanted.repository.is_empty() && !in_registry { Proven::All } else { Proven::default() },
    })
}

/// The bytes of a layer. Fails with `DEADLINE_EXCEEDED` if the node sends them too slowly. The time that the caller
/// takes does not count.
pub(super) fn blob(pieces: Streaming<BlobPiece>) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::try_unfold((pieces, INITIAL_WAIT), |(mut pieces, left)| async move {
        let (began, slow) = (Instant::now(), || Status::deadline_exceeded("the node sent the image too slowly"));
        let piece = tokio::time::timeout(left, pieces.message()).await.map_err(|_| slow())??;
        let Some(BlobPiece { data }) = piece else { return Ok(None) };
        if data.is_empty() {
            return Err(slow());
        }
        let earned = WAIT_PER_BYTE * u32::try_from(data.len()).unwrap_or(u32::MAX);
        Ok(Some((data, (pieces, left.saturating_sub(began.elapsed()) + earned))))
    })
}

/// The message of another node's error.
pub(super) fn error_text(status: &Status) -> String {
    text::line(status.message(), MAX_TEXT_CHARS)
}
