//! Restores a snapshot into an empty directory.
//!
//! The content of a repository is not trusted: names are checked, links are never followed, and nothing that exists is replaced.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chmodat, chownat, fchmod, fchown,
    fsetxattr, futimens, linkat, mkdirat, mknodat, openat, symlinkat, utimensat,
};
use rustix::io::Errno;
use skep_tree::{MAX_DEPTH, Root, root};

use super::archive::Summary;
use super::format::{BlobKind, ExtendedAttribute, Id, Node, NodeKind, Snapshot, mode_in};
use super::{Repository, invalid, key};

/// Blocks with zeros only are not written, so that sparse files stay sparse.
const BLOCK: usize = 64 << 10;

/// Maximum number of volumes that an error names.
const MAX_NAMES: usize = 20;

struct Restorer<'a> {
    repository: &'a mut Repository,
    into: &'a Root,
    /// The directory that is being restored.
    path: PathBuf,
    /// The first restored path of each file with several hard links.
    links: HashMap<(u64, u64), PathBuf>,
    summary: Summary,
    progress: &'a mut dyn FnMut(Summary),
}

impl Repository {
    /// Finds a snapshot by the beginning of its id; without an id, the newest one of `/NAME`.
    ///
    /// # Errors
    /// No snapshot matches, or several do.
    pub(crate) fn find(&self, name: &str, id: &str) -> io::Result<(Id, Snapshot)> {
        let mut all = self.snapshots()?;
        if !id.is_empty() {
            all.retain(|(found, _)| found.to_string().starts_with(id));
            return match (all.pop(), all.is_empty()) {
                (Some(found), true) => Ok(found),
                (None, _) => Err(invalid(format!("the repository has no snapshot {id}"))),
                (Some(_), false) => Err(invalid(format!("several snapshots begin with {id}\nHint: give more digits"))),
            };
        }
        let volumes: BTreeSet<&str> =
            all.iter().flat_map(|(_, snapshot)| &snapshot.paths).map(|path| path.trim_start_matches('/')).collect();
        let volumes = volumes.into_iter().take(MAX_NAMES).collect::<Vec<_>>().join(", ");
        all.retain(|(_, snapshot)| snapshot.is_of(name));
        let nodes: BTreeSet<&str> = all.iter().map(|(_, snapshot)| snapshot.hostname.as_str()).collect();
        if nodes.len() > 1 {
            // Either each machine has its own volume with this name, or the volume has moved. The user must choose.
            let nodes = nodes.into_iter().collect::<Vec<_>>().join(", ");
            return Err(invalid(format!(
                "several nodes have backed up volume {name} ({nodes})\nHint: choose one with --snapshot"
            )));
        }
        let missing =
            || invalid(format!("the repository has no backup of volume {name}\nHint: choose with --from: {volumes}"));
        all.pop().ok_or_else(missing)
    }

    /// Restores the directory of a snapshot into an empty one, which gets its owner, mode and times.
    ///
    /// # Errors
    /// A file that can't be read from the repository or written. Some files are restored then.
    pub(crate) fn restore(
        &mut self,
        snapshot: &Snapshot,
        into: &Path,
        progress: &mut dyn FnMut(Summary),
    ) -> io::Result<Summary> {
        let into = Root::open_path(into)?;
        self.with_lock(false, |repository| {
            repository.load_index()?;
            let path = snapshot.paths.first().map_or("", String::as_str);
            // Backups by restic itself have all directories of the path.
            let mut top = None;
            for name in path.split('/').filter(|name| !name.is_empty()) {
                let tree = match &top {
                    None => Some(snapshot.tree),
                    Some(Node { subtree, .. }) => *subtree,
                };
                let nodes = tree.map(|tree| repository.tree(&tree)).transpose()?.unwrap_or_default().nodes;
                top = nodes.into_iter().find(|node| node.name.0 == name.as_bytes());
                if top.is_none() {
                    break;
                }
            }
            let top = top.ok_or_else(|| invalid(format!("the snapshot has no directory {path}")))?;
            let (links, summary) = (HashMap::new(), Summary::default());
            let mut restorer = Restorer { repository, into: &into, path: PathBuf::new(), links, summary, progress };
            restorer.directory(&top, into.as_fd(), 0)?;
            Ok(restorer.summary)
        })
    }
}

impl Restorer<'_> {
    fn directory(&mut self, node: &Node, directory: BorrowedFd<'_>, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(invalid(format!("the snapshot is more than {MAX_DEPTH} directories deep")));
        }
        self.repository.check_stop()?;
        let tree = node.subtree.ok_or_else(|| invalid("a directory of the snapshot has no content"))?;
        for node in self.repository.tree(&tree)?.nodes {
            let name = OsStr::from_bytes(&node.name.0);
            if matches!(node.name.0.as_slice(), b"" | b"." | b"..")
                || node.name.0.iter().any(|byte| b"/\0".contains(byte))
            {
                return Err(invalid(format!("the snapshot has an invalid file name {:?}", name.display())));
            }
            self.entry(&node, directory, name, depth).map_err(|error| root::at("restore", Path::new(name), error))?;
        }
        attributes(node, directory)
    }

    fn entry(&mut self, node: &Node, parent: BorrowedFd<'_>, name: &OsStr, depth: usize) -> io::Result<()> {
        let kind = match node.kind {
            NodeKind::Dir => {
                mkdirat(parent, name, Mode::RWXU)?;
                let inner = root::open_directory(parent, name)?;
                self.path.push(name);
                self.directory(node, inner.as_fd(), depth + 1)?;
                self.path.pop();
                return Ok(());
            }
            NodeKind::Socket => return Ok(()),
            NodeKind::File => FileType::RegularFile,
            NodeKind::Symlink => FileType::Symlink,
            NodeKind::Dev => FileType::BlockDevice,
            NodeKind::Chardev => FileType::CharacterDevice,
            NodeKind::Fifo => FileType::Fifo,
        };
        self.summary.files += 1;
        let file = (node.device_id, node.inode);
        if node.links > 1
            && let Some(first) = self.links.get(&file)
        {
            let first = self.into.open(first, OFlags::PATH | OFlags::NOFOLLOW)?;
            return Ok(linkat(first, "", parent, name, AtFlags::EMPTY_PATH)?);
        }
        match kind {
            FileType::RegularFile => self.file(node, parent, name)?,
            FileType::Symlink if node.linktarget_raw.is_empty() => symlinkat(&node.linktarget, parent, name)?,
            FileType::Symlink => symlinkat(key::decode(&node.linktarget_raw)?, parent, name)?,
            _ => mknodat(parent, name, kind, Mode::empty(), node.device)?,
        }
        if kind != FileType::RegularFile {
            chownat(
                parent,
                name,
                Some(Uid::from_raw(node.uid)),
                Some(Gid::from_raw(node.gid)),
                AtFlags::SYMLINK_NOFOLLOW,
            )?;
            if kind != FileType::Symlink {
                chmodat(parent, name, Mode::from_raw_mode(mode_in(node.mode)), AtFlags::empty())?;
            }
            utimensat(parent, name, &times(node), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        if node.links > 1 {
            self.links.insert(file, self.path.join(name));
        }
        Ok(())
    }

    fn file(&mut self, node: &Node, parent: BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        let mut position = 0;
        for id in &node.content {
            self.repository.check_stop()?;
            let content = self.repository.blob(BlobKind::Data, id)?;
            skep_tree::check_room(&file, content.len() as u64)?;
            for block in content.chunks(BLOCK) {
                if block.iter().any(|byte| *byte != 0) {
                    file.write_all_at(block, position)?;
                }
                position += block.len() as u64;
            }
        }
        file.set_len(position)?;
        self.summary.size += position;
        (self.progress)(self.summary);
        attributes(node, file.as_fd())
    }
}

/// Owner first, because a change of the owner removes setuid and capabilities.
fn attributes(node: &Node, file: BorrowedFd<'_>) -> io::Result<()> {
    fchown(file, Some(Uid::from_raw(node.uid)), Some(Gid::from_raw(node.gid)))?;
    for ExtendedAttribute { name, value } in &node.extended_attributes {
        match fsetxattr(file, name.as_str(), &key::decode(value)?, XattrFlags::empty()) {
            // `NOTSUP`: the file system does not support this extended attribute.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    fchmod(file, Mode::from_raw_mode(mode_in(node.mode)))?;
    Ok(futimens(file, &times(node))?)
}

fn times(node: &Node) -> Timestamps {
    let time = |time: jiff::Timestamp| Timespec {
        // Nanoseconds of a moment before 1970 are negative.
        tv_sec: time.as_nanosecond().div_euclid(1_000_000_000).try_into().unwrap_or(0),
        tv_nsec: time.as_nanosecond().rem_euclid(1_000_000_000).try_into().unwrap_or(0),
    };
    Timestamps { last_access: time(node.atime), last_modification: time(node.mtime) }
}
