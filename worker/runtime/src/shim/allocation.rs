//! Implements [`crate::Security::sparse_allocation`]: one `fallocate` fills a disk faster than anything can react.
//!
//! A second seccomp filter passes the call to the shim, which extends the file and leaves a hole. An error is not
//! enough: `posix_fallocate` of musl has no fallback, and PostgreSQL needs it for shared memory.

use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use procfs::process::Process;
use rustix::fs::{FallocateFlags, fallocate, fstat, fstatfs, ftruncate};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::Error;
use crate::security::seccomp;

const UNSUPPORTED: ScmpAction = ScmpAction::Errno(libc::EOPNOTSUPP);
/// Type and number of the ioctls that allocate: both variants of `ALLOCSP`, `FREESP` and `RESVSP`, `ZERO_RANGE`, and
/// `FSSETXATTR`, which sets how much XFS allocates for each write.
const IOCTLS: [u64; 8] = [0x580a, 0x5824, 0x580b, 0x5825, 0x5828, 0x582a, 0x5839, 0x5820];
/// The ioctls that share blocks, for which no file would count: `FICLONE`, `FICLONERANGE`, `FIDEDUPERANGE`, and both
/// variants of `SNAP_CREATE` and `SUBVOL_CREATE` of btrfs.
const SHARING_IOCTLS: [u64; 7] = [0x9409, 0x940d, 0x9436, 0x9401, 0x9417, 0x940e, 0x9418];
/// Marks 64-bit architectures in `seccomp_data`. The others split the arguments of `fallocate`.
const ARCH_64BIT: u32 = 0x8000_0000;

/// Loads the filter for process 1. Returns the listener for [`answer`].
pub(super) fn intercept() -> Result<OwnedFd, Error> {
    let listener = load(ScmpAction::Notify)?.get_notify_fd().map_err(seccomp::Error::from)?;
    // SAFETY: the library has opened the descriptor, and does not close it.
    Ok(unsafe { OwnedFd::from_raw_fd(listener) })
}

/// Loads the filter for a program of `exec`, which has no connection to the shim.
pub(super) fn refuse() -> Result<(), Error> {
    Ok(load(UNSUPPORTED).map(drop)?)
}

fn load(on_fallocate: ScmpAction) -> Result<ScmpFilterContext, seccomp::Error> {
    let mut filter = seccomp::context(ScmpAction::Allow)?;
    let mut add = |action, name, mask, value| -> Result<(), SeccompError> {
        let condition = ScmpArgCompare::new(1, ScmpCompareOp::MaskedEqual(mask), value);
        filter.add_rule_conditional(action, ScmpSyscall::from_name(name)?, &[condition]).map(drop)
    };
    add(on_fallocate, "fallocate", FallocateFlags::PUNCH_HOLE.bits().into(), 0)?;
    IOCTLS.into_iter().chain(SHARING_IOCTLS).try_for_each(|request| add(UNSUPPORTED, "ioctl", 0xffff, request))?;
    // A lease keeps the daemon from opening the file for its extents. The error says that leases are turned off.
    for name in ["fcntl", "fcntl64"] {
        add(ScmpAction::Errno(libc::EINVAL), name, 0xffff_ffff, libc::F_SETLEASE.unsigned_abs().into())?;
    }
    // It shares blocks too. After this error, programs copy the data themselves.
    filter.add_rule(ScmpAction::Errno(libc::EXDEV), ScmpSyscall::from_name("copy_file_range")?)?;
    // A rule keeps a removed file, and /proc does not show that. The error says that Landlock is turned off.
    if let Ok(call) = ScmpSyscall::from_name("landlock_create_ruleset") {
        filter.add_rule(UNSUPPORTED, call)?;
    }
    filter.set_ctl_nnp(false)?;
    filter.load()?;
    Ok(filter)
}

/// Answers one call. The listener must be readable.
pub(super) fn answer(listener: &OwnedFd) {
    // SAFETY: the structure has only integers.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one such structure.
    if unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) } != 0 {
        return;
    }
    let result = file_of(listener, &call).ok_or(Errno::BADF).and_then(|file| extend(&file, &call.data));
    let error = result.err().map_or(0, |errno| -errno.raw_os_error());
    let mut response = libc::seccomp_notif_resp { id: call.id, val: 0, error, flags: 0 };
    // SAFETY: the kernel reads one such structure. It fails if the caller no longer waits.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
}

/// A duplicate of the caller's descriptor, and so with the caller's access mode.
fn file_of(listener: &OwnedFd, call: &libc::seccomp_notif) -> Option<OwnedFd> {
    let thread = Process::new(call.pid.try_into().ok()?).ok()?;
    let process = pidfd_open(Pid::from_raw(thread.status().ok()?.tgid)?, PidfdFlags::empty()).ok()?;
    let file = pidfd_getfd(process, call.data.args[0].try_into().ok()?, PidfdGetfdFlags::empty()).ok()?;
    // SAFETY: the kernel reads one number. If the caller still waits, its process id was not reused.
    let waits = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const call.id) };
    (waits == 0).then_some(file)
}

fn extend(file: &OwnedFd, call: &libc::seccomp_data) -> Result<(), Errno> {
    let [_, mode, offset, length, ..] = call.args;
    let keeps_size = mode == u64::from(FallocateFlags::KEEP_SIZE.bits());
    if call.arch & ARCH_64BIT == 0 || !(mode == 0 || keeps_size) {
        return Err(Errno::OPNOTSUPP);
    }
    let end = offset.checked_add(length).filter(|_| length > 0).ok_or(Errno::INVAL)?;
    let (growth, disk) = (end.saturating_sub(fstat(file)?.st_size.unsigned_abs()), fstatfs(file)?);
    if disk.f_blocks > 0 && growth.min(length) > disk.f_bavail.saturating_mul(disk.f_bsize.unsigned_abs()) {
        return Err(Errno::NOSPC);
    }
    match disk.f_type {
        _ if keeps_size || growth == 0 => Ok(()),
        // A page of memory would be charged to the shim.
        libc::TMPFS_MAGIC | libc::HUGETLBFS_MAGIC => ftruncate(file, end),
        // This can't cut off what another thread has just appended.
        _ => fallocate(file, FallocateFlags::empty(), end - 1, 1),
    }
}
