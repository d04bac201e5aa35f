//! The leader's information about the logs of the other managers: whether they receive entries, and whether they have
//! lost acknowledged ones.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::types::{LogId, Metrics};

/// A manager that lacks committed entries and has received none for this long is stuck. Its disk may hang.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// Size limit of the memory, in members. Groups have fewer members.
const MAX_MEMBERS: usize = 128;

/// The replication progress of the other managers.
#[derive(Debug, Default)]
pub(crate) struct ReplicationProgress(Mutex<ObservedProgress>);

#[derive(Debug, Default)]
struct ObservedProgress {
    /// The newest entry of each manager, and the last time when it changed or was the newest committed one. Empty
    /// unless this manager leads.
    matched: BTreeMap<u64, (Option<u64>, Instant)>,
    /// The newest committed entry that each manager has acknowledged. Also valid while another manager leads, because a
    /// manager must never lose a committed entry.
    acknowledged: BTreeMap<u64, u64>,
}

impl ReplicationProgress {
    /// Records the replication state from the metrics. Only the metrics of a leader contain one.
    pub(crate) fn record(&self, metrics: &Metrics, now: Instant) {
        let replication = metrics.replication.iter().flatten();
        let replication = replication.map(|(id, matched)| (*id, matched.as_ref().map(|matched| matched.index)));
        self.update(replication.collect(), metrics.cluster_committed.as_ref().map(|id| id.index), now);
    }

    fn update(&self, replication: Vec<(u64, Option<u64>)>, committed: Option<u64>, now: Instant) {
        let mut observed = self.0.lock();
        let before = std::mem::take(&mut observed.matched);
        if observed.acknowledged.len() > MAX_MEMBERS {
            observed.acknowledged.clear();
        }
        for (id, matched) in replication {
            let unchanged = before.get(&id).filter(|(last, _)| matched <= *last && matched < committed);
            observed.matched.insert(id, unchanged.copied().unwrap_or((matched, now)));
            let acknowledged = observed.acknowledged.entry(id).or_default();
            *acknowledged = matched.min(committed).unwrap_or_default().max(*acknowledged);
        }
    }

    /// Records a committed entry that is on the leader's disk. The leader acknowledges its own entries to nobody else.
    pub(crate) fn record_leader(&self, id: u64, index: u64) {
        let mut observed = self.0.lock();
        if observed.acknowledged.len() > MAX_MEMBERS {
            observed.acknowledged.clear();
        }
        let acknowledged = observed.acknowledged.entry(id).or_default();
        *acknowledged = index.max(*acknowledged);
    }

    /// Index of the newest committed entry that a manager has acknowledged. 0: none.
    pub(crate) fn acknowledged(&self, id: u64) -> u64 {
        let observed = self.0.lock();
        observed.acknowledged.get(&id).copied().unwrap_or_default()
    }

    /// Whether a manager lacks committed entries and has received none for some time.
    pub(crate) fn is_stuck(&self, id: u64, now: Instant) -> bool {
        let observed = self.0.lock();
        observed.matched.get(&id).is_some_and(|(_, since)| now.saturating_duration_since(*since) > STUCK_AFTER)
    }
}

/// The newest entry that each manager has acknowledged to this leader, and the leader's term.
#[derive(Debug, Default)]
pub(crate) struct AcknowledgedEntries(Mutex<BTreeMap<u64, AcknowledgedEntry>>);

#[derive(Debug, Clone, Copy)]
struct AcknowledgedEntry {
    term: u64,
    index: u64,
    reported: bool,
}

impl AcknowledgedEntries {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, AcknowledgedEntry>> {
        self.0.lock()
    }

    /// Records that manager `id` has acknowledged an entry to the leader of `term`.
    pub(crate) fn record(&self, id: u64, term: u64, entry: &LogId) {
        let mut all = self.lock();
        if all.len() >= MAX_MEMBERS {
            all.clear();
        }
        let last = all.entry(id).or_insert(AcknowledgedEntry { term, index: 0, reported: false });
        if last.term != term || last.index < entry.index {
            *last = AcknowledgedEntry { term, index: entry.index, reported: last.reported && last.term == term };
        }
    }

    /// Whether manager `id` has acknowledged the entry `missing` to the leader of `term`, although it lacks the entry
    /// now. The leader must not send the entry again, because this manager has also lost its votes.
    pub(crate) fn is_lost(&self, id: u64, term: u64, missing: &LogId) -> bool {
        let mut all = self.lock();
        let Some(last) = all.get_mut(&id).filter(|last| last.term == term && missing.index <= last.index) else {
            return false;
        };
        if !std::mem::replace(&mut last.reported, true) {
            tracing::error!(
                peer.id = id,
                acknowledged = last.index,
                missing = missing.index,
                "a manager lost Raft log entries that it has acknowledged: its data directory was reset to an older \
                 state, and it must join again"
            );
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::LeaderId;
    use super::*;

    #[test]
    fn a_manager_is_stuck_if_it_lacks_entries_and_receives_none() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        // Name; second, last entry of manager 2 and last committed entry; whether manager 2 is stuck at the end.
        type Row<'a> = (&'a str, &'a [(u64, Option<u64>, u64)], bool);
        let table: [Row<'_>; 6] = [
            ("idle", &[(0, Some(5), 5), (60, Some(5), 5)], false),
            ("behind for a second", &[(0, Some(5), 5), (60, Some(5), 5), (61, Some(5), 7)], false),
            ("behind for too long", &[(0, Some(5), 5), (1, Some(5), 6), (11, Some(5), 6)], true),
            ("slow", &[(0, Some(5), 50), (9, Some(6), 60), (18, Some(7), 70)], false),
            ("never received an entry", &[(0, None, 5), (11, None, 5)], true),
            ("caught up", &[(0, None, 5), (11, None, 5), (12, Some(5), 5)], false),
        ];
        for (name, observed, stuck) in table {
            let progress = ReplicationProgress::default();
            for (second, matched, committed) in observed {
                progress.update(vec![(2, *matched)], Some(*committed), at(*second));
            }
            let last = observed.last().map_or(0, |(second, ..)| *second);
            assert_eq!(progress.is_stuck(2, at(last)), stuck, "{name}");
        }
        let progress = ReplicationProgress::default();
        // The last committed entry is 8. Another leader may replace entry 9.
        progress.update(vec![(2, Some(9)), (3, Some(4)), (4, None)], Some(8), start);
        progress.update(Vec::new(), Some(20), start);
        assert_eq!([2, 3, 4, 5].map(|id| progress.acknowledged(id)), [8, 4, 0, 0]);
        progress.record_leader(4, 12);
        progress.record_leader(4, 11);
        assert_eq!(progress.acknowledged(4), 12);
    }

    #[test]
    fn an_entry_is_lost_if_it_was_acknowledged_to_the_same_leader() {
        let id = |term, index| LogId { leader_id: LeaderId { term, node_id: 1 }, index };
        let acknowledged = AcknowledgedEntries::default();
        acknowledged.record(2, 7, &id(6, 9));
        acknowledged.record(2, 7, &id(7, 10));
        for (member, term, missing, lost) in [
            (2, 7, id(7, 10), true),
            (2, 7, id(6, 3), true),
            (2, 7, id(7, 11), false),
            // Another leader may have replaced the entry.
            (2, 8, id(7, 10), false),
            (3, 7, id(7, 10), false),
        ] {
            assert_eq!(acknowledged.is_lost(member, term, &missing), lost, "{member} {term} {missing}");
        }
        acknowledged.record(2, 8, &id(6, 9));
        assert!(!acknowledged.is_lost(2, 8, &id(8, 10)));
    }
}
