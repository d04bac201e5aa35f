//! Decides how much memory and how many processes a cgroup may have. Pure.
//!
//! When a shared limit is reached, the kernel refuses whoever forks next, and kills the largest process. So each cgroup
//! has a ceiling: what its neighbours leave, less a margin. A cgroup that grows reaches its own ceiling first, however
//! fast it is, and the neighbours keep the margin.

/// What containers can use up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Bytes that the kernel can't reclaim.
    Memory,
    /// Processes and threads.
    Processes,
}

/// A resource that neighbouring cgroups share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pool {
    pub(super) resource: Resource,
    pub(super) capacity: u64,
    /// By all of them.
    pub(super) used: u64,
}

impl Resource {
    pub(super) const ALL: [Self; 2] = [Self::Memory, Self::Processes];

    /// The part of a machine's `total` that containers don't get, unless a setting says otherwise.
    pub(super) fn default_reserve(self, total: u64) -> u64 {
        let reserve = match self {
            // Larger machines have more shims, and manage larger clusters.
            Self::Memory => ((160 << 20) + total / 10).min(4 << 30),
            // The daemon may have 512 threads for blocking work.
            Self::Processes => (total / 8).max(1024),
        };
        reserve.min(total / 2)
    }
}

impl Pool {
    pub(super) fn free(self) -> u64 {
        self.capacity.saturating_sub(self.used)
    }

    /// What a cgroup leaves to its neighbours, if they leave `room` to it.
    pub(super) fn margin(self, room: u64) -> u64 {
        match self.resource {
            // Small, because a machine may exist for one database.
            Resource::Memory => (room / 4).min(self.capacity / 20).min(256 << 20),
            Resource::Processes => room / 3,
        }
    }

    /// The growth that a lower ceiling always permits, also if nothing is free.
    pub(super) fn least_headroom(self) -> u64 {
        self.capacity / 40
    }

    /// The next ceiling of a cgroup that uses `used`, and has the ceiling `current`.
    pub(super) fn ceiling(self, used: u64, current: u64) -> u64 {
        let room = self.capacity.saturating_sub(self.used.saturating_sub(used));
        // A neighbour's growth must not push the ceiling down to the usage. The cgroup's own growth must not raise it.
        let kept = current.min(used + (self.free() / 2).max(self.least_headroom()));
        (room - self.margin(room)).max(kept)
    }
}

/// The memory that reservations may add up to: what one service gets, below the ceilings of all tokens and of its stack.
pub(super) fn allocatable(capacity: u64) -> u64 {
    (0..3).fold(capacity, |capacity, _| Pool { resource: Resource::Memory, capacity, used: 0 }.ceiling(0, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cgroup_that_grows_is_stopped_and_its_neighbour_can_still_grow() {
        let capacity = 10_000;
        for resource in Resource::ALL {
            for (steady, step) in [(10, 1), (10, capacity), (6000, 1), (6000, 700), (6000, capacity), (9000, 10)] {
                let (mut leaked, mut ceilings) = (0, [u64::MAX; 2]);
                for _ in 0..2 * capacity {
                    let pool = Pool { resource, capacity, used: steady + leaked };
                    ceilings = [pool.ceiling(steady, ceilings[0]), pool.ceiling(leaked, ceilings[1])];
                    leaked = (leaked + step).min(ceilings[1]);
                }
                let case = format!("{resource:?} {steady} {step}: {ceilings:?}");
                assert!(steady + leaked + 250 <= capacity && ceilings[0] >= steady + 250, "{case}");
            }
        }
    }

    #[test]
    fn a_service_gets_its_reservation_while_the_others_keep_to_theirs() {
        for capacity in [300 << 20, 700 << 20, 60 << 30] {
            let promised = allocatable(capacity);
            for used in (0..10).map(|tenths| promised / 10 * tenths) {
                assert!(Pool { resource: Resource::Memory, capacity, used }.ceiling(0, 0) >= promised - used);
            }
        }
    }
}
