//! Creates a process in new namespaces, with clone3(2).

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

/// Forks into new namespaces. Returns the child's process id and pidfd in the parent, and `None` in the child.
///
/// # Safety
/// The calling process has one thread.
pub(super) unsafe fn clone(flags: u64) -> io::Result<Option<(i32, OwnedFd)>> {
    let mut pidfd = -1_i32;
    // SAFETY: the structure is plain data, for which all zeros are valid.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.flags = flags | u64::from(libc::CLONE_PIDFD.unsigned_abs());
    arguments.pidfd = &raw mut pidfd as u64;
    // A sibling inherits the signal.
    if flags & u64::from(libc::CLONE_PARENT.unsigned_abs()) == 0 {
        arguments.exit_signal = u64::from(libc::SIGCHLD.unsigned_abs());
    }
    // SAFETY: without CLONE_VM the child goes on with a copy of this memory, and the kernel writes one descriptor.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, size_of_val(&arguments)) };
    match i32::try_from(pid) {
        Ok(0) => Ok(None),
        // SAFETY: the kernel has just opened it for this process.
        Ok(pid) if pid > 0 => Ok(Some((pid, unsafe { OwnedFd::from_raw_fd(pidfd) }))),
        _ => Err(io::Error::last_os_error()),
    }
}
