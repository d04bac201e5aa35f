//! Deploys a digest that has waited for long enough.

use std::collections::BTreeSet;

use skep_admission::access::admit;
use skep_admission::validate;
use skep_domain::rollout::MANAGERS;
use skep_domain::tags::{TagQuery, attempts};
use skep_proto::id::StackId;
use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, FollowedTag, Service, Stack, StackObject, StackObjectKind};
use skep_state::State;

use super::following::{self, FollowingService, TagStatus};
use super::polls::stored_text;
use crate::stack::{Error, Prepared, create_automatic_revision, defined_services};

/// The stacks with a service for which the digest that a poll has just found has waited for long enough. The empty name
/// stands for the services without a stack.
pub fn due(state: &State, query: &TagQuery, digest: &str, now: UnixTime) -> BTreeSet<String> {
    due_services(state, query, digest, now).iter().map(|following| following.stack().to_owned()).collect()
}

/// The commands that deploy the digest in a stack that is [`due`], or that store why they can't. There is none for a
/// service while it or its stack is being changed. `ids` generates unique ids.
///
/// The services of the stack's files get the digest with one revision, because they usually have the same code. Each
/// other one gets an update.
pub fn deploy(
    state: &State,
    stack: &str,
    query: &TagQuery,
    digest: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Vec<Prepared> {
    let due = due_services(state, query, digest, now).into_iter().filter(|following| following.stack() == stack);
    let stored = state.stack(StackId::new(stack)).unwrap_or_default();
    let defined = defined_services(state, &stored);
    let (members, others): (Vec<_>, Vec<_>) = due.partition(|following| defined.contains(following.service.name()));
    let mut commands = Vec::new();
    if members.first().is_some_and(|first| following::wait_reason(state, first, now).is_none()) {
        let revision = revise(state, &stored, &members, query, digest, now, ids);
        commands.push(admitted(state, query, &members, revision));
    }
    for other in &others {
        skep_domain::interrupt::checkpoint();
        if following::wait_reason(state, other, now).is_none() {
            commands.push(admitted(state, query, std::slice::from_ref(other), update(state, other)));
        }
    }
    commands.retain(|command| !command.commit.is_empty());
    commands
}

fn due_services<'a>(state: &'a State, query: &TagQuery, digest: &str, now: UnixTime) -> Vec<FollowingService<'a>> {
    let due =
        following::all(state).filter(|following| matches!(following.status, TagStatus::Waiting(due) if due <= now));
    due.filter(|following| following.tag.digest == digest && following.query() == *query).collect()
}

/// A command within the limits of the query, or else one that stores the refusal in the services.
fn admitted(
    state: &State,
    query: &TagQuery,
    group: &[FollowingService<'_>],
    prepared: Result<Prepared, Error>,
) -> Prepared {
    let admitted = prepared.and_then(|mut prepared| {
        admit(state, query.rights().as_ref(), &mut prepared.commit)?;
        Ok(prepared)
    });
    admitted.unwrap_or_else(|error| {
        let refusal = stored_text(&error.to_string());
        let changed = group.iter().filter(|following| following.tag.refusal != refusal);
        let changed = changed
            .map(|following| following.with_tag(FollowedTag { refusal: refusal.clone(), ..following.tag.clone() }));
        Prepared { commit: changed.map(Action::put).collect(), ..Prepared::default() }
    })
}

fn revise(
    state: &State,
    stack: &Stack,
    group: &[FollowingService<'_>],
    query: &TagQuery,
    digest: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Prepared, Error> {
    let names: BTreeSet<&str> = group.iter().map(|following| following.service.name()).collect();
    let new = (query.image.as_str(), digest);
    let (mut prepared, has_digest) = create_automatic_revision(state, stack, &names, new, query.rights(), now, ids)?;
    if has_digest {
        let number = prepared.answer.revision;
        prepared.commit.extend(group.iter().map(|following| Action::put(with_attempt(following, number))));
    }
    Ok(prepared)
}

/// An update that is rolled back if it fails: no user waits for it, and would notice that it has paused.
fn update(state: &State, following: &FollowingService<'_>) -> Result<Prepared, Error> {
    let service = with_attempt(following, 0);
    let mut spec = service.spec().clone();
    image::set_digest(spec.task.get_or_insert_default().container.get_or_insert_default(), &following.tag.digest);
    let spec = validate::service(state, spec, Some(&service))
        .map_err(|why| Error::Object { object: StackObject::new(StackObjectKind::Service, service.name()), why })?;
    let next = Service { undoes_failure: true, ..spec.update(&service, MANAGERS) };
    Ok(Prepared { commit: vec![Action::put(next)], ..Prepared::default() })
}

fn with_attempt(following: &FollowingService<'_>, stack_revision: u64) -> Service {
    following.with_tag(attempts::begin(following.service, following.tag.clone(), stack_revision))
}
