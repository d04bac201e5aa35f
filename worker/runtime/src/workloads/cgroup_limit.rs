//! Decides how much memory and how many processes a cgroup may have. Pure.
//!
//! When a shared limit is reached, the kernel refuses the next fork, and kills the largest process. So each cgroup
//! has a limit: what its neighbours leave, less a margin. A cgroup that grows reaches its own limit first, however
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
pub(super) struct SharedCapacity {
    pub(super) resource: Resource,
    pub(super) capacity: u64,
    /// By all of them.
    pub(super) used: u64,
}

/// One of the cgroups that share a [`SharedCapacity`].
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Consumer {
    pub(super) used: u64,
    /// Its cgroup limit so far.
    pub(super) current: u64,
    /// By its tasks.
    pub(super) reserved: u64,
    /// What it has to leave for the growth of its neighbours.
    pub(super) withheld: u64,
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

impl SharedCapacity {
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

    /// The growth that a lower cgroup limit always permits, also if nothing is free.
    pub(super) fn least_headroom(self) -> u64 {
        self.capacity / 40
    }

    /// The next cgroup limit of a member.
    pub(super) fn cgroup_limit(self, Consumer { used, current, reserved, withheld }: Consumer) -> u64 {
        let room = self.capacity.saturating_sub(self.used.saturating_sub(used));
        // Containers without a reservation must also work on a node that is fully reserved, and idle.
        let room = room - withheld.min(room / 3 * 2);
        // A neighbour's growth must not push the limit down to the usage. The cgroup's own growth must not raise it.
        let kept = current.min(used + (room.saturating_sub(used) / 2).max(self.least_headroom()));
        (room - self.margin(room)).max(kept).max(reserved)
    }
}

/// The adjustment with which the kernel only counts memory beyond a reservation.
pub(super) fn oom_score(own: i32, reserved: u64, capacity: u64) -> i32 {
    let share = i32::try_from(reserved.min(capacity).saturating_mul(1000) / capacity.max(1)).unwrap_or(0);
    match own {
        // The daemon has -500.
        0 => -share.min(499),
        own => own,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cgroup_that_grows_is_stopped_and_its_neighbour_can_still_grow() {
        let capacity = 10_000;
        for resource in Resource::ALL {
            for (steady, step) in [(10, 1), (10, capacity), (6000, 1), (6000, 700), (6000, capacity), (9000, 10)] {
                let (mut leaked, mut cgroup_limits) = (0, [u64::MAX; 2]);
                for _ in 0..2 * capacity {
                    let pool = SharedCapacity { resource, capacity, used: steady + leaked };
                    cgroup_limits = [(steady, cgroup_limits[0]), (leaked, cgroup_limits[1])]
                        .map(|(used, current)| pool.cgroup_limit(Consumer { used, current, ..Consumer::default() }));
                    leaked = (leaked + step).min(cgroup_limits[1]);
                }
                let case = format!("{resource:?} {steady} {step}: {cgroup_limits:?}");
                assert!(steady + leaked + 250 <= capacity && cgroup_limits[0] >= steady + 250, "{case}");
            }
        }
    }

    #[test]
    fn reservations_are_kept_free_and_always_permitted() {
        let cgroup_limit =
            |used, member| SharedCapacity { resource: Resource::Memory, capacity: 1400, used }.cgroup_limit(member);
        let new = Consumer { current: u64::MAX, ..Consumer::default() };
        assert_eq!(cgroup_limit(200, Consumer { withheld: 600, ..new }), 530);
        assert_eq!(cgroup_limit(200, Consumer { withheld: 1200, ..new }), 330, "the node is fully reserved");
        assert_eq!(cgroup_limit(1300, Consumer { used: 200, reserved: 800, ..new }), 800);
    }

    #[test]
    fn containers_with_reservations_are_killed_last() {
        for (own, reserved, expected) in [(0, 0, 0), (0, 30, -300), (0, 90, -499), (7, 30, 7)] {
            assert_eq!(oom_score(own, reserved, 100), expected);
        }
    }
}
