//! Canaries, tasks that fail beside others, and services without a task.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_net_testkit::{DEADLINE, eventually};
use tokio::io::AsyncReadExt;

use super::http2::{HEADERS, WHOLE, frame, next, opening};
use super::rig::{ManualTask, Rig, config, get, has, head, limits, mirror, site};
use crate::limits::Limits;
use crate::{RequestFailure, Site, TrafficState};

const ERROR: &str = "HTTP/1.1 500 Error\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

/// Starts a task that answers each request with these bytes, and closes the connection. `None`: it never answers.
async fn broken(response: Option<&'static str>) -> Result<SocketAddr> {
    let task = ManualTask::new().await?;
    let address = task.address;
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok(wire) = task.answer(response.unwrap_or_default()).await {
            open.extend(response.is_none().then_some(wire));
        }
    });
    Ok(address)
}

/// A service whose first task has this traffic state.
fn with(traffic_state: TrafficState, tasks: &[SocketAddr]) -> Site {
    Site { traffic_states: [(tasks[0].to_string(), traffic_state)].into(), queue_timeout: DEADLINE, ..site("a", tasks) }
}

fn post() -> String {
    head("POST", "a", "Content-Length: 4\r\n") + "body"
}

#[tokio::test]
async fn no_client_notices_a_canary_that_fails() -> Result<()> {
    let half = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    for (response, status) in [(Some(ERROR), 500), (Some(""), 0), (Some(half), 0), (None, 0)] {
        let (new, old) = (broken(response).await?, mirror("old").await?.0);
        let canary_response = if response.is_some() { DEADLINE } else { Duration::from_millis(300) };
        let rig = Rig::with(Limits { canary_response, ..limits() }, config([with(TrafficState::Canary, &[new, old])]))?;
        let expected = [RequestFailure { site: "0".into(), task: Some(new.to_string()), status, ..<_>::default() }];
        eventually("the verdict", async || {
            for request in [get("a", ""), get("a", ""), post()] {
                has(&rig.ask(request).await?, "1.1 200|old: ");
            }
            ensure!(rig.server.failures() == expected);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_canary_gets_only_safe_requests_while_there_is_another_task() -> Result<()> {
    let ((new, seen), old) = (mirror("new").await?, mirror("old").await?.0);
    let rig = Rig::new(config([with(TrafficState::Canary, &[new, old])]))?;
    for request in [post(), post()] {
        has(&rig.ask(request).await?, "old: ");
    }
    // It gets each page that it has not answered yet, also out of turn.
    for page in ["/a", "/b", "/c"] {
        has(&rig.ask(format!("GET {page} HTTP/1.1\r\nHost: a\r\n\r\n")).await?, "new: ");
    }
    assert!(seen.lock().iter().all(|request| request.starts_with("GET")));
    rig.server.configure(config([with(TrafficState::Canary, &[new])]), &[]);
    has(&rig.ask(post()).await?, "new: ");
    Ok(())
}

#[tokio::test]
async fn a_task_that_fails_beside_a_working_one_gets_no_more_requests() -> Result<()> {
    let rig = Rig::new(config([site("a", &[broken(Some(ERROR)).await?, mirror("good").await?.0])]))?;
    eventually("the verdict", async || {
        for _ in 0..10 {
            rig.ask(get("a", "")).await?;
        }
        ensure!(rig.server.failures().iter().any(|failure| failure.task.is_some()));
        Ok(())
    })
    .await?;
    for request in [get("a", ""), get("a", ""), post(), post()] {
        has(&rig.ask(request).await?, "good: ");
    }
    Ok(())
}

/// Starts a task that answers the start of each connection with these bytes.
async fn answering(bytes: &'static [u8]) -> Result<SocketAddr> {
    let task = ManualTask::new().await?;
    let address = task.address;
    tokio::spawn(async move {
        while let Ok(mut wire) = task.accept().await {
            let _ = (wire.0.read_u8().await, wire.send(bytes).await);
        }
    });
    Ok(address)
}

#[tokio::test]
async fn a_failed_handshake_counts_only_if_no_client_can_be_its_cause() -> Result<()> {
    const UNRECOGNIZED_NAME: &[u8] = b"\x15\x03\x03\0\x02\x02\x70";
    let with_tls =
        |route, tasks: &[SocketAddr]| Site { tls_tasks: [tasks[0].to_string()].into(), ..site(route, tasks) };
    let (strict, good) = (answering(UNRECOGNIZED_NAME).await?, mirror("good").await?.0);
    let rig = Rig::new(config([
        Site { queue_timeout: 2 * DEADLINE, ..with_tls("*.strict", &[strict]) },
        with_tls("*.closing", &[answering(b"").await?]),
        with_tls("plain", &[answering(ERROR.as_bytes()).await?]),
        with_tls("mixed", &[strict, good]),
        site("http1", &[answering(ERROR.as_bytes()).await?]),
    ]))?;
    eventually("the verdicts", async || {
        for host in ["unknown.strict", "unknown.closing", "plain"] {
            has(&rig.ask(get(host, "")).await?, "1.1 502");
        }
        let grpc = frame(HEADERS, WHOLE, 1, b"\x82\x86\x84\x01\x05http1\x0f\x10\x10application/grpc");
        next(&mut rig.send(opening(&[grpc])).await?, &[HEADERS]).await?;
        has(&rig.ask(get("mixed", "")).await?, "good: ");
        let mut failures: Vec<_> =
            rig.server.failures().into_iter().map(|failure| (failure.site, failure.task)).collect();
        failures.sort();
        ensure!(failures == [("2".into(), None), ("3".into(), Some(strict.to_string()))], "{failures:?}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn requests_that_wait_at_a_hung_task_go_to_a_working_one() -> Result<()> {
    let (hung, limits) = (ManualTask::new().await?, Limits { connect: Limits::new(1).connect, ..limits() });
    let rig = Rig::with(limits, config([site("a", &[hung.address, mirror("good").await?.0])]))?;
    let mut clients = Vec::new();
    for _ in 0..12 {
        clients.push(rig.send(get("a", "")).await?);
    }
    for client in &mut clients {
        has(&client.message().await?, "good: ");
    }
    Ok(())
}

#[tokio::test]
async fn requests_wait_for_the_next_task() -> Result<()> {
    let (refusing, failing) = (ManualTask::new().await?.address, broken(Some(ERROR)).await?);
    let empty = Site { queue_timeout: DEADLINE, ..site("a", &[]) };
    for before in [empty, with(TrafficState::Regular, &[refusing]), with(TrafficState::LastResort, &[failing])] {
        let rig = Rig::new(config([before]))?;
        let mut client = rig.send(head("POST", "a", "Content-Length: 4\r\nExpect: 100-continue\r\n")).await?;
        has(&client.message().await?, "1.1 100");
        client.send("body").await?;
        // One thread serves both connections.
        has(&rig.ask(get("other", "")).await?, "1.1 404");
        rig.server.configure(config([with(TrafficState::Canary, &[mirror("new").await?.0])]), &[]);
        has(&client.message().await?, "new: |body");
    }
    Ok(())
}

#[tokio::test]
async fn queued_requests_are_limited_in_time_and_number() -> Result<()> {
    let short = |site| Site { queue_timeout: Duration::from_secs(1), ..site };
    let rig = Rig::new(config([
        short(site("b", &[])),
        short(with(TrafficState::LastResort, &[broken(Some(ERROR)).await?])),
    ]))?;
    has(&rig.ask(get("b", "")).await?, "1.1 503|no ready task");
    has(&rig.ask(get("a", "")).await?, "1.1 500");

    let rig = Rig::with(
        Limits { requests: 3, ..limits() },
        config([Site { queue_timeout: 2 * DEADLINE, ..site("a", &[]) }]),
    )?;
    let (mut one, mut other) = (rig.send(get("a", "")).await?, rig.send(get("a", "")).await?);
    let refused = tokio::select! { answer = one.message() => answer, answer = other.message() => answer };
    has(&refused?, "1.1 503");
    Ok(())
}
