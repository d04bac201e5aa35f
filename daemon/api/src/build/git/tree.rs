//! Lists the entries below a directory of a commit. Directories can share their lists, so a few objects can describe
//! billions of files: a tree is measured before anything is written.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use gix::ObjectId;
use gix::objs::tree::EntryKind;
use gix::objs::{Kind, TreeRefIter};

use super::errors::{failed, invalid, too_large};
use super::pack::{HASH, Pack};

/// Maximum size of a commit, or of the list of one directory: about 200,000 names.
pub(super) const MAX_LIST: usize = 8 << 20;
/// Maximum length of a path, or of the target of a link, as in Linux.
pub(super) const MAX_PATH: usize = 4095;
/// Maximum depth of directories.
const MAX_DEPTH: usize = 256;
/// Maximum memory for the directories of a commit: 100,000 with usual names.
const MAX_DIRECTORY_MEMORY: usize = 32 << 20;
/// The memory for a directory without its path.
const DIRECTORY_MEMORY: usize = 256;

/// How much a commit and its submodules have, or may have.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    /// Files, links and directories.
    pub(crate) entries: u64,
    /// The bytes of their paths and contents.
    pub(crate) bytes: u64,
}

/// A file, link, directory or submodule.
pub(super) struct TreeEntry {
    pub(super) path: PathBuf,
    pub(super) kind: EntryKind,
    pub(super) id: ObjectId,
}

/// A directory of a commit.
pub(super) struct Tree<'a> {
    pub(super) pack: &'a Pack,
    pub(super) id: ObjectId,
    /// The start of the paths of its entries. Empty, except for a submodule.
    pub(super) prefix: &'a Path,
}

impl Tree<'_> {
    /// Adds the size of the tree to `total`, and fails as soon as that exceeds `limit`.
    pub(super) fn measure(&self, total: &mut Size, limit: Size) -> io::Result<()> {
        self.walk(|entry| {
            let content = match entry.kind {
                EntryKind::Blob | EntryKind::BlobExecutable | EntryKind::Link => self.pack.size(&entry.id)?,
                EntryKind::Tree | EntryKind::Commit => 0,
            };
            total.entries += 1;
            total.bytes = total.bytes.saturating_add(content).saturating_add(entry.path.as_os_str().len() as u64);
            if total.entries > limit.entries {
                return Err(too_large(&format!("it has more than {} files and directories", limit.entries)));
            }
            if total.bytes > limit.bytes {
                return Err(too_large(&format!("its files have more than {} MiB", limit.bytes >> 20)));
            }
            Ok(())
        })
    }

    /// Visits each entry, and each directory before its entries. No path occurs twice, so none leads through a link.
    pub(super) fn walk(&self, mut visit: impl FnMut(TreeEntry) -> io::Result<()>) -> io::Result<()> {
        let (mut open, mut directory_memory) = (vec![(self.prefix.to_owned(), self.id)], 0);
        while let Some((parent, id)) = open.pop() {
            if parent.components().count() > MAX_DEPTH {
                return Err(invalid(format!("{} is more than {MAX_DEPTH} directories deep", parent.display())));
            }
            let list = self.pack.read(&id, Kind::Tree, MAX_LIST)?;
            let mut names = BTreeSet::new();
            for entry in TreeRefIter::from_bytes(&list, HASH) {
                let entry = entry.map_err(failed)?;
                let (path, kind, id) = (join(&parent, entry.filename)?, entry.mode.kind(), entry.oid.to_owned());
                if !names.insert(entry.filename) {
                    return Err(invalid(format!("it has {} twice", path.display())));
                }
                if kind == EntryKind::Tree {
                    directory_memory += DIRECTORY_MEMORY + path.as_os_str().len();
                    if directory_memory > MAX_DIRECTORY_MEMORY {
                        return Err(too_large("it has too many directories"));
                    }
                    open.push((path.clone(), id));
                }
                visit(TreeEntry { path, kind, id })?;
            }
        }
        Ok(())
    }
}

fn join(parent: &Path, name: &[u8]) -> io::Result<PathBuf> {
    let name = std::str::from_utf8(name).map_err(|_| invalid("a file name is not UTF-8"))?;
    let path = parent.join(name);
    if ["", ".", ".."].contains(&name) || name.contains('/') || path.as_os_str().len() > MAX_PATH {
        return Err(invalid(format!("invalid file name {:?}", &name[..name.floor_char_boundary(MAX_PATH)])));
    }
    Ok(path)
}
