//! The generations of a cluster that was forced, or restored from a backup.

use std::time::Duration;

use crate::time::UnixTime;
use crate::v1::Cluster;

/// The new cluster's generations are at least this much higher than those of the former cluster. No log reaches this
/// length.
pub const GENERATION_OFFSET: u64 = 1 << 40;
/// The base generation grows by 2 to this power for each second of the clock, which is faster than any log grows. So if
/// a state becomes a new cluster twice, for example because a backup was restored on two machines, the nodes follow the
/// later cluster and never return to the earlier one.
const GENERATIONS_PER_SECOND: u32 = 30;

impl Cluster {
    /// Makes the generations higher than all that the nodes have from the former cluster.
    pub fn raise_generations(&mut self, now: UnixTime) {
        let by_time = now.since(UnixTime::EPOCH).as_secs() << GENERATIONS_PER_SECOND;
        self.generation_base = self.generation_base.saturating_add(GENERATION_OFFSET).max(by_time);
    }

    /// The state may lack changes from before this time, and has all later ones.
    pub fn complete_since(&self) -> UnixTime {
        UnixTime::EPOCH + Duration::from_secs((self.generation_base >> GENERATIONS_PER_SECOND) + 1)
    }
}
