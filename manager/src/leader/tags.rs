//! The leader's loop for services that follow their tags. [`skep_plan::tags`] decides. The daemon runs the loop,
//! because a manager does not know registries.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_plan::access::Permit;
use skep_plan::stack::Prepared;
use skep_plan::tags::{self, LookFailure, TagLooks, TagQuery};
use skep_proto::time::UnixTime;
use skep_proto::v1::Service;
use tokio::time::{sleep, timeout};

use super::{CONFIRM_RETRY_DELAY, PROPOSE_DEADLINE};
use crate::control::{Control, now};
use crate::{Manager, store};

/// Changes within this time are looked at together.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The longest sleep before a look, because the clock may be set.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// The time for one look, with its connections and its login.
const LOOK_TIMEOUT: Duration = Duration::from_secs(45);
/// The attempts to store an answer while the planner changes the same services.
const MAX_ATTEMPTS: usize = 10;

/// Asks a registry for the digest of a tag, within the limits of a token if there are any.
type AskRegistry = dyn Fn(TagQuery, Option<Permit>) -> BoxFuture<'static, Result<String, LookFailure>> + Send + Sync;

impl Manager {
    /// Follows the tags of services whenever this manager leads, and returns when it stops. `ask` gets the digest of a
    /// tag from its registry.
    pub async fn follow_tags(&self, ask: &AskRegistry) {
        let (control, mut leadership) = (self.control(), self.raft.leadership());
        loop {
            tokio::select! {
                led = leadership.wait_for(|it| it.is_self) => if led.is_err() { return },
                () = control.stop.cancelled() => return,
            }
            tokio::select! {
                () = Box::pin(lead(control, ask)) => {}
                _ = leadership.wait_for(|it| !it.is_self) => {}
                () = control.stop.cancelled() => return,
            }
        }
    }
}

async fn lead(control: &Control, ask: &AskRegistry) {
    // The former leader may just have stored the pause of a registry.
    while control.raft.read_barrier(PROPOSE_DEADLINE).await.is_err() {
        sleep(CONFIRM_RETRY_DELAY).await;
    }
    let (mut looks, mut running, mut changes) = (TagLooks::default(), FuturesUnordered::new(), control.store.changed());
    loop {
        changes.borrow_and_update();
        let (begun, next) = looks.begin(&control.store.view().state, time(control));
        for query in begun {
            running.push(Box::pin(look(control, ask, query)));
        }
        let pause = next.map_or(MAX_SLEEP, |at| at.since(time(control)).min(MAX_SLEEP));
        let changed = async {
            sleep(DEBOUNCE).await;
            changes.changed().await
        };
        tokio::select! {
            Some(query) = running.next() => looks.end(query, time(control)),
            _ = changed => {}
            () = sleep(pause), if next.is_some() => {}
        }
    }
}

/// Asks about a tag, stores the answer, and deploys what is due. The next look repeats a step that fails.
async fn look(control: &Control, ask: &AskRegistry, query: TagQuery) -> TagQuery {
    let permit = query.rights().map(|rights| Permit::new(&control.store.view().state, &rights));
    let answer = timeout(LOOK_TIMEOUT, ask(query.clone(), permit)).await;
    let answer = answer.unwrap_or_else(|_| Err(LookFailure::because("its registry does not answer in time")));
    if let Err(error) = record(control, &query, &answer).await {
        tracing::warn!(image = query.image, %error, "the answer of a registry about a tag was not stored");
    } else if let Ok(digest) = &answer {
        let due = tags::due(&control.store.view().state, &query, digest, time(control));
        for service in due {
            if let Err(error) = deploy(control, Arc::clone(&service), query.clone(), digest.clone()).await {
                tracing::warn!(service.id = service.id, %error, "the deployment of a new image was not stored");
            }
        }
    }
    query
}

async fn record(control: &Control, query: &TagQuery, answer: &Result<String, LookFailure>) -> Result<(), store::Error> {
    for _ in 0..MAX_ATTEMPTS {
        let actions = tags::record(&control.store.view().state, query, answer, time(control));
        if store::propose_plan(&control.raft, now(), actions, PROPOSE_DEADLINE).await?.is_empty() {
            break;
        }
    }
    Ok(())
}

async fn deploy(control: &Control, service: Arc<Service>, query: TagQuery, digest: String) -> Result<(), store::Error> {
    let _storing = control.lock_revisions(service.spec().annotations().stack().unwrap_or_default()).await;
    let (state, at) = (control.store.view().state, time(control));
    // The dry run of a large stack would block the other tasks of this thread.
    let plan = move || tags::deploy(&state, &service, &query, &digest, at, &mut skep_proto::id::new);
    let Prepared { staged, commit, .. } = skep_budget::blocking(plan).await.unwrap_or_default();
    if !commit.is_empty() {
        store::propose_all(&control.raft, now(), staged, PROPOSE_DEADLINE).await?;
        store::propose(&control.raft, now(), commit, PROPOSE_DEADLINE).await?;
    }
    Ok(())
}

/// The time on which the managers agree, so that a wrong clock shortens no delay.
fn time(control: &Control) -> UnixTime {
    control.clocks.now().into()
}
