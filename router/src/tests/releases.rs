//! Canaries, versions during an update, tasks that fail beside others, and services without a task.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use skep_net_testkit::{DEADLINE, eventually};
use skep_replay::ReplaySubject;
use tokio::io::AsyncReadExt;

use super::http2::{HEADERS, WHOLE, frame, next, opening};
use super::rig::{ManualTask, Rig, config, get, has, head, limits, mirror, site};
use crate::limits::Limits;
use crate::{Site, TrafficState};

const NOT_FOUND: &str = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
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

/// The status of each regression at the router.
fn regressions(rig: &Rig) -> Vec<u16> {
    let reports = rig.server.verification().reports.into_iter();
    reports.filter_map(|(_, report)| Some(report.regression?.status)).collect()
}

#[tokio::test]
async fn no_client_notices_a_canary_that_fails() -> Result<()> {
    let half = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    let redirect_loop = "HTTP/1.1 301 Moved\r\nLocation: http://a/\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
    for (response, status) in [(ERROR, 500), ("", 0), (half, 0), (NOT_FOUND, 404), (redirect_loop, 301)] {
        let (new, old) = (broken(Some(response)).await?, mirror("old").await?.0);
        let rig = Rig::new(config([with(TrafficState::Canary, &[new, old])]))?;
        eventually("the regression", async || {
            for request in [get("a", ""), get("a", ""), post()] {
                has(&rig.ask(request).await?, "1.1 200|old: ");
            }
            ensure!(regressions(&rig) == [status]);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_canary_gets_only_replays_while_there_is_another_task() -> Result<()> {
    let ((new, seen), old) = (mirror("new").await?, mirror("old").await?.0);
    let with_paths = |site| config([Site { replay_paths: Some(vec!["/shop".into()]), ..site }]);
    let rig = Rig::new(with_paths(site("a", &[old])))?;
    for request in
        [post(), get("a/shopping", ""), get("a/shop/1?q=x", "Cookie: id=7; remember-me=x\r\nIf-None-Match: x\r\n")]
    {
        has(&rig.ask(request).await?, "old: ");
    }
    rig.server.configure(with_paths(with(TrafficState::Canary, &[new, old])), &[]);
    eventually("the comparison", async || {
        has(&rig.ask(get("a/shop/2", "")).await?, "old: ");
        let reports = rig.server.verification().reports;
        ensure!(matches!(&reports[..], [(_, report)] if report.routes == 1 && !report.is_running));
        Ok(())
    })
    .await?;
    let replays = seen.lock().clone();
    assert_eq!(replays.len(), 1);
    has(&replays[0], "GET /shop/1?q=x|cookie: id=7|!remember|skep-replay: 1|!if-none-match");
    rig.server.configure(config([with(TrafficState::Canary, &[new])]), &[]);
    has(&rig.ask(post()).await?, "new: ");
    Ok(())
}

/// A service during an update, with the old tasks first.
fn updating(old: &[SocketAddr], new: &[SocketAddr]) -> Site {
    let versions = old.iter().map(|task| (task.to_string(), 1)).chain(new.iter().map(|task| (task.to_string(), 2)));
    Site { versions: versions.collect(), ..site("a", &[old, new].concat()) }
}

#[tokio::test]
async fn each_client_stays_with_one_version() -> Result<()> {
    let (old, new) = (mirror("old").await?.0, mirror("new").await?.0);
    let (rig, mut versions) = (Rig::new(config([updating(&[old], &[new])]))?, BTreeSet::new());
    for browser in 0..20 {
        let mut own = BTreeSet::new();
        for _ in 0..4 {
            own.insert(rig.ask(get("a", &format!("User-Agent: {browser}\r\n"))).await?.contains("new: "));
        }
        assert_eq!(own.len(), 1);
        versions.extend(own);
    }
    assert_eq!(versions.len(), 2);
    Ok(())
}

#[tokio::test]
async fn a_file_that_only_the_other_version_has_is_found() -> Result<()> {
    let (old, new) = (mirror("old").await?.0, broken(Some(NOT_FOUND)).await?);
    let with_old =
        |state| Site { traffic_states: [(old.to_string(), state)].into(), sticky: true, ..updating(&[old], &[new]) };
    let rig = Rig::new(config([with_old(TrafficState::Retiring)]))?;
    has(&rig.ask(get("a/app-1.js", "")).await?, "1.1 200|old: |!set-cookie");
    has(&rig.ask(post()).await?, "1.1 404");
    rig.server.configure(config([with_old(TrafficState::Canary)]), &[]);
    has(&rig.ask(get("a/app-1.js", "")).await?, "1.1 404");
    Ok(())
}

#[tokio::test]
async fn a_task_that_fails_beside_a_working_one_gets_no_more_requests() -> Result<()> {
    let rig = Rig::new(config([site("a", &[broken(Some(ERROR)).await?, mirror("good").await?.0])]))?;
    eventually("the ejection", async || {
        for _ in 0..10 {
            has(&rig.ask(get("a", "")).await?, "1.1 ");
        }
        ensure!(regressions(&rig) == [500]);
        for request in [get("a", ""), get("a", ""), post(), post()] {
            ensure!(rig.ask(request).await?.contains("good: "));
        }
        Ok(())
    })
    .await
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
async fn a_failed_handshake_is_not_queued_and_ejects_a_task_only_beside_a_working_one() -> Result<()> {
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
        let reports = rig.server.verification().reports.into_iter();
        let ejected: Vec<_> = reports.map(|(site, report)| (site, report.subject)).collect();
        ensure!(ejected == [("3".into(), ReplaySubject::Task(strict.to_string()))], "{ejected:?}");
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
