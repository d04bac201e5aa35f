//! `attach` and `exec`: connections that are upgraded to the streams of a process.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Extension, Request, State};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use http::header;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skep_engine::{Attachment, Engine, ExecStreams};
use skep_proto::v1::{LocalContainer, LogOptions};
use skep_runtime::Attach;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_util::either::Either;
use tokio_util::io::{InspectReader, ReaderStream};
use tokio_util::sync::CancellationToken;

use super::detach::DetachKeys;
use super::logs;
use crate::protocol::body;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::upgraded;
use crate::{ApiError, ApiVersion};

/// How long a client may keep writing after the process has ended. Closing earlier could cut off the last output.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long further input for a process that has ended is discarded. Input on a closed connection resets it, and the
/// client loses the output that it has not read. Long, because the client may write to a pager.
pub(crate) const LINGER: Duration = Duration::from_secs(3600);
/// The SDK for Python loses output that arrives before it has read the headers of the response. Docker needs about this
/// time to start a process, which hides that.
const PYTHON_DELAY: Duration = Duration::from_millis(100);
/// Maximum size of one frame of a container's output, in bytes.
const MAX_FRAME: usize = 1 << 20;
/// The sizes of a buffer between a client and a process.
const COPY_BYTES: RangeInclusive<usize> = 8 << 10..=256 << 10;

/// A client's request to use its connection for the streams of a process.
pub(crate) struct Upgrade {
    connection: OnUpgrade,
    is_python: bool,
}

impl Upgrade {
    pub(crate) fn take(request: &mut Request) -> Option<Self> {
        let agent = request.headers().get(header::USER_AGENT);
        // Ansible contains a copy of the SDK.
        let is_python = agent.is_some_and(|agent| {
            ["docker-sdk-python", "ansible"].iter().any(|name| agent.as_bytes().starts_with(name.as_bytes()))
        });
        Some(Self { connection: request.extensions_mut().remove()?, is_python })
    }
}

/// The process whose streams are attached.
pub(crate) enum AttachTarget {
    /// A container, which may not have started yet.
    Container(Attachment),
    /// The connected streams of a running process.
    Program(ExecStreams),
    /// The client wants earlier output only.
    Nothing,
}

impl AttachTarget {
    /// Returns the streams, and a guard that prevents the container's removal until it is dropped.
    async fn open(self) -> (Option<Either<UnixStream, ExecStreams>>, Option<Attachment>) {
        match self {
            Self::Container(mut attachment) => (attachment.stream().await.map(Either::Left), Some(attachment)),
            Self::Program(stream) => (Some(Either::Right(stream)), None),
            Self::Nothing => (None, None),
        }
    }
}

/// Whether a container has a terminal. Its output is then one raw stream.
fn has_tty(container: &LocalContainer) -> bool {
    container.spec.as_ref().is_some_and(|spec| spec.tty)
}

fn requested_streams(params: &Params) -> Attach {
    Attach { stdin: params.flag("stdin"), stdout: params.flag("stdout"), stderr: params.flag("stderr") }
}

pub(crate) async fn attach(
    State(engine): State<Engine>,
    State(ending): State<CancellationToken>,
    Extension(version): Extension<ApiVersion>,
    Path(name): Path,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let keys = DetachKeys::parse(params.text("detachKeys"))?;
    let upgrade = Upgrade::take(&mut request);
    let container = engine.containers().inspect(&name)?.record;
    let tty = has_tty(&container);
    let history = history(&engine, &container, &params).await?;
    if !params.flag("stream") {
        body::discard(request.into_body()).await;
        return Ok(connect_client(ending, version, upgrade, AttachTarget::Nothing, tty, None, history));
    }
    let attachment = engine.containers().attach(&name, requested_streams(&params)).await?;
    Ok(connect_client(ending, version, upgrade, AttachTarget::Container(attachment), tty, tty.then_some(keys), history))
}

/// Returns the container's earlier output if the client asks for it with `logs`.
async fn history(engine: &Engine, container: &LocalContainer, params: &Params) -> Result<Bytes, ApiError> {
    if !params.flag("logs") {
        return Ok(Bytes::new());
    }
    let options = LogOptions { stdout: params.flag("stdout"), stderr: params.flag("stderr"), ..LogOptions::default() };
    let mut batches = logs::read(engine, container, &options, skep_runtime::LineGrouping::Single)?;
    let mut all = BytesMut::new();
    while let Some(batch) = batches.next().await {
        all.extend_from_slice(&logs::plain(batch, has_tty(container)));
    }
    Ok(all.freeze())
}

/// Connects the client to the process: in both directions after an upgrade, else the response body is the output.
pub(crate) fn connect_client(
    ending: CancellationToken,
    version: ApiVersion,
    upgrade: Option<Upgrade>,
    source: AttachTarget,
    tty: bool,
    keys: Option<DetachKeys>,
    history: Bytes,
) -> Response {
    let media = logs::media_type(version, tty);
    let Some(upgrade) = upgrade else {
        let output = async move {
            let (stream, guard) = source.open().await;
            let output =
                stream.map(ReaderStream::new).map_or_else(|| futures::stream::empty().boxed(), StreamExt::boxed);
            output.map(move |bytes| (bytes, &guard).0).boxed()
        };
        let first = futures::stream::once(std::future::ready(Ok(history)));
        let all = first.chain(futures::stream::once(output).flatten()).take_until(ending.cancelled_owned());
        return ([(header::CONTENT_TYPE, media)], Body::from_stream(all)).into_response();
    };
    tokio::spawn(ending.run_until_cancelled_owned(async move {
        let Ok(connection) = upgrade.connection.await else { return };
        if upgrade.is_python {
            tokio::time::sleep(PYTHON_DELAY).await;
        }
        let mut client = TokioIo::new(connection);
        if !history.is_empty() && client.write_all(&history).await.is_err() {
            return;
        }
        let (stream, guard) = source.open().await;
        if let Some(stream) = stream {
            match keys {
                Some(keys) => {
                    let (input, output) = tokio::io::split(client);
                    copy_streams(tokio::io::join(keys.watch(input), output), stream, guard, Some(LINGER)).await;
                }
                None => copy_streams(client, stream, guard, Some(LINGER)).await,
            }
        } else {
            // Ignored: the client may have disconnected.
            let _ = client.shutdown().await;
        }
    }));
    ([(header::CONTENT_TYPE, media)], upgraded("tcp")).into_response()
}

/// Copies in both directions until the process closes its output or the client disconnects. Drops `guard` after the
/// last output was sent. `linger`: how long a client that has sent input may then take to close its side.
pub(crate) async fn copy_streams<T>(
    client: impl AsyncRead + AsyncWrite,
    program: impl AsyncRead + AsyncWrite,
    guard: T,
    linger: Option<Duration>,
) {
    let (mut from_client, to_client) = tokio::io::split(client);
    let mut has_input = false;
    let watched = InspectReader::new(&mut from_client, |bytes: &[u8]| has_input |= !bytes.is_empty());
    let is_open = copy_both(watched, to_client, program, guard).await;
    if let Some(linger) = linger.filter(|_| is_open && has_input) {
        let _ = tokio::time::timeout(linger, copy(&mut from_client, &mut tokio::io::sink())).await;
    }
}

/// Returns whether the client's input is still open.
async fn copy_both<T>(
    mut from_client: impl AsyncRead + Unpin,
    mut to_client: impl AsyncWrite + Unpin,
    program: impl AsyncRead + AsyncWrite,
    guard: T,
) -> bool {
    let (mut output, mut input) = tokio::io::split(program);
    let input = async {
        let copied = copy(&mut from_client, &mut input).await;
        // The process sees the end of its input, and may continue to write output.
        let _ = input.shutdown().await;
        match copied {
            // The process takes no more input, but the client still waits for output. Unread input would reset its
            // connection.
            Err(CopyError::Write) => copy(&mut from_client, &mut tokio::io::sink()).await.is_ok(),
            copied => copied.is_ok(),
        }
    };
    let output = async {
        let _ = copy(&mut output, &mut to_client).await;
        let _ = to_client.shutdown().await;
        drop(guard);
    };
    tokio::pin!(input, output);
    tokio::select! {
        () = &mut output => tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, input).await.is_err(),
        connected = &mut input => {
            if connected {
                output.await;
            }
            false
        }
    }
}

/// The side of a copy that has failed.
enum CopyError {
    Read,
    Write,
}

/// Like `tokio::io::copy`, with a buffer that grows while reads fill it. A terminal needs little memory, and a large
/// stream few calls.
async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> Result<(), CopyError> {
    let mut buffer = Vec::with_capacity(*COPY_BYTES.start());
    while from.read_buf(&mut buffer).await.map_err(|_| CopyError::Read)? > 0 {
        to.write_all(&buffer).await.map_err(|_| CopyError::Write)?;
        to.flush().await.map_err(|_| CopyError::Write)?;
        let wanted = (buffer.len() * 2).min(*COPY_BYTES.end());
        buffer.clear();
        buffer.reserve(wanted);
    }
    Ok(())
}

pub(crate) async fn websocket(
    State(engine): State<Engine>,
    State(ending): State<CancellationToken>,
    Path(name): Path,
    params: Params,
    upgrade: WebSocketUpgrade,
) -> Result<Response, ApiError> {
    let tty = has_tty(&engine.containers().inspect(&name)?.record);
    // Old clients select no stream; they expect all three.
    let wanted = requested_streams(&params);
    let none = !(wanted.stdin || wanted.stdout || wanted.stderr);
    let wanted = if none { Attach { stdin: true, stdout: true, stderr: true } } else { wanted };
    let mut attachment = engine.containers().attach(&name, wanted).await?;
    Ok(upgrade.on_upgrade(move |socket| async move {
        if let Some(stream) = attachment.stream().await {
            ending.run_until_cancelled_owned(copy_websocket(socket, stream, tty)).await;
        }
    }))
}

/// Sends output as binary WebSocket messages without frame headers. Messages from the client are the process's input.
async fn copy_websocket(mut socket: WebSocket, mut program: UnixStream, tty: bool) {
    let (mut chunk, mut buffer) = (BytesMut::with_capacity(32 << 10), BytesMut::new());
    loop {
        tokio::select! {
            read = program.read_buf(&mut chunk) => {
                if !matches!(read, Ok(count) if count > 0) {
                    // Ignored: the client may have disconnected.
                    let _ = socket.send(Message::Close(None)).await;
                    return;
                }
                buffer.unsplit(chunk.split());
                while let Some(bytes) = if tty { take_all(&mut buffer) } else { take_frame(&mut buffer) } {
                    if socket.send(Message::Binary(bytes)).await.is_err() {
                        return;
                    }
                }
            }
            message = socket.recv() => {
                let bytes = match message {
                    Some(Ok(Message::Text(text))) => Bytes::from(text),
                    Some(Ok(Message::Binary(bytes))) => bytes,
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => continue,
                    Some(Ok(Message::Close(_)) | Err(_)) | None => return,
                };
                // Ignored: a process that takes no more input may have more output.
                let _ = program.write_all(&bytes).await;
            }
        }
    }
}

fn take_all(buffer: &mut BytesMut) -> Option<Bytes> {
    (!buffer.is_empty()).then(|| buffer.split().freeze())
}

/// Removes the first frame from the buffer and returns its content; `None` while the frame is incomplete.
fn take_frame(buffer: &mut BytesMut) -> Option<Bytes> {
    let length = usize::try_from(u32::from_be_bytes(*buffer.get(4..8)?.first_chunk()?)).ok()?.min(MAX_FRAME);
    if buffer.len() < 8 + length {
        return None;
    }
    buffer.advance(8);
    Some(buffer.split_to(length).freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_with_input_can_write_long_after_the_end_of_the_process() -> std::io::Result<()> {
        for (input, linger, stays_open) in [("a", Some(LINGER), true), ("", Some(LINGER), false), ("a", None, false)] {
            let (mut client, connection) = tokio::io::duplex(64);
            client.write_all(input.as_bytes()).await?;
            let copying = tokio::spawn(copy_streams(connection, tokio::io::empty(), (), linger));
            assert_eq!(client.read_to_end(&mut Vec::new()).await?, 0);
            tokio::time::sleep(CLIENT_CLOSE_TIMEOUT * 2).await;
            assert_eq!(client.write_all(b"more").await.is_ok(), stays_open, "{input:?} {linger:?}");
            drop(client);
            tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, copying).await??;
        }
        Ok(())
    }

    #[test]
    fn frame_headers_are_removed_from_the_output() {
        let mut buffer = BytesMut::from(&b"\x01\0\0\0\0\0\0\x02hi\x02\0\0\0\0\0\0\x03on"[..]);
        assert_eq!(take_frame(&mut buffer).as_deref(), Some(&b"hi"[..]));
        assert_eq!(take_frame(&mut buffer), None);
        buffer.extend_from_slice(b"e");
        assert_eq!(take_frame(&mut buffer).as_deref(), Some(&b"one"[..]));
    }
}
