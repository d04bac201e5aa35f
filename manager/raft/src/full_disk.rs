//! Keeps the log within its allocated space while the disk is full. [`super::log::room`] has the rules.

use std::time::Duration;

use super::Inner;
use super::propose::{Deadline, RETRY_DELAY};
use super::types::Metrics;

/// How long new entries wait for a compaction. Less than a leader waits for a follower.
const COMPACTION_WAIT: Duration = Duration::from_secs(3);
/// Entries up to this size in bytes go on after that wait: a removal may be needed before a snapshot fits.
const SMALL_ENTRIES: usize = 32 << 10;

impl Inner {
    /// Allocates space that has become free, and frees the blocks of the log for reuse. The monitor calls this in each
    /// round.
    pub(super) async fn make_room(&self, metrics: &Metrics) {
        let room = self.log.room();
        if room.is_short() {
            self.log.allocate();
        }
        if !room.needs_compaction() {
            return;
        }
        // The calls fail if openraft has stopped; the monitor handles that.
        if let Some(snapshot) = metrics.snapshot.filter(|_| metrics.purged < metrics.snapshot) {
            self.core.trigger().purge_log(snapshot.index).await.ok();
        } else if metrics.snapshot < metrics.last_applied {
            self.core.trigger().snapshot().await.ok();
        }
    }

    /// Slows new entries down to the speed of the compaction. They wait here, because in the writer's queue they would
    /// block the purge and the votes behind them. Returns whether entries of this size may be written.
    pub(super) async fn wait_for_room(&self, bytes: usize) -> bool {
        let deadline = Deadline::after(COMPACTION_WAIT);
        let pending = || {
            let proposed = self.config.commands.in_flight_bytes - self.in_flight_bytes.available_permits();
            proposed.max(self.log.unsynced_bytes()) as u64
        };
        while self.log.room().delays_entries(pending()) {
            if deadline.has_passed() {
                // The log may consist of entries that only later ones can commit.
                let metrics = self.metrics();
                return bytes <= SMALL_ENTRIES || metrics.purged >= metrics.last_applied;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        true
    }
}
