//! The files of the user's machine, as far as a project needs them.

use std::io;
use std::path::{Component, Path, PathBuf};

use crate::budget::Budget;
use crate::error::{Problem, Result};

/// Maximum number of entries that are read from a directory. No larger directory travels with a stack.
pub(crate) const MAX_ENTRIES: usize = 64;

/// Reads the files of a project. The command line implements it with deadlines and limits, tests and the fuzzer without
/// a disk.
pub trait ProjectFiles {
    /// The content of a file; that of standard input for the path `-`.
    ///
    /// # Errors
    /// The file is missing, too large, or can't be read.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// The kind, owner and permissions of a path. Follows symbolic links.
    ///
    /// # Errors
    /// The path is missing, or can't be read.
    fn inspect(&self, path: &Path) -> io::Result<PathInfo> {
        PathInfo::of(path)
    }
}

/// The metadata of a path. It decides whether a bind mount travels with the stack, and who can read it then.
#[derive(Clone, Debug)]
pub struct PathInfo {
    /// A file with its size, or a directory with its entries.
    pub kind: PathKind,
    /// The permission bits, without the type of the file and without setuid, setgid and sticky.
    pub mode: u32,
    /// The numeric id of the owner on the user's machine.
    pub uid: u32,
    /// The numeric id of the group on the user's machine.
    pub gid: u32,
}

impl PathInfo {
    /// Describes a path of this machine. Follows symbolic links.
    ///
    /// # Errors
    /// It is missing, or can't be read.
    pub fn of(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        let kind = if metadata.is_file() {
            PathKind::File(metadata.len())
        } else if metadata.is_dir() {
            let entry = |entry: io::Result<std::fs::DirEntry>| {
                let entry = entry?;
                Ok(DirectoryEntry { path: entry.path(), is_link: entry.file_type()?.is_symlink() })
            };
            PathKind::Directory(path.read_dir()?.take(MAX_ENTRIES + 1).map(entry).collect::<io::Result<_>>()?)
        } else {
            PathKind::Special
        };
        Ok(Self::new(kind, &metadata))
    }

    #[cfg(unix)]
    fn new(kind: PathKind, metadata: &std::fs::Metadata) -> Self {
        use std::os::unix::fs::MetadataExt as _;
        Self { kind, mode: metadata.mode() & 0o777, uid: metadata.uid(), gid: metadata.gid() }
    }

    /// Windows has no modes, and any file may be a script.
    #[cfg(windows)]
    fn new(kind: PathKind, _: &std::fs::Metadata) -> Self {
        Self { kind, mode: 0o755, uid: 0, gid: 0 }
    }
}

/// The kind of a path.
#[derive(Clone, Debug)]
pub enum PathKind {
    /// A regular file with this size in bytes.
    File(u64),
    /// A directory with these entries. Those of a large directory are incomplete.
    Directory(Vec<DirectoryEntry>),
    /// A socket, pipe or device.
    Special,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirectoryEntry {
    /// The path of the directory, joined with the name of the entry.
    pub path: PathBuf,
    /// Whether the entry is a symbolic link. A directory with one does not travel.
    pub is_link: bool,
}

/// Reads files, and counts their bytes against the budget of the project.
pub(crate) struct LimitedFiles<'a> {
    pub(crate) files: &'a dyn ProjectFiles,
    pub(crate) budget: Budget,
}

impl<'a> LimitedFiles<'a> {
    pub(crate) fn new(files: &'a dyn ProjectFiles) -> Self {
        Self { files, budget: Budget::default() }
    }

    pub(crate) fn bytes(&self, path: &Path) -> Result<Vec<u8>> {
        let content = self.files.read(path).map_err(|error| Problem::Unreadable(error).in_file(path))?;
        self.budget.spend_file(&content).map_err(|problem| problem.in_file(path))?;
        Ok(content)
    }

    /// The text of a file, without the byte order mark that editors on Windows write.
    pub(crate) fn text(&self, path: &Path) -> Result<String> {
        let text = String::from_utf8(self.bytes(path)?).map_err(|_| Problem::Expected("UTF-8 text").in_file(path))?;
        Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
    }

    pub(crate) fn is_missing(&self, path: &Path) -> bool {
        self.files.inspect(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }
}

/// A path without `.` and `..`, and without a slash at its end.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(clean.pop()),
            other => clean.push(other),
        }
    }
    clean
}

/// What the relative paths in a file refer to.
#[derive(Clone, Copy)]
pub(crate) struct BaseDirectory<'a> {
    pub(crate) directory: &'a Path,
    /// The directory that `~` stands for. A commit and the files of the dashboard have none.
    pub(crate) home: Option<&'a Path>,
}

impl BaseDirectory<'_> {
    /// The absolute form of a path.
    pub(crate) fn resolve(self, path: &str) -> PathBuf {
        clean(&match path.strip_prefix('~') {
            Some(rest) => self.home.unwrap_or(Path::new("/")).join(rest.trim_start_matches(std::path::is_separator)),
            None => self.directory.join(path),
        })
    }
}
