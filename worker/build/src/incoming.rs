//! Receives the files of a build context from a client of BuildKit's protocol: first the list of files, then the
//! content of the requested ones.
//!
//! The client is untrusted: paths never lead out of the directory, and the number of open files is limited.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, fchmod, futimens, linkat, mkdirat, openat, symlinkat,
    utimensat,
};

use skep_tree::Owner;
use skep_tree::root::{self, Root};

/// Maximum number of files that a client sends at the same time.
const MAX_OPEN: usize = 256;
/// Maximum number of files in a context.
const MAX_ENTRIES: u32 = 4_000_000;

/// A file, directory or link of the client.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Path relative to the context.
    pub path: String,
    /// Type and permissions, as in `st_mode`.
    pub mode: u32,
    /// Modification time in Unix nanoseconds.
    pub modified_ns: i64,
    /// Target of a symbolic or hard link.
    pub link: String,
}

struct Announced {
    path: PathBuf,
    mode: u32,
    modified_ns: i64,
    file: Option<File>,
}

/// A directory for received files.
pub struct Incoming {
    root: Root,
    next: u32,
    announced: HashMap<u32, Announced>,
    open: usize,
    /// Permissions and times of directories. They are set at the end.
    directories: BTreeMap<PathBuf, (u32, i64)>,
}

impl Incoming {
    /// Receives files into an empty directory.
    ///
    /// # Errors
    /// The directory can't be opened.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let root = Root::open_path(directory)?;
        Ok(Self { root, next: 0, announced: HashMap::new(), open: 0, directories: BTreeMap::new() })
    }

    /// Adds the next entry. Returns its number if the content must be requested.
    ///
    /// # Errors
    /// The entry is invalid, or the disk is nearly full.
    pub fn entry(&mut self, entry: Entry) -> io::Result<Option<u32>> {
        let number = self.next;
        self.next += 1;
        let path = PathBuf::from(&entry.path);
        let plain = path.components().all(|component| matches!(component, Component::Normal(_)));
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::Error::other(format!("the client sent a file without a name: {:?}", entry.path)));
        };
        if !plain || number >= MAX_ENTRIES {
            return Err(io::Error::other(format!(
                "the client sent a file that can't be in a context: {:?}",
                entry.path
            )));
        }
        let directory = self.root.make_directory(parent, Owner::default())?;
        // An empty file takes an inode, too.
        skep_tree::check_room(&directory, 0)?;
        match FileType::from_raw_mode(entry.mode) {
            FileType::Directory => {
                mkdirat(&directory, name, Mode::RWXU)?;
                self.directories.insert(path, (entry.mode & 0o7777, entry.modified_ns));
            }
            FileType::Symlink => {
                symlinkat(&entry.link, &directory, name)?;
                utimensat(&directory, name, &times(entry.modified_ns), AtFlags::SYMLINK_NOFOLLOW)?;
            }
            FileType::RegularFile if !entry.link.is_empty() => {
                let first = self.root.open(Path::new(&entry.link), OFlags::PATH | OFlags::NOFOLLOW)?;
                linkat(&first, "", &directory, name, AtFlags::EMPTY_PATH)?;
            }
            FileType::RegularFile => {
                let (mode, modified_ns) = (entry.mode & 0o7777, entry.modified_ns);
                // Create it now, because a hard link to it can arrive before its content.
                create(directory.as_fd(), name)?;
                self.announced.insert(number, Announced { path, mode, modified_ns, file: None });
                return Ok(Some(number));
            }
            // Ignore pipes, sockets and devices.
            _ => {}
        }
        Ok(None)
    }

    /// Adds content of a requested file. An empty slice means the end of the file.
    ///
    /// # Errors
    /// The file was not requested, or can't be written.
    pub fn content(&mut self, number: u32, bytes: &[u8]) -> io::Result<()> {
        let unknown = || io::Error::other("the client sent a file that was not requested");
        let announced = self.announced.get_mut(&number).ok_or_else(unknown)?;
        if announced.file.is_none() {
            if self.open >= MAX_OPEN {
                return Err(io::Error::other("the client sends too many files at the same time"));
            }
            let file = self.root.open(&announced.path, OFlags::WRONLY | OFlags::NOFOLLOW)?;
            announced.file = Some(File::from(file));
            self.open += 1;
        }
        let Some(file) = &mut announced.file else { return Err(unknown()) };
        if !bytes.is_empty() {
            skep_tree::check_room(&*file, bytes.len() as u64)?;
            return file.write_all(bytes);
        }
        fchmod(&*file, Mode::from_raw_mode(announced.mode))?;
        futimens(&*file, &times(announced.modified_ns))?;
        self.announced.remove(&number);
        self.open -= 1;
        Ok(())
    }

    /// Whether all requested content is received.
    pub fn is_complete(&self) -> bool {
        self.announced.is_empty()
    }

    /// Sets the permissions and times of directories.
    ///
    /// # Errors
    /// They can't be set.
    pub fn finish(self) -> io::Result<()> {
        // Inner directories first, because changes in a directory update its time.
        for (path, (mode, modified_ns)) in self.directories.iter().rev() {
            let directory = self.root.directory(path)?;
            fchmod(&directory, Mode::from_raw_mode(*mode))?;
            futimens(&directory, &times(*modified_ns))?;
        }
        Ok(())
    }
}

fn create(directory: std::os::fd::BorrowedFd<'_>, name: &OsStr) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(directory, name, flags, Mode::RUSR | Mode::WUSR)
        .map(drop)
        .map_err(|error| root::at("create", Path::new(name), error))
}

fn times(ns: i64) -> Timestamps {
    let time = Timespec { tv_sec: ns.div_euclid(1_000_000_000), tv_nsec: ns.rem_euclid(1_000_000_000) };
    Timestamps { last_access: time, last_modification: time }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    fn entry(path: &str, mode: u32, link: &str) -> Entry {
        Entry { path: path.to_owned(), mode, modified_ns: 1_500_000_000, link: link.to_owned() }
    }

    #[test]
    fn files_arrive_with_their_permissions_and_times() {
        let dir = tempfile::tempdir().unwrap();
        let mut incoming = Incoming::new(dir.path()).unwrap();
        assert_eq!(incoming.entry(entry("d", 0o040_750, "")).unwrap(), None);
        assert_eq!(incoming.entry(entry("d/a", 0o100_640, "")).unwrap(), Some(1));
        assert_eq!(incoming.entry(entry("d/b", 0o100_640, "d/a")).unwrap(), None);
        assert_eq!(incoming.entry(entry("d/l", 0o120_777, "/etc/passwd")).unwrap(), None);
        incoming.content(1, b"he").unwrap();
        incoming.content(1, b"llo").unwrap();
        assert!(!incoming.is_complete());
        incoming.content(1, b"").unwrap();
        assert!(incoming.is_complete());
        incoming.finish().unwrap();
        let file = fs::metadata(dir.path().join("d/b")).unwrap();
        assert_eq!((file.permissions().mode() & 0o777, file.mtime(), file.nlink()), (0o640, 1, 2));
        assert_eq!(fs::read_to_string(dir.path().join("d/a")).unwrap(), "hello");
        assert_eq!(fs::metadata(dir.path().join("d")).unwrap().permissions().mode() & 0o777, 0o750);
    }

    #[test]
    fn nothing_is_written_outside() {
        let dir = tempfile::tempdir().unwrap();
        let inside = dir.path().join("context");
        fs::create_dir(&inside).unwrap();
        let mut incoming = Incoming::new(&inside).unwrap();
        for path in ["../x", "/x", "a/../../x", "", "."] {
            assert!(incoming.entry(entry(path, 0o100_644, "")).is_err(), "{path}");
        }
        incoming.entry(entry("up", 0o120_777, "../..")).unwrap();
        incoming.entry(entry("up/x", 0o100_644, "")).unwrap();
        assert!(inside.join("x").exists());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(incoming.content(99, b"x").is_err());
    }
}
