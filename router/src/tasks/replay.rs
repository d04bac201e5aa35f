//! Sends the replays that the verifiers of the services ask for. Their responses go to nobody.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all};
use http::request::Parts;
use http::{Request, Version};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use parking_lot::Mutex;
use skep_replay::{HttpOutcome, ROUND_INTERVAL, Replay};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::balancer::Balancer;
use super::link::Link;
use super::ready::ReadyTasks;
use super::upload::Upload;

/// So much of a response is read. A task that crashes in the middle of a page has not answered.
const MAX_BODY: usize = 1 << 20;

/// Runs the comparisons of all services, until it is dropped.
pub(crate) async fn run(ready: Arc<Mutex<ReadyTasks>>) {
    let (wake, mut running) = (ready.lock().replay_wake(), JoinSet::new());
    loop {
        for balancer in ready.lock().balancers().filter(|balancer| balancer.begin_replays()) {
            running.spawn(compare(Arc::clone(balancer)));
        }
        tokio::select! {
            () = wake.notified() => {}
            Some(_) = running.join_next() => {}
        }
    }
}

async fn compare(balancer: Arc<Balancer>) {
    let observer = &balancer.observer;
    loop {
        let replays = observer.verifier().next_replays(observer.now());
        join_all(replays.iter().map(|replay| send_to_both(&balancer, replay))).await;
        balancer.apply_ejections();
        if !observer.verifier().has_work() {
            return balancer.end_replays();
        }
        sleep(ROUND_INTERVAL).await;
    }
}

async fn send_to_both(balancer: &Balancer, replay: &Replay<Parts>) {
    let head = &replay.sample.request;
    let at_reference = replay.reference.as_ref().map(|id| send(balancer, id, head, replay.reference_timeout()));
    let at_task = send(balancer, &replay.task, head, replay.timeout());
    let (outcome, reference) = join(at_task, OptionFuture::from(at_reference)).await;
    balancer.observer.verifier().record_replay(replay, outcome, reference, balancer.observer.now());
}

async fn send(balancer: &Balancer, task_id: &str, head: &Parts, limit: Duration) -> HttpOutcome {
    let deadline = Instant::now() + limit;
    let exchange = async {
        let (task, request) = (balancer.task(task_id)?, Request::from_parts(head.clone(), Upload::empty()));
        let kind = task.link_kind(&request, head.version == Version::HTTP_2);
        let mut link = Link::open(task.address, kind, limit).await.ok()?;
        let response = timeout_at(deadline, link.send(task.with_scheme(request))).await.ok()?.ok()?;
        let status = response.status().as_u16();
        // A body that is endless by design times out at the reference too.
        timeout_at(deadline, discard(response.into_body())).await.ok()?.ok()?;
        Some(status)
    };
    exchange.await.map_or(HttpOutcome::NoResponse, HttpOutcome::Status)
}

async fn discard(mut body: Incoming) -> hyper::Result<()> {
    let mut bytes = 0;
    while bytes < MAX_BODY
        && let Some(frame) = body.frame().await
    {
        bytes += frame?.data_ref().map_or(0, bytes::Bytes::len);
    }
    Ok(())
}
