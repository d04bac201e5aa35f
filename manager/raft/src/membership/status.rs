//! This manager's status as a member: whether its join can still be cancelled, and whether its log has lost entries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::error::Error;

/// The states of a join. The join can be cancelled until the leader gives this manager a vote.
const JOINING: u8 = 0;
const GETS_VOTE: u8 = 1;
const CANCELLED: u8 = 2;

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct MemberStatus {
    join: AtomicU8,
    /// Index of an entry that this manager has acknowledged and does not have.
    missing_entry: OnceLock<u64>,
}

impl MemberStatus {
    /// Ends the state `JOINING`. Returns whether the join has the state `next` now.
    fn end_join(&self, next: u8) -> bool {
        match self.join.compare_exchange(JOINING, next, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(current) => current == next,
        }
    }

    /// The leader is about to give this manager a vote. Returns false if the join was cancelled: then it must not get
    /// one.
    pub(crate) fn expect_vote(&self) -> bool {
        self.end_join(GETS_VOTE)
    }

    /// Cancels the join. Returns false if this manager has a vote or is about to get one: then it must keep running.
    pub(crate) fn cancel_join(&self) -> bool {
        self.end_join(CANCELLED)
    }

    /// Records that this manager has acknowledged an entry which is not in its log.
    pub(crate) fn record_missing_entry(&self, index: u64) {
        if self.missing_entry.set(index).is_ok() {
            tracing::error!(raft.index = index, "this manager's log lacks an entry that it has acknowledged");
        }
    }

    /// The error if this manager must not continue as a member.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.missing_entry.get().map(|index| Error::LogReverted { index: *index })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_is_either_completed_or_cancelled() {
        let completed = MemberStatus::default();
        assert!(completed.expect_vote() && completed.expect_vote());
        assert!(!completed.cancel_join());
        assert!(completed.expect_vote());
        let cancelled = MemberStatus::default();
        assert!(cancelled.cancel_join() && cancelled.cancel_join());
        assert!(!cancelled.expect_vote());
    }
}
