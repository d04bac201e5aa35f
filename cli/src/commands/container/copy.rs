//! `skep cp`: copies files between this machine and a container. Archives are streamed in both directions.

use std::cell::Cell;
use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes};
use futures::StreamExt;
use skep_client::containers::UploadOptions;
use skep_client::{ByteStream, Client};
use tar::EntryType;
use tokio::runtime::Handle;

use crate::platform;
use crate::ui::upload::{self, stream};
use crate::ui::{download, output};

/// Maximum size of the headers of one entry, with its long names. `tar` reads them into memory.
const MAX_HEADERS: u64 = 1 << 20;
/// Maximum size of the headers of all directories, which are kept until the end: half a million directories.
const MAX_DIRECTORY_HEADERS: u64 = 256 << 20;
/// How much of a name a warning shows.
const MAX_NAME_CHARS: usize = 255;

/// Parses `CONTAINER:PATH` or `NODE/CONTAINER:PATH`. `None`: the argument is a local path. As in Docker, one with a
/// colon needs `./` or `/` at its start, or a drive on Windows.
fn parse_container_path(text: &str) -> Option<(&str, &str)> {
    let is_local = text.starts_with('.') || Path::new(text).has_root();
    text.split_once(':').filter(|(container, _)| !container.is_empty() && !is_local)
}

/// Copies files between this machine and a container. `-` means a tar stream on standard input or output.
pub(crate) async fn copy(client: &Client, source: &str, target: &str, archive: bool) -> Result<()> {
    match (parse_container_path(source), parse_container_path(target)) {
        (Some((container, inside)), None) => {
            let pieces = client.containers().download(container, inside).await?;
            if target == "-" {
                return download::write(pieces, None).await;
            }
            let download = Download { pieces, current: Bytes::new(), runtime: Handle::current() };
            let (inside, target) = (inside.to_owned(), PathBuf::from(target));
            tokio::task::spawn_blocking(move || unpack(download, &inside, &target)).await?
        }
        (None, Some((container, inside))) => {
            let (directory, tar) = if source == "-" {
                let tar = stream(|mut out| io::copy(&mut io::stdin().lock(), &mut out).map(drop));
                (inside.to_owned(), tar.left_stream())
            } else {
                let (source, into) = (PathBuf::from(source), is_directory(client, container, inside).await?);
                let (directory, name) = destination(&source, inside, into)?;
                (directory, stream(move |out| pack(&source, &name, out)).right_stream())
            };
            let options = UploadOptions { path: &directory, as_user: archive, keep_directories: true };
            Ok(client.containers().upload(container, &options, tar).await?)
        }
        (Some(_), Some(_)) => bail!("copying between containers is not supported"),
        (None, None) => bail!("must specify at least one container source: write CONTAINER:PATH"),
    }
}

/// Whether a path in a container is a directory. Fails if the path ends with a slash, but is not a directory.
async fn is_directory(client: &Client, container: &str, inside: &str) -> Result<bool> {
    match client.containers().download(container, &format!("{}/", inside.trim_end_matches('/'))).await {
        Ok(_) => Ok(true),
        Err(_) if inside.ends_with('/') => bail!("no such directory: {inside}"),
        Err(_) => Ok(false),
    }
}

/// A blocking reader of a response.
struct Download {
    pieces: ByteStream,
    current: Bytes,
    runtime: Handle,
}

impl Read for Download {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(piece) = self.runtime.block_on(self.pieces.next()) else { return Ok(0) };
            self.current = piece.map_err(io::Error::other)?;
        }
        let length = out.len().min(self.current.len());
        self.current.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}

/// The directory in the container that gets a file or directory, and its name there. The name is empty for
/// `DIRECTORY/.`, which means the content.
fn destination(source: &Path, target: &str, into: bool) -> Result<(String, PathBuf)> {
    let target = Path::new(target);
    source.symlink_metadata().with_context(|| source.display().to_string())?;
    let is_content = source == Path::new(".") || skep_common::path::with_slashes(source).ends_with("/.");
    let (directory, name) = match (into, target.parent(), target.file_name(), source.file_name()) {
        (false, Some(parent), Some(name), _) => (parent, name.into()),
        _ if is_content => (target, PathBuf::new()),
        (.., Some(own)) => (target, own.into()),
        _ => (
            target,
            source
                .canonicalize()?
                .file_name()
                .context("can't copy the root directory (/): name a subdirectory")?
                .into(),
        ),
    };
    Ok((directory.to_string_lossy().into_owned(), name))
}

/// Writes an archive that contains a file or directory under a new name. Symbolic links and hard links stay links, and
/// FIFOs stay FIFOs. Devices and sockets are left out with a warning.
fn pack(source: &Path, name: &Path, out: impl Write) -> io::Result<()> {
    let mut tar = upload::archive(out);
    let (mut pending, mut first_names) = (vec![(source.to_owned(), name.to_owned())], HashMap::new());
    while let Some((path, name)) = pending.pop() {
        let mut append = || {
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                for entry in std::fs::read_dir(&path)? {
                    let entry = entry?;
                    pending.push((entry.path(), name.join(entry.file_name())));
                }
                return if name.as_os_str().is_empty() { Ok(()) } else { tar.append_dir(&name, &path) };
            }
            let empty = |kind: EntryType| {
                let mut header = tar::Header::new_gnu();
                header.set_metadata(&metadata);
                header.set_entry_type(kind);
                header.set_size(0);
                header
            };
            // `append_path_with_name` ignores the name for special files, so they would end up elsewhere.
            if platform::is_fifo(&metadata) {
                return tar.append_data(&mut empty(EntryType::Fifo), &name, io::empty());
            }
            if !metadata.is_file() && !metadata.is_symlink() {
                output::note(format!("WARNING: {} is a device or socket, and is left out", path.display()));
                return Ok(());
            }
            let inode = platform::shared_inode(&metadata);
            match inode.map(|inode| first_names.entry(inode).or_insert_with(|| name.clone())) {
                Some(first) if *first != name => tar.append_link(&mut empty(EntryType::Link), &name, first),
                _ => platform::append(&mut tar, &path, &name),
            }
        };
        append().map_err(|error| io::Error::new(error.kind(), format!("{} can't be sent: {error}", path.display())))?;
    }
    tar.into_inner()?.flush()
}

/// Unpacks an archive of a container: into an existing directory, or under a new name.
fn unpack(tar: impl Read, inside: &str, target: &Path) -> Result<()> {
    // An earlier copy may have created the link. With a slash at its end, the path names the directory instead.
    if target.is_symlink() && target.is_dir() {
        let (link, directory) = (target.display(), target.canonicalize()?);
        bail!(
            "{link} is a symbolic link to {}: remove it, or write {link}/ to copy into that directory",
            directory.display()
        );
    }
    let name = inside.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let temporary = tempfile::tempdir_in(
        target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")),
    )?;
    extract(tar, temporary.path())?;
    let from = if [".", ""].contains(&name) { temporary.path().to_owned() } else { temporary.path().join(name) };
    // The user may have named a symbolic link to a directory. Links below it are never followed.
    let target = if target.is_dir() { target.canonicalize()? } else { target.to_owned() };
    let to = if target.is_dir() && ![".", ""].contains(&name) { target.join(name) } else { target };
    // The copy is on disk before it replaces files, and its names are before the command ends.
    let sync = platform::file_system_sync(temporary.path())?;
    sync()
        .and_then(|()| merge(&from, &to))
        .and_then(|()| sync())
        .with_context(|| format!("{} can't be written", to.display()))
}

/// A reader that fails when it has used its allowance of bytes.
struct Limited<'a, R> {
    inner: R,
    allowance: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(out)?;
        let left = self.allowance.get().checked_sub(length as u64);
        self.allowance.set(left.ok_or_else(|| io::Error::other("the archive has a header that is too long"))?);
        Ok(length)
    }
}

/// Extracts an archive into an empty directory. Its headers can't fill the memory, because any node may have sent it.
fn extract(tar: impl Read, to: &Path) -> Result<()> {
    let allowance = Cell::new(MAX_HEADERS);
    let mut archive = tar::Archive::new(Limited { inner: tar, allowance: &allowance });
    archive.set_preserve_permissions(true);
    let (mut directories, mut directory_headers) = (Vec::new(), 0);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let headers = MAX_HEADERS - allowance.get();
        if entry.header().entry_type().is_dir() {
            directory_headers += headers;
            ensure!(
                directory_headers <= MAX_DIRECTORY_HEADERS,
                "the archive has too many directories; copy it in parts"
            );
            directories.push(entry);
        } else if matches!(entry.header().entry_type(), EntryType::Char | EntryType::Block | EntryType::Fifo) {
            // A device that a container has chosen could open this machine's disks to every user.
            let name = skep_common::text::line(&entry.path()?.to_string_lossy(), MAX_NAME_CHARS);
            output::note(format!("WARNING: {name} is a device or FIFO, and is left out"));
        } else {
            allowance.set(u64::MAX);
            entry.unpack_in(to)?;
        }
        allowance.set(MAX_HEADERS);
    }
    // Inner directories first, because the permissions of a directory may forbid changes in it.
    directories.sort_by(|a, b| b.path_bytes().cmp(&a.path_bytes()));
    for mut directory in directories {
        directory.unpack_in(to)?;
    }
    // The node reports a failure by breaking the connection, also after the end of the archive.
    io::copy(&mut archive.into_inner().inner, &mut io::sink())?;
    Ok(())
}

/// Moves a file or directory. Merges it into an existing directory. Never follows symbolic links, neither from the
/// container nor from an earlier copy.
fn merge(from: &Path, to: &Path) -> std::io::Result<()> {
    let held = to.symlink_metadata().ok();
    if held.as_ref().is_some_and(|held| !(held.is_file() || held.is_dir() || held.is_symlink())) {
        return Err(io::Error::other(format!("{} is a device, FIFO or socket, and is not replaced", to.display())));
    }
    let (is_directory, is_link) = held.map_or((false, false), |held| (held.is_dir(), held.is_symlink()));
    let brings_directory = from.symlink_metadata()?.is_dir();
    if !(brings_directory && is_directory) {
        if brings_directory && is_link {
            // `rename` only replaces a link by a file, not by a directory.
            std::fs::remove_file(to)?;
        }
        return std::fs::rename(from, to);
    }
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        merge(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_paths_are_parsed() {
        assert_eq!(parse_container_path("web:/etc/hosts"), Some(("web", "/etc/hosts")));
        for local in ["/a/b:c", "./a:b", "-", "file", ":x"] {
            assert_eq!(parse_container_path(local), None, "{local}");
        }
        assert_eq!(parse_container_path(r"C:\data").is_none(), cfg!(windows));
    }

    /// An archive with a symbolic link, or with a directory that contains the file `key`.
    #[cfg(unix)]
    fn sent(name: &str, link: Option<&Path>) -> Result<io::Cursor<Vec<u8>>> {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(0);
        match link {
            Some(target) => {
                header.set_entry_type(tar::EntryType::Symlink);
                tar.append_link(&mut header, name, target)?;
            }
            None => tar.append_data(&mut header, format!("{name}/key"), &[][..])?,
        }
        Ok(io::Cursor::new(tar.into_inner()?))
    }

    #[cfg(unix)]
    #[test]
    fn a_target_that_an_earlier_copy_made_a_link_is_refused() -> Result<()> {
        let own = tempfile::tempdir()?;
        let (secret, target) = (own.path().join("secret"), own.path().join("target"));
        std::fs::create_dir(&secret)?;
        unpack(sent("data", Some(&secret))?, "/data", &target)?;
        assert!(unpack(sent("data", None)?, "/data", &target).is_err());
        assert_eq!(std::fs::read_dir(&secret)?.count(), 0);
        unpack(sent("data", None)?, "/data", &own.path().join("target/"))?;
        assert!(secret.join("data/key").is_file());
        Ok(())
    }

    #[cfg(unix)]
    #[test]
    fn links_in_a_copied_archive_are_not_followed() -> Result<()> {
        // The copied path, and the name that is first a symbolic link and then a directory.
        for (inside, name) in [("/data", "data"), ("/data", "data/in/it"), ("/data/.", "in")] {
            let own = tempfile::tempdir()?;
            let (secret, target) = (own.path().join("secret"), own.path().join("target"));
            std::fs::create_dir(&secret)?;
            std::fs::create_dir(&target)?;
            unpack(sent(name, Some(&secret))?, inside, &target)?;
            assert!(target.join(name).is_symlink(), "{inside} {name}");
            unpack(sent(name, None)?, inside, &target)?;
            assert!(target.join(name).join("key").is_file() && !target.join(name).is_symlink(), "{inside} {name}");
            assert_eq!(std::fs::read_dir(&secret)?.count(), 0, "{inside} {name}");
            // A symbolic link doesn't replace a directory.
            assert!(unpack(sent(name, Some(&secret))?, inside, &target).is_err(), "{inside} {name}");
            assert!(target.join(name).join("key").is_file(), "{inside} {name}");
        }
        Ok(())
    }

    #[cfg(unix)]
    #[test]
    fn links_stay_links_and_special_files_are_neither_created_nor_replaced() -> Result<()> {
        use std::os::unix::fs::MetadataExt as _;
        let own = tempfile::tempdir()?;
        let at = |name: &str| own.path().join(name);
        std::fs::create_dir_all(at("from/inner"))?;
        std::fs::write(at("from/file"), "text")?;
        std::fs::hard_link(at("from/file"), at("from/inner/same"))?;
        std::os::unix::fs::symlink("from", at("link"))?;
        drop(std::os::unix::net::UnixListener::bind(at("socket"))?);
        let copy = |source: &str, target: &str| {
            let (mut archive, name) = (Vec::new(), destination(&at(source), "/", true)?.1);
            pack(&at(source), &name, &mut archive)?;
            unpack(archive.as_slice(), &name.to_string_lossy(), &at(target))
        };
        copy("link", "link-copy")?;
        assert!(at("link-copy").is_symlink());
        std::fs::create_dir(at("content"))?;
        copy("link/.", "content")?;
        assert_eq!(at("content/inner/same").metadata()?.nlink(), 2);
        assert!(copy("from/file", "socket").is_err() && !at("socket").is_file());

        let mut device = tar::Header::new_gnu();
        device.set_entry_type(EntryType::Block);
        device.set_size(0);
        let mut tar = tar::Builder::new(Vec::new());
        tar.append_data(&mut device, "disk", io::empty())?;
        extract(tar.into_inner()?.as_slice(), &at("content"))?;
        assert!(!at("content/disk").exists());
        Ok(())
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_fifo_is_sent_under_its_new_name_and_a_socket_is_left_out() -> Result<()> {
        use rustix::fs::{CWD, FileType, Mode, mknodat};
        let own = tempfile::tempdir()?;
        mknodat(CWD, own.path().join("pipe"), FileType::Fifo, Mode::RUSR, 0)?;
        drop(std::os::unix::net::UnixListener::bind(own.path().join("socket"))?);
        let (mut archive, mut sent) = (Vec::new(), Vec::new());
        pack(own.path(), Path::new("new"), &mut archive)?;
        for entry in tar::Archive::new(archive.as_slice()).entries()? {
            let entry = entry?;
            sent.push((entry.path()?.into_owned(), entry.header().entry_type()));
        }
        assert_eq!(sent, [("new".into(), EntryType::Directory), ("new/pipe".into(), EntryType::Fifo)]);
        Ok(())
    }

    #[test]
    fn a_name_without_an_end_is_refused() -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(1 << 32);
        header.set_cksum();
        let error =
            extract(Read::chain(header.as_bytes().as_slice(), io::repeat(b'a')), tempfile::tempdir()?.path()).err();
        assert_eq!(error.context("it was extracted")?.to_string(), "the archive has a header that is too long");
        Ok(())
    }
}
