//! Reads the files of a volume for the library. Never follows a symbolic link, and never leaves the directory.
//!
//! The holes of a changed file are read as zeros, which takes as long as data.
//!
//! The next backup skips a file whose times are the same. But a store into mapped memory sets them only if the page was
//! clean. So a walk first writes back the whole file system, and then each file that has changed since.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{ReadSource, ReadSourceEntry, RusticResult};
use rustix::fs::{FileType, OFlags, Stat, fstat, syncfs};
use rustix::io::Errno;
use skep_tree::{MAX_DEPTH, attributes, root};

use super::backend::Backend;
use super::invalid;
use super::mode::mode_out;
use crate::output::DUMP;

/// More than the longest tick of a file system's clock.
const CLOCK_TICK_SECONDS: i64 = 2;

type Entry = ReadSourceEntry<Content>;

/// A directory that is backed up under another path.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) directory: PathBuf,
    /// Another directory, whose dump counts as a file of the first one.
    pub(super) dump_directory: Option<PathBuf>,
    /// Its path in the snapshot: `/NAME`.
    pub(super) path: PathBuf,
    /// Receives the progress and all errors, because the library would skip the file and report success.
    pub(super) backend: Arc<Backend>,
}

/// Returns each directory before its entries, which are sorted by name.
pub(super) struct Walker {
    source: Source,
    has_started: bool,
    /// Files that last changed before this time have no dirty page. In Unix seconds.
    clean_before: i64,
    /// The open directories, from the top to the current one.
    levels: Vec<Level>,
}

struct Level {
    directory: OwnedFd,
    path: PathBuf,
    names: std::vec::IntoIter<OsString>,
}

/// The content of a regular file. It ends at the size that the file had when it was opened.
pub(super) struct Content {
    file: io::Take<File>,
    path: PathBuf,
    backend: Arc<Backend>,
}

impl ReadSource for Source {
    type Open = Content;
    type Iter = Walker;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Walker {
        Walker {
            source: self.clone(),
            has_started: false,
            clean_before: Timestamp::now().as_second() - CLOCK_TICK_SECONDS,
            levels: Vec::new(),
        }
    }
}

impl Iterator for Walker {
    type Item = RusticResult<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance().map_err(|error| self.source.backend.fail(error)).ok().flatten().map(Ok)
    }
}

impl Walker {
    fn advance(&mut self) -> io::Result<Option<Entry>> {
        if !std::mem::replace(&mut self.has_started, true) {
            let top = root::Root::open_path(&self.source.directory)?.as_fd().try_clone_to_owned()?;
            // A full disk may fail this, and still needs its backup.
            let _ = syncfs(&top);
            return self.enter(top, self.source.path.clone()).map(Some);
        }
        while let Some(level) = self.levels.last_mut() {
            self.source.backend.check()?;
            let Some(name) = level.names.next() else {
                self.levels.pop();
                continue;
            };
            let path = level.path.join(&name);
            match self.entry(&name, &path) {
                Ok(Some(entry)) => return Ok(Some(entry)),
                Ok(None) => {}
                // A process removed or replaced the entry since the directory was read.
                Err(error) if is_gone(&error) => {}
                Err(error) => return Err(root::at("read", &path, error)),
            }
        }
        Ok(None)
    }

    fn enter(&mut self, directory: OwnedFd, path: PathBuf) -> io::Result<Entry> {
        if self.levels.len() > MAX_DEPTH {
            return Err(invalid(format!("it is more than {MAX_DEPTH} directories deep")));
        }
        let node = node(&path, NodeType::Dir, &fstat(&directory)?, Some(directory.as_fd()))?;
        let mut names = root::names(&directory)?;
        if self.levels.is_empty()
            && self.source.dump_directory.is_some()
            && let Err(at) = names.binary_search(&DUMP.into())
        {
            names.insert(at, DUMP.into());
        }
        self.levels.push(Level { names: names.into_iter(), directory, path: path.clone() });
        Ok(Entry { path, node, open: None })
    }

    /// Reads an entry of the current directory. `None`: it is not backed up.
    fn entry(&mut self, name: &OsStr, path: &Path) -> io::Result<Option<Entry>> {
        let Some(parent) = self.levels.last().map(|level| level.directory.as_fd()) else { return Ok(None) };
        let of_dump = self.source.dump_directory.as_ref().filter(|_| self.levels.len() == 1 && name == DUMP);
        let of_dump = of_dump.map(File::open).transpose()?;
        let parent = of_dump.as_ref().map_or(parent, AsFd::as_fd);
        let Some(mut stat) = root::lookup(parent, name)? else { return Ok(None) };
        let mut file = None;
        let kind = match root::kind(&stat) {
            FileType::Directory => {
                let inner = root::open_directory(parent, name)?;
                return self.enter(inner, path.to_owned()).map(Some);
            }
            FileType::RegularFile => {
                let handle = root::open_entry(parent, name, OFlags::PATH)?;
                stat = fstat(&handle)?;
                if root::kind(&stat) != FileType::RegularFile {
                    return Ok(None);
                }
                let opened = File::from(root::reopen_regular(handle.as_fd())?);
                if stat.st_ctime >= self.clean_before {
                    let _ = opened.sync_data();
                }
                file = Some(opened);
                NodeType::File
            }
            FileType::Symlink => NodeType::from_link(Path::new(&root::link(parent, name)?)),
            FileType::BlockDevice => NodeType::Dev { device: stat.st_rdev },
            FileType::CharacterDevice => NodeType::Chardev { device: stat.st_rdev },
            FileType::Fifo => NodeType::Fifo,
            // Without its process, a socket has no use.
            _ => return Ok(None),
        };
        let node = node(path, kind, &stat, file.as_ref().map(AsFd::as_fd))?;
        let (backend, size) = (&self.source.backend, node.meta.size);
        backend.context.count(|summary| {
            summary.files += 1;
            summary.size = summary.size.saturating_add(size);
        });
        let open =
            file.map(|file| Content { file: file.take(size), path: path.to_owned(), backend: Arc::clone(backend) });
        Ok(Some(Entry { path: path.to_owned(), node, open }))
    }
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.backend.check()?;
        match self.file.read(buffer) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                let kind = error.kind();
                self.backend.fail(root::at("read", &self.path, error));
                Err(kind.into())
            }
            result => result.inspect(|length| self.backend.context.advance(*length as u64)),
        }
    }
}

impl Drop for Content {
    /// A file that is as in the last snapshot is dropped without being read.
    fn drop(&mut self) {
        self.backend.context.advance(self.file.limit());
    }
}

fn is_gone(error: &io::Error) -> bool {
    [Errno::NOENT, Errno::LOOP, Errno::NOTDIR, Errno::NXIO]
        .iter()
        .any(|gone| error.raw_os_error() == Some(gone.raw_os_error()))
}

/// Describes a file. `opened`: the file, if its extended attributes are backed up.
fn node(path: &Path, kind: NodeType, stat: &Stat, opened: Option<BorrowedFd<'_>>) -> io::Result<Node> {
    let time = |seconds: i64, nanoseconds: u64| {
        Some(Timestamp::new(seconds, i32::try_from(nanoseconds).unwrap_or(0)).unwrap_or_default())
    };
    let mtime = time(stat.st_mtime, stat.st_mtime_nsec);
    #[allow(clippy::useless_conversion, reason = "the number is 32 bits wide on ARM64")]
    let links = u64::from(stat.st_nlink);
    let mut meta = Metadata {
        mode: Some(mode_out(&kind, stat.st_mode)),
        mtime,
        // The real access time would change the tree blob at each backup.
        atime: mtime,
        ctime: time(stat.st_ctime, stat.st_ctime_nsec),
        uid: Some(stat.st_uid),
        gid: Some(stat.st_gid),
        inode: stat.st_ino,
        device_id: stat.st_dev,
        size: if kind == NodeType::File { u64::try_from(stat.st_size).unwrap_or(0) } else { 0 },
        links: if kind == NodeType::Dir { 0 } else { links },
        ..Metadata::default()
    };
    for (name, value) in opened.map(attributes).transpose()?.unwrap_or_default() {
        // The library does not export the type of an attribute, so only deserialization can create one.
        let named = serde_json::json!({ "name": String::from_utf8_lossy(&name), "value": null });
        meta.extended_attributes.push(serde_json::from_value(named)?);
        if let Some(attribute) = meta.extended_attributes.last_mut() {
            attribute.value = Some(value);
        }
    }
    Ok(Node::new_node(path.file_name().unwrap_or_default(), kind, meta))
}
