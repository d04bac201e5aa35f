//! Reads the space that a file has allocated itself on btrfs and XFS, for the engine's measurement of stacks.
//!
//! `st_blocks` includes blocks that an overlay has cloned from an image. On btrfs, it also ignores compression,
//! metadata, and the unused parts of extents. Data counts only after it was written back. All calls block.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::fs::{FileType, Mode, OFlags, fstat, fstatfs, open};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

// From linux/btrfs.h and linux/btrfs_tree.h.
const TREE_SEARCH: Opcode = opcode::read_write::<TreeSearch>(0x94, 17);
const INODE_ITEM: u32 = 1;
const EXTENT_DATA: u32 = 108;
// From linux/fs.h and linux/fiemap.h.
const FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const EXTENT_SHARED: u32 = 0x2000;
/// The extents that one call returns.
const BATCH: u32 = 32;

/// A file system on which a file can take space without a change of `st_blocks`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyOnWrite {
    /// Use [`btrfs_bytes`].
    Btrfs,
    /// Use [`unshared_bytes`].
    Xfs,
}

impl CopyOnWrite {
    /// The file system of an open file, if it is one of these.
    pub fn of(file: BorrowedFd<'_>) -> Option<Self> {
        match fstatfs(file).ok()?.f_type {
            0x9123_683e => Some(Self::Btrfs),
            0x5846_5342 => Some(Self::Xfs),
            _ => None,
        }
    }
}

/// `btrfs_ioctl_search_args`. Each pair is a minimum and a maximum.
#[repr(C)]
struct TreeSearch {
    tree: u64,
    inodes: [u64; 2],
    offsets: [u64; 2],
    transactions: [u64; 2],
    kinds: [u32; 2],
    count: u32,
    unused: [u32; 9],
    items: [u8; 3992],
}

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

/// The bytes of an inode's metadata, and of the whole extents that were written since its creation. `directory` is any
/// directory of its subvolume. `None` if the kernel refuses the search.
pub fn btrfs_bytes(directory: BorrowedFd<'_>, inode: u64) -> Option<u64> {
    let (mut bytes, mut created, mut next, mut seen) = (0_u64, 0, (0, 0), BTreeSet::new());
    loop {
        let mut search = TreeSearch {
            tree: 0,
            inodes: [inode; 2],
            offsets: [next.1, u64::MAX],
            transactions: [0, u64::MAX],
            kinds: [next.0, 255],
            count: u32::MAX,
            unused: [0; 9],
            items: [0; 3992],
        };
        // SAFETY: the kernel reads and writes one such structure.
        unsafe { ioctl(directory, Updater::<TREE_SEARCH, TreeSearch>::new(&mut search)) }.ok()?;
        if search.count == 0 {
            return Some(bytes);
        }
        let mut rest = search.items.as_slice();
        for _ in 0..search.count {
            let offset = u64::from_ne_bytes(field(rest, 16)?);
            let (kind, length) = (u32::from_ne_bytes(field(rest, 24)?), u32::from_ne_bytes(field(rest, 28)?));
            let (item, others) = rest.get(32..)?.split_at_checked(length as usize)?;
            let number = |at| field(item, at).map(u64::from_le_bytes);
            // An item that exceeds the buffer comes without its content. It fits into a leaf of 16 KiB.
            bytes += if length == 0 { 16 << 10 } else { 25 + u64::from(length) };
            // Type 0 has its data in the item.
            let has_extent = kind == EXTENT_DATA && item.get(20).is_some_and(|it| *it != 0);
            if kind == INODE_ITEM {
                created = number(0)?;
            } else if has_extent && number(0)? >= created && seen.insert(number(21)?) {
                bytes = bytes.saturating_add(number(29)?);
            }
            // Limits the memory to about 20 MB. A forgotten extent may count twice.
            if seen.len() > 1 << 20 {
                seen.clear();
            }
            rest = others;
            next = offset.checked_add(1).map_or((kind + 1, 0), |offset| (kind, offset));
        }
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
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
        truncate -s 320M disk; mkfs.$0 -q disk >&2; mkdir top; mount -o loop,$1 disk top; cd top; \
        fill urandom image; fill urandom cut; fill zero zeros; sync -f .; \
        cp --reflink image clone; cp --reflink image rewritten; fill urandom rewritten; truncate -s 8K cut; \
        sync -f .; echo; read end";

    #[test]
    fn a_file_counts_with_the_blocks_that_it_has_allocated() {
        for (name, options, expected) in
            [("xfs", "rw", [0, 4, 4, 0]), ("btrfs", "rw", [0, 4, 4, 4]), ("btrfs", "compress", [0, 4, 0, 4])]
        {
            let root = tempfile::tempdir().unwrap();
            let mut command = Command::new("unshare");
            command.args(["-m", "sh", "-ec", FILES, name, options]).current_dir(&root);
            let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            if shell.stdout.take().unwrap().read_exact(&mut [0]).is_ok() {
                let entry = |name: &str| File::open(format!("/proc/{}/cwd/{name}", shell.id())).unwrap();
                let measure = |file: File| match CopyOnWrite::of(file.as_fd()).unwrap() {
                    CopyOnWrite::Btrfs => btrfs_bytes(entry(".").as_fd(), fstat(&file).unwrap().st_ino),
                    CopyOnWrite::Xfs => unshared_bytes(file.as_fd()),
                };
                let found = ["clone", "rewritten", "zeros", "cut"].map(|name| measure(entry(name)).unwrap() >> 20);
                assert_eq!(found, expected, "{name} with {options}");
            } else {
                println!("UNTESTED: extents on {name}");
            }
            shell.wait().unwrap();
        }
    }
}
