//! The removal of a stack. Its volumes stay.

use std::sync::Arc;

use skep_domain::services;
use skep_proto::id::{ServiceId, StackId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, DeploymentResult, RemoveStackResponse, Service, Stack, StackAction, StackWork};
use skep_state::State;

use super::batch::{StepBatch, Stop};
use super::error::Error;
use super::{apply, content, history, preview, routes, source};

/// The action that starts the removal of a stack, also of one that has only labels, and what the leader will remove.
///
/// # Errors
/// There is no such stack.
pub fn remove(state: &State, name: &str, now: UnixTime) -> Result<(Vec<Action>, RemoveStackResponse), Error> {
    let (members, stored) = (content::members(state, name), state.stack(StackId::new(name)));
    if members.is_empty() && stored.is_none() && source::view(state, name).is_none() {
        return Err(Error::NotFound(name.to_owned()));
    }
    let (mut batch, mut answer) = (StepBatch::of_dry_run(state.clone(), now), RemoveStackResponse::default());
    for object in &members {
        match apply::remove(&mut batch, name, object) {
            Ok(Some(stays)) => history::list(&mut answer.problems, &stays),
            Err(Stop::Refused(error)) => return Err(error),
            Ok(None) | Err(Stop::Full) => answer.changes.push(preview::change(object, StackAction::Remove)),
        }
    }
    answer.warning = routes::removal_warning(state, &members);
    let mut stack =
        stored.map_or_else(|| Stack { id: name.to_owned(), ..Stack::default() }, |stack| stack.as_ref().clone());
    history::end(&mut stack, DeploymentResult::Replaced, "the stack is being removed", now);
    (stack.removing, stack.work) = (true, Some(StackWork { removals: members, ..StackWork::default() }));
    Ok((vec![Action::put(stack)], answer))
}

/// Whether all objects of a stack were removed one by one, as `docker stack rm` does. Its revisions would keep its
/// secrets for ever.
pub(super) fn is_abandoned(state: &State, stack: &Stack) -> bool {
    let is_member = |service: Arc<Service>| !service.removing && services::stack_of(&service) == Some(&*stack.id);
    let exists = |id: &str| state.service(ServiceId::new(id)).is_some_and(is_member);
    // The first test is cheap, and decides for nearly all stacks.
    !stack.work().steps.iter().any(|step| exists(&step.service_id)) && content::members(state, &stack.id).is_empty()
}

/// Takes the next steps of a removal. Returns whether the stack still exists afterwards: it does until its tasks have
/// stopped.
pub(super) fn advance(batch: &mut StepBatch, stack: &mut Stack) -> bool {
    if !stack.removing {
        return false;
    }
    for object in &stack.work().removals {
        // The request has reported objects that can't be removed.
        if matches!(apply::remove(batch, &stack.id, object), Err(Stop::Full)) {
            return true;
        }
    }
    stack.work = None;
    stack.deployments.clear();
    batch.state.services().any(|service| service.removing && services::stack_of(service) == Some(&*stack.id))
}
