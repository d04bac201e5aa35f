//! Opens the entries of a tree that processes change at the same time.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;
use skep_tree::{MAX_DEPTH, root};

use crate::Error;

/// What an entry counts for in sizes besides its content, so that empty files advance the progress too.
pub(crate) const ENTRY_BYTES: u64 = 256;

/// A file that is held without being opened: its type can't change, and a device or pipe notices nothing.
pub(crate) struct Pinned {
    place: File,
    pub(crate) metadata: Metadata,
}

impl Pinned {
    pub(crate) fn top(path: &Path) -> io::Result<Self> {
        Self::new(File::open(path)?)
    }

    fn new(place: File) -> io::Result<Self> {
        Ok(Self { metadata: place.metadata()?, place })
    }

    /// An entry of this directory. `None`: it is gone.
    pub(crate) fn entry(&self, name: &OsStr) -> io::Result<Option<Self>> {
        let entry = match root::open_entry(self.place.as_fd(), name, OFlags::PATH) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => Self::new(opened?.into())?,
        };
        if entry.metadata.is_dir() && entry.metadata.dev() != self.metadata.dev() {
            return Err(io::Error::other("another file system is mounted there, inside the volume; unmount it"));
        }
        Ok(Some(entry))
    }

    /// Opens this directory. `depth`: the number of directories above it.
    pub(crate) fn open_directory(&self, depth: usize) -> io::Result<(OwnedFd, Vec<OsString>)> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!("it is more than {MAX_DEPTH} directories deep")));
        }
        let directory = OwnedFd::from(self.open()?);
        match root::names(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((directory, Vec::new())),
            names => Ok((directory, names?)),
        }
    }

    /// Opens this regular file or directory for reading.
    pub(crate) fn open(&self) -> io::Result<File> {
        debug_assert!(self.metadata.is_file() || self.metadata.is_dir(), "opening a device may have an effect");
        let flags = OFlags::NOATIME.bits().cast_signed();
        File::options().read(true).custom_flags(flags).open(format!("/proc/self/fd/{}", self.place.as_raw_fd()))
    }

    /// Where this symbolic link leads.
    pub(crate) fn link_target(&self) -> io::Result<OsString> {
        root::link(self.place.as_fd(), OsStr::new(""))
    }

    /// The properties that the file has now.
    pub(crate) fn current(&self) -> io::Result<Metadata> {
        self.place.metadata()
    }

    /// A size that does not depend on the file system.
    pub(crate) fn length(&self) -> u64 {
        ENTRY_BYTES + if self.metadata.is_file() { self.metadata.size() } else { 0 }
    }

    /// The bytes of the content without holes. A file system that compresses uses fewer.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.metadata.blocks().saturating_mul(512)
    }
}

/// The sum of [`Pinned::length`] over all entries below a directory. A copy has the same sum as its original.
pub(crate) fn total_length(directory: &Pinned, depth: usize) -> io::Result<u64> {
    let mut sum = 0_u64;
    for name in directory.open_directory(depth)?.1 {
        let Some(entry) = directory.entry(&name)? else { continue };
        let below = if entry.metadata.is_dir() { total_length(&entry, depth + 1)? } else { 0 };
        sum = sum.wrapping_add(entry.length()).wrapping_add(below);
    }
    Ok(sum)
}

/// Adds the path within the tree to an error.
pub(crate) fn unreadable(path: &Path) -> impl Fn(io::Error) -> Error {
    move |source| Error::Read { path: path.to_owned(), source }
}

/// The bytes that a copy of the tree at `path` needs.
///
/// # Errors
/// The tree can't be read, is too deep, or contains another file system.
pub fn measure_tree(path: &Path) -> Result<u64, Error> {
    measure(&Pinned::top(path).map_err(unreadable(path))?, Path::new("/"), 0, &mut HashSet::new())
}

/// The bytes that a copy of a directory's entries needs. `linked`: the files with several names that are counted
/// already.
fn measure(directory: &Pinned, path: &Path, depth: usize, linked: &mut HashSet<u64>) -> Result<u64, Error> {
    let mut bytes = 0_u64;
    for name in directory.open_directory(depth).map_err(unreadable(path))?.1 {
        let path = path.join(&name);
        let Some(entry) = directory.entry(&name).map_err(unreadable(&path))? else { continue };
        if entry.metadata.is_dir() {
            bytes = bytes.saturating_add(measure(&entry, &path, depth + 1, linked)?);
        } else if entry.metadata.nlink() > 1 && !linked.insert(entry.metadata.ino()) {
            continue;
        }
        bytes = bytes.saturating_add(ENTRY_BYTES + entry.content_bytes());
    }
    Ok(bytes)
}
