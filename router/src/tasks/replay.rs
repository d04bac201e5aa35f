//! Sends the replays that the verifiers of the services ask for. Their responses go to nobody.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all};
use http::header::{LOCATION, SET_COOKIE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Request, Response, Version};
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
use crate::rules::headers::{FORWARDED_HOST, FORWARDED_PREFIX, FORWARDED_PROTO};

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
        let outcome = match response.status() {
            status if is_redirect_loop(head, &response) => HttpOutcome::RedirectLoop(status.as_u16()),
            status => HttpOutcome::Status(status.as_u16()),
        };
        // A body that is endless by design times out at the reference too.
        timeout_at(deadline, discard(response.into_body())).await.ok()?.ok()?;
        Some(outcome)
    };
    exchange.await.unwrap_or(HttpOutcome::NoResponse)
}

/// Whether a client would be sent to the URL that it has asked for. An application that redirects to HTTPS does so if
/// it ignores `X-Forwarded-Proto`. With a new cookie, the next request is another one.
fn is_redirect_loop<B>(request: &Parts, response: &Response<B>) -> bool {
    let header = |name| request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Some(location) = response.headers().get(LOCATION).filter(|_| response.status().is_redirection()) else {
        return false;
    };
    let target = request.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    let path = format!("{}{target}", header(&FORWARDED_PREFIX));
    let url = format!("{}://{}{path}", header(&FORWARDED_PROTO), header(&FORWARDED_HOST));
    (*location == path || *location == url) && !response.headers().contains_key(SET_COOKIE)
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
