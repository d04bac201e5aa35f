//! What differs between Linux, macOS and Windows, apart from the terminal and the set of commands.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::io;
use std::path::Path;

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// A function that writes all changes in the file system of a directory to the disk, even if the directory is moved.
#[cfg(target_os = "linux")]
pub(crate) fn file_system_sync(directory: &Path) -> io::Result<impl Fn() -> io::Result<()>> {
    let disk = std::fs::File::open(directory)?;
    Ok(move || rustix::fs::syncfs(&disk).map_err(io::Error::from))
}

/// Other systems have no call for that.
#[cfg(not(target_os = "linux"))]
pub(crate) fn file_system_sync(_: &Path) -> io::Result<impl Fn() -> io::Result<()>> {
    Ok(|| Ok(()))
}
