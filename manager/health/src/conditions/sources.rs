//! Conditions of the stacks that follow a repository. A commit whose revision fails has those of any deployment.

use std::time::Duration;

use skep_common::phrases::{commit_not_deployed, short_commit};
use skep_common::source::git_sync_name;
use skep_proto::id::StackId;
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::ConditionKind::{CommitRefused, NotFollowing};
use skep_proto::v1::StackSource;
use skep_stacks::stack::failed_request;
use skep_state::State;

use super::finding::{Finding, Findings, explained};
use super::subjects;

/// How long polls fail before that is a warning. Public Git servers often fail once.
const OUTAGE: Duration = Duration::from_mins(3);
/// How late a poll may be. Git sync does not poll while it builds images.
const MAX_DELAY: Duration = Duration::from_hours(2);

pub(super) fn derive(state: &State, now: UnixTime, findings: &mut Findings) {
    for source in state.stack_sources() {
        let found = [not_following(state, source, now), refusal(source), failure(state, source)];
        found.into_iter().flatten().for_each(|finding| _ = findings.add(finding));
    }
}

fn not_following(state: &State, source: &StackSource, now: UnixTime) -> Option<Finding> {
    let (name, settings, git_sync) = (&source.id, source.settings(), git_sync_name(&source.id));
    let finding = |why: &str| {
        let message = format!("stack {name} is not syncing with {}: {why}", settings.url);
        Finding::new(&subjects::stack(name), NotFollowing, message)
    };
    let polled = UnixTime::from_ns(source.polled_ns);
    if source.is_paused {
        let hint = format!("to resume and deploy the newest commit: skep stack follow {name}");
        Some(finding("Git sync is paused").notice().hint(hint))
    } else if state.service_named(&git_sync).is_none() {
        let hint = format!("skep stack follow {name}, or: skep stack unfollow {name}");
        Some(finding(&format!("service {git_sync} was removed")).hint(hint))
    } else if now.since(polled) > duration(settings.interval_ns) + MAX_DELAY {
        let hint = format!("skep service ps {git_sync}");
        Some(finding(&format!("service {git_sync} stopped polling the repository")).since(polled).hint(hint))
    } else if !source.poll_error.is_empty() {
        let since = UnixTime::from_ns(source.failing_since_ns);
        let hint = format!("the stack is unchanged; to change the settings: skep stack follow {name} URL");
        let found = finding(&source.poll_error).since(since).hint(hint);
        Some(if now.since(since) < OUTAGE { found.notice() } else { found })
    } else {
        None
    }
}

fn refusal(source: &StackSource) -> Option<Finding> {
    let (name, attempt) = (&source.id, source.attempt());
    let message = format!("stack {name}: {}", commit_not_deployed(&attempt.commit, &attempt.refusal));
    let again = if attempt.retry_ns == 0 { "to retry" } else { "it will be retried; to retry now" };
    let hint =
        format!("{again}: skep stack follow {name}; for details: skep service logs --since 1h {}", git_sync_name(name));
    let found = Finding::new(&subjects::stack(name), CommitRefused, message).hint(hint);
    (attempt.refusals > 0 && !source.is_paused).then_some(found)
}

/// The failure of the commit's revision, once the stack's own conditions are about an automatic revision.
fn failure(state: &State, source: &StackSource) -> Option<Finding> {
    let (name, attempt) = (&source.id, source.attempt());
    let stack = state.stack(StackId::new(name)).filter(|stack| !stack.removing && !source.is_paused)?;
    let (failed, newest) =
        (failed_request(&stack).filter(|deployment| deployment.number == attempt.revision)?, stack.newest()?);
    let commit = short_commit(&attempt.commit);
    let what = format!("stack {name}: commit {commit} failed to deploy (revision {})", failed.number);
    let hint = format!("push a fix; to retry this commit: skep stack follow {name}");
    let found = Finding::new(&subjects::stack(name), CommitRefused, explained(&what, &failed.cause));
    let is_reported = [newest.number, newest.undoes].contains(&failed.number);
    (!is_reported).then(|| found.notice().since(failed.ended_at()).hint(hint))
}
