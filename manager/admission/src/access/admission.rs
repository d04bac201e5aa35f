//! Admits the command of a client: checks its rights and the quotas, and records what tokens control.
//!
//! What a token has deployed outlives the token. So the state marks its stacks and services, and the quotas and the
//! nodes read these marks, not the tokens.

use std::collections::BTreeSet;

use skep_domain::round::draft::PROVISIONAL;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Object, Rights, StackGrants, action, object};
use skep_state::State;

use super::denial::Denial;
use super::owners::{controlled_stacks, named_stacks};
use super::permit::Permit;
use super::tokens::check_name;
use super::{quotas, records};

/// Checks a command just before it is proposed, and completes it. `rights`: those of a caller with limits.
pub fn admit(state: &State, rights: Option<&Rights>, actions: &mut Vec<Action>) -> Result<(), Denial> {
    rights.map_or(Ok(()), |rights| Permit::new(state, rights).check_actions(actions))?;
    // Like `exec`, a one-off task deploys nothing.
    let is_one_off =
        |object: &object::Kind| matches!(object, object::Kind::Service(service) if service.one_off().is_some());
    let by_token = rights.is_some() && !objects(actions).all(|object| is_one_off(object));
    let mut stacks: BTreeSet<String> =
        objects(actions).filter_map(|object| changed_stack(object)).map(str::to_owned).collect();
    stacks.retain(|stack| by_token || records::record(state, stack).meta.is_some());
    if !stacks.is_empty() {
        let mut after = state.clone();
        // The log reports a refusal.
        actions.iter().for_each(|action| drop(after.apply_action(PROVISIONAL, UnixTime::default(), action)));
        for stack in &stacks {
            check_name("stack", stack)
                .map_err(|_| Denial::reserved("this name of a stack", "use a short, plain name"))?;
            quotas::check(state, &after, stack, by_token, quotas::Occasion::Command)?;
        }
    }
    stacks.retain(|_| by_token);
    for object in objects(actions) {
        match object {
            object::Kind::Service(service) => service.of_token |= by_token,
            object::Kind::AccessToken(token) => stacks.extend(controlled_stacks(token.rights()).map(str::to_owned)),
            _ => {}
        }
    }
    let marked: Vec<_> = stacks.iter().filter_map(|stack| marked(state, stack)).map(Action::put).collect();
    if !marked.is_empty() {
        actions.extend(marked.into_iter().chain(unused_marks(state, &stacks)));
    }
    Ok(())
}

fn objects(actions: &mut [Action]) -> impl Iterator<Item = &mut object::Kind> {
    actions.iter_mut().filter_map(|action| match &mut action.kind {
        Some(action::Kind::Put(Object { kind })) => kind.as_mut(),
        _ => None,
    })
}

/// The stack of an object that is stored, and not for its removal.
fn changed_stack(object: &object::Kind) -> Option<&str> {
    match object {
        object::Kind::Service(service) if !service.removing => service.spec().annotations().stack(),
        object::Kind::Network(network) if !network.removing => network.spec().annotations().stack(),
        object::Kind::Secret(secret) => secret.spec().annotations().stack(),
        object::Kind::Config(config) => config.spec().annotations().stack(),
        object::Kind::Stack(stack) if !stack.removing => Some(&stack.id),
        _ => None,
    }
}

/// The record of a stack with the mark. `None`: it has the mark already.
fn marked(state: &State, stack: &str) -> Option<StackGrants> {
    let record = records::record(state, stack);
    (!record.restricted).then(|| StackGrants { restricted: true, ..record.as_ref().clone() })
}

/// Removes the marks of stacks of which nothing is left. A token for all stacks could otherwise add marks for ever.
fn unused_marks(state: &State, changed: &BTreeSet<String>) -> Vec<Action> {
    /// Keeps the command small. A command adds fewer marks than this.
    const MAX_REMOVED: usize = 100;
    let labelled = (state.services().map(|service| service.spec().annotations()))
        .chain(state.networks().map(|network| network.spec().annotations()))
        .chain(state.secrets().map(|secret| secret.spec().annotations()))
        .chain(state.configs().map(|config| config.spec().annotations()));
    let recorded =
        state.stacks().map(|stack| &stack.id).chain(state.volumes().map(|volume| &volume.stack)).chain(changed);
    let used: BTreeSet<&str> = labelled
        .filter_map(|annotations| annotations.stack())
        .chain(recorded.map(String::as_str))
        .chain(named_stacks(state))
        .collect();
    let unused = state.all_stack_grants().filter(|grants| grants.restricted && !used.contains(grants.id.as_str()));
    unused
        .take(MAX_REMOVED)
        .filter_map(|grants| records::store(StackGrants { restricted: false, ..grants.as_ref().clone() }))
        .collect()
}
