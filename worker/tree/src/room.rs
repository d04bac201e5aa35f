//! The two thresholds of a node's disk, for bytes and for inodes.
//!
//! Under *pressure*, the node frees what it can, and names what uses the disk. The daemon's own writes, such as pulls,
//! builds, backups and incoming copies, stop at the *reserve*. That is left to running containers and the node's state.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{StatVfs, fstatvfs, statvfs};

/// A free amount that grows with the size of the disk, up to a maximum.
#[derive(Debug, Clone, Copy)]
pub struct Threshold {
    /// The threshold is the total divided by this.
    pub divisor: u64,
    /// The maximum. Large disks need no larger margin.
    pub most: u64,
}

/// The bytes or the inodes of a file system. One that has no fixed number of inodes, such as btrfs, has a total of 0.
#[derive(Debug, Clone, Copy, Default)]
pub struct Supply {
    /// What is left.
    pub free: u64,
    /// The capacity.
    pub total: u64,
}

/// The usage of a file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskUsage {
    /// Without the blocks for root, which most containers can't use.
    pub bytes: Supply,
    /// The free bytes with those blocks.
    pub free_for_root: u64,
    /// Its inodes.
    pub inodes: Supply,
}

impl Threshold {
    /// With fewer free bytes, a disk is under pressure.
    pub const PRESSURE_BYTES: Self = Self { divisor: 5, most: 2 << 30 };
    /// With fewer free inodes, a disk is under pressure.
    pub const PRESSURE_INODES: Self = Self { divisor: 5, most: 50_000 };
    /// The bytes that the daemon leaves free.
    pub const RESERVE_BYTES: Self = Self { divisor: 10, most: 256 << 20 };
    /// The inodes that the daemon leaves free.
    pub const RESERVE_INODES: Self = Self { divisor: 10, most: 20_000 };

    /// The threshold for a file system.
    pub fn of(self, supply: Supply) -> u64 {
        (supply.total / self.divisor).min(self.most)
    }

    fn is_crossed(self, supply: Supply) -> bool {
        supply.free < self.of(supply)
    }
}

impl DiskUsage {
    /// The usage of the file system that has this path. Blocks if the disk hangs.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self::from(&statvfs(path)?))
    }

    /// Whether few bytes are free.
    pub fn is_short_of_bytes(&self) -> bool {
        Threshold::PRESSURE_BYTES.is_crossed(self.bytes)
    }

    /// Whether few bytes or few inodes are free.
    pub fn is_under_pressure(&self) -> bool {
        self.is_short_of_bytes() || Threshold::PRESSURE_INODES.is_crossed(self.inodes)
    }

    /// Refuses to write `bytes` if that would use the reserve.
    pub fn check_room(&self, bytes: u64) -> io::Result<()> {
        if Threshold::RESERVE_INODES.is_crossed(self.inodes) {
            let why =
                format!("not enough inodes: only {} are free, and they are reserved for the node", self.inodes.free);
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        let reserve = Threshold::RESERVE_BYTES.of(self.bytes);
        if bytes.saturating_add(reserve) <= self.bytes.free {
            return Ok(());
        }
        let (needed, free, reserve) = (bytes.div_ceil(1 << 20).max(1), self.bytes.free >> 20, reserve >> 20);
        let why = format!(
            "not enough disk space: {needed} MiB are needed and {free} MiB are free, of which {reserve} MiB are reserved for the node"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }
}

impl From<&StatVfs> for DiskUsage {
    fn from(disk: &StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Self {
            bytes: Supply { free: bytes(disk.f_bavail), total: bytes(disk.f_blocks) },
            free_for_root: bytes(disk.f_bfree),
            inodes: Supply { free: disk.f_ffree, total: disk.f_files },
        }
    }
}

/// Refuses to write `bytes` to the disk of `file` if that would use the reserve.
pub fn check(file: impl AsFd, bytes: u64) -> io::Result<()> {
    DiskUsage::from(&fstatvfs(file)?).check_room(bytes)
}

/// Like [`check`], before a whole tree is written: `entries` files, links and directories with `bytes` of content.
pub fn check_tree(file: impl AsFd, entries: u64, bytes: u64) -> io::Result<()> {
    let mut disk = DiskUsage::from(&fstatvfs(file)?);
    disk.inodes.free = disk.inodes.free.saturating_sub(entries);
    disk.check_room(bytes).map_err(|error| {
        let why = format!("not enough disk space or inodes for {entries} files with {} MiB", bytes >> 20);
        io::Error::new(error.kind(), why)
    })
}

/// How many bytes may still be written to the disk of `file`. `None`: the disk fails.
pub fn spare_bytes(file: impl AsFd) -> Option<u64> {
    let bytes = DiskUsage::from(&fstatvfs(file).ok()?).bytes;
    Some(bytes.free.saturating_sub(Threshold::RESERVE_BYTES.of(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_INODE_COUNT: Supply = Supply { free: 0, total: 0 };

    fn disk(total_mib: u64, free_mib: u64, inodes: Supply) -> DiskUsage {
        DiskUsage { bytes: Supply { free: free_mib << 20, total: total_mib << 20 }, free_for_root: 0, inodes }
    }

    #[test]
    fn a_tenth_of_a_small_disk_and_a_bounded_part_of_a_large_one_stay_free() {
        // MiB of the disk, free ones, those to be written.
        let table = [
            (1000, 500, 0, true),
            (1000, 500, 400, true),
            (1000, 500, 401, false),
            (1000, 99, 0, false),
            (1_000_000, 300, 44, true),
            (1_000_000, 300, 45, false),
            (1_000_000, 300, u64::MAX >> 20, false),
        ];
        for (total, free, written, fits) in table {
            let result = disk(total, free, NO_INODE_COUNT).check_room(written << 20);
            assert_eq!(result.is_ok(), fits, "{total} {free} {written}");
        }
        assert!(disk(1000, 500, Supply { free: 99, total: 1000 }).check_room(0).is_err());
    }

    #[test]
    fn bytes_or_inodes_cause_pressure() {
        for (what, disk, expected) in [
            ("btrfs with room", disk(1000, 200, NO_INODE_COUNT), false),
            ("a small disk", disk(1000, 199, NO_INODE_COUNT), true),
            ("a large disk at 97 %", disk(100_000, 3000, NO_INODE_COUNT), false),
            ("a large disk", disk(100_000, 2000, NO_INODE_COUNT), true),
            ("enough inodes", disk(1000, 500, Supply { free: 50_000, total: 1_000_000 }), false),
            ("few inodes", disk(1000, 500, Supply { free: 49_999, total: 1_000_000 }), true),
        ] {
            assert_eq!(disk.is_under_pressure(), expected, "{what}");
        }
    }
}
