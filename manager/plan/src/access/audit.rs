//! Keeps the audit log within its limit.

use std::collections::{BTreeMap, VecDeque};

use skep_proto::v1::{Action, AuditEntry};
use skep_state::State;

use super::tokens::{SOCKET_PREFIX, TOKEN_PREFIX};

/// The most entries. They take about 3 MB of each manager's memory.
pub const MAX_ENTRIES: usize = 5000;
/// A full log drops this many entries at once, so that most requests do not read the whole log.
const SLACK: usize = 250;

/// The actions that add entries. Those that the log has already are skipped.
///
/// The log loses the oldest entries of the largest group with the same actor, route and status. So a flood of requests
/// displaces its own entries, and not those of other callers or of the change that it is meant to hide. Tokens can
/// create actors, so the group is one of the largest class: sockets, tokens, or all others.
pub fn append(state: &State, entries: Vec<AuditEntry>) -> Vec<Action> {
    let puts: Vec<Action> = entries.into_iter().filter_map(|entry| put(state, entry)).collect();
    let surplus = (state.audit_entry_count() + puts.len()).saturating_sub(MAX_ENTRIES);
    let mut actions = Vec::new();
    if surplus > 0 {
        let mut classes: BTreeMap<_, BTreeMap<_, VecDeque<&AuditEntry>>> = BTreeMap::new();
        for entry in state.audit_entries() {
            let class = [SOCKET_PREFIX, TOKEN_PREFIX].map(|prefix| entry.actor.starts_with(prefix));
            let groups = classes.entry(class).or_default();
            groups.entry((&entry.actor, &entry.request, entry.status)).or_default().push_back(entry);
        }
        for _ in 0..surplus + SLACK {
            let class = classes.values_mut().max_by_key(|groups| groups.values().map(VecDeque::len).sum::<usize>());
            let Some(groups) = class else { break };
            let largest =
                groups.values_mut().max_by_key(|group| (group.len(), group.front().map(|oldest| -oldest.at_ns)));
            actions.extend(largest.and_then(VecDeque::pop_front).map(|entry| Action::remove(entry.id(), 0)));
        }
    }
    actions.extend(puts);
    actions
}

/// The actions that restore the limit after entries were added with [`put`]. They are part of each plan, so no client
/// waits for them.
pub(crate) fn trim(state: &State) -> Vec<Action> {
    append(state, Vec::new())
}

/// The action that adds an entry, unless the log has it. The next plan restores the limit.
pub fn put(state: &State, entry: AuditEntry) -> Option<Action> {
    state.audit_entry(entry.id()).is_none().then(|| Action::put(entry))
}
