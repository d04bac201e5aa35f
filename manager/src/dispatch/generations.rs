//! The newest generation that a node's network configuration is known to match. Pure. Generations are log indexes here.
//!
//! A worker acknowledges each assignment that it has applied. If a newer generation does not change the node's
//! assignment, the manager sends nothing, and the configuration matches the newer generation too.

/// The generations of one session.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct GenerationTracker {
    /// Generation of the last assignment that was sent.
    sent: u64,
    /// Newest generation that the worker has applied.
    applied: u64,
    /// Newest generation that did not change the node's assignment.
    unchanged: u64,
    /// Newest generation that the session has to look at.
    queued: u64,
}

impl GenerationTracker {
    pub(crate) fn record_sent(&mut self, generation: u64) {
        self.sent = self.sent.max(generation);
    }

    pub(crate) fn record_queued(&mut self, generation: u64) {
        self.queued = self.queued.max(generation);
    }

    /// Up to this generation, each one that may change the node's assignment was queued. Returns the newest
    /// acknowledged generation.
    pub(crate) fn record_published(&mut self, generation: u64) -> u64 {
        let has_seen_all = self.sent.max(self.unchanged) >= self.queued;
        if has_seen_all { self.record_unchanged(generation) } else { self.acknowledged() }
    }

    /// The generation does not change the node's assignment. Returns the newest acknowledged generation.
    pub(crate) fn record_unchanged(&mut self, generation: u64) -> u64 {
        self.unchanged = self.unchanged.max(generation);
        self.acknowledged()
    }

    /// The worker has applied this generation. Returns the newest acknowledged generation. A worker may report a
    /// generation of an earlier session, so generations that this session has not sent do not count.
    pub(crate) fn record_applied(&mut self, generation: u64) -> u64 {
        self.applied = self.applied.max(generation.min(self.sent));
        self.acknowledged()
    }

    /// The newest generation that the node's network configuration is known to match. 0: none in this session.
    pub(crate) fn acknowledged(&self) -> u64 {
        if self.sent > 0 && self.applied >= self.sent { self.applied.max(self.unchanged) } else { self.applied }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_generation_is_acknowledged_after_all_sent_assignments_are_applied() {
        let mut tracker = GenerationTracker::default();
        assert_eq!(tracker.record_applied(99), 0, "a generation of an earlier session does not count");
        tracker.record_sent(10);
        assert_eq!(tracker.acknowledged(), 0);
        assert_eq!(tracker.record_unchanged(12), 0, "the worker has not applied 10");
        assert_eq!(tracker.record_applied(10), 12);
        tracker.record_sent(15);
        assert_eq!(tracker.record_unchanged(20), 10, "the worker has not applied 15");
        assert_eq!(tracker.record_applied(15), 20);
    }
}
