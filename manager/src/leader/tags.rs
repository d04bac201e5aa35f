//! The leader's loop for services that follow their tags. [`skep_stacks::tags`] decides. The daemon runs the loop,
//! because a manager does not know registries.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use skep_admission::access::Permit;
use skep_domain::rollout::MANAGERS;
use skep_domain::tags::{KnownImages, PollFailure, PolledTag, TagQuery};
use skep_proto::time::UnixTime;
use skep_stacks::stack::Prepared;
use skep_stacks::tags::{self, TagPolls};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{CONFIRM_RETRY_DELAY, PROPOSE_DEADLINE};
use crate::control::{Control, now};
use crate::{Manager, store};

/// Changes within this time are looked at together.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The longest sleep before a poll, because the clock may be set.
const MAX_SLEEP: Duration = Duration::from_secs(60);
/// The time for one poll, with its connections and its login.
const POLL_TIMEOUT: Duration = Duration::from_secs(45);
/// The attempts to store an answer while the planner changes the same services.
const MAX_ATTEMPTS: usize = 10;

/// Asks a registry for the digest of a tag, within the limits of a token if there are any.
type AskRegistry =
    dyn Fn(TagQuery, KnownImages, Option<Permit>) -> BoxFuture<'static, Result<PolledTag, PollFailure>> + Send + Sync;

impl Manager {
    /// Follows the tags of services whenever this manager leads, and returns when it stops. `ask` gets the digest of a
    /// tag from its registry.
    pub async fn follow_tags(&self, ask: &AskRegistry) {
        let (control, mut leadership) = (self.control(), self.raft.leadership());
        loop {
            tokio::select! {
                led = leadership.wait_for(|leadership| leadership.is_self) => if led.is_err() { return },
                () = control.stop.cancelled() => return,
            }
            tokio::select! {
                () = Box::pin(lead(control, ask)) => {}
                _ = leadership.wait_for(|leadership| !leadership.is_self) => {}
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
    let (mut polls, mut changes) = (TagPolls::default(), control.store.changed());
    let (mut asking, mut deploying) = (FuturesUnordered::new(), FuturesUnordered::new());
    loop {
        changes.borrow_and_update();
        let (begun, next) = polls.begin(&control.store.view().state, time(control));
        for query in begun {
            asking.push(Box::pin(poll(control, ask, query)));
        }
        let pause = next.map_or(MAX_SLEEP, |at| at.since(time(control)).min(MAX_SLEEP));
        let changed = async {
            sleep(DEBOUNCE).await;
            changes.changed().await
        };
        tokio::select! {
            Some((query, digest)) = asking.next() => {
                polls.release_registry(&query);
                deploying.push(Box::pin(deploy_due(control, query, digest)));
            }
            Some(query) = deploying.next() => polls.end(query, time(control)),
            _ = changed => {}
            () = sleep(pause), if next.is_some() => {}
        }
    }
}

/// Asks about a tag, and stores the answer. Returns the digest, if both succeed.
async fn poll(control: &Control, ask: &AskRegistry, query: TagQuery) -> (TagQuery, Option<String>) {
    let permit = query.rights().map(|rights| Permit::new(&control.store.view().state, &rights));
    let known = tags::known_images(&control.store.view().state, &query);
    let answer = timeout(POLL_TIMEOUT, ask(query.clone(), known, permit)).await;
    let answer = answer.unwrap_or_else(|_| Err(PollFailure::because("the request to its registry timed out")));
    if let Err(error) = record(control, &query, &answer).await {
        tracing::warn!(image = query.image, %error, "failed to store the result of polling an image tag");
        return (query, None);
    }
    (query, answer.ok().map(|polled| polled.digest))
}

async fn record(
    control: &Control,
    query: &TagQuery,
    answer: &Result<PolledTag, PollFailure>,
) -> Result<(), store::Error> {
    for _ in 0..MAX_ATTEMPTS {
        let actions = tags::record(&control.store.view().state, query, answer, time(control));
        if store::propose_plan(&control.raft, now(), actions, PROPOSE_DEADLINE).await?.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Deploys a digest where it is due, within the budget of the query's token. The next poll repeats what fails.
async fn deploy_due(control: &Control, query: TagQuery, digest: Option<String>) -> TagQuery {
    let Some(digest) = digest else { return query };
    let (stacks, rights) = (tags::due(&control.store.view().state, &query, &digest, time(control)), query.rights());
    for stack in stacks {
        let work = Box::pin(deploy(control, stack, query.clone(), digest.clone()));
        if let Err(error) = control.within_budget(rights.as_ref(), MANAGERS, work).await {
            tracing::warn!(image = query.image, error = error.message(), "a new image was not deployed");
        }
    }
    query
}

async fn deploy(control: &Control, stack: String, query: TagQuery, digest: String) -> Result<(), Status> {
    let _storing = control.lock_revisions(&stack).await;
    let (state, at) = (control.store.view().state, time(control));
    // The dry run of a large stack would block the other tasks of this thread.
    let plan = move || tags::deploy(&state, &stack, &query, &digest, at, &mut skep_proto::id::new);
    let mut result = Ok(());
    // One service that fails must not keep the digest from those after it.
    for command in skep_budget::blocking(plan).await.unwrap_or_default() {
        result = result.and(propose(control, command).await);
    }
    result.map_err(|error| Status::aborted(error.to_string()))
}

async fn propose(control: &Control, Prepared { staged, commit, .. }: Prepared) -> Result<(), store::Error> {
    store::propose_all(&control.raft, now(), staged, PROPOSE_DEADLINE).await?;
    store::propose(&control.raft, now(), commit, PROPOSE_DEADLINE).await.map(drop)
}

/// The time on which the managers agree, so that a wrong clock shortens no delay.
fn time(control: &Control) -> UnixTime {
    control.clocks.now().into()
}
