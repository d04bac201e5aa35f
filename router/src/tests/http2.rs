//! HTTP/2 with raw frames, and gRPC.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::SinkExt;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::rig::{ManualTask, OK, Rig, Wire, config, has, limits, mirror, site};
use crate::limits::Limits;

const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
pub(super) const WHOLE: u8 = END_STREAM | END_HEADERS;

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn request(stream: u32, flags: u8, path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let fields = [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", path)];
    let literal = |(name, value): &(&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    frame(HEADERS, flags, stream, &fields.iter().chain(more).flat_map(literal).collect::<Vec<_>>())
}

/// The start of a connection with these frames.
pub(super) fn opening(frames: &[Vec<u8>]) -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[]), frames.concat()].concat()
}

async fn connect(rig: &Rig, frames: &[Vec<u8>]) -> Result<Wire> {
    rig.send(opening(frames)).await
}

/// The payload of the next frame of one of these kinds.
pub(super) async fn next(client: &mut Wire, kinds: &[u8]) -> Result<Vec<u8>> {
    loop {
        let head = client.bytes(9).await?;
        let payload = client.bytes(u16::from_be_bytes([head[1], head[2]]).into()).await?;
        if kinds.contains(&head[3]) {
            return Ok(payload);
        }
    }
}

#[tokio::test]
async fn fields_that_would_split_a_request_reach_no_task_and_cookies_are_joined() -> Result<()> {
    let (task, seen) = mirror("web").await?;
    let rig = Rig::new(config([site("a", &[task])]))?;
    for (path, field) in [
        ("/", ("a", "b\r\nc: d")),
        ("/", ("a\r\nc", "d")),
        ("/ HTTP/1.1\r\nc: d", ("a", "b")),
        ("/", ("transfer-encoding", "chunked")),
        ("/", ("content-length", "0")),
        ("/", ("content-length", "9")),
        ("/", ("host", "b")),
    ] {
        let mut client =
            connect(&rig, &[request(1, END_HEADERS, path, &[field]), frame(DATA, END_STREAM, 1, b"body")]).await?;
        next(&mut client, &[RESET, GOAWAY, DATA]).await?;
    }
    let mut client = connect(&rig, &[request(1, WHOLE, "/?\"", &[("cookie", "a=1"), ("cookie", "b=2")])]).await?;
    has(&String::from_utf8(next(&mut client, &[DATA]).await?)?, "POST /?%22 |cookie: a=1; b=2\r|content-length: 0");
    assert_eq!(seen.lock().len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_client_that_indexes_paths_with_raw_characters_keeps_its_connection() -> Result<()> {
    const ACK: u8 = 1;
    let (task, seen) = mirror("web").await?;
    let rig = Rig::new(config([site("a", &[task])]))?;
    let mut client = connect(&rig, &[]).await?;
    let settings = next(&mut client, &[SETTINGS]).await?;
    let size = settings.chunks(6).find(|setting| setting[..2] == [0, 1]).map(|setting| setting[2..].try_into());
    let size = size.transpose()?.map_or(4096, u32::from_be_bytes);
    client.send(frame(SETTINGS, ACK, 0, &[])).await?;
    for paths in 0..20u8 {
        // The client's table has the authority (43 bytes) for as long as the paths (139 bytes each) leave room.
        let is_indexed = paths > 0 && 43 + 139 * u32::from(paths) <= size;
        let authority = if is_indexed { vec![0x80 | (62 + paths)] } else { b"\x41\x01a".to_vec() };
        let resize: &[u8] = if paths == 0 && size == 0 { b"\x20" } else { b"" };
        let fields = [resize, b"\x82\x86", &authority, b"\x44\x66/?", &[b'"'; 100]].concat();
        client.send(frame(HEADERS, WHOLE, 1 + 2 * u32::from(paths), &fields)).await?;
        next(&mut client, &[HEADERS, RESET, GOAWAY]).await?;
        assert_eq!(seen.lock().len(), usize::from(paths) + 1);
    }
    Ok(())
}

#[tokio::test]
async fn a_refused_upload_is_not_reset_before_its_client_can_read_the_response() -> Result<()> {
    let rig = Rig::new(config([]))?;
    let mut client = connect(&rig, &[request(1, END_HEADERS, "/", &[]), frame(DATA, 0, 1, b"part")]).await?;
    has(&String::from_utf8(next(&mut client, &[DATA, RESET]).await?)?, "404");
    client.send([frame(DATA, END_STREAM, 1, b"rest"), frame(PING, 0, 0, b"12345678")].concat()).await?;
    assert_eq!(next(&mut client, &[PING, RESET]).await?, b"12345678");
    Ok(())
}

#[tokio::test]
async fn an_upload_that_its_task_answers_early_is_not_reset_either() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let mut client = connect(&rig, &[request(1, END_HEADERS, "/", &[]), frame(DATA, 0, 1, b"part")]).await?;
    drop(task.answer("HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno").await?);
    assert_eq!(next(&mut client, &[DATA, RESET]).await?, b"no");
    // Each round trip lets the router notice that the task has closed its connection.
    for flags in [0, 0, 0, END_STREAM] {
        client.send([frame(DATA, flags, 1, b"rest"), frame(PING, 0, 0, b"12345678")].concat()).await?;
        assert_eq!(next(&mut client, &[PING, RESET]).await?, b"12345678");
    }
    Ok(())
}

#[tokio::test]
async fn floods_of_resets_and_continuations_end_the_connection() -> Result<()> {
    const ENHANCE_YOUR_CALM: u8 = 11;
    let rig = Rig::new(config([]))?;
    let resets = (1..1000).step_by(2).flat_map(|id| [request(id, WHOLE, "/", &[]), frame(RESET, 0, id, &[0, 0, 0, 8])]);
    for frames in [resets.collect(), vec![request(1, 0, "/", &[]), frame(CONTINUATION, 0, 1, &[]).repeat(1000)]] {
        assert_eq!(next(&mut connect(&rig, &frames).await?, &[GOAWAY]).await?[7], ENHANCE_YOUR_CALM);
    }
    Ok(())
}

#[tokio::test]
async fn a_cancelled_upload_is_incomplete_and_endless_cancelling_ends_the_connection() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let mut client = connect(&rig, &[]).await?;
    client.0.get_ref().set_nodelay(true)?;
    for (id, reason) in (1..).step_by(2).zip([0, 8].repeat(crate::limits::MAX_CANCELLED / 2)) {
        client.send([request(id, END_HEADERS, "/", &[]), frame(DATA, 0, id, b"part")].concat()).await?;
        let mut served = task.answer("").await?;
        client.send(frame(RESET, 0, id, &[0, 0, 0, reason])).await?;
        has(&served.rest().await?, "!0\r\n");
    }
    let _ = client.send(frame(SETTINGS, 0, 0, &[])).await;
    client.rest().await.map(drop)
}

#[tokio::test]
async fn a_client_that_opens_no_window_is_cut_and_a_replaced_router_says_goaway() -> Result<()> {
    let task = ManualTask::new().await?;
    let limits = Limits { head: Duration::from_secs(2), client_stall: Duration::from_secs(1), ..limits() };
    let mut rig = Rig::with(limits, config([site("a", &[task.address])]))?;
    let mut client = connect(&rig, &[frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]), request(1, WHOLE, "/", &[])]).await?;
    task.answer("HTTP/1.1 200 OK\r\n\r\npart").await?.rest().await?;
    client.rest().await?;

    let mut client = connect(&rig, &[request(1, WHOLE, "/", &[])]).await?;
    let mut served = task.answer("").await?;
    rig.server.retire().await;
    assert_eq!(next(&mut client, &[GOAWAY]).await?[7], 0);
    served.send(OK).await?;
    assert_eq!(next(&mut client, &[DATA]).await?, b"ok");

    // This client ignores the GOAWAY.
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    for id in (3..1000).step_by(2) {
        client.send(request(id, WHOLE, "/%", &[])).await?;
        if next(&mut client, &[DATA]).await?.starts_with(b"503") {
            return Ok(());
        }
        pace.tick().await;
    }
    anyhow::bail!("the replaced router still examines new requests")
}

#[tokio::test]
async fn grpc_streams_in_both_directions_and_keeps_its_trailers() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let echo = hyper::service::service_fn(async |request: Request<Incoming>| {
        assert!(request.uri() == "http://a/Echo" && request.headers()["te"] == "trailers");
        let trailers = HeaderMap::from_iter([("grpc-status".parse()?, 5.into())]);
        anyhow::Ok(Response::new(request.into_body().with_trailers(std::future::ready(Some(Ok(trailers))))))
    });
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(rig.send("").await?.0)).await?;
    tokio::spawn(connection);
    let (mut messages, body) = futures::channel::mpsc::channel::<Result<Frame<Bytes>>>(1);
    let call = Request::post("http://a/Echo").header("content-type", "application/grpc+proto");
    let response = sender.send_request(call.body(StreamBody::new(body))?);
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(task.accept().await?.0), echo));
    let mut body = response.await?.into_body();
    messages.send(Ok(Frame::data("first".into()))).await?;
    assert_eq!(body.frame().await.context("no message")??.data_ref().context("no data")?, "first");
    messages.send(Ok(Frame::data(vec![7; 8 << 20].into()))).await?;
    drop(messages);
    let rest = body.collect().await?;
    assert_eq!(rest.trailers().context("no trailers")?["grpc-status"], "5");
    assert_eq!(rest.to_bytes().len(), 8 << 20);
    Ok(())
}
