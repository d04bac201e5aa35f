//! Deploys a digest that has waited for long enough.

use std::sync::Arc;

use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, FollowedTag, Service, Stack, StackObject, StackObjectKind};
use skep_state::State;

use super::following::{self, FollowingService, TagQuery, TagStatus};
use super::looks::stored_text;
use crate::access::admit;
use crate::stack::{Amendment, Error, MANAGERS, NewDigest, Prepared, amend, defined_services};
use crate::validate;

/// The services for which the digest that a look has just found has waited for long enough.
pub fn due(state: &State, query: &TagQuery, digest: &str, now: UnixTime) -> Vec<Arc<Service>> {
    with_due_digest(state, query, digest, now).into_iter().map(|it| Arc::clone(it.service)).collect()
}

/// The actions that deploy the digest for a service that is [`due`], or that store why they can't. There are none
/// while the service or its stack is being changed. `ids` generates unique ids.
///
/// The services of one stack get the digest with the same revision, because they usually have the same code.
pub fn deploy(
    state: &State,
    service: &Service,
    query: &TagQuery,
    digest: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Prepared {
    let stack = following::stack_of(state, service);
    let defined = stack.as_ref().map(|stack| defined_services(state, stack)).unwrap_or_default();
    // A service that has only the label of a stack is no part of its revisions.
    let stack = stack.filter(|_| defined.contains(service.name()));
    let mut group = with_due_digest(state, query, digest, now);
    group.retain(|it| if stack.is_some() { defined.contains(it.service.name()) } else { it.service.id == service.id });
    let Some(first) = group.first().filter(|first| following::is_settled(state, first.service)) else {
        return Prepared::default();
    };
    let prepared = match &stack {
        Some(stack) => revise(state, stack, &group, query, now, ids),
        None => update(state, first),
    };
    let admitted = prepared.and_then(|mut prepared| {
        admit(state, query.rights().as_ref(), &mut prepared.commit)?;
        Ok(prepared)
    });
    admitted.unwrap_or_else(|error| {
        let refusal = stored_text(&error.to_string());
        let changed = group.iter().filter(|it| it.tag.refusal != refusal);
        let changed = changed.map(|it| it.with_tag(FollowedTag { refusal: refusal.clone(), ..it.tag.clone() }));
        Prepared { commit: changed.map(Action::put).collect(), ..Prepared::default() }
    })
}

fn with_due_digest<'a>(state: &'a State, query: &TagQuery, digest: &str, now: UnixTime) -> Vec<FollowingService<'a>> {
    let due = following::all(state).filter(|it| matches!(it.status, TagStatus::Waiting(due) if due <= now));
    due.filter(|it| it.tag.digest == digest && it.query() == *query).collect()
}

fn revise(
    state: &State,
    stack: &Stack,
    group: &[FollowingService<'_>],
    query: &TagQuery,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Prepared, Error> {
    let services = group.iter().map(|it| it.service.name()).collect();
    let digest = group.first().map_or("", |first| first.tag.digest.as_str());
    let new = NewDigest { services, image: &query.image, digest, rights: query.rights() };
    Ok(match amend(state, stack, new, now, ids)? {
        Amendment::Records(prepared) => prepared,
        Amendment::Deploys(mut prepared) => {
            prepared.commit.extend(group.iter().map(|it| Action::put(with_attempt(it))));
            prepared
        }
    })
}

/// An update that is rolled back if it fails: no user waits for it, and would notice that it has paused.
fn update(state: &State, following: &FollowingService<'_>) -> Result<Prepared, Error> {
    let service = with_attempt(following);
    let mut spec = service.spec().clone();
    image::set_digest(spec.task.get_or_insert_default().container.get_or_insert_default(), &following.tag.digest);
    let spec = validate::service(state, spec, Some(&service))
        .map_err(|why| Error::Object { object: StackObject::new(StackObjectKind::Service, service.name()), why })?;
    let next = Service { undoes_failure: true, ..spec.update(&service, MANAGERS) };
    Ok(Prepared { commit: vec![Action::put(next)], ..Prepared::default() })
}

/// The service with the record that the digest of its tag has had its one attempt.
fn with_attempt(following: &FollowingService<'_>) -> Service {
    let revision = following.service.revision + 1;
    let mut tag = FollowedTag { refusal: String::new(), revision, ..following.tag.clone() };
    tag.used_digests.retain(|used| !following::has_digest(following.service.spec(), used));
    following::mark_used(&mut tag);
    following.with_tag(tag)
}
