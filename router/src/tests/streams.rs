//! Long requests: WebSockets, events, compression, and the draining of tasks.

use std::io::Write;

use anyhow::Result;
use skep_net_testkit::until;

use super::rig::{ManualTask, OK, Rig, WEBSOCKET, config, get, has, head, mirror, site};
use crate::Site;

#[tokio::test]
async fn changes_of_routes_close_nothing_and_a_removed_task_is_busy_until_it_has_answered() -> Result<()> {
    let (task, next) = (ManualTask::new().await?, mirror("next").await?.0);
    let rig = Rig::new(config([Site { compress: true, ..site("a", &[task.address]) }]))?;
    let mut pairs = Vec::new();
    for (headers, response) in [
        (WEBSOCKET, &*format!("HTTP/1.1 101 OK\r\n{WEBSOCKET}\r\nhello\n")),
        ("Accept-Encoding: gzip\r\n", "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"),
        ("", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"),
        ("", OK),
    ] {
        let mut client = rig.send(get("a", headers)).await?;
        let served = task.answer(response).await?;
        has(&client.until("\r\n\r\n").await?, "!gzip");
        pairs.push((client, served));
    }
    let [websocket, events, download, idle] = &mut pairs[..] else { unreachable!() };
    websocket.0.until("hello\n").await?;
    for change in 0..100 {
        rig.server.configure(config([site("a", &[next]), site(&format!("n{change}"), &[])]), &[]);
        websocket.0.send("ping\n").await?;
        websocket.1.until("ping\n").await?;
        events.1.send("data: x\n\n").await?;
        events.0.until("data: x\n\n").await?;
    }
    assert_eq!(idle.1.rest().await?, "");
    idle.0.send(get("a", "")).await?;
    has(&idle.0.message().await?, "next: ");
    assert_eq!(rig.server.busy(), [task.address.to_string()].into());
    download.1.send("ok").await?;
    assert_eq!(download.0.bytes(2).await?, b"ok");
    until("the task is not busy", || rig.server.busy().is_empty()).await;
    assert_eq!(download.1.rest().await?, "");
    Ok(())
}

#[tokio::test]
async fn a_refused_websocket_is_no_tunnel() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    for response in [OK, "HTTP/1.1 101 OK\r\nUpgrade: h2c\r\n\r\n"] {
        let mut client = rig.send(get("a", WEBSOCKET)).await?;
        let mut served = task.answer("").await?;
        client.send(get("a/smuggled", "")).await?;
        served.send(response).await?;
        has(&client.rest().await?, "connection: close|!1.1 101");
        assert_eq!(served.rest().await?, "");
    }
    Ok(())
}

#[tokio::test]
async fn large_bodies_arrive_whole_on_a_connection_that_releases_its_buffers() -> Result<()> {
    let rig = Rig::new(config([site("a", &[mirror("web").await?.0])]))?;
    let mut client = rig.send("").await?;
    for length in [1, 8_000_000, 20_000, 300_000] {
        let body = "x".repeat(length);
        client.send(head("POST", "a", &format!("Expect: 100-continue\r\nContent-Length: {length}\r\n"))).await?;
        has(&client.message().await?, "100 Continue");
        client.send(&body).await?;
        assert!(client.message().await?.ends_with(&body));
    }
    // A body that nobody has read is not the next request.
    let inner = get("a/smuggled", "");
    client.send(head("POST", "b", &format!("Content-Length: {}\r\n", inner.len())) + &inner).await?;
    has(&client.message().await?, "1.1 404");
    client.send(get("a/next", "")).await?;
    has(&client.message().await?, "GET /next");
    Ok(())
}

#[tokio::test]
async fn text_is_compressed_part_by_part() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([Site { compress: true, ..site("a", &[task.address]) }]))?;
    for (accepted, kind, expected) in [
        ("gzip;q=0.0", "text/html", "!gzip|vary: Accept-Encoding"),
        ("gzip", "image/png", "!gzip|!vary"),
        ("gzip", "text/html\r\nContent-Encoding: br", "!gzip"),
        ("gzip", "text/html\r\nCache-Control: no-transform", "!gzip"),
        ("br, gzip", "application/json\r\nETag: \"1\"", "content-encoding: gzip|etag: W/\"1\"|!length"),
    ] {
        let mut client = rig.send(get("a", &format!("Accept-Encoding: {accepted}\r\n"))).await?;
        let mut served =
            task.answer(format!("HTTP/1.1 200 OK\r\nContent-Length: 2000\r\nContent-Type: {kind}\r\n\r\n")).await?;
        has(&client.until("\r\n\r\n").await?, expected);
        if !expected.starts_with('!') {
            let mut decoder = flate2::write::GzDecoder::new(Vec::new());
            for total in [1000, 2000] {
                served.send([b'x'; 1000]).await?;
                let size = usize::from_str_radix(client.until("\r\n").await?.trim(), 16)?;
                decoder.write_all(&client.bytes(size + 2).await?[..size])?;
                decoder.flush()?;
                assert_eq!(*decoder.get_ref(), vec![b'x'; total]);
            }
            decoder.finish()?;
        }
    }
    Ok(())
}
