//! Decides which stack has to stop. Pure.
//!
//! The last part of a disk is its *reserve*. A stack of tokens may take only as much of it as it leaves free. So the
//! stack that fills the disk stops in the middle of the reserve, and one that is only large continues.
//!
//! A stack is only stopped for its own files. Running processes can move them away from a measurement, so in the last
//! third of the reserve a stack is frozen while it is measured.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skep_proto::v1::{QuotaKind, StackPolicy};
use skep_runtime::extents::XFS;

use super::measure::TMPFS;

/// Values for the bytes that `du` shows, for inodes, and for the bytes that files have allocated themselves. The last
/// also grows when shared blocks are overwritten, but only after the data was written back.
pub(super) type PerUnit<T> = [T; 3];
/// The indices of [`PerUnit`].
pub(super) const UNITS: PerUnit<usize> = [0, 1, 2];

/// The shortest pause between two checks of the free space, and the longest.
pub(super) const MIN_PAUSE: Duration = Duration::from_millis(20);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(2);
/// The largest reserve: about what a fast machine writes in a second.
const MAX_RESERVE: PerUnit<u64> = [8 << 30, 640_000, 8 << 30];

/// What limits the disk usage of a stack on each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskLimit {
    pub(crate) stack: String,
    /// Whether the rules of the reserve apply.
    pub(crate) of_tokens: bool,
    /// In bytes.
    pub(super) quota: Option<u64>,
}

impl DiskLimit {
    /// `None`: the stack may fill the disk.
    pub fn of(policy: &StackPolicy) -> Option<Self> {
        let (of_tokens, quota) = (policy.of_tokens, policy.quota(QuotaKind::Disk));
        let is_limited = quota.map_or(of_tokens, |quota| quota != u64::MAX);
        is_limited.then(|| Self { stack: policy.stack.clone(), of_tokens, quota })
    }

    /// Whether the stack may run on a file system with this type in statfs(2). On btrfs and ZFS, for example, a stack
    /// can take space that none of its files shows.
    pub(crate) fn admits(&self, file_system: i64) -> bool {
        const EXT4: i64 = 0xef53;
        !self.of_tokens || [EXT4, XFS, TMPFS].contains(&file_system)
    }
}

/// The bytes or inodes of a disk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FreeSpace {
    pub(super) free: u64,
    /// 0: the file system has no limit.
    total: u64,
    max_reserve: u64,
}

impl FreeSpace {
    pub(super) fn of(free: PerUnit<u64>, total: PerUnit<u64>) -> PerUnit<Self> {
        UNITS.map(|unit| Self { free: free[unit], total: total[unit], max_reserve: MAX_RESERVE[unit] })
    }

    fn reserve(self) -> u64 {
        (self.total / 5 * 2).min(self.max_reserve)
    }

    /// The free space in percent of the reserve.
    pub(super) fn percent(self) -> u64 {
        self.free.saturating_mul(100).checked_div(self.reserve()).unwrap_or(u64::MAX)
    }

    /// Whether more than one stack's half is gone. Then tokens can't pull or build, and their stacks are measured
    /// frozen.
    pub(super) fn is_low(self) -> bool {
        self.percent() < 33
    }

    /// An amount for which no stack is stopped.
    fn noise(self) -> u64 {
        (self.reserve() / 64).min(self.max_reserve / 512)
    }

    /// A time in which no writer reaches the middle of the reserve.
    pub(super) fn pause(self) -> Duration {
        let millis = || self.free.saturating_sub(self.reserve() / 2).saturating_mul(1000) / self.max_reserve;
        if self.total == 0 { MAX_PAUSE } else { Duration::from_millis(millis()).clamp(MIN_PAUSE, MAX_PAUSE) }
    }
}

/// What a stack has of one unit, at its last measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UnitUsage {
    /// The free space when the measurement began.
    free: u64,
    /// The largest value: it can't be measured.
    used: u64,
    /// The part of the reserve that its files have taken.
    pub(super) taken: u64,
}

impl UnitUsage {
    /// Adds a measurement that began with `space`.
    pub(super) fn after(last: Option<Self>, space: FreeSpace, used: u64) -> Self {
        let first = Self { free: space.free, used, taken: 0 };
        let (last, gone) = (last.unwrap_or(first), space.reserve().saturating_sub(space.free));
        let before = if last.used == u64::MAX { 0 } else { last.used.saturating_sub(last.taken) };
        Self { taken: used.saturating_sub(before).min(gone), ..first }
    }

    /// Whether a measurement can't wait for its regular time. Each time needs a new minimum of the free space, so one
    /// stack can't keep another one frozen.
    pub(super) fn is_urgent(self, space: FreeSpace) -> bool {
        self.free.saturating_sub(space.free) > (self.free / 4).max(space.noise())
    }

    /// Whether the free space has changed enough for a new measurement.
    pub(super) fn is_outdated(self, space: FreeSpace) -> bool {
        self.free.abs_diff(space.free) > self.free.max(space.reserve() / 8) / 16
    }
}

/// Why a stack has to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Excess {
    #[error("exceeds its disk quota on this node")]
    Quota,
    #[error("is filling the disk of this node")]
    Filling,
    #[error("keeps files in a socket, and the disk of this node is nearly full")]
    Hidden,
}

/// Judges a stack by its measured files.
pub(super) fn judge(limit: &DiskLimit, shares: PerUnit<UnitUsage>, space: PerUnit<FreeSpace>) -> Option<Excess> {
    let fills = |unit: usize| shares[unit].taken > space[unit].free.max(space[unit].noise());
    if limit.quota.is_some_and(|quota| shares[0].used > quota) {
        Some(Excess::Quota)
    } else {
        (limit.of_tokens && UNITS.into_iter().any(fills)).then_some(Excess::Filling)
    }
}

#[cfg(test)]
mod tests {
    use Excess::{Filling, Quota};

    use super::*;

    /// The reserve is 400. The other units have no limit.
    fn space(unit: usize, free: u64) -> PerUnit<FreeSpace> {
        let only = |value| UNITS.map(|other| if other == unit { value } else { 0 });
        FreeSpace::of(only(free), only(1000))
    }

    fn limit(of_tokens: bool, quota: Option<u64>) -> DiskLimit {
        DiskLimit { stack: String::new(), of_tokens, quota }
    }

    #[test]
    fn tokens_run_only_on_file_systems_that_show_their_usage() {
        for (name, kind, expected) in
            [("ext4", 0xef53, true), ("XFS", XFS, true), ("btrfs", 0x9123_683e, false), ("ZFS", 0x2fc1_2fc1, false)]
        {
            assert_eq!(limit(true, Some(1)).admits(kind), expected, "{name}");
            assert!(limit(false, Some(1)).admits(kind), "{name}, without tokens");
        }
    }

    #[test]
    fn only_the_stack_that_fills_the_disk_is_stopped() {
        // Each measurement: free and used.
        for (what, measurements, expected) in [
            ("it grows outside of the reserve", &[(900, 0), (400, 500)][..], None),
            ("it takes half of the reserve", &[(900, 0), (200, 700)], None),
            ("it takes more", &[(900, 0), (300, 600), (199, 701)], Some(Filling)),
            ("its files are removed", &[(900, 0), (150, 750), (300, 600)], None),
            ("it is large", &[(900, 0), (400, 500), (150, 510)], None),
            ("another one fills the disk", &[(400, 500), (60, 510)], None),
            ("it takes most of the rest", &[(180, 0), (80, 100)], Some(Filling)),
            ("it shrinks first", &[(400, 500), (400, 0), (150, 250)], Some(Filling)),
            ("it can't be measured", &[(900, u64::MAX), (199, u64::MAX)], Some(Filling)),
            ("it has logged a line on a full disk", &[(400, 0), (0, 1)], None),
        ] {
            for unit in UNITS {
                let mut shares = [None; 3];
                for &(free, used) in measurements {
                    shares[unit] = Some(UnitUsage::after(shares[unit], space(unit, free)[unit], used));
                }
                let shares = shares.map(Option::unwrap_or_default);
                let now = space(unit, shares[unit].free);
                assert_eq!(judge(&limit(true, None), shares, now), expected, "{what}");
                assert_eq!(judge(&limit(false, None), shares, now), None, "{what}, without tokens");
                assert_eq!(judge(&limit(false, Some(0)), shares, now), (unit == 0).then_some(Quota), "{what}");
            }
        }
    }

    #[test]
    fn free_space_that_rises_and_falls_causes_few_urgent_measurements() {
        let (mut share, mut count) = (UnitUsage::after(None, space(0, 130)[0], 0), 0);
        for now in (0..130).rev().cycle().take(10_000).map(|free| space(0, free)[0]) {
            if share.is_urgent(now) {
                (share, count) = (UnitUsage::after(Some(share), now, 0), count + 1);
            }
        }
        assert!((5..12).contains(&count), "{count}");
    }
}
