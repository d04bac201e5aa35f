//! Keeps free space on the disk that stores images. The Raft log is on the same disk, and a manager can't commit
//! changes without space.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::{StatVfs, fstatvfs};

/// The space that stays free, but at most a tenth of the disk.
const MIN_FREE_BYTES: u64 = 256 << 20;
/// The same for inodes.
const MIN_FREE_INODES: u64 = 20_000;

/// Refuses to write `bytes` to the disk of `file` if too little would be left.
pub fn check(file: impl AsFd, bytes: u64) -> io::Result<()> {
    judge(&fstatvfs(file)?, bytes)
}

/// How many bytes may still be written to the disk of `file`. `None`: the disk fails.
pub fn spare_bytes(file: impl AsFd) -> Option<u64> {
    let (free, floor) = free_and_floor(&fstatvfs(file).ok()?);
    Some(free.saturating_sub(floor))
}

/// In bytes, without the blocks for root, which most databases can't use.
fn free_and_floor(disk: &StatVfs) -> (u64, u64) {
    let unit = disk.f_frsize;
    (disk.f_bavail.saturating_mul(unit), MIN_FREE_BYTES.min(disk.f_blocks.saturating_mul(unit) / 10))
}

fn judge(disk: &StatVfs, bytes: u64) -> io::Result<()> {
    if disk.f_ffree < MIN_FREE_INODES.min(disk.f_files / 10) {
        let why = format!("the last {} inodes of the disk are kept for the node and its containers", disk.f_ffree);
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    let (free, floor) = free_and_floor(disk);
    if bytes.saturating_add(floor) <= free {
        return Ok(());
    }
    let (free, floor) = (free >> 20, floor >> 20);
    let why =
        format!("{free} MiB are free, and {floor} MiB of the disk are kept for the state of the node and its swarm");
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenth_of_a_small_disk_and_a_bounded_part_of_a_large_one_stay_free() -> io::Result<()> {
        let mut disk = fstatvfs(std::fs::File::open("/")?)?;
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
        disk.f_frsize = 1 << 20;
        for (blocks, free, bytes, fits) in table {
            (disk.f_blocks, disk.f_bavail) = (blocks, free);
            assert_eq!(judge(&disk, bytes << 20).is_ok(), fits, "{blocks} {free} {bytes}");
        }
        (disk.f_files, disk.f_ffree) = (1000, 99);
        assert!(judge(&disk, 0).is_err());
        Ok(())
    }
}
