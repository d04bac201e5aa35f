//! Backs up a directory: reads its files and writes a snapshot. Never follows a symbolic link, and never leaves the directory.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use jiff::Timestamp;
use rustix::fs::{FileType, OFlags, Stat, fstat};
use rustix::io::Errno;
use skep_tree::{MAX_DEPTH, Root, attributes, root};

use super::chunk::Chunker;
use super::format::{BlobKind, ExtendedAttribute, Id, Node, NodeKind, Snapshot, Tree, mode_out};
use super::pack::PackWriter;
use super::store::FileKind;
use super::text::Name;
use super::{Repository, invalid, key};

/// Marks the snapshots of this program.
const TAG: &str = "skep";

/// Statistics of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Files, links and devices.
    pub files: u64,
    /// Size of all files in bytes.
    pub size: u64,
    /// Bytes that the repository did not have, after compression.
    pub added: u64,
}

/// The state of a backup.
struct Archiver<'a> {
    repository: &'a mut Repository,
    writer: PackWriter,
    chunker: Chunker,
    summary: Summary,
    progress: &'a mut dyn FnMut(Summary),
}

impl Repository {
    /// Backs up a directory as `/NAME`. Files that are as in the last snapshot of that name are not read again.
    ///
    /// # Errors
    /// A file that can't be read, or the repository can't be written. There is no new snapshot then.
    pub(crate) fn back_up(
        &mut self,
        directory: &Path,
        name: &str,
        progress: &mut dyn FnMut(Summary),
    ) -> io::Result<(Id, Summary)> {
        let time = Timestamp::now();
        let directory = Root::open_path(directory)?;
        self.with_lock(false, |repository| {
            repository.load_index()?;
            let parent = repository.latest(name)?;
            let before = parent.as_ref().map(|(_, snapshot)| repository.known_nodes(&snapshot.tree)).transpose()?;
            let before = before.into_iter().flatten().find(|node| is_top(node, name));
            let chunker = Chunker::new(repository.polynomial()?);
            let mut archiver =
                Archiver { repository, writer: PackWriter::default(), chunker, summary: Summary::default(), progress };
            let stat = fstat(&directory)?;
            let top = archiver.directory(directory.as_fd(), OsStr::new(name), &stat, before.as_ref(), 0);
            // After an error, the next attempt continues with the blobs that are written.
            let tree = top.and_then(|top| archiver.tree(vec![top]));
            let finished = archiver.writer.finish(archiver.repository);
            let (tree, ()) = (tree?, finished?);
            let summary = Summary { added: archiver.writer.added, ..archiver.summary };
            let snapshot = Snapshot {
                time,
                parent: parent.map(|(id, _)| id),
                tree,
                paths: vec![format!("/{name}")],
                hostname: repository.hostname.clone(),
                username: "root".to_owned(),
                tags: vec![TAG.to_owned()],
            };
            Ok((repository.write_file(FileKind::Snapshot, &snapshot)?, summary))
        })
    }

    /// The newest snapshot of a directory of this machine.
    fn latest(&self, name: &str) -> io::Result<Option<(Id, Snapshot)>> {
        let fits = |snapshot: &Snapshot| snapshot.is_of(name) && snapshot.hostname == self.hostname;
        Ok(self.snapshots()?.into_iter().rfind(|(_, snapshot)| fits(snapshot)))
    }

    pub(super) fn tree(&mut self, id: &Id) -> io::Result<Tree> {
        serde_json::from_slice(&self.blob(BlobKind::Tree, id)?)
            .map_err(|error| invalid(format!("directory {id}: {error}")))
    }

    /// The entries of a directory in the last snapshot. Empty if they are lost: its files are read again then.
    fn known_nodes(&mut self, tree: &Id) -> io::Result<Vec<Node>> {
        match self.blobs.contains_key(&(BlobKind::Tree, *tree)) {
            true => Ok(self.tree(tree)?.nodes),
            false => Ok(Vec::new()),
        }
    }
}

impl Snapshot {
    /// Whether it is a backup of `/NAME`.
    pub fn is_of(&self, name: &str) -> bool {
        matches!(self.paths.as_slice(), [path] if path.strip_prefix('/') == Some(name))
    }
}

impl Archiver<'_> {
    /// Backs up a directory. `before`: the same one in the last snapshot.
    fn directory(
        &mut self,
        directory: BorrowedFd<'_>,
        name: &OsStr,
        stat: &Stat,
        before: Option<&Node>,
        depth: usize,
    ) -> io::Result<Node> {
        if depth > MAX_DEPTH {
            return Err(invalid(format!("{} is more than {MAX_DEPTH} directories deep", name.display())));
        }
        let known = match before.and_then(|node| node.subtree) {
            Some(id) => self.repository.known_nodes(&id)?,
            None => Vec::new(),
        };
        let known: HashMap<&[u8], &Node> = known.iter().map(|node| (node.name.0.as_slice(), node)).collect();
        let mut nodes = Vec::new();
        for name in root::names(directory)? {
            let before = known.get(name.as_bytes()).copied();
            match self.entry(directory, &name, before, depth) {
                Ok(node) => nodes.extend(node),
                // A process removed or replaced the entry since the directory was read.
                Err(error) if is_gone(&error) => {}
                Err(error) => return Err(root::at("read", Path::new(&name), error)),
            }
        }
        let mut node = node(name, NodeKind::Dir, stat);
        node.extended_attributes = extended_attributes(directory)?;
        node.subtree = Some(self.tree(nodes)?);
        Ok(node)
    }

    fn entry(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &OsStr,
        before: Option<&Node>,
        depth: usize,
    ) -> io::Result<Option<Node>> {
        let Some(stat) = root::lookup(parent, name)? else { return Ok(None) };
        let kind = match root::kind(&stat) {
            FileType::Directory => {
                let inner = root::open_directory(parent, name)?;
                return self.directory(inner.as_fd(), name, &fstat(&inner)?, before, depth + 1).map(Some);
            }
            FileType::RegularFile => NodeKind::File,
            FileType::Symlink => NodeKind::Symlink,
            FileType::BlockDevice => NodeKind::Dev,
            FileType::CharacterDevice => NodeKind::Chardev,
            FileType::Fifo => NodeKind::Fifo,
            // Without its process, a socket has no use.
            _ => return Ok(None),
        };
        self.summary.files += 1;
        let mut node = node(name, kind, &stat);
        match kind {
            NodeKind::File => {
                let file = File::from(root::open_entry(parent, name, OFlags::RDONLY | OFlags::NONBLOCK)?);
                if root::kind(&fstat(&file)?) != FileType::RegularFile {
                    return Ok(None);
                }
                node.extended_attributes = extended_attributes(file.as_fd())?;
                self.content(&file, &mut node, before)?;
            }
            NodeKind::Symlink => {
                let target = root::link(parent, name)?;
                match target.to_str() {
                    Some(target) => node.linktarget = target.to_owned(),
                    None => {
                        node.linktarget = target.to_string_lossy().into_owned();
                        node.linktarget_raw = key::encode(target.as_bytes());
                    }
                }
            }
            _ => node.device = stat.st_rdev,
        }
        Ok(Some(node))
    }

    /// Stores the content of a file, unless it is as before.
    fn content(&mut self, file: &File, node: &mut Node, before: Option<&Node>) -> io::Result<()> {
        let is_same = |before: &&Node| {
            let key = |node: &Node| (node.kind, node.size, node.mtime, node.ctime, node.inode);
            key(before) == key(node)
                && before.content.iter().all(|id| self.repository.blobs.contains_key(&(BlobKind::Data, *id)))
        };
        if let Some(before) = before.filter(is_same) {
            node.content.clone_from(&before.content);
        } else {
            let (repository, writer, content) = (&mut *self.repository, &mut self.writer, &mut node.content);
            let mut size = 0;
            self.chunker.cut(file, |chunk| {
                size += chunk.len() as u64;
                content.push(writer.add(repository, BlobKind::Data, chunk)?);
                Ok(())
            })?;
            // A process may have written to it meanwhile.
            node.size = size;
        }
        self.summary.size += node.size;
        (self.progress)(Summary { added: self.writer.added, ..self.summary });
        Ok(())
    }

    fn tree(&mut self, nodes: Vec<Node>) -> io::Result<Id> {
        let mut content = serde_json::to_vec(&Tree { nodes })?;
        // Go's encoder ends each document with a line break. The id of a directory depends on it.
        content.push(b'\n');
        self.writer.add(self.repository, BlobKind::Tree, &content)
    }
}

/// Whether this is the directory that a snapshot was made of.
fn is_top(node: &Node, name: &str) -> bool {
    node.name.0 == name.as_bytes() && node.kind == NodeKind::Dir
}

fn is_gone(error: &io::Error) -> bool {
    [Errno::NOENT, Errno::LOOP, Errno::NOTDIR, Errno::NXIO]
        .iter()
        .any(|gone| error.raw_os_error() == Some(gone.raw_os_error()))
}

fn node(name: &OsStr, kind: NodeKind, stat: &Stat) -> Node {
    let time = |seconds: i64, nanoseconds: u64| {
        Timestamp::new(seconds, i32::try_from(nanoseconds).unwrap_or(0)).unwrap_or_default()
    };
    let mtime = time(stat.st_mtime, stat.st_mtime_nsec);
    #[allow(clippy::useless_conversion, reason = "the number is 32 bits wide on ARM64")]
    let links = u64::from(stat.st_nlink);
    Node {
        name: Name(name.as_bytes().to_vec()),
        kind,
        mode: mode_out(kind, stat.st_mode),
        mtime,
        // The real access time would change the tree blob at each backup.
        atime: mtime,
        ctime: time(stat.st_ctime, stat.st_ctime_nsec),
        uid: stat.st_uid,
        gid: stat.st_gid,
        inode: stat.st_ino,
        device_id: stat.st_dev,
        size: if kind == NodeKind::File { u64::try_from(stat.st_size).unwrap_or(0) } else { 0 },
        links: if kind == NodeKind::Dir { 0 } else { links },
        ..Node::default()
    }
}

fn extended_attributes(file: BorrowedFd<'_>) -> io::Result<Vec<ExtendedAttribute>> {
    let attributes = attributes(file)?.into_iter();
    Ok(attributes
        .map(|(name, value)| ExtendedAttribute {
            name: String::from_utf8_lossy(&name).into_owned(),
            value: key::encode(&value),
        })
        .collect())
}
