//! Decides which commit a stack that follows a Git repository gets, and when.
//!
//! # Walk: a stack follows a repository
//!
//! 1. An administrator's request stores the source, and creates its Git sync service, which runs Skep's binary with
//!    a `deploy` socket for that stack (`manager/stacks/src/stack/source/git_sync.rs`).
//! 2. At its interval, and after a webhook, the Git sync service requests a poll from a manager
//!    (`cli/src/commands/stack/git_sync/mod.rs`). The manager asks the Git server, so the credentials reach no task
//!    (`daemon/api/src/stacks/source.rs`).
//! 3. Another commit, or other variables, begin an *attempt*. When that is due and it is its turn
//!    (`manager/stacks/src/stack/queue.rs`), the Git sync service may fetch its files.
//! 4. The Git sync service reads them, builds the images and sends a document, as `skep stack deploy` does. The command
//!    that stores the revision also ends the attempt (`manager/stacks/src/stack/request.rs`). So no commit is deployed
//!    twice, and none after a newer one or during a pause.
//! 5. If there is no revision, the Git sync service reports why. That becomes a condition
//!    (`manager/health/src/conditions/sources.rs`).

mod git_sync;
mod settings;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use skep_common::text;
use skep_domain::source::{due_at, is_open};
use skep_proto::id::{ServiceId, StackGrantsId, StackId, StackSourceId};
use skep_proto::time::UnixTime;
use skep_proto::v1::source_change::Kind;
use skep_proto::v1::{
    AccessRole, Action, CommitDetails, DeployStackRequest, Grant, GrantKind, Rights, SourceAccess, SourceAccessRequest,
    SourceAttempt, SourceChange, SourceChangeResponse, SourcePoll, SourceRefusal, Stack, StackDeployment, StackGrants,
    StackSource,
};
use skep_state::State;

use super::error::Error;
use super::queue::{self, AutomaticUpdate};
use super::{history, inputs};

/// The pauses after the refusals of one attempt. A pipeline may still be pushing the image that a commit names, or a
/// manager may have failed. A refusal has changed nothing, unlike a revision that has failed.
const RETRY_DELAYS: [Duration; 4] =
    [Duration::from_secs(5), Duration::from_secs(30), Duration::from_mins(3), Duration::from_mins(10)];
/// The time between two polls while an attempt waits for its turn.
const QUEUED_PAUSE: Duration = Duration::from_secs(5);
/// How often a Git sync service gets an attempt without an answer. The files may be the reason why it ends.
const MAX_UNANSWERED: u32 = 3;
/// The most characters of an error, which may come from a Git server or a task.
const MAX_ERROR_CHARS: usize = 500;
/// The most characters of the subject and the author of a commit, which share one line of the history.
const MAX_SUBJECT_CHARS: usize = 200;
const MAX_AUTHOR_CHARS: usize = 60;

/// Random values that a change may need.
#[derive(Clone, Copy)]
pub struct NewValues<'a> {
    /// The id for a Git sync service.
    pub git_sync_id: &'a ServiceId,
    /// The secret for a webhook.
    pub webhook_secret: &'a str,
}

/// The actions for a change, and its answer. `author`: `NAME@NODE`.
///
/// # Errors
/// The stack follows no repository, or can't begin to follow one.
pub fn change(
    state: &State,
    request: &SourceChange,
    author: &str,
    new: NewValues<'_>,
    now: UnixTime,
) -> Result<(Vec<Action>, SourceChangeResponse), Error> {
    let stored = || of(state, &request.stack);
    let settings = stored().map(|source| source.settings().clone()).unwrap_or_default();
    if request.expected.as_ref().is_some_and(|expected| *expected != settings) {
        let message =
            format!("the Git settings of stack {} have changed meanwhile; nothing was changed", request.stack);
        return Err(Error::refused(message, "review them again"));
    }
    let mut answer = SourceChangeResponse::default();
    let actions = match &request.kind {
        Some(Kind::Follow(poll)) => {
            let next = followed(state, &request.stack, poll, new.webhook_secret, now)?;
            answer.webhook_secret.clone_from(&next.webhook_secret);
            vec![git_sync::store(state, &next, new.git_sync_id, author)?, Action::put(next)]
        }
        Some(Kind::Poll(poll)) => {
            let mut next = Arc::unwrap_or_clone(stored()?);
            // Otherwise a user has changed them during the poll, and the next one follows at once.
            if poll.settings == next.settings {
                record_poll(&mut next, poll, now);
                let pause = if is_queued(state, &next, now) {
                    QUEUED_PAUSE
                } else {
                    answer.due_attempt = deliver(&mut next, now).unwrap_or(0);
                    pause_of(&next, now)
                };
                answer.pause_ns = skep_proto::time::duration_ns(pause);
            }
            vec![Action::put(next)]
        }
        Some(Kind::Refusal(refusal)) => {
            let mut next = Arc::unwrap_or_clone(stored()?);
            note_refusal(&mut next, refusal, now);
            vec![Action::put(next)]
        }
        Some(Kind::Fetch(fetch)) => {
            let mut next = Arc::unwrap_or_clone(stored()?);
            if is_open(&next, fetch.attempt) && inputs::is_supported(state) {
                let attempt = next.attempt.get_or_insert_default();
                (attempt.details, attempt.fetched_ns) = (stored_details(state, fetch.details.as_ref()), now.as_ns());
            }
            vec![Action::put(next)]
        }
        Some(Kind::Pause(_)) => stored().map(|_| Vec::from_iter(pause(state, &request.stack)))?,
        Some(Kind::End(_)) => stored().map(|_| end(state, &request.stack))?,
        None => {
            return Err(Error::refused(
                "the leader runs an older version of Skep",
                "upgrade all managers, then try again",
            ));
        }
    };
    Ok((actions, answer))
}

/// What a poll needs.
///
/// # Errors
/// The settings of the request are not valid, or it has none and the stack follows no repository.
pub fn access(
    state: &State,
    SourceAccessRequest { stack, settings }: SourceAccessRequest,
) -> Result<SourceAccess, Error> {
    let source = match settings {
        Some(settings) => {
            settings::check(&stack, &settings)?;
            StackSource { id: stack, settings: Some(settings), ..StackSource::default() }
        }
        None => Arc::unwrap_or_clone(of(state, &stack)?),
    };
    let read = settings::secrets(state, source.settings());
    let access = read.unwrap_or_else(|error| SourceAccess { error: error.to_string(), ..SourceAccess::default() });
    Ok(SourceAccess { source: Some(source), ..access })
}

/// The details of a commit as they are stored. Its author has chosen the texts.
pub(super) fn stored_details(state: &State, given: Option<&CommitDetails>) -> Option<CommitDetails> {
    let CommitDetails { subject, author } = given.filter(|_| inputs::is_supported(state))?;
    Some(CommitDetails {
        subject: text::line(subject, MAX_SUBJECT_CHARS),
        author: text::line(author, MAX_AUTHOR_CHARS),
    })
}

/// The dry run that the Git sync service of a stack would make, and a state in which the stack has grants for its
/// published ports. Also returns the ports that lack one now.
///
/// # Errors
/// The caller could not grant them.
pub(super) fn as_git_sync(
    state: &State,
    request: &DeployStackRequest,
) -> Result<(State, DeployStackRequest, Vec<u32>), Error> {
    if request.rights.is_some() {
        return Err(Error::refused(
            "only an administrator can preview a Git sync deployment",
            "deploy the files instead",
        ));
    }
    let stored = state.stack_grants(StackGrantsId::new(&request.name));
    let mut grants =
        stored.map_or_else(|| StackGrants { id: request.name.clone(), ..Default::default() }, Arc::unwrap_or_clone);
    let services = request.document.iter().flat_map(|document| &document.services);
    let ports = services.flat_map(|service| &service.spec().endpoint().ports).map(|port| port.published_port);
    let mut missing = Vec::new();
    for port in ports.filter(|port| *port != 0) {
        let grant = Grant { kind: GrantKind::Port.into(), value: port.to_string() };
        if !grants.grants.contains(&grant) {
            grants.grants.push(grant);
            missing.push(port);
        }
    }
    let mut granted = state.clone();
    // If this fails, the dry run names the missing grant.
    drop(granted.apply_action(u64::MAX, UnixTime::EPOCH, &Action::put(grants)));
    let rights = Rights { role: AccessRole::Deploy.into(), stacks: vec![request.name.clone()], ..Rights::default() };
    Ok((granted, DeployStackRequest { rights: Some(rights), dry_run: true, ..request.clone() }, missing))
}

fn of(state: &State, stack: &str) -> Result<Arc<StackSource>, Error> {
    state.stack_source(StackSourceId::new(stack)).ok_or_else(|| {
        Error::refused(
            format!("Git sync is not set up for stack {stack}"),
            format!("set it up: skep stack follow {stack} URL"),
        )
    })
}

/// The source after a user's request to follow. Its commit is attempted again, also if it has failed before.
fn followed(
    state: &State,
    stack: &str,
    poll: &SourcePoll,
    webhook_secret: &str,
    now: UnixTime,
) -> Result<StackSource, Error> {
    if state.stack(StackId::new(stack)).is_some_and(|record| record.removing && record.work.is_some()) {
        return Err(Error::Removing(stack.to_owned()));
    }
    let old = of(state, stack).unwrap_or_default();
    let kept_secret = Some(old.webhook_secret.as_str()).filter(|secret| !secret.is_empty());
    let has_webhook = poll.settings.as_ref().is_some_and(|settings| !settings.webhook_host.is_empty());
    let mut source = StackSource {
        id: stack.to_owned(),
        meta: old.meta,
        settings: poll.settings.clone(),
        webhook_secret: if has_webhook { kept_secret.unwrap_or(webhook_secret) } else { "" }.to_owned(),
        attempt: Some(SourceAttempt { number: old.attempt().number, ..SourceAttempt::default() }),
        ..StackSource::default()
    };
    settings::check(stack, source.settings())?;
    record_poll(&mut source, poll, now);
    source.attempt.get_or_insert_default().is_requested = true;
    Ok(source)
}

/// A failed poll leaves the attempt as it is.
fn record_poll(source: &mut StackSource, poll: &SourcePoll, now: UnixTime) {
    let SourcePoll { commit, variables_id, error, .. } = poll.clone();
    if source.poll_error.is_empty() != error.is_empty() {
        source.failing_since_ns = if error.is_empty() { 0 } else { now.as_ns() };
    }
    (source.polled_ns, source.poll_error) = (now.as_ns(), text::line(&error, MAX_ERROR_CHARS));
    let last = source.attempt.get_or_insert_default();
    if error.is_empty() && (&commit, &variables_id) != (&last.commit, &last.variables_id) {
        *last = SourceAttempt { number: last.number + 1, commit, variables_id, ..SourceAttempt::default() };
    }
}

/// Whether an attempt is due, but it is not its turn.
fn is_queued(state: &State, source: &StackSource, now: UnixTime) -> bool {
    due_at(source).is_some_and(|due| due <= now)
        && queue::wait_reason(state, &source.id, AutomaticUpdate::Commit(source), now).is_some()
}

/// Gives the Git sync service the attempt if that is due, and returns its number.
fn deliver(source: &mut StackSource, now: UnixTime) -> Option<u64> {
    due_at(source).filter(|due| *due <= now)?;
    let attempt = source.attempt.get_or_insert_default();
    attempt.unanswered += 1;
    let number = attempt.number;
    if attempt.unanswered > MAX_UNANSWERED {
        let cause = format!("the Git sync service exited {MAX_UNANSWERED} times while processing it");
        note_refusal(source, &SourceRefusal { attempt: number, cause, is_final: true }, now);
        return None;
    }
    Some(number)
}

/// The time until the next poll.
fn pause_of(source: &StackSource, now: UnixTime) -> Duration {
    let interval = skep_proto::time::duration(source.settings().interval_ns);
    due_at(source).map_or(interval, |due| due.since(now).min(interval))
}

fn note_refusal(source: &mut StackSource, refusal: &SourceRefusal, now: UnixTime) {
    if is_open(source, refusal.attempt) {
        let attempt = source.attempt.get_or_insert_default();
        let delay = RETRY_DELAYS.get(attempt.refusals as usize).filter(|_| !refusal.is_final);
        attempt.retry_ns = delay.map_or(0, |delay| (now + *delay).as_ns());
        (attempt.refusals, attempt.unanswered) = (attempt.refusals.saturating_add(1), 0);
        attempt.refusal = text::line(&skep_common::inline_hints(&refusal.cause), MAX_ERROR_CHARS);
    }
}

/// The action that ends an attempt, because `revision` has its content.
///
/// # Errors
/// The attempt is over.
pub(super) fn accept(state: &State, stack: &str, attempt: u64, revision: u64) -> Result<Action, Error> {
    let source = of(state, stack)?;
    if !is_open(&source, attempt) {
        let hint = format!("\"skep status {stack}\" shows the state of Git sync");
        return Err(Error::refused(format!("this commit is no longer pending for stack {stack}"), hint));
    }
    let SourceAttempt { number, commit, variables_id, details, .. } = source.attempt().clone();
    let attempt = Some(SourceAttempt { number, commit, variables_id, details, revision, ..SourceAttempt::default() });
    Ok(Action::put(StackSource { attempt, ..Arc::unwrap_or_clone(source) }))
}

/// The revision whose content must not be deployed again, if the request is for a commit that no user has asked for. In
/// a large repository, most commits change nothing for the stack.
pub(super) fn failed_revision<'a>(state: &State, stack: &'a Stack, attempt: u64) -> Option<&'a StackDeployment> {
    of(state, &stack.id).ok().filter(|source| attempt != 0 && !source.attempt().is_requested)?;
    history::failed_request(stack)
}

/// The action for a stack that a user has paused, rolled back or emptied. The next commit would usually undo that.
pub fn pause(state: &State, stack: &str) -> Option<Action> {
    let source = of(state, stack).ok()?;
    Some(Action::put(StackSource { is_paused: true, ..Arc::unwrap_or_clone(source) }))
}

/// The actions that remove the source of a stack, and its Git sync service.
pub(super) fn end(state: &State, stack: &str) -> Vec<Action> {
    let Ok(source) = of(state, stack) else { return Vec::new() };
    std::iter::once(Action::remove(source.id(), source.meta().version)).chain(git_sync::remove(state, stack)).collect()
}

/// The source of a stack, for clients.
pub(super) fn view(state: &State, stack: &str) -> Option<StackSource> {
    Some(StackSource { webhook_secret: String::new(), ..Arc::unwrap_or_clone(of(state, stack).ok()?) })
}
