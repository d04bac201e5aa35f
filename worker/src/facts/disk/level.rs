//! Turns the usage of a file system into a level. Pure.

use skep_proto::v1::{DiskFault, DiskState};
use skep_tree::{DiskUsage, Supply, Threshold};

const MIB: u64 = 1 << 20;

/// Each level with the free amount below which it begins, the worst one first.
type Levels = &'static [(DiskState, Threshold)];

const DATA_BYTES: Levels = &[
    (DiskState::Exhausted, Threshold { divisor: 50, most: 4 * MIB }),
    (DiskState::Full, Threshold::RESERVE_BYTES),
    (DiskState::Low, Threshold::PRESSURE_BYTES),
];
const DATA_INODES: Levels = &[
    (DiskState::Exhausted, Threshold { divisor: 100, most: 32 }),
    (DiskState::Full, Threshold::RESERVE_INODES),
    (DiskState::Low, Threshold::PRESSURE_INODES),
];
const VOLUME_BYTES: Levels = &[
    (DiskState::Full, Threshold { divisor: 20, most: 32 * MIB }),
    (DiskState::Low, Threshold { divisor: 10, most: 2048 * MIB }),
];
const VOLUME_INODES: Levels = &[
    (DiskState::Full, Threshold { divisor: 100, most: 100 }),
    (DiskState::Low, Threshold { divisor: 10, most: 50_000 }),
];
/// With this much in the blocks that are reserved for root, the daemon can still start containers. Twice what ext4
/// keeps for itself.
const ROOT_BYTES: u64 = 32 * MIB;

/// The fault of a file system. `volume` is empty for the data directory. `known`: the fault that was reported last.
pub(super) fn judge(volume: &str, usage: &DiskUsage, known: Option<&DiskFault>) -> Option<DiskFault> {
    let (bytes, inodes) = if volume.is_empty() { (DATA_BYTES, DATA_INODES) } else { (VOLUME_BYTES, VOLUME_INODES) };
    let known_level = |inodes: bool| {
        known
            .filter(|known| known.inodes == inodes)
            .map(DiskFault::state)
            .filter(|state| *state <= DiskState::Exhausted)
    };
    let by_bytes = level(usage.bytes, bytes, known_level(false))
        .map(|state| if usage.free_for_root < ROOT_BYTES { state } else { state.min(DiskState::Full) });
    let by_inodes = level(usage.inodes, inodes, known_level(true));
    let (state, inodes) = (by_bytes.max(by_inodes)?, by_inodes > by_bytes);
    // Each report is an entry in the managers' log, so differences below a fifth or below `noise` are no change.
    let (Supply { free, total }, noise) = if inodes { (usage.inodes, 100) } else { (usage.bytes, 4 * MIB) };
    let is_similar = |known: &&DiskFault| {
        let (less, more) = (free.min(known.free), free.max(known.free));
        (known.state(), known.inodes) == (state, inodes) && more - less <= (more / 5).max(noise)
    };
    let new =
        || DiskFault { volume: volume.to_owned(), state: state.into(), inodes, free, total, ..DiskFault::default() };
    Some(known.filter(is_similar).cloned().unwrap_or_else(new))
}

/// The worst level that applies. A level that was reached ends only a quarter above its threshold.
fn level(supply: Supply, levels: Levels, known: Option<DiskState>) -> Option<DiskState> {
    let applies = |(state, threshold): &&(DiskState, Threshold)| {
        let threshold = threshold.of(supply);
        supply.free < threshold + if known >= Some(*state) { threshold / 4 } else { 0 }
    };
    levels.iter().find(applies).map(|(state, _)| *state)
}

#[cfg(test)]
mod tests {
    use DiskState::{Exhausted, Full, Low};

    use super::*;

    fn usage(total_mib: u64, free_mib: u64, reserved_mib: u64, free_inodes: u64) -> DiskUsage {
        DiskUsage {
            bytes: Supply { free: free_mib * MIB, total: total_mib * MIB },
            free_for_root: (free_mib + reserved_mib) * MIB,
            inodes: Supply { free: free_inodes, total: 1_000_000 },
        }
    }

    #[test]
    fn the_level_depends_on_what_is_left() {
        let unlimited = DiskUsage { inodes: Supply { free: 0, total: 0 }, ..usage(1000, 500, 0, 0) };
        for (what, volume, usage, expected) in [
            ("a large disk at 97 %", "", usage(100_000, 3000, 0, 900_000), None),
            ("little is left", "", usage(100_000, 2000, 0, 900_000), Some((Low, false))),
            ("no more images", "", usage(100_000, 200, 0, 900_000), Some((Full, false))),
            ("root can write", "", usage(100_000, 0, 5000, 900_000), Some((Full, false))),
            ("nobody can write", "", usage(100_000, 0, 16, 900_000), Some((Exhausted, false))),
            ("a small disk", "", usage(500, 150, 0, 900_000), None),
            ("few inodes", "", usage(100_000, 9000, 0, 40_000), Some((Low, true))),
            ("only the reserve of inodes", "", usage(100_000, 9000, 0, 19_000), Some((Full, true))),
            ("no inodes", "", usage(100_000, 2000, 0, 0), Some((Exhausted, true))),
            ("no limit for inodes", "", unlimited, None),
            ("a volume needs no room for images", "db", usage(100_000, 200, 0, 900_000), Some((Low, false))),
            ("a full volume", "db", usage(100_000, 0, 0, 900_000), Some((Full, false))),
        ] {
            assert_eq!(judge(volume, &usage, None).map(|fault| (fault.state(), fault.inodes)), expected, "{what}");
        }
    }

    #[test]
    fn small_changes_are_not_reported() {
        let mut known = None;
        for (free_mib, expected) in [
            (2040, Some((Low, 2040))),
            (2100, Some((Low, 2040))),
            (1700, Some((Low, 2040))),
            (1000, Some((Low, 1000))),
            (250, Some((Full, 250))),
            (300, Some((Full, 250))),
            (330, Some((Low, 330))),
            (2600, None),
            (2100, None),
        ] {
            known = judge("", &usage(100_000, free_mib, 0, 900_000), known.as_ref());
            assert_eq!(known.as_ref().map(|fault| (fault.state(), fault.free / MIB)), expected, "{free_mib} MiB");
        }
    }
}
