//! What differs between Linux, macOS and Windows, apart from the terminal and the set of commands.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::io;
use std::path::Path;

use skep_model::binary::BinaryVersion;
#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// The version of this binary.
#[cfg(target_os = "linux")]
pub(crate) fn version() -> BinaryVersion {
    skep_daemon::version()
}

/// The version of this binary. A client knows no formats.
#[cfg(not(target_os = "linux"))]
pub(crate) fn version() -> BinaryVersion {
    let commit = option_env!("SKEP_COMMIT").unwrap_or_default().to_owned();
    BinaryVersion { version: env!("CARGO_PKG_VERSION").to_owned(), commit, ..BinaryVersion::default() }
}

/// What `skep --version` prints after the name.
pub(crate) fn version_text() -> String {
    if cfg!(target_os = "linux") { version().to_string() } else { format!("{} (client)", version().version) }
}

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
