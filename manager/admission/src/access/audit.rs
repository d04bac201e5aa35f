//! Keeps the audit log within its limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use skep_proto::id::AuditEntryId;
use skep_proto::v1::{Action, AuditEntry};
use skep_state::State;

/// The most entries. They take about 3 MB of each manager's memory.
pub const MAX_ENTRIES: usize = 5000;
/// A full log drops this many entries at once, so that most requests do not read the whole log.
const SLACK: usize = 250;

/// The actions that add entries. Those that the log has already are skipped.
///
/// A full log loses the oldest entries of its largest group, see `groups`. So a flood of requests displaces its own
/// entries, and not those of other callers or of the change that it is meant to hide.
pub fn append(state: &State, entries: Vec<AuditEntry>) -> Vec<Action> {
    let puts: Vec<Action> = entries.into_iter().filter_map(|entry| put(state, entry)).collect();
    let surplus = (state.audit_entry_count() + puts.len()).saturating_sub(MAX_ENTRIES);
    let mut actions = Vec::new();
    if surplus > 0 {
        let mut log = EntryGroup::default();
        state.audit_entries().for_each(|entry| log.insert(entry, &groups(entry)));
        actions.extend(std::iter::from_fn(|| log.pop()).take(surplus + SLACK).map(|id| Action::remove(id, 0)));
    }
    actions.extend(puts);
    actions
}

/// A text and a number that name a group within the one above it.
type GroupKey<'a> = (&'a str, u32);

/// The groups of an entry, each within the one before. A token can create actors and vary its requests, but it can't
/// leave its account. All accounts together can't displace the administrators.
fn groups(entry: &AuditEntry) -> [GroupKey<'_>; 4] {
    [("", entry.account.is_empty().into()), (&entry.account, 0), (&entry.actor, 0), (&entry.request, entry.status)]
}

#[derive(Default)]
struct EntryGroup<'a> {
    /// Also those of the parts. Ids begin with the time.
    ids: BTreeSet<&'a AuditEntryId>,
    parts: BTreeMap<GroupKey<'a>, Self>,
}

impl<'a> EntryGroup<'a> {
    fn insert(&mut self, entry: &'a AuditEntry, path: &[GroupKey<'a>]) {
        self.ids.insert(entry.id());
        if let Some((key, rest)) = path.split_first() {
            self.parts.entry(*key).or_default().insert(entry, rest);
        }
    }

    /// Removes the oldest entry of the largest part.
    fn pop(&mut self) -> Option<&'a AuditEntryId> {
        let id = match self.parts.values_mut().max_by_key(|part| (part.ids.len(), Reverse(part.ids.first().copied()))) {
            Some(largest) => largest.pop()?,
            None => self.ids.first()?,
        };
        self.ids.take(id)
    }
}

/// The actions that restore the limit after entries were added with [`put`]. They are part of each plan, so no client
/// waits for them.
pub fn trim(state: &State) -> Vec<Action> {
    append(state, Vec::new())
}

/// The action that adds an entry, unless the log has it. The next plan restores the limit.
pub fn put(state: &State, entry: AuditEntry) -> Option<Action> {
    state.audit_entry(entry.id()).is_none().then(|| Action::put(entry))
}
