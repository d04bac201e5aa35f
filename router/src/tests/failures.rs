//! Tasks that fail, and clients that are slow or too many.

use std::time::Duration;

use anyhow::Result;
use skep_net_testkit::{DEADLINE, eventually};
use tokio::io::{AsyncReadExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::rig::{ManualTask, OK, Rig, Wire, config, get, has, head, limits, mirror, site};
use crate::Site;
use crate::limits::Limits;
use crate::tasks::Stall;

const SHORT: Duration = Duration::from_millis(400);

fn bound() -> Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    Ok(socket)
}

#[tokio::test]
async fn a_request_passes_tasks_that_refuse_it_or_whose_node_is_dead() -> Result<()> {
    let (closed, dying) = (bound()?, bound()?.listen(0)?);
    let tasks = [closed.local_addr()?, dying.local_addr()?, mirror("web").await?.0];
    let rig = Rig::with(Limits { connect: SHORT, ..limits() }, config([site("a", &tasks[1..2])]))?;
    let mut waiting = rig.send(get("a", "")).await?;
    let mut silent = Wire(BufReader::new(dying.accept().await?.0));
    silent.message().await?;
    // A listener with a full queue drops packets, as a dead node does.
    let _queued = timeout(SHORT, TcpStream::connect(tasks[1])).await;
    rig.server.configure(config([site("a", &tasks), site("b", &tasks), site("c", &tasks[..1])]), &[]);
    has(&waiting.message().await?, "web: ");
    for _ in 0..6 {
        has(
            &rig.ask(head("POST", "b", "Transfer-Encoding: chunked\r\n") + "4\r\nbody\r\n0\r\n\r\n").await?,
            "web: |body",
        );
    }
    has(&rig.ask(get("c", "")).await?, "1.1 502");
    Ok(())
}

#[tokio::test]
async fn a_waiting_request_follows_its_route_to_another_service_and_its_rules() -> Result<()> {
    for (allow_from, expected) in [(None, "new: |body"), (Some(Vec::new()), "1.1 403")] {
        let rig = Rig::new(config([site("other", &[]), site("a", &[mirror("old").await?.0])]))?;
        let mut client = rig.send(head("POST", "a", "Content-Length: 4\r\nExpect: 100-continue\r\n")).await?;
        has(&client.message().await?, "1.1 100");
        rig.server.configure(config([Site { allow_from, ..site("a", &[mirror("new").await?.0]) }]), &[]);
        client.send("body").await?;
        has(&client.message().await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn only_idempotent_requests_are_repeated_when_the_task_closes_its_connection() -> Result<()> {
    for (method, expected) in [("GET", "web: |body"), ("PUT", "web: |body"), ("POST", "1.1 502")] {
        let (task, other) = (ManualTask::new().await?, mirror("web").await?.0);
        let rig = Rig::new(config([site("a", &[task.address])]))?;
        let mut client = rig.send(head(method, "a", "Content-Length: 4\r\n") + "body").await?;
        let served = task.answer("").await?;
        rig.server.configure(config([site("a", &[task.address, other])]), &[]);
        drop(served);
        has(&client.message().await?, expected);
    }
    // The only task closes a kept connection at the moment of the next request.
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    let mut client = rig.send(get("a/1", "") + &get("a/2", "")).await?;
    has(&task.answer(OK).await?.message().await?, "GET /2");
    task.answer(OK).await?;
    for _ in 0..2 {
        has(&client.message().await?, "1.1 200");
    }
    Ok(())
}

#[tokio::test]
async fn invalid_responses_are_not_passed_on_as_valid() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::new(config([site("a", &[task.address])]))?;
    for (response, expected) in [
        ("101 Switching\r\nUpgrade: websocket\r\n\r\n", "1.1 502"),
        ("200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab", "1.1 502"),
        ("200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n", "!\n0\r\n"),
        ("200 OK\r\nConnection: A\r\nA: hop\r\nKeep-Alive: hop\r\n\r\nbody", "body|!hop"),
        ("200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n", "!length: 1\r"),
    ] {
        let mut client = rig.send(get("a", "Connection: close\r\n")).await?;
        task.answer(format!("HTTP/1.1 {response}")).await?;
        has(&client.rest().await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn connections_without_progress_end() -> Result<()> {
    let (task, silent, second) = (ManualTask::new().await?, ManualTask::new().await?, Duration::from_secs(2));
    let limits =
        Limits { head: second, idle: SHORT, client_stall: SHORT, task_stall: second, connect: SHORT, ..limits() };
    let rig = Rig::with(limits, config([site("a", &[task.address]), site("silent", &[silent.address])]))?;
    let clients = [
        (rig.send("").await?, "!HTTP"),
        (Wire::open(1, rig.https, [22, 3, 1]).await?, "!HTTP"),
        (rig.send("PRI * HTTP/2.0\r\n").await?, "!HTTP"),
        (rig.send(get("idle", "")).await?, "1.1 404"),
        (rig.send(head("PUT", "silent", "Content-Length: 9\r\n")).await?, "1.1 408"),
        (rig.send(head("PUT", "silent", "Content-Length: 99999\r\n")).await?, "1.1 408"),
        (rig.send(get("silent", "")).await?, "1.1 504"),
    ];
    let _not_reading = rig.send(get("a", "")).await?;
    let mut endless = task.answer("HTTP/1.1 200 OK\r\n\r\n").await?;
    assert!(
        timeout(DEADLINE, tokio::io::copy(&mut tokio::io::repeat(0).take(1 << 30), &mut endless.0)).await?.is_err()
    );
    // The bytes of a head are no progress.
    let (mut dripping, mut pace) = (rig.send(get("idle", "") + "GET /").await?, tokio::time::interval(SHORT / 10));
    let drip = async {
        while dripping.send("a").await.is_ok() {
            pace.tick().await;
        }
    };
    timeout(DEADLINE, drip).await?;
    for (mut client, expected) in clients {
        has(&client.rest().await?, expected);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_body_with_progress_has_no_time_limit() {
    let mut stall = Stall::new(Some(Duration::from_secs(60)));
    for pause in [59; 100].into_iter().chain([61]) {
        let mut part = Box::pin(tokio::time::sleep(Duration::from_secs(pause)));
        let arrived = std::future::poll_fn(|context| {
            let polled = part.as_mut().poll(context);
            stall.check(context, polled)
        });
        assert_eq!(arrived.await.is_some(), pause < 60);
    }
}

#[tokio::test]
async fn one_client_cannot_take_all_connections() -> Result<()> {
    let rig = Rig::with(Limits { clients: 4, ..limits() }, config([]))?;
    let visit = async |from| {
        let mut client = Wire::open(from, rig.http, get("a", "")).await?;
        client.message().await.map(|_| client)
    };
    let mut open = Vec::new();
    for (from, is_served) in [(1, true), (1, true), (1, true), (1, false), (2, true), (3, false)] {
        let client = visit(from).await;
        assert_eq!(client.is_ok(), is_served);
        open.push(client);
    }
    open.clear();
    eventually("a free connection", || visit(1)).await.map(drop)
}

#[tokio::test]
async fn one_client_cannot_take_all_requests() -> Result<()> {
    let task = ManualTask::new().await?;
    let rig = Rig::with(Limits { requests: 2, ..limits() }, config([site("a", &[task.address])]))?;
    let _waiting = (rig.send(get("a", "")).await?, task.answer("").await?);
    has(&rig.ask(get("a", "")).await?, "1.1 503|too many requests");
    let mut other = Wire::open(2, rig.http, get("a", "")).await?;
    task.answer(OK).await?;
    has(&other.message().await?, "1.1 200");
    Ok(())
}
