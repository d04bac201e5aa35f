//! Restores a snapshot into an empty directory.
//!
//! The content of a repository is not trusted: names are checked, links are never followed, and nothing that exists is
//! replaced.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, Node, NodeType};
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod, fchown, fsetxattr,
    futimens, linkat, mkdirat, mknodat, openat, symlinkat, utimensat,
};
use rustix::io::Errno;
use skep_tree::{MAX_DEPTH, Root, root};

use super::backend::Backend;
use super::mode::mode_in;
use super::{Indexed, Repository, Snapshot, Summary, invalid, library_error, read_blob, read_tree};

/// Blocks with zeros only are not written, so that sparse files stay sparse.
const BLOCK: usize = 64 << 10;

struct Restorer<'a> {
    library: &'a Indexed,
    backend: &'a Backend,
    into: &'a Root,
    /// The only name that is restored in the top directory.
    only: Option<&'a str>,
    /// The directory that is being restored.
    path: PathBuf,
    /// The first restored path of each file with several hard links.
    links: HashMap<(u64, u64), PathBuf>,
}

impl Repository {
    /// Restores the directory of a snapshot into an empty one, which gets its owner, mode and times.
    ///
    /// # Errors
    /// A file that can't be read from the repository or written. Some files are restored then.
    pub(crate) fn restore(&self, snapshot: &Snapshot, into: &Path) -> io::Result<Summary> {
        self.restore_part(snapshot, None, into)
    }

    /// Like [`Self::restore`]. `only`: the name of the one entry of that directory that is restored.
    pub(crate) fn restore_part(&self, snapshot: &Snapshot, only: Option<&str>, into: &Path) -> io::Result<Summary> {
        self.with_lock(false, || self.write_files(snapshot, only, into))
    }

    /// Like [`Self::restore`], but does not wait for a clean-up: the lost node of the volume may have left its lock. If
    /// one does run and removes a file that is needed, this fails, because each blob is checked.
    pub(crate) fn recover(&self, snapshot: &Snapshot, into: &Path) -> io::Result<Summary> {
        match self.is_locked_exclusively()? {
            true => self.write_files(snapshot, None, into),
            false => self.restore(snapshot, into),
        }
    }

    fn write_files(&self, snapshot: &Snapshot, only: Option<&str>, into: &Path) -> io::Result<Summary> {
        let (into, backend) = (Root::open_path(into)?, &*self.backend);
        backend.context.count(|summary| *summary = Summary::default());
        backend.context.begin(snapshot.size);
        // The checked index leaves out lost pack files, whose blobs may exist twice. It fails on any truncated
        // file.
        let library = match self.library()?.to_indexed_checked() {
            Ok(library) => library,
            Err(_) => self.library()?.to_indexed().map_err(library_error)?,
        };
        let path = snapshot.paths.first().map_or("", String::as_str);
        let missing = || invalid(format!("the snapshot has no directory {path}"));
        // Backups by restic itself have all directories of the path.
        let mut top: Option<Node> = None;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let tree = top.map_or(Some(snapshot.tree), |node| node.subtree).ok_or_else(missing)?;
            let mut nodes = read_tree(&library, tree)?.nodes.into_iter();
            top = Some(nodes.find(|node| node.name().as_bytes() == name.as_bytes()).ok_or_else(missing)?);
        }
        let (path, links) = (PathBuf::new(), HashMap::new());
        let mut restorer = Restorer { library: &library, backend, into: &into, only, path, links };
        restorer.directory(&top.ok_or_else(missing)?, into.as_fd(), 0)?;
        Ok(backend.context.summary())
    }
}

impl Restorer<'_> {
    fn directory(&mut self, node: &Node, directory: BorrowedFd<'_>, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(invalid(format!("the snapshot is more than {MAX_DEPTH} directories deep")));
        }
        self.backend.check()?;
        let tree = node.subtree.ok_or_else(|| invalid("a directory of the snapshot has no content"))?;
        for node in read_tree(self.library, tree)?.nodes {
            let name = node.name();
            let name: &OsStr = &name;
            if matches!(name.as_bytes(), b"" | b"." | b"..") || name.as_bytes().iter().any(|byte| b"/\0".contains(byte))
            {
                return Err(invalid(format!("the snapshot has an invalid file name {:?}", name.display())));
            }
            if depth == 0 && self.only.is_some_and(|only| name != OsStr::new(only)) {
                continue;
            }
            self.entry(&node, directory, name, depth).map_err(|error| root::at("restore", Path::new(name), error))?;
        }
        attributes(node, directory)
    }

    fn entry(&mut self, node: &Node, parent: BorrowedFd<'_>, name: &OsStr, depth: usize) -> io::Result<()> {
        let (kind, device) = match node.node_type {
            NodeType::Dir => {
                mkdirat(parent, name, Mode::RWXU)?;
                let inner = root::open_directory(parent, name)?;
                self.path.push(name);
                self.directory(node, inner.as_fd(), depth + 1)?;
                self.path.pop();
                return Ok(());
            }
            NodeType::Socket => return Ok(()),
            NodeType::File => (FileType::RegularFile, 0),
            NodeType::Symlink { .. } => (FileType::Symlink, 0),
            NodeType::Dev { device } => (FileType::BlockDevice, device),
            NodeType::Chardev { device } => (FileType::CharacterDevice, device),
            NodeType::Fifo => (FileType::Fifo, 0),
        };
        self.backend.context.count(|summary| summary.files += 1);
        let file = (node.meta.device_id, node.meta.inode);
        if node.meta.links > 1
            && let Some(first) = self.links.get(&file)
        {
            let first = self.into.open(first, OFlags::PATH | OFlags::NOFOLLOW)?;
            return Ok(linkat(first, "", parent, name, AtFlags::EMPTY_PATH)?);
        }
        match kind {
            FileType::RegularFile => self.file(node, parent, name)?,
            FileType::Symlink => symlinkat(node.node_type.to_link(), parent, name)?,
            _ => mknodat(parent, name, kind, Mode::empty(), device)?,
        }
        if kind != FileType::RegularFile {
            let (uid, gid) = owner(node);
            chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
            if kind != FileType::Symlink {
                root::set_mode(parent, name, mode(node))?;
            }
            utimensat(parent, name, &times(node), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if node.meta.links > 1 {
            self.links.insert(file, self.path.join(name));
        }
        Ok(())
    }

    fn file(&mut self, node: &Node, parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        let mut position = 0;
        for id in node.content.iter().flatten() {
            self.backend.check()?;
            let content = read_blob(self.library, BlobType::Data, (*id).into())?;
            skep_tree::check_room(&file, content.len() as u64)?;
            for block in content.chunks(BLOCK) {
                if block.iter().any(|byte| *byte != 0) {
                    file.write_all_at(block, position)?;
                }
                position += block.len() as u64;
            }
            self.backend.context.advance(content.len() as u64);
        }
        file.set_len(position)?;
        self.backend.context.count(|summary| summary.size += position);
        attributes(node, file.as_fd())
    }
}

/// Owner first, because a change of the owner removes setuid and capabilities.
fn attributes(node: &Node, file: BorrowedFd<'_>) -> io::Result<()> {
    let (uid, gid) = owner(node);
    fchown(file, uid, gid)?;
    for attribute in &node.meta.extended_attributes {
        let value = attribute.value.as_deref().unwrap_or_default();
        match fsetxattr(file, attribute.name.as_str(), value, XattrFlags::empty()) {
            // `NOTSUP`: the file system does not support this extended attribute.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    fchmod(file, mode(node))?;
    Ok(futimens(file, &times(node))?)
}

/// The highest id is not valid: the kernel reads it as "unchanged".
fn owner(node: &Node) -> (Option<Uid>, Option<Gid>) {
    let valid = |id: Option<u32>| id.filter(|id| *id != u32::MAX);
    (valid(node.meta.uid).map(Uid::from_raw), valid(node.meta.gid).map(Gid::from_raw))
}

fn mode(node: &Node) -> Mode {
    Mode::from_raw_mode(mode_in(node.meta.mode.unwrap_or(0)))
}

fn times(node: &Node) -> Timestamps {
    let time = |time: Option<Timestamp>| {
        // Nanoseconds of a moment before 1970 are negative.
        let nanoseconds = time.unwrap_or_default().as_nanosecond();
        Timespec {
            tv_sec: nanoseconds.div_euclid(1_000_000_000).try_into().unwrap_or(0),
            tv_nsec: nanoseconds.rem_euclid(1_000_000_000).try_into().unwrap_or(0),
        }
    };
    Timestamps { last_access: time(node.meta.atime), last_modification: time(node.meta.mtime) }
}
