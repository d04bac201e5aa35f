//! Decides whether this manager stops because another one has created a new cluster without it, with
//! `--force-new-cluster` or from a backup. Pure.
//! `Inner::monitor` calls it.
//!
//! There are two cases. The other manager may have been disconnected from a working group: then this group must
//! continue. Or the group was abandoned, and its managers were started again later: then they must stop, even if they
//! have a quorum. A group counts as working if it had a leader for some time before it learned of the new cluster. The
//! leader decides for the group; without a leader, each manager decides for itself.

use std::time::Duration;

use tokio::time::Instant;

use crate::Leadership;

/// A group that had the same leader for this long counts as working.
const STABLE_AFTER: Duration = Duration::from_secs(3);
/// A restored cluster needs longer to find the managers of an abandoned group: their group counts as working only after
/// this time.
const STABLE_AFTER_RETURN: Duration = Duration::from_secs(60);
/// A group without a leader still counts as working for this long. Longer than an election.
const STABLE_FOR: Duration = Duration::from_secs(30);
/// How long a manager without a leader waits for one before it stops.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// What this manager does after another one has created a new cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Nothing yet: decide again soon.
    Wait,
    /// Stop: this group was abandoned.
    Stop,
    /// Continue and ignore the new cluster: this group works.
    Continue,
}

/// When the group had a leader while this manager ran.
#[derive(Debug, Default)]
pub(crate) struct LeaderHistory {
    /// Since when there has been a leader.
    since: Option<Instant>,
    /// When there was last a leader.
    last: Option<Instant>,
    /// When there was last a leader for at least [`STABLE_AFTER`].
    last_stable: Option<Instant>,
    /// When there was first a leader for at least [`STABLE_AFTER`].
    first_stable: Option<Instant>,
    /// When this manager learned of the new cluster.
    informed: Option<Instant>,
}

impl LeaderHistory {
    /// Records the current leadership.
    pub(crate) fn record(&mut self, now: Instant, leadership: &Leadership) {
        if leadership.leader.is_none() {
            self.since = None;
            return;
        }
        self.last = Some(now);
        let since = *self.since.get_or_insert(now);
        if now.saturating_duration_since(since) >= STABLE_AFTER {
            self.last_stable = Some(now);
            self.first_stable.get_or_insert(now);
        }
    }

    /// Decides what to do after another manager has reported that it created a new cluster. `announced`: that manager
    /// looked for this one, which did not call it.
    pub(crate) fn decide(&mut self, now: Instant, leadership: &Leadership, announced: bool) -> Decision {
        let informed = *self.informed.get_or_insert(now);
        let age = |at: Instant| now.saturating_duration_since(at);
        let has_returned = announced && self.first_stable.is_none_or(|at| age(at) < STABLE_AFTER_RETURN);
        if !has_returned && self.last_stable.is_some_and(|at| age(at) <= STABLE_FOR) {
            return Decision::Continue;
        }
        let leaderless = now.saturating_duration_since(self.last.map_or(informed, |last| last.max(informed)));
        match leadership.leader {
            Some(_) if !leadership.is_self => Decision::Wait,
            None if leaderless < LEADER_WAIT => Decision::Wait,
            _ => Decision::Stop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Leader;

    #[test]
    fn a_working_group_continues_and_an_abandoned_one_stops() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let leadership = |leader: Option<u64>, is_self| Leadership {
            term: 7,
            leader: leader.map(|id| Leader { id, address: "192.0.2.2:2377".into() }),
            is_self,
        };
        let (none, other, own) = (leadership(None, false), leadership(Some(2), false), leadership(Some(1), true));
        // Name, leadership by millisecond (the manager is informed at the first one), and the last decision.
        type Row<'a> = (&'a str, &'a [(u64, &'a Leadership)], Decision);
        let table: [Row<'_>; 9] = [
            ("no leader yet", &[(0, &none), (900, &none)], Decision::Wait),
            ("no leader for too long", &[(0, &none), (1000, &none)], Decision::Stop),
            ("restarted, and elected", &[(0, &none), (400, &own)], Decision::Stop),
            ("restarted, with a leader, which decides", &[(0, &none), (400, &other)], Decision::Wait),
            ("the leader has just stopped", &[(0, &none), (900, &other), (1500, &none)], Decision::Wait),
            ("the leader has stopped before", &[(0, &none), (900, &other), (1900, &none)], Decision::Stop),
            ("a stable leader", &[(0, &other), (3000, &other)], Decision::Continue),
            ("a new leader", &[(0, &other), (3000, &other), (3500, &none), (4000, &own)], Decision::Continue),
            ("a stable leader, too long ago", &[(0, &other), (3000, &other), (33_001, &none)], Decision::Stop),
        ];
        let decide = |history: &[(u64, &Leadership)], announced| {
            let mut group = LeaderHistory::default();
            let mut decision = Decision::Wait;
            for (ms, leadership) in history {
                group.record(at(*ms), leadership);
                decision = group.decide(at(*ms), leadership, announced);
            }
            decision
        };
        for (name, history, expected) in table {
            assert_eq!(decide(history, false), expected, "{name}");
        }
        let announced: [Row<'_>; 4] = [
            ("the only manager has returned", &[(0, &own), (3000, &own), (30_000, &own)], Decision::Stop),
            ("a follower waits for its leader", &[(0, &other), (3000, &other), (30_000, &other)], Decision::Wait),
            ("the group has worked for long", &[(0, &own), (3000, &own), (63_000, &own)], Decision::Continue),
            ("a new leader of that group", &[(0, &other), (3000, &other), (63_000, &other)], Decision::Continue),
        ];
        for (name, history, expected) in announced {
            assert_eq!(decide(history, true), expected, "{name}");
        }
    }
}
