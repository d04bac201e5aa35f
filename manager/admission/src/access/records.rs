//! Reads and stores the record of a stack's grants, and names grants in messages.

use std::sync::Arc;

use skep_common::Hinted;
use skep_proto::id::StackGrantsId;
use skep_proto::v1::{Action, GrantKind, StackGrants};
use skep_state::State;

use super::denial::Denial;

/// The record of a stack, or an empty one.
pub(super) fn record(state: &State, stack: &str) -> Arc<StackGrants> {
    let stored = state.stack_grants(StackGrantsId::new(stack));
    stored.unwrap_or_else(|| Arc::new(StackGrants { id: stack.to_owned(), ..StackGrants::default() }))
}

/// The action that stores a record, or removes one that has become empty.
pub(super) fn store(next: StackGrants) -> Option<Action> {
    if next == (StackGrants { id: next.id.clone(), meta: next.meta, ..StackGrants::default() }) {
        next.meta.map(|meta| Action::remove(next.id(), meta.version))
    } else {
        Some(Action::put(next))
    }
}

/// The refusal of something that needs a grant.
pub fn missing(stack: &str, kind: GrantKind, value: &str) -> Denial {
    let alternative = match kind {
        GrantKind::Network | GrantKind::Volume => format!("use a free name that begins with {stack}_"),
        GrantKind::Image => format!("name your builds {stack}-NAME"),
        GrantKind::Port => "use a host name with the label skep.http".to_owned(),
        GrantKind::Host => "use a free host name".to_owned(),
        GrantKind::Reach => "use another server".to_owned(),
    };
    let kind = word(kind);
    Denial::Forbidden(Hinted::new(
        format!("stack {stack} needs a grant for {kind} {value}"),
        format!("{alternative}, or ask an administrator for: skep grant add {stack} --{kind} {value}"),
    ))
}

pub(super) fn word(kind: GrantKind) -> &'static str {
    match kind {
        GrantKind::Network => "network",
        GrantKind::Port => "port",
        GrantKind::Host => "host",
        GrantKind::Image => "image",
        GrantKind::Volume => "volume",
        GrantKind::Reach => "reach",
    }
}
