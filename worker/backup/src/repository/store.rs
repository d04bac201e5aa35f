//! Where the files of a repository are: in a directory or in a bucket. Both have restic's default layout.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::format::Id;
use super::{invalid, with_context};

/// Maximum size of a file that is read as a whole, in bytes. Index files of large repositories have some megabytes.
pub(super) const MAX_FILE: u64 = 512 << 20;

/// The type of a repository file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Key,
    Lock,
    Snapshot,
    Index,
    Pack,
}

impl FileKind {
    fn directory(self) -> &'static str {
        match self {
            Self::Key => "keys",
            Self::Lock => "locks",
            Self::Snapshot => "snapshots",
            Self::Index => "index",
            Self::Pack => "data",
        }
    }

    /// The path prefix of all files of a kind, which ends with a slash.
    pub(super) fn prefix(self) -> String {
        format!("{}/", self.directory())
    }

    /// The path of a file within the repository.
    pub(super) fn path(self, id: &Id) -> String {
        let name = id.to_string();
        match self {
            Self::Pack => format!("data/{}/{name}", &name[..2]),
            _ => format!("{}/{name}", self.directory()),
        }
    }
}

/// The path of the file that makes a directory a repository.
pub(super) const CONFIG: &str = "config";

/// Files by their path within the repository. Called from blocking code.
pub(super) trait FileStore: Send {
    /// The content of a file; `None`: it does not exist.
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>>;
    /// A part of a file that exists.
    fn read_part(&self, path: &str, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Writes a new file. It exists completely or not at all, and is durable when this returns.
    fn write(&self, path: &str, content: Vec<u8>) -> io::Result<()>;
    /// Removes a file; a missing one is no error.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// The ids of all files of a kind.
    fn list(&self, kind: FileKind) -> io::Result<Vec<Id>>;
}

/// A repository in a directory of this machine.
#[derive(Debug)]
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    fn at(&self, what: &str, path: &str, error: io::Error) -> io::Error {
        with_context(&format!("cannot {what} {}", self.0.join(path).display()), &error)
    }
}

impl FileStore for Directory {
    fn read(&self, path: &str) -> io::Result<Option<Vec<u8>>> {
        let read = || {
            let mut content = Vec::new();
            fs::File::open(self.0.join(path))?.take(MAX_FILE + 1).read_to_end(&mut content)?;
            Ok::<_, io::Error>(content)
        };
        match read() {
            Ok(content) if content.len() as u64 > MAX_FILE => Err(invalid(format!("{path} is too large"))),
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.at("read", path, error)),
        }
    }

    fn read_part(&self, path: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut content = vec![0; length];
        let file = fs::File::open(self.0.join(path));
        let read = file.and_then(|file| file.read_exact_at(&mut content, offset));
        read.map(|()| content).map_err(|error| self.at("read", path, error))
    }

    fn write(&self, path: &str, content: Vec<u8>) -> io::Result<()> {
        let full = self.0.join(path);
        let parent = full.parent().unwrap_or(Path::new("/"));
        let written = fs::create_dir_all(parent)
            // Check the free space, because the node's own state may be on the same disk.
            .and_then(|()| skep_tree::check_room(fs::File::open(parent)?, content.len() as u64))
            .and_then(|()| skep_common::file::replace_durably(&full, &content));
        written.map_err(|error| self.at("write", path, error))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        match fs::remove_file(self.0.join(path)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.at("remove", path, error)),
            _ => Ok(()),
        }
    }

    fn list(&self, kind: FileKind) -> io::Result<Vec<Id>> {
        let top = self.0.join(kind.directory());
        let directories = match kind {
            FileKind::Pack => self.entries(&top)?,
            _ => vec![top],
        };
        let mut found = Vec::new();
        for directory in directories {
            let names = self.entries(&directory)?.into_iter();
            found.extend(names.filter_map(|path| Id::parse(path.file_name()?.to_str()?)));
        }
        Ok(found)
    }
}

impl Directory {
    /// The entries of a directory; none if it is missing or no directory.
    fn entries(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(directory) {
            Ok(entries) => entries,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(Vec::new());
            }
            Err(error) => return Err(with_context(&format!("cannot read {}", directory.display()), &error)),
        };
        entries.map(|entry| Ok(entry?.path())).collect()
    }
}
