//! Subvolumes and snapshots of btrfs, and such a file system in an image. The engine uses them for standby copies. All
//! calls block. The numbers are those of `linux/btrfs.h` and `linux/loop.h`.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::ioctl::{Opcode, opcode};
use rustix::mount::MountFlags;

/// The type of btrfs in statfs(2).
pub const MAGIC: i64 = 0x9123_683e;

const GROUP: u8 = 0x94;
const RESIZE: Opcode = opcode::write::<Arguments>(GROUP, 3);
const SYNC: Opcode = opcode::none(GROUP, 8);
const CREATE_SUBVOLUME: Opcode = opcode::write::<Arguments>(GROUP, 14);
const DESTROY_SUBVOLUME: Opcode = opcode::write::<Arguments>(GROUP, 15);
const TREE_SEARCH: Opcode = opcode::read_write::<Arguments>(GROUP, 17);
const CREATE_SNAPSHOT: Opcode = opcode::write::<Arguments>(GROUP, 23);
const DEVICE_INFO: Opcode = opcode::read_write::<Arguments>(GROUP, 30);
const FILE_SYSTEM_INFO: Opcode = opcode::read::<[u64; 128]>(GROUP, 31);
const SEND: Opcode = opcode::write::<[u64; 9]>(GROUP, 38);
const SUBVOLUME_INFO: Opcode = opcode::read::<[u64; 63]>(GROUP, 60);
const LOOP_SET_CAPACITY: Opcode = 0x4c07;
const LOOP_CONFIGURE: Opcode = 0x4c0a;
const LOOP_GET_FREE: Opcode = 0x4c82;

const DEVICE_TREE: u64 = 4;
const DEVICE_EXTENT_KEY: u32 = 204;
const SNAPSHOT_READ_ONLY: u64 = 2;
const SEND_NO_FILE_DATA: u64 = 1;
/// The device ends with its mount, and the image has no second page cache.
const LOOP_AUTOCLEAR_AND_DIRECT_IO: u32 = 4 | 16;
const LOOP_BLOCK_BYTES: u32 = 4096;
/// Other programs compete for free loop devices.
const LOOP_ATTEMPTS: usize = 100;

/// Whether a snapshot can be changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotMode {
    /// As [`send_changes`] needs it.
    ReadOnly,
    /// Like any subvolume.
    Writable,
}

/// The structure of any of the calls above, with its fields by their offsets. None is larger, and their pointers stay
/// null.
#[repr(C, align(8))]
struct Arguments([u8; 4096]);

impl Arguments {
    const ZERO: Self = Self([0; 4096]);

    fn with(mut self, offset: usize, field: impl AsRef<[u8]>) -> Self {
        self.0[offset..].iter_mut().zip(field.as_ref()).for_each(|(to, from)| *to = *from);
        self
    }

    fn number(&self, offset: usize) -> u64 {
        u64::from_ne_bytes(std::array::from_fn(|at| self.0[offset + at]))
    }

    /// Returns the result of the call, and the structure after it.
    fn call(mut self, path: &Path, opcode: Opcode) -> io::Result<(i32, Self)> {
        let result = self.call_on(&File::open(path)?, opcode)?;
        Ok((result, self))
    }

    fn call_on(&mut self, file: &File, opcode: Opcode) -> io::Result<i32> {
        // SAFETY: the kernel reads and writes only within the structure.
        match unsafe { libc::ioctl(file.as_raw_fd(), opcode.into(), self.0.as_mut_ptr()) } {
            -1 => Err(io::Error::last_os_error()),
            result => Ok(result),
        }
    }

    /// Makes a call about an entry of a directory. `offset`: that of the entry's name.
    fn call_for(self, path: &Path, offset: usize, opcode: Opcode) -> io::Result<()> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
        self.with(offset, name.as_bytes()).call(parent, opcode).map(drop)
    }
}

/// Whether a path exists on btrfs.
pub fn contains(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|disk| disk.f_type == MAGIC)
}

/// Creates an empty subvolume.
///
/// # Errors
/// The path exists, or the disk fails.
pub fn create_subvolume(path: &Path) -> io::Result<()> {
    Arguments::ZERO.call_for(path, 8, CREATE_SUBVOLUME)
}

/// Removes a subvolume or snapshot with all its files. The kernel frees their space later.
///
/// # Errors
/// It does not exist, is being sent, or the disk fails.
pub fn remove_subvolume(path: &Path) -> io::Result<()> {
    Arguments::ZERO.call_for(path, 8, DESTROY_SUBVOLUME)
}

/// Commits the file system, and lets the kernel begin to free the space of removed subvolumes. That space is free after
/// the next commit.
///
/// # Errors
/// The disk fails.
pub fn commit(path: &Path) -> io::Result<()> {
    Arguments::ZERO.call(path, SYNC).map(drop)
}

/// Takes a snapshot. It is on disk when this returns.
///
/// # Errors
/// `path` exists, or the disk fails.
pub fn snapshot(subvolume: &Path, path: &Path, access: SnapshotMode) -> io::Result<()> {
    let (source, flags) =
        (File::open(subvolume)?, if access == SnapshotMode::ReadOnly { SNAPSHOT_READ_ONLY } else { 0 });
    let arguments = Arguments::ZERO.with(0, i64::from(source.as_raw_fd()).to_ne_bytes()).with(16, flags.to_ne_bytes());
    arguments.call_for(path, 56, CREATE_SNAPSHOT)
}

/// Whether a subvolume has changed since a read-only snapshot of it. Reads none of its files.
///
/// # Errors
/// One of them does not exist, or the disk fails.
pub fn has_changed(subvolume: &Path, snapshot: &Path) -> io::Result<bool> {
    let known = last_change(snapshot)?;
    if last_change(subvolume)? != known {
        return Ok(true);
    }
    // A change in the page cache may count only when it is written back.
    rustix::fs::syncfs(File::open(subvolume)?)?;
    Ok(last_change(subvolume)? != known)
}

/// The number of the transaction that has last changed a subvolume. It rises within a file system.
///
/// # Errors
/// The subvolume does not exist, or the disk fails.
pub fn last_change(subvolume: &Path) -> io::Result<u64> {
    Ok(Arguments::ZERO.call(subvolume, SUBVOLUME_INFO)?.1.number(344))
}

/// Writes what differs between two read-only snapshots, as a send stream of version 1 without the data of files.
///
/// # Errors
/// `output` is closed, or the disk fails.
pub fn send_changes(old: &Path, new: &Path, output: BorrowedFd<'_>) -> io::Result<()> {
    let parent_root = Arguments::ZERO.call(old, SUBVOLUME_INFO)?.1.number(0);
    let arguments = Arguments::ZERO.with(0, i64::from(output.as_raw_fd()).to_ne_bytes());
    arguments.with(24, parent_root.to_ne_bytes()).with(32, SEND_NO_FILE_DATA.to_ne_bytes()).call(new, SEND).map(drop)
}

/// Mounts the file system in an image. The kernel keeps `image` open, and so its lock, until the last mount is gone.
///
/// # Errors
/// The kernel has no loop devices or no btrfs, or the image is damaged.
pub fn mount_image(image: &File, target: &Path) -> io::Result<()> {
    for _ in 0..LOOP_ATTEMPTS {
        let path = format!("/dev/loop{}", Arguments::ZERO.call(Path::new("/dev/loop-control"), LOOP_GET_FREE)?.0);
        let device = File::options().read(true).write(true).open(&path)?;
        let config = Arguments::ZERO.with(0, image.as_raw_fd().to_ne_bytes()).with(4, LOOP_BLOCK_BYTES.to_ne_bytes());
        match config.with(60, LOOP_AUTOCLEAR_AND_DIRECT_IO.to_ne_bytes()).call_on(&device, LOOP_CONFIGURE) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => continue,
            configured => configured?,
        };
        // Reading must be no change, and a discard would return the image's blocks to the disk.
        return Ok(rustix::mount::mount(&path, target, "btrfs", MountFlags::NOATIME, c"nodiscard")?);
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

/// Lets a mounted file system use all of its image, after that has grown.
///
/// # Errors
/// The disk fails.
pub fn grow_to_image(target: &Path) -> io::Result<()> {
    refresh_device_size(target)?;
    Arguments::ZERO.with(8, "max").call(target, RESIZE).map(drop)
}

/// Shrinks a mounted file system, and then its image. The kernel moves the data that is beyond the new end.
///
/// The image is cut only when the new size of the file system is on disk. So a crash leaves at worst an image with an
/// unused end, which the next call removes.
///
/// # Errors
/// The data does not fit, the kernel has not released the space of deleted files yet, or the disk fails.
pub fn shrink_image(image: &File, target: &Path, bytes: u64) -> io::Result<()> {
    let root = File::open(target)?;
    Arguments::ZERO.with(8, bytes.to_string()).call_on(&root, RESIZE)?;
    rustix::fs::syncfs(&root)?;
    image.sync_all()?;
    image.set_len(bytes)?;
    image.sync_all()?;
    refresh_device_size(target)
}

/// How much of its device a mounted file system has assigned to data or to metadata. Neither can use the other's part.
///
/// # Errors
/// The path is not on btrfs.
pub fn allocated_bytes(target: &Path) -> io::Result<u64> {
    Ok(device_info(target)?.number(24))
}

/// The space that writes in the page cache will take. statfs(2) still counts it as free.
///
/// # Errors
/// The path is not on btrfs, or sysfs is not mounted.
pub fn pending_bytes(target: &Path) -> io::Result<u64> {
    let (_, info) = Arguments::ZERO.call(target, FILE_SYSTEM_INFO)?;
    let hex = |range: Range<usize>| String::from_iter(info.0[range].iter().map(|byte| format!("{byte:02x}")));
    let uuid = [16..20, 20..22, 22..24, 24..26, 26..32].map(hex).join("-");
    let read = |kind| std::fs::read_to_string(format!("/sys/fs/btrfs/{uuid}/allocation/{kind}/bytes_may_use"));
    read("data").or_else(|_| read("mixed"))?.trim().parse().map_err(io::Error::other)
}

/// The end of the last part of its device that a mounted file system has assigned to data or to metadata. It writes
/// nothing beyond that before it has assigned more. The search begins at `from`, which is also the least result.
///
/// # Errors
/// The path is not on btrfs.
pub fn allocated_end(target: &Path, from: u64) -> io::Result<u64> {
    // The lengths of `btrfs_ioctl_search_key`, `btrfs_ioctl_search_header` and `btrfs_dev_extent`.
    const KEY: usize = 104;
    const HEADER: usize = 32;
    const EXTENT: usize = 48;
    let (device, kind, mut end) = (1_u64.to_ne_bytes(), DEVICE_EXTENT_KEY.to_ne_bytes(), from);
    loop {
        let search = Arguments::ZERO.with(0, DEVICE_TREE.to_ne_bytes()).with(8, device).with(16, device);
        let search = search.with(24, end.to_ne_bytes()).with(32, [0xff; 8]).with(48, [0xff; 8]);
        let (_, found) = search.with(56, kind).with(60, kind).with(64, [0xff; 4]).call(target, TREE_SEARCH)?;
        let count = u32::from_ne_bytes(std::array::from_fn(|at| found.0[64 + at]));
        let Some(last) = (count as usize).checked_sub(1) else { return Ok(end) };
        let header = KEY + last * (HEADER + EXTENT);
        end = found.number(header + 16) + u64::from_le(found.number(header + HEADER + 24));
    }
}

fn device_info(target: &Path) -> io::Result<Arguments> {
    Ok(Arguments::ZERO.with(0, 1_u64.to_ne_bytes()).call(target, DEVICE_INFO)?.1)
}

/// Gives the loop device of a mounted file system the size of its image.
fn refresh_device_size(target: &Path) -> io::Result<()> {
    let info = device_info(target)?;
    let device = CStr::from_bytes_until_nul(&info.0[3072..]).map_err(io::Error::other)?;
    Arguments::ZERO.call(Path::new(OsStr::from_bytes(device.to_bytes())), LOOP_SET_CAPACITY).map(drop)
}
