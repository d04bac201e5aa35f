//! Closes the descriptors that a new process has inherited, before it gives up its privileges.

use std::os::fd::RawFd;
use std::path::Path;
use std::{fs, io};

const DESCRIPTORS: &str = "/proc/self/fd";

/// Closes all descriptors except the standard streams. Call at the start of `main`, before the process has opened a
/// file or started a thread.
///
/// # Errors
/// The descriptors can't be listed.
pub fn close() -> io::Result<()> {
    let entries = fs::read_dir(DESCRIPTORS)?.flatten();
    let listed: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    // One of them was the directory, which is closed now.
    let is_open = |fd: &RawFd| Path::new(DESCRIPTORS).join(fd.to_string()).is_symlink();
    for fd in listed.into_iter().filter(|fd| *fd > 2 && is_open(fd)) {
        // SAFETY: the descriptor is open, and at the start of the process nothing owns it.
        unsafe { rustix::io::close(fd) };
    }
    Ok(())
}
