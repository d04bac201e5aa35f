//! Decides when a registry is asked about a tag, and stores its answers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_common::{inline_hints, text};
use skep_domain::tags::{KnownImages, PollFailure, PolledTag, TagQuery, attempts, registry};
use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, FollowedTag};
use skep_state::State;

use super::following::{self, FollowingService, TagStatus};

/// The time between two polls is the delay of the service, within these limits.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_mins(5);
/// The time between two polls if the delay is zero, or a digest is due. No pause of a registry is shorter.
const SHORT_INTERVAL: Duration = Duration::from_mins(1);
/// The longest pause that a registry can ask for. A wrong header must not stop the polls permanently.
const MAX_PAUSE: Duration = Duration::from_hours(24);
/// The most polls at a time.
const MAX_RUNNING: usize = 16;
/// The most characters of a stored error. It may come from a registry.
const MAX_ERROR_CHARS: usize = 400;

/// The polls of one leader. A new leader polls each tag at once, unless its registry has asked for a pause.
#[derive(Default)]
pub struct TagPolls {
    ended: BTreeMap<TagQuery, UnixTime>,
    /// The polls that wait for a registry.
    asking: BTreeSet<TagQuery>,
    /// The polls that have not ended: they wait for a registry, or deploy what they have found.
    running: BTreeSet<TagQuery>,
}

impl TagPolls {
    /// The polls that begin now, and when to call again if no poll ends and the state does not change.
    ///
    /// A registry gets one poll at a time, so that none follows its 429. So does a restricted stack, whose slow
    /// registries would otherwise delay the others.
    pub fn begin(&mut self, state: &State, now: UnixTime) -> (Vec<TagQuery>, Option<UnixTime>) {
        let (mut times, mut pauses) = (BTreeMap::<TagQuery, UnixTime>::new(), BTreeMap::<_, UnixTime>::new());
        for following in following::all(state).filter(|following| following.status != TagStatus::Built) {
            let query = following.query();
            // The clock may have been set back.
            let last = self.ended.get(&query).filter(|last| **last <= now);
            let retry = Some(UnixTime::from_ns(following.tag.retry_ns)).filter(|retry| *retry <= now + MAX_PAUSE);
            let at = last.map_or(UnixTime::EPOCH, |last| next_poll(&following, *last));
            let pause = pauses.entry(query.account()).or_default();
            *pause = retry.unwrap_or_default().max(*pause);
            times.entry(query).and_modify(|earliest| *earliest = at.min(*earliest)).or_insert(at);
        }
        self.ended.retain(|query, _| times.contains_key(query));
        // The longest wait first, so that each tag of a registry has its turn between two pauses.
        let queue: BTreeSet<(UnixTime, TagQuery)> = times.into_iter().map(|(query, at)| (at, query)).collect();
        let (mut begun, mut next) = (Vec::new(), None::<UnixTime>);
        for (at, query) in queue {
            let at = at.max(pauses.get(&query.account()).copied().unwrap_or_default());
            let is_busy = self.running.len() >= MAX_RUNNING
                || self.running.contains(&query)
                || self.asking.iter().any(|other| registry(&other.image) == registry(&query.image))
                || query.restricted_stack.is_some()
                    && self.running.iter().any(|running| running.restricted_stack == query.restricted_stack);
            if at > now {
                next = Some(next.map_or(at, |next| next.min(at)));
            } else if !is_busy {
                self.asking.insert(query.clone());
                self.running.insert(query.clone());
                begun.push(query);
            }
        }
        (begun, next)
    }

    /// Notes that the answer to a poll was stored, so that its deployments do not delay other polls at the registry.
    pub fn release_registry(&mut self, query: &TagQuery) {
        self.asking.remove(query);
    }

    /// Notes the end of a poll and of its deployments.
    pub fn end(&mut self, query: TagQuery, now: UnixTime) {
        self.release_registry(&query);
        self.running.remove(&query);
        self.ended.insert(query, now);
    }
}

fn next_poll(following: &FollowingService<'_>, last: UnixTime) -> UnixTime {
    let FollowingService { delay, tag, status, .. } = following;
    let least = if delay.is_zero() { SHORT_INTERVAL } else { MIN_INTERVAL };
    let regular = last + (*delay).clamp(least, MAX_INTERVAL);
    match *status {
        TagStatus::Waiting(due) if tag.error.is_empty() && tag.refusal.is_empty() => {
            regular.min(due.max(last + SHORT_INTERVAL))
        }
        TagStatus::Waiting(_) | TagStatus::Built | TagStatus::Unchanged | TagStatus::Used => regular,
    }
}

/// The images of the services that share a poll.
pub fn known_images(state: &State, query: &TagQuery) -> KnownImages {
    let mut digests = BTreeSet::new();
    for following in following::all(state).filter(|following| following.query() == *query) {
        digests.extend(known_digests(&following).map(str::to_owned));
    }
    // Services without the label get a new digest with those that have it.
    let users =
        state.services().filter(|service| image::tagged_name(&service.spec().task().container().image) == query.image);
    let tasks = users.flat_map(|service| state.tasks_of_service(service.id()));
    let in_use: BTreeSet<&str> = tasks.map(|task| task.node_id.as_str()).filter(|node| !node.is_empty()).collect();
    let nodes = state.nodes().filter(|node| in_use.is_empty() || in_use.contains(node.id.as_str()));
    let platforms = nodes.filter_map(|node| node.description().platform.as_ref());
    KnownImages { digests, architectures: platforms.map(|platform| platform.architecture.clone()).collect() }
}

/// The digest that a service has, and the one that has failed in it. A digest that only waits is not among them: its
/// registry may delete it once the tag has moved on.
fn known_digests<'a>(following: &'a FollowingService<'_>) -> impl Iterator<Item = &'a str> {
    let present = image::digest(following.service.spec().task().container());
    let used = (following.status == TagStatus::Used).then_some(following.tag.digest.as_str());
    present.into_iter().chain(used)
}

/// The digest that the tag has for a service: a known one, if the images that it would run are the same.
fn digest_for<'a>(following: &'a FollowingService<'_>, polled: &'a PolledTag) -> &'a str {
    let is_same = |known: &&str| *known == polled.digest || polled.equivalent.contains(*known);
    known_digests(following).find(is_same).unwrap_or(&polled.digest)
}

/// The actions that store the answer to a poll: a digest, or a failure. There are none if it is no news.
pub fn record(state: &State, query: &TagQuery, answer: &Result<PolledTag, PollFailure>, now: UnixTime) -> Vec<Action> {
    // Each service that a pause stops has to say so in its condition.
    let is_pause = answer.as_ref().is_err_and(|failure| failure.pause.is_some());
    let concerns = |own: TagQuery| own == *query || is_pause && own.account() == query.account();
    let changed = following::all(state).filter(|following| concerns(following.query())).filter_map(|following| {
        let tag = match answer {
            Ok(polled) => with_digest(state, &following, digest_for(&following, polled), now),
            Err(failure) => with_failure(following.tag.clone(), failure, now),
        };
        (tag != following.tag).then(|| Action::put(following.with_tag(tag)))
    });
    changed.collect()
}

fn with_digest(state: &State, following: &FollowingService<'_>, digest: &str, now: UnixTime) -> FollowedTag {
    let mut tag = FollowedTag { error: String::new(), error_ns: 0, retry_ns: 0, ..following.tag.clone() };
    let stack = following::stack_of(state, following.service);
    if stack.is_some_and(|stack| attempts::is_untried(&stack, following.service, &tag)) {
        attempts::cancel(following.service, &mut tag, now);
    }
    if tag.digest != digest {
        (tag.digest, tag.seen_ns, tag.refusal) = (digest.to_owned(), now.as_ns(), String::new());
        (tag.stack_revision, tag.untried_ns) = (0, 0);
        if !matches!(following.status, TagStatus::Waiting(_)) {
            tag.moving_ns = now.as_ns();
        }
    }
    // A clock that was wrong must not lengthen the wait.
    for stored_ns in [&mut tag.seen_ns, &mut tag.moving_ns, &mut tag.untried_ns] {
        *stored_ns = now.as_ns().min(*stored_ns);
    }
    if attempts::is_used(following.service, &tag) {
        attempts::mark_used(&mut tag);
    }
    tag
}

fn with_failure(tag: FollowedTag, failure: &PollFailure, now: UnixTime) -> FollowedTag {
    FollowedTag {
        error: stored_text(&failure.error),
        error_ns: if tag.error.is_empty() { now.as_ns() } else { tag.error_ns.min(now.as_ns()) },
        retry_ns: failure.pause.map_or(0, |pause| (now + pause.clamp(SHORT_INTERVAL, MAX_PAUSE)).as_ns()),
        ..tag
    }
}

/// An error as it is stored.
pub(super) fn stored_text(error: &str) -> String {
    text::line(&inline_hints(error), MAX_ERROR_CHARS)
}
