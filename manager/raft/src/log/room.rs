//! Decides how large the block file has to be, and what a manager does while a full disk keeps it smaller. Pure.
//!
//! A new snapshot is written before the old one and the log are dropped, and may be as large as both. So the file has
//! twice the size of its content, and a reserve. The less of the reserve is left, the more the manager does: it
//! compacts the log early, then it refuses the changes of tokens, and then all entries wait for the compaction.

/// Size of a block in bytes. The log writes the superblock once per block, and the superblock's list of blocks limits
/// the content to about 20 GB.
pub(crate) const BLOCK: u64 = 256 << 10;
/// Half of the reserve is the amount by which the state can grow on a full disk.
const MAX_RESERVE: u64 = 64 << 20;
/// Enough for two of the largest commands.
const MIN_RESERVE: u64 = 8 << 20;
/// A log without entries can have two blocks.
const EMPTY_LOG: u64 = 2 * BLOCK;

/// The reserve on a file system with this number of bytes. 0: its size is unknown.
pub(crate) fn reserve(file_system: u64) -> u64 {
    if file_system == 0 { MAX_RESERVE } else { (file_system / 8).clamp(MIN_RESERVE, MAX_RESERVE) }
}

/// The sizes of a block file and its parts, in bytes. The default is never short of space.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Room {
    pub(crate) capacity: u64,
    pub(crate) reserve: u64,
    pub(crate) log: u64,
    pub(crate) snapshot: u64,
}

impl Room {
    fn needed(&self) -> u64 {
        2 * (self.log + self.snapshot)
    }

    /// The capacity that the file should have. It changes in steps, because each change costs a sync.
    pub(crate) fn target(&self) -> u64 {
        let least = self.needed() + self.reserve;
        if (least..=least + self.reserve).contains(&self.capacity) { self.capacity } else { least + self.reserve / 8 }
    }

    /// Whether the file could not grow.
    pub(crate) fn is_short(&self) -> bool {
        self.capacity < self.needed() + self.reserve
    }

    /// Whether a snapshot has to replace the whole log now. Also with free space: large entries must not fill the disk.
    pub(crate) fn needs_compaction(&self) -> bool {
        let is_large = self.log > self.reserve + 2 * self.snapshot;
        (is_large || self.capacity < self.needed() + self.reserve / 2) && self.log > EMPTY_LOG
    }

    /// Whether the rest is kept for administrators and for the managers themselves.
    pub(crate) fn is_scarce(&self) -> bool {
        self.capacity < self.needed() + self.reserve / 4
    }

    /// Whether more entries would take the blocks of the next snapshot. `pending`: bytes that are on their way to the
    /// log.
    pub(crate) fn delays_entries(&self, pending: u64) -> bool {
        self.reserve > 0 && self.capacity < self.needed() + 2 * pending && self.log + pending > EMPTY_LOG
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_is_compacted_although_the_disk_has_space() {
        let room = |log| Room { capacity: 1 << 30, reserve: MAX_RESERVE, log, snapshot: BLOCK };
        assert_eq!([60 << 20, 70 << 20].map(|log| room(log).needs_compaction()), [false, true]);
    }

    #[test]
    fn a_manager_does_more_as_its_reserve_shrinks() {
        for (log, snapshot, target, expected) in [
            (1, 1, 72, [false, false, false, false]),
            (9, 1, 92, [true, false, false, false]),
            (20, 1, 114, [true, true, false, false]),
            (28, 1, 130, [true, true, true, false]),
            (36, 1, 146, [true, true, true, true]),
            // A compaction would free nothing, so a removal does not wait for one.
            (0, 37, 146, [true, false, true, false]),
        ] {
            let room = Room { capacity: 72 << 20, reserve: MAX_RESERVE, log: log << 20, snapshot: snapshot << 20 };
            let found = [room.is_short(), room.needs_compaction(), room.is_scarce(), room.delays_entries(0)];
            assert_eq!((room.target() >> 20, found), (target, expected), "{room:?}");
        }
    }
}
