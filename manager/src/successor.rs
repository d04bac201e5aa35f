//! Another swarm that was made from this swarm's state, and that looks for this manager.
//!
//! An abandoned group of managers stops when it learns of its successor (`raft/supersede.rs`). A group that has worked
//! all the time does not, because its state may be the newer one. Then there are two swarms, and only a user can choose
//! one. Until then, the managers report the conflict. After a restore they also refuse changes, because the user has
//! declared them lost.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_common::Hinted;
use skep_proto::v1::AnnounceLeaderRequest;

/// A successor counts as gone after this time without an announcement. Its leader sends one at least every 30 s.
const GONE_AFTER: Duration = Duration::from_secs(100);

/// A swarm with a higher generation base.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// `host:port` of its leader.
    address: String,
    /// It was restored from a backup. Otherwise a manager has forced a new cluster.
    is_restored: bool,
}

impl Successor {
    /// Describes the conflict, and both ways to end it.
    pub fn conflict(&self) -> Hinted {
        let address = &self.address;
        let message = match self.is_restored {
            true => {
                format!("this swarm was restored from a backup at {address}, so its former managers accept no changes")
            }
            false => format!(
                "the manager at {address} has forced a new cluster, so there are two swarms with the same nodes"
            ),
        };
        let hint = "to keep the other swarm, run \"skep swarm follow\" on each manager of this one; to keep this one, run \
                    \"skep swarm leave --force\" on the other's managers, and then \"skep swarm init --force-new-cluster\" here";
        Hinted::new(message, hint)
    }

    /// Whether this swarm refuses changes.
    pub(crate) fn blocks_changes(&self) -> bool {
        self.is_restored
    }
}

/// The successor that called last.
#[derive(Debug, Default)]
pub(crate) struct LastSuccessor(Mutex<Option<(Successor, Instant)>>);

impl LastSuccessor {
    pub(crate) fn record(&self, leader: &AnnounceLeaderRequest, now: Instant) {
        *self.0.lock() = Some((Successor { address: leader.address.clone(), is_restored: leader.restored }, now));
    }

    pub(crate) fn get(&self, now: Instant) -> Option<Successor> {
        let last = self.0.lock().clone();
        last.filter(|(_, at)| now.saturating_duration_since(*at) < GONE_AFTER).map(|(successor, _)| successor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_restored_swarm_that_still_calls_blocks_changes() {
        let start = Instant::now();
        for (restored, seconds, expected) in [(true, 99, Some(true)), (false, 99, Some(false)), (true, 100, None)] {
            let last = LastSuccessor::default();
            last.record(&AnnounceLeaderRequest { restored, ..AnnounceLeaderRequest::default() }, start);
            let found = last.get(start + Duration::from_secs(seconds));
            assert_eq!(found.map(|successor| successor.blocks_changes()), expected, "{restored} {seconds}");
        }
    }
}
