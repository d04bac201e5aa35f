//! Receives directories from a client with BuildKit's `FileSync` protocol.
//!
//! The client sends a list of its files. The node requests the content of each file by its index in the list, and the
//! client sends it in chunks.

use std::path::Path;

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use bollard_buildkit_proto::moby::filesync::v1::file_sync_client::FileSyncClient;
use bollard_buildkit_proto::moby::upload::v1::BytesMessage;
use bollard_buildkit_proto::moby::upload::v1::upload_client::UploadClient;
use bytes::Bytes;
use futures::StreamExt;
use percent_encoding::utf8_percent_encode;
use skep_build::{Entry, Incoming};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Status};

use super::session::{MAX_MESSAGE, Session};
use crate::backends::Upload;
use crate::protocol::file_mode;
use crate::protocol::params::RESERVED;

/// Number of received messages that are buffered.
const CHANNEL_CAPACITY: usize = 64;

/// A request for a directory of the client.
#[derive(Clone, Debug, Default)]
pub(super) struct DirectoryRequest {
    /// The client's name for the directory.
    pub(super) name: String,
    /// Only these paths and the targets of their links; empty: all.
    pub(super) paths: Vec<String>,
    /// Exclusion patterns, as in `.dockerignore`.
    pub(super) excluded: Vec<String>,
}

/// Copies a directory of the client into an empty local one.
pub(super) async fn receive(
    session: &Session,
    directory_request: DirectoryRequest,
    directory: &Path,
) -> Result<(), Status> {
    let (requests, outgoing) = mpsc::channel::<Packet>(CHANNEL_CAPACITY);
    let mut request = Request::new(ReceiverStream::new(outgoing));
    let metadata = request.metadata_mut();
    add(metadata, "dir-name", "dir-name-encoded", std::slice::from_ref(&directory_request.name))?;
    add(metadata, "followpaths", "followpaths-encoded", &directory_request.paths)?;
    add(metadata, "exclude-patterns", "exclude-patterns-encoded", &directory_request.excluded)?;
    let mut client = FileSyncClient::new(session.channel()).max_decoding_message_size(MAX_MESSAGE);
    let mut incoming = client.diff_copy(request).await?.into_inner();
    let (packets, received) = mpsc::channel::<Packet>(CHANNEL_CAPACITY);
    let directory = directory.to_owned();
    let written = tokio::task::spawn_blocking(move || write(&directory, received, &requests));
    while let Some(packet) = incoming.message().await? {
        if packets.send(packet).await.is_err() {
            break;
        }
    }
    drop(packets);
    let written = written.await.map_err(|error| Status::internal(format!("the files were not written: {error}")))?;
    written.map_err(|error| Status::internal(format!("{}: {error}", directory_request.name)))
}

/// Adds values to a request's metadata. If one of them is not plain ASCII, all are percent-encoded.
fn add(metadata: &mut MetadataMap, key: &'static str, encoded: &'static str, values: &[String]) -> Result<(), Status> {
    let plain = values.iter().all(|value| value.bytes().all(|byte| (0x20..0x7f).contains(&byte)));
    if !plain {
        metadata.insert(encoded, AsciiMetadataValue::from_static("1"));
    }
    for value in values {
        let text = if plain { value.clone() } else { encode(value) };
        metadata.append(key, text.parse().map_err(|_| Status::invalid_argument(format!("invalid {key}: {value:?}")))?);
    }
    Ok(())
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Writes the received files, and requests their content.
fn write(
    directory: &Path,
    mut received: mpsc::Receiver<Packet>,
    requests: &mpsc::Sender<Packet>,
) -> std::io::Result<()> {
    let other = |text: &str| std::io::Error::other(text.to_owned());
    let ask = |kind: PacketType, id: u32| {
        let packet = Packet { r#type: kind.into(), id, ..Packet::default() };
        requests.blocking_send(packet).map_err(|_| other("the client disconnected"))
    };
    let mut incoming = Incoming::new(directory)?;
    let (mut listed, mut ended) = (false, false);
    while let Some(packet) = received.blocking_recv() {
        match packet.r#type() {
            PacketType::PacketStat => match packet.stat {
                Some(stat) => {
                    if let Some(number) = incoming.entry(entry(stat))? {
                        ask(PacketType::PacketReq, number)?;
                    }
                }
                None => listed = true,
            },
            PacketType::PacketData => incoming.content(packet.id, &packet.data)?,
            PacketType::PacketErr => return Err(other(&String::from_utf8_lossy(&packet.data))),
            PacketType::PacketFin => return incoming.finish(),
            PacketType::PacketReq => return Err(other("the client asks for files of the node")),
        }
        if listed && !ended && incoming.is_complete() {
            ask(PacketType::PacketFin, 0)?;
            ended = true;
        }
    }
    if ended { incoming.finish() } else { Err(other("the client ended before it had sent all files")) }
}

fn entry(stat: Stat) -> Entry {
    Entry { path: stat.path, mode: file_mode::from_go(stat.mode), modified_ns: stat.mod_time, link: stat.linkname }
}

/// Downloads a build context that the client reads from its standard input.
pub(super) async fn upload(session: &Session, url: &str) -> Result<Upload, Status> {
    let path = url.split_once("://").and_then(|(_, rest)| rest.split_once('/')).map_or("", |(_, path)| path);
    let (sender, outgoing) = mpsc::channel::<BytesMessage>(1);
    let mut request = Request::new(ReceiverStream::new(outgoing));
    let invalid = |_| Status::invalid_argument(format!("invalid build context {url:?}"));
    request.metadata_mut().insert("urlpath", format!("/{path}").parse().map_err(invalid)?);
    request.metadata_mut().insert("urlhost", AsciiMetadataValue::from_static("buildkit-session"));
    let mut client = UploadClient::new(session.channel()).max_decoding_message_size(MAX_MESSAGE);
    let incoming = client.pull(request).await?.into_inner();
    let stream = incoming.map(move |message| {
        // Keep the sender: dropping it tells the client to stop.
        let _ = &sender;
        message
            .map(|message| Bytes::from(message.data))
            .map_err(|status| std::io::Error::other(status.message().to_owned()))
    });
    Ok(Box::pin(stream))
}
