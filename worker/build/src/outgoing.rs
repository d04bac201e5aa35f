//! Sends the files of a built image to a client that exports them to a directory: first the list, then the content of
//! requested files.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, OFlags, readlinkat};
use skep_image::Workspace;

use crate::incoming::Entry;
use skep_tree::MAX_DEPTH;
use skep_tree::root::{self, Root};

/// The file system of an image, open for reading.
pub struct Outgoing {
    root: Root,
    paths: Vec<PathBuf>,
    /// The layers are kept as long as the workspace exists.
    _workspace: Workspace,
}

impl Outgoing {
    /// `root`: the open root directory of the image.
    pub fn new(root: OwnedFd, workspace: Workspace) -> Self {
        Self { root: Root::new(root), paths: Vec::new(), _workspace: workspace }
    }

    /// Calls `each` for every file, directory and link with its size. Directories come before their content.
    ///
    /// # Errors
    /// A directory can't be read, or `each` failed.
    pub fn list(&mut self, each: &mut dyn FnMut(Entry, u64) -> io::Result<()>) -> io::Result<()> {
        let top = self.root.directory(Path::new("/"))?;
        self.directory(top.as_fd(), Path::new(""), each, 0)
    }

    fn directory(
        &mut self,
        directory: BorrowedFd<'_>,
        path: &Path,
        each: &mut dyn FnMut(Entry, u64) -> io::Result<()>,
        depth: usize,
    ) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!("{} is more than {MAX_DEPTH} directories deep", path.display())));
        }
        for name in root::names(directory)? {
            let Some(stat) = root::lookup(directory, &name)? else { continue };
            let path = path.join(&name);
            let link = match root::kind(&stat) {
                FileType::Symlink => readlinkat(directory, &name, Vec::new())?.to_string_lossy().into_owned(),
                FileType::Directory | FileType::RegularFile => String::new(),
                // Skip devices and pipes.
                _ => continue,
            };
            let nanos = i64::try_from(stat.st_mtime_nsec).unwrap_or(0);
            let modified_ns = stat.st_mtime.saturating_mul(1_000_000_000).saturating_add(nanos);
            let entry = Entry { path: path.to_string_lossy().into_owned(), mode: stat.st_mode, modified_ns, link };
            self.paths.push(path.clone());
            each(entry, u64::try_from(stat.st_size).unwrap_or(0))?;
            if root::kind(&stat) == FileType::Directory {
                let inner = root::open_entry(directory, &name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                self.directory(inner.as_fd(), &path, each, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Opens a file by its number in the list.
    ///
    /// # Errors
    /// The file does not exist.
    pub fn open(&self, number: u32) -> io::Result<File> {
        let path = usize::try_from(number).ok().and_then(|number| self.paths.get(number));
        let path = path.ok_or_else(|| {
            io::Error::other(format!(
                "the client requested file number {number}, which is not part of the build output"
            ))
        })?;
        Ok(File::from(self.root.open(path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK)?))
    }
}
