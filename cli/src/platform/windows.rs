//! Files and programs on Windows. The module `unix` documents the items.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::windows::io::AsHandle;
use std::path::{Path, PathBuf};

use tokio::net::windows::named_pipe::{ClientOptions, NamedPipeClient};

/// Unlike `start`, this needs no shell, which would interpret characters of the address.
pub(crate) const BROWSER: (&str, &[&str]) = ("rundll32", &["url.dll,FileProtocolHandler"]);

pub(crate) const SSH_SHARES_CONNECTIONS: bool = false;

/// The start of the path of a named pipe.
const PIPES: &str = r"\\.\pipe\";

pub(crate) fn duplicate(stream: impl AsHandle) -> io::Result<File> {
    Ok(stream.as_handle().try_clone_to_owned()?.into())
}

/// A new file inherits the rights of its directory.
pub(crate) fn default_permissions() -> Option<Permissions> {
    None
}

/// Windows has no modes, and any file may be a script. So all are executable, as with Docker's client.
pub(crate) fn append(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&metadata);
    header.set_mode(0o755);
    if metadata.is_symlink() {
        archive.append_link(&mut header, name, path.read_link()?)
    } else if metadata.is_dir() {
        archive.append_data(&mut header, name, io::empty())
    } else {
        archive.append_data(&mut header, name, File::open(path)?)
    }
}

pub(crate) fn is_fifo(_: &Metadata) -> bool {
    false
}

/// The standard library does not tell, so each name of a file is sent as a copy.
pub(crate) fn shared_inode(_: &Metadata) -> Option<(u64, u64)> {
    None
}

/// The agent of the OpenSSH that comes with Windows.
pub(crate) fn default_agent() -> Option<PathBuf> {
    Some(format!("{PIPES}openssh-ssh-agent").into())
}

pub(crate) fn is_agent(path: &Path) -> io::Result<bool> {
    Ok(path.to_string_lossy().starts_with(PIPES))
}

pub(crate) async fn connect_agent(path: &Path) -> io::Result<NamedPipeClient> {
    ClientOptions::new().open(path)
}
