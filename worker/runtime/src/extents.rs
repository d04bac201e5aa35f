//! Reads the space that a file has allocated itself on XFS, for the engine's measurement of stacks.
//!
//! `st_blocks` includes blocks that an overlay has cloned from an image. Data counts only after it was written back.
//! All calls block.

use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::fs::{FileType, Mode, OFlags, fstat, open};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

// From linux/fs.h and linux/fiemap.h.
const FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const EXTENT_SHARED: u32 = 0x2000;
/// The extents that one call returns.
const BATCH: u32 = 32;

/// The type of XFS in statfs(2).
pub const XFS: i64 = 0x5846_5342;

/// `fiemap`
#[repr(C)]
#[derive(Default)]
struct ExtentMap {
    start: u64,
    length: u64,
    flags: u32,
    count: u32,
    capacity: u32,
    unused: u32,
    extents: [MappedExtent; BATCH as usize],
}

/// `fiemap_extent`
#[repr(C)]
#[derive(Default)]
struct MappedExtent {
    start: u64,
    physical: u64,
    length: u64,
    unused: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// The bytes of a regular file that no other file shares. `handle` may have `O_PATH`. `None` for other files, which are
/// not opened, and if the extents can't be read.
pub fn unshared_bytes(handle: BorrowedFd<'_>) -> Option<u64> {
    let status = fstat(handle).ok().filter(|it| FileType::from_raw_mode(it.st_mode).is_file())?;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    let file = open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let (mut bytes, mut start) = (status.st_blocks.unsigned_abs().saturating_mul(512), 0);
    loop {
        let mut map = ExtentMap { start, length: u64::MAX, capacity: BATCH, ..ExtentMap::default() };
        // SAFETY: the kernel writes the header, and at most `capacity` extents after it.
        unsafe { ioctl(&file, Updater::<FIEMAP, ExtentMap>::new(&mut map)) }.ok()?;
        for extent in map.extents.iter().take(map.count as usize) {
            if extent.flags & EXTENT_SHARED != 0 {
                bytes = bytes.saturating_sub(extent.length);
            }
            start = extent.start.saturating_add(extent.length);
        }
        if map.count < BATCH || start >= status.st_size.unsigned_abs() {
            return Some(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stdout)]
    use std::fs::File;
    use std::io::Read as _;
    use std::os::fd::AsFd as _;
    use std::process::{Command, Stdio};

    use super::*;

    /// Each file has 4 MiB at first. The mount ends with the shell's input.
    const FILES: &str = "fill() { dd if=/dev/$1 of=$2 bs=4M count=1 iflag=fullblock conv=notrunc status=none; }; \
        truncate -s 320M disk; mkfs.xfs -q disk >&2; mkdir top; mount -o loop disk top; cd top; \
        fill urandom image; fill urandom cut; fill zero zeros; sync -f .; \
        cp --reflink image clone; cp --reflink image rewritten; fill urandom rewritten; truncate -s 8K cut; \
        sync -f .; echo; read end";

    #[test]
    fn a_file_counts_with_the_blocks_that_it_has_allocated() {
        let root = tempfile::tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.args(["-m", "sh", "-ec", FILES]).current_dir(&root);
        let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        if shell.stdout.take().unwrap().read_exact(&mut [0]).is_ok() {
            let entry = |name: &str| File::open(format!("/proc/{}/cwd/{name}", shell.id())).unwrap();
            let found =
                ["clone", "rewritten", "zeros", "cut"].map(|name| unshared_bytes(entry(name).as_fd()).unwrap() >> 20);
            assert_eq!(found, [0, 4, 4, 0]);
        } else {
            println!("UNTESTED: extents on xfs");
        }
        shell.wait().unwrap();
    }
}
