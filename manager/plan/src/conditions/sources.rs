//! Conditions of the stacks that follow a repository. A commit whose revision fails has those of any deployment.

use std::time::Duration;

use skep_common::source::follower_name;
use skep_proto::id::StackId;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::ConditionKind::{CommitRefused, NotFollowing};
use skep_proto::v1::StackSource;
use skep_state::State;

use super::finding::{Finding, Findings, explained};
use super::subjects;
use crate::stack::failed_request;

/// How long looks fail before that is a warning. Public Git servers often fail once.
const OUTAGE: Duration = Duration::from_mins(3);
/// How late a look may be. The follower does not look while it builds images.
const MAX_DELAY: Duration = Duration::from_hours(2);

pub(super) fn derive(state: &State, now: UnixTime, findings: &mut Findings) {
    for source in state.stack_sources() {
        let found = [not_following(state, source, now), refusal(source), failure(state, source)];
        found.into_iter().flatten().for_each(|it| _ = findings.add(it));
    }
}

fn not_following(state: &State, source: &StackSource, now: UnixTime) -> Option<Finding> {
    let (name, settings, follower) = (&source.id, source.settings(), follower_name(&source.id));
    let finding = |why: &str| {
        let message = format!("stack {name} does not follow {}: {why}", settings.url);
        Finding::new(&subjects::stack(name), NotFollowing, message)
    };
    let looked = UnixTime::from_ns(source.looked_ns);
    if source.is_paused {
        let hint = format!("when the branch is corrected: skep stack follow {name}");
        Some(finding("it was paused by a rollback or removal by hand").notice().hint(hint))
    } else if state.service_named(&follower).is_none() {
        let hint = format!("skep stack follow {name}, or: skep stack unfollow {name}");
        Some(finding(&format!("service {follower} was removed")).hint(hint))
    } else if now.since(looked) > duration(settings.interval_ns) + MAX_DELAY {
        let hint = format!("skep service ps {follower}");
        Some(finding(&format!("service {follower} has stopped checking the repository")).since(looked).hint(hint))
    } else if !source.look_error.is_empty() {
        let since = UnixTime::from_ns(source.failing_since_ns);
        let hint = format!("the stack stays as it is; to change the settings: skep stack follow {name} URL");
        let found = finding(&source.look_error).since(since).hint(hint);
        Some(if now.since(since) < OUTAGE { found.notice() } else { found })
    } else {
        None
    }
}

fn refusal(source: &StackSource) -> Option<Finding> {
    let (name, attempt) = (&source.id, source.attempt());
    let message = explained(&format!("stack {name} can't get commit {:.12}", attempt.commit), &attempt.refusal);
    let again = if attempt.retry_ns == 0 { "to try it again" } else { "it is tried again later, or now with" };
    let hint = format!("skep service logs --since 1h {}; {again}: skep stack follow {name}", follower_name(name));
    let found = Finding::new(&subjects::stack(name), CommitRefused, message).hint(hint);
    (attempt.refusals > 0 && !source.is_paused).then_some(found)
}

/// The failure of the commit's revision, once the stack's own conditions are about an amendment.
fn failure(state: &State, source: &StackSource) -> Option<Finding> {
    let (name, attempt) = (&source.id, source.attempt());
    let stack = state.stack(StackId::new(name)).filter(|it| !it.removing && !source.is_paused)?;
    let (failed, newest) = (failed_request(&stack).filter(|it| it.number == attempt.revision)?, stack.newest()?);
    let what = format!("revision {} of stack {name}, for commit {:.12}, has failed", failed.number, attempt.commit);
    let hint = format!("push a correction; to try it again: skep stack follow {name}");
    let found = Finding::new(&subjects::stack(name), CommitRefused, explained(&what, &failed.cause));
    let is_reported = [newest.number, newest.undoes].contains(&failed.number);
    (!is_reported).then(|| found.notice().since(failed.ended_at()).hint(hint))
}
