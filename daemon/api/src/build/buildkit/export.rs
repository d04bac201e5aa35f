//! Exports the result of a build: to the node's image store, or to the client as an archive or files.

use std::collections::HashMap;
use std::io::{self, Read};

use bollard_buildkit_proto::fsutil::types::packet::PacketType;
use bollard_buildkit_proto::fsutil::types::{Packet, Stat};
use bollard_buildkit_proto::moby::buildkit::v1::Exporter;
use bollard_buildkit_proto::moby::filesync::packet::file_send_client::FileSendClient as FileClient;
use bollard_buildkit_proto::moby::filesync::v1::BytesMessage;
use bollard_buildkit_proto::moby::filesync::v1::file_send_client::FileSendClient;
use futures::StreamExt;
use skep_build::{Entry, Outgoing};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

use super::session::MAX_MESSAGE;
use super::state::{Build, Export, ExportKind};
use crate::backends::Upload;
use crate::build::builder::Builder;
use crate::protocol::file_mode;

/// Maximum bytes of an archive in one message; clients accept less than 4 MiB.
const ARCHIVE_CHUNK: usize = 1 << 20;
/// Maximum bytes of a file in one message, the same as BuildKit's.
const FILE_CHUNK: usize = 32 << 10;
/// Capacity of message channels.
const CHANNEL_CAPACITY: usize = 16;

/// Reads the exporters of a request. Refuses unsupported ones before the build starts.
pub(super) fn exports(exporters: Vec<Exporter>) -> Result<Vec<Export>, Status> {
    let export = |mut exporter: Exporter| {
        let pushes = exporter.attrs.get("push").is_some_and(|push| push == "true");
        let kind = match exporter.r#type.as_str() {
            "image" if pushes => {
                return Err(Status::unimplemented("push the image when it is built, with \"docker push\""));
            }
            // With `moby`, the client pushes the image itself after the build, as with Docker.
            "moby" | "image" => ExportKind::Store,
            "docker" | "oci" => ExportKind::ImageArchive,
            "tar" => ExportKind::FileArchive,
            "local" => ExportKind::Directory,
            other => {
                let text = format!("the output type {other} is not supported: use image, docker, oci, tar or local");
                return Err(Status::unimplemented(text));
            }
        };
        Ok(Export { kind, names: exporter.attrs.remove("name") })
    };
    exporters.into_iter().map(export).collect()
}

/// Exports an image, which already has its references. Returns the response attributes for the client.
pub(super) async fn image(builder: &Builder, build: &Build, id: &str) -> Result<HashMap<String, String>, Status> {
    let Some(export) = build.exports.first() else {
        // Without an exporter the client only fills the build cache.
        return Ok(HashMap::new());
    };
    let names = export.names.clone().unwrap_or_default();
    let (task, sent) = match export.kind {
        ExportKind::ImageArchive => {
            let references: Vec<String> = names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect();
            let references = if references.is_empty() { vec![id.to_owned()] } else { references };
            let task = build.progress.start_task("exporting to an image archive");
            let archive = builder.images.save(references).await.map_err(Status::from);
            (task, send(builder, build, archive).await)
        }
        ExportKind::FileArchive => {
            let task = build.progress.start_task("exporting to client tarball");
            let archive = builder.archive(id.to_owned()).await.map_err(Status::from);
            (task, send(builder, build, archive).await)
        }
        ExportKind::Directory => {
            (build.progress.start_task("exporting to client directory"), send_files(builder, build, id).await)
        }
        ExportKind::Store => (build.progress.start_task("exporting to image"), Ok(())),
    };
    task.end(&sent);
    sent?;
    if matches!(export.kind, ExportKind::FileArchive | ExportKind::Directory) {
        discard(builder, id).await;
    }
    Ok(answer(id, &names))
}

/// Removes an unnamed image after its files were sent. The store keeps it if another build uses it.
async fn discard(builder: &Builder, id: &str) {
    let images = &builder.images;
    if images.inspect(id).await.is_ok_and(|image| image.references.is_empty()) {
        drop(images.remove(id, false).await);
    }
}

/// Sends an archive to the client, which saves or loads it.
async fn send(builder: &Builder, build: &Build, archive: Result<Upload, Status>) -> Result<(), Status> {
    let archive = archive?;
    let session = builder.active.session(&build.session).await?;
    let (pieces, sent) = mpsc::channel(CHANNEL_CAPACITY);
    let mut client = FileSendClient::new(session.channel()).max_decoding_message_size(MAX_MESSAGE);
    let receive = async {
        let mut answers = client.diff_copy(Request::new(ReceiverStream::new(sent))).await?.into_inner();
        while answers.message().await?.is_some() {}
        Ok(())
    };
    tokio::join!(split_archive(archive, pieces), receive).1
}

/// Splits an archive into messages. On a read error it stops; the client then detects the truncated archive.
async fn split_archive(mut archive: Upload, pieces: mpsc::Sender<BytesMessage>) {
    while let Some(Ok(piece)) = archive.next().await {
        for data in piece.chunks(ARCHIVE_CHUNK) {
            if pieces.send(BytesMessage { data: data.to_vec() }).await.is_err() {
                return;
            }
        }
    }
}

/// Sends the files of an image to a directory of the client: first the list, then each file that the client requests.
async fn send_files(builder: &Builder, build: &Build, id: &str) -> Result<(), Status> {
    let session = builder.active.session(&build.session).await?;
    let root = builder.files(id.to_owned()).await?;
    let (packets, outgoing) = mpsc::channel(CHANNEL_CAPACITY);
    let (requests, requested) = mpsc::channel(CHANNEL_CAPACITY);
    let mut client = FileClient::new(session.channel()).max_decoding_message_size(MAX_MESSAGE);
    let answered = tokio::task::spawn_blocking(move || serve(root, requested, &packets));
    let mut incoming = client.diff_copy(Request::new(ReceiverStream::new(outgoing))).await?.into_inner();
    while let Some(packet) = incoming.message().await? {
        if requests.send(packet).await.is_err() {
            break;
        }
    }
    drop(requests);
    let answered = answered.await.map_err(|error| Status::internal(format!("the files were not sent: {error}")))?;
    answered.map_err(|error| Status::internal(format!("the files were not sent: {error}")))
}

fn serve(mut files: Outgoing, mut requested: mpsc::Receiver<Packet>, packets: &mpsc::Sender<Packet>) -> io::Result<()> {
    let send = |packet: Packet| packets.blocking_send(packet).map_err(|_| io::Error::other("the client disconnected"));
    let listed = |stat| Packet { r#type: PacketType::PacketStat.into(), stat, ..Packet::default() };
    files.list(&mut |entry, size| send(listed(Some(stat(entry, size)))))?;
    send(listed(None))?;
    let mut part = vec![0; FILE_CHUNK];
    while let Some(packet) = requested.blocking_recv() {
        match packet.r#type() {
            PacketType::PacketReq => {
                let mut file = files.open(packet.id)?;
                loop {
                    let read = file.read(&mut part)?;
                    let data = part[..read].to_vec();
                    // An empty message marks the end of the file.
                    send(Packet { r#type: PacketType::PacketData.into(), id: packet.id, data, ..Packet::default() })?;
                    if read == 0 {
                        break;
                    }
                }
            }
            PacketType::PacketFin => return send(Packet { r#type: PacketType::PacketFin.into(), ..Packet::default() }),
            PacketType::PacketErr => return Err(io::Error::other(String::from_utf8_lossy(&packet.data).into_owned())),
            _ => {}
        }
    }
    Ok(())
}

fn stat(entry: Entry, size: u64) -> Stat {
    Stat {
        path: entry.path,
        mode: file_mode::to_go(entry.mode),
        size: if file_mode::is_regular(entry.mode) { i64::try_from(size).unwrap_or(i64::MAX) } else { 0 },
        mod_time: entry.modified_ns,
        linkname: entry.link,
        ..Stat::default()
    }
}

/// Response attributes for a finished image.
fn answer(id: &str, names: &str) -> HashMap<String, String> {
    let mut answer = HashMap::from([
        ("containerimage.config.digest".to_owned(), id.to_owned()),
        ("containerimage.digest".to_owned(), id.to_owned()),
    ]);
    if !names.is_empty() {
        answer.insert("image.name".to_owned(), names.to_owned());
    }
    answer
}
