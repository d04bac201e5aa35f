//! Files and programs on Linux and macOS.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use tokio::net::UnixStream;

/// The program that shows an address in the user's browser, and its first arguments.
pub(crate) const BROWSER: (&str, &[&str]) = (if cfg!(target_os = "macos") { "open" } else { "xdg-open" }, &[]);

/// Whether several `ssh` processes can use one connection.
pub(crate) const SSH_SHARES_CONNECTIONS: bool = true;

/// A standard stream as a file, without the buffer of the standard library.
pub(crate) fn duplicate(stream: impl AsFd) -> io::Result<File> {
    Ok(stream.as_fd().try_clone_to_owned()?.into())
}

/// The permissions of a new file, before the user's mask is applied.
pub(crate) fn default_permissions() -> Option<Permissions> {
    Some(Permissions::from_mode(0o666))
}

/// Adds a file, a directory without its entries, or a symbolic link to an archive.
pub(crate) fn append(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    archive.append_path_with_name(path, name)
}

pub(crate) fn is_fifo(metadata: &Metadata) -> bool {
    metadata.file_type().is_fifo()
}

/// The device and inode of a file that has several names.
pub(crate) fn shared_inode(metadata: &Metadata) -> Option<(u64, u64)> {
    (metadata.is_file() && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()))
}

/// The address of the user's SSH agent.
pub(crate) fn default_agent() -> Option<PathBuf> {
    std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from)
}

/// Whether a path can be the address of an SSH agent.
pub(crate) fn is_agent(path: &Path) -> io::Result<bool> {
    Ok(path.metadata()?.file_type().is_socket())
}

pub(crate) async fn connect_agent(path: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(path).await
}
