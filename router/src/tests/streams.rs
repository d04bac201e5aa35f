//! Long requests: WebSockets, events, compression, and the draining of tasks.

use std::io::Write;

use anyhow::Result;
use skep_net_testkit::until;

use super::rig::{ManualTask, OK, Rig, WEBSOCKET, Wire, config, get, has, head, mirror, site};
use crate::{RouterConfig, Site};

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
async fn an_upgrade_is_offered_only_without_a_body_and_no_request_follows_it() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let ask = |framing: &str| head("POST", "a", &format!("Connection: Upgrade\r\nUpgrade: other\r\n{framing}\r\n"));
    let (inner, mut client) = (get("a/admin", ""), rig.send(ask("Content-Length: 0")).await?);
    let mut refused = task.answer(OK).await?;
    has(&client.rest().await?, "1.1 200");
    for request in [
        ask(&format!("Content-Length: {}", inner.len())) + &inner,
        ask("Transfer-Encoding: chunked") + &format!("{:x}\r\n{inner}\r\n0\r\n\r\n", inner.len()),
    ] {
        let _client = rig.send(request).await?;
        has(&task.accept().await?.message().await?, "GET /admin|!upgrade");
    }
    assert_eq!(refused.rest().await?, "");
    Ok(())
}

#[tokio::test]
async fn a_task_may_change_to_any_protocol_that_carries_no_requests() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let ask = |protocols: &str| {
        head("POST", "a", &format!("Connection: Upgrade\r\nUpgrade: {protocols}\r\nContent-Length: 0\r\n"))
    };
    let accept = |protocol: &str| format!("HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n");
    for protocol in ["h2c", "H2C-14", "HTTP/2.0", "TLS/1.2", "SPDY/3.1", "websocket", "\"h2c\""] {
        // The task accepts it, whether it is the only one or hides behind another.
        for (protocols, offer) in [(protocol.to_owned(), "!upgrade"), (format!("a, {protocol}"), "upgrade: a\r")] {
            let mut client = rig.send(ask(&protocols)).await?;
            let mut served = task.accept().await?;
            has(&served.message().await?, offer);
            served.send(accept(protocol)).await?;
            has(&client.message().await?, "1.1 502");
        }
    }
    let mut client = rig.send(ask("control/1, other")).await?;
    let mut served = task.accept().await?;
    has(&served.message().await?, "upgrade: control/1, other\r");
    served.send(accept("control/1")).await?;
    has(&client.message().await?, "1.1 101|upgrade: control/1\r");
    client.send("<ping>\n").await?;
    served.until("<ping>\n").await?;
    Ok(())
}

#[tokio::test]
async fn a_client_that_asks_for_http2_gets_http1_and_keeps_its_connection() -> Result<()> {
    let sites = config([site("a", &[mirror("web").await?.0])]);
    let rig = Rig::new(RouterConfig { trusted_proxies: vec!["127.0.0.2/32".parse()?], ..sites })?;
    let request = get("a", "Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n");
    let mut client = rig.send(request.repeat(2)).await?;
    for _ in 0..2 {
        has(&client.message().await?, "web: GET|!h2c|!settings|!close");
    }
    has(&Wire::open(2, rig.http, request + &get("a/smuggled", "")).await?.rest().await?, "web: GET|!smuggled");
    Ok(())
}

#[tokio::test]
async fn conditions_work_with_the_tag_of_a_compressed_response() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([Site { compress: true, ..site("a", &[task.address]) }]))?;
    for (condition, passed, status, tag, expected) in [
        (r#"If-Match: "1-gzip", "2""#, r#"match: "1", "2""#, 204, r#""3""#, r#""3""#),
        (r#"If: (["1-gzip"])"#, r#"if: (["1"])"#, 204, r#""3""#, r#""3""#),
        (r#"If-None-Match: W/"1-gzip""#, r#"match: W/"1""#, 304, r#"W/"1""#, r#"W/"1-gzip""#),
        (r#"If-None-Match: "1""#, r#"match: "1""#, 304, r#""1""#, r#""1""#),
        (r#"If-Range: "1-gzip""#, r#"range: "1-gzip""#, 204, r#""1""#, r#""1""#),
        (r#"If-Match: "own-gzip-gzip""#, r#"match: "own-gzip""#, 204, r#""own-gzip""#, r#""own-gzip-gzip""#),
    ] {
        let mut client = rig.send(get("a", &format!("{condition}\r\n"))).await?;
        let mut served = task.accept().await?;
        has(&served.message().await?, passed);
        served.send(format!("HTTP/1.1 {status} OK\r\nConnection: close\r\nETag: {tag}\r\n\r\n")).await?;
        has(&client.message().await?, &format!("etag: {expected}\r"));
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
        ("br, gzip", "application/json\r\nETag: \"1\"", "content-encoding: gzip|etag: \"1-gzip\"|!length"),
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
