//! A project whose files are all in memory. No path of a Compose file reaches the file system then.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use crate::files::{DirectoryEntry, MAX_ENTRIES, PathInfo, PathKind, ProjectFiles, clean};

/// More links in one path are taken for a loop.
const MAX_LINKS: usize = 16;

/// Files below one directory. Directories exist as far as they have files.
pub struct MemoryFiles {
    root: PathBuf,
    /// By their absolute paths.
    entries: BTreeMap<PathBuf, MemoryEntry>,
}

enum MemoryEntry {
    /// Its content is `None` if only the size is known.
    File {
        content: Option<Vec<u8>>,
        size: u64,
        mode: u32,
    },
    Link(PathBuf),
}

impl MemoryFiles {
    /// An empty directory with this absolute path.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), entries: BTreeMap::new() }
    }

    /// The path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Adds a file. Here and below, `path` is relative to the root.
    pub fn add(&mut self, path: &Path, content: Vec<u8>, mode: u32) {
        let size = content.len() as u64;
        self.entries.insert(clean(&self.root.join(path)), MemoryEntry::File { content: Some(content), size, mode });
    }

    /// Adds a file that can't be read, or drops the content of one.
    pub fn add_unread(&mut self, path: &Path, size: u64) {
        self.entries.insert(clean(&self.root.join(path)), MemoryEntry::File { content: None, size, mode: 0o644 });
    }

    /// Adds a symbolic link.
    pub fn add_link(&mut self, path: &Path, target: PathBuf) {
        self.entries.insert(clean(&self.root.join(path)), MemoryEntry::Link(target));
    }

    /// A path without links.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut path = clean(path);
        for _ in 0..MAX_LINKS {
            if !path.starts_with(&self.root) {
                return Err(io::Error::new(io::ErrorKind::NotFound, "it is outside of the project"));
            }
            let link = path.ancestors().find_map(|part| match self.entries.get(part)? {
                MemoryEntry::Link(target) => Some(part.parent()?.join(target).join(path.strip_prefix(part).ok()?)),
                MemoryEntry::File { .. } => None,
            });
            match link {
                Some(next) => path = clean(&next),
                None => return Ok(path),
            }
        }
        Err(io::Error::other("too many levels of symbolic links"))
    }

    fn children(&self, directory: &Path) -> Vec<DirectoryEntry> {
        let below = self.entries.range(directory.to_owned()..).map_while(|(path, _)| path.strip_prefix(directory).ok());
        let mut children: Vec<DirectoryEntry> = Vec::new();
        for path in below.filter_map(|rest| Some(directory.join(rest.components().next()?))) {
            if children.len() > MAX_ENTRIES {
                break;
            }
            if children.last().is_none_or(|last| last.path != path) {
                let is_link = matches!(self.entries.get(&path), Some(MemoryEntry::Link(_)));
                children.push(DirectoryEntry { path, is_link });
            }
        }
        children
    }
}

impl ProjectFiles for MemoryFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.entries.get(&self.resolve(path)?) {
            Some(MemoryEntry::File { content: Some(content), .. }) => Ok(content.clone()),
            Some(MemoryEntry::File { content: None, .. }) => Err(io::Error::other("it is too large")),
            Some(MemoryEntry::Link(_)) | None => Err(missing()),
        }
    }

    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        let path = self.resolve(path)?;
        if let Some(&MemoryEntry::File { size, mode, .. }) = self.entries.get(&path) {
            return Ok(PathInfo { kind: PathKind::File(size), mode, uid: 0, gid: 0 });
        }
        let children = self.children(&path);
        if children.is_empty() && path != self.root {
            return Err(missing());
        }
        Ok(PathInfo { kind: PathKind::Directory(children), mode: 0o755, uid: 0, gid: 0 })
    }
}

fn missing() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "there is no such file")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_of_the_project() {
        let mut files = MemoryFiles::new("/project");
        files.add(Path::new("conf/app.ini"), b"own".to_vec(), 0o644);
        for (link, target) in [("current", "conf"), ("out", "../etc"), ("root", "/etc/passwd"), ("loop", "loop")] {
            files.add_link(Path::new(link), target.into());
        }
        for path in ["/project/conf/app.ini", "/project/current/app.ini", "/project/x/../conf/app.ini"] {
            assert_eq!(files.read(Path::new(path)).ok().as_deref(), Some(&b"own"[..]), "{path}");
        }
        for path in ["/etc/passwd", "/project/../etc/passwd", "/project/out/passwd", "/project/root", "/project/loop"] {
            assert!(files.read(Path::new(path)).is_err() && files.inspect(Path::new(path)).is_err(), "{path}");
        }
        let listed = files.inspect(Path::new("/project/current")).map(|info| info.kind);
        assert!(matches!(listed, Ok(PathKind::Directory(entries)) if entries.len() == 1));
    }
}
