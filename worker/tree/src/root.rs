//! Files of a directory tree, reached through its open root: no link leads out of it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, chmod, chownat, mkdirat, openat, openat2, readlinkat, statat,
};
use rustix::io::Errno;
pub use skep_common::path::clean;

use crate::Owner;

pub use rustix::fs::{FileType as Kind, Stat};

/// Maximum depth of directories.
pub const MAX_DEPTH: usize = 256;
/// Links that one path may lead through, as many as the kernel follows.
const MAX_LINKS: usize = 40;
/// `openat2` gives up on a path with `..` when it races with a rename or a mount anywhere on the machine.
const RETRIES: usize = 8;

/// An open root directory.
#[derive(Debug)]
pub struct Root(OwnedFd);

impl Root {
    /// Uses an open directory as the root.
    pub fn new(directory: OwnedFd) -> Self {
        Self(directory)
    }

    /// Opens the directory at a path of this machine.
    pub fn open_path(path: &Path) -> io::Result<Self> {
        Ok(Self(rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?))
    }

    /// Opens a path, with its links followed within the root.
    pub fn open(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        self.open_within(path, flags, ResolveFlags::empty())
    }

    /// Opens a regular file for reading. A device may have no end, or be a disk of the node.
    pub fn open_file(&self, path: &Path) -> Result<OwnedFd, Errno> {
        reopen_regular(self.open(path, OFlags::PATH)?.as_fd())
    }

    /// Like [`Root::open`], with further restrictions: `NO_XDEV`, `NO_SYMLINKS`.
    pub fn open_within(&self, path: &Path, flags: OFlags, bounds: ResolveFlags) -> Result<OwnedFd, Errno> {
        let path = inner(path);
        let resolve = bounds | ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..RETRIES {
            match openat2(&self.0, &path, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
                Err(Errno::AGAIN) => {}
                other => return other,
            }
        }
        // On a detached mount, `openat2` fails whenever a symbolic link contains `..`.
        self.walk(&path, flags, bounds)
    }

    /// Like [`Root::open_within`], but resolves one component at a time, so that the kernel never sees `..`.
    fn walk(&self, path: &Path, flags: OFlags, bounds: ResolveFlags) -> Result<OwnedFd, Errno> {
        let bounds = bounds | ResolveFlags::NO_MAGICLINKS;
        // Fails if the entry was replaced by a symbolic link meanwhile.
        let open = |parent: &OwnedFd, name: &OsStr, flags: OFlags| {
            let links = if flags.contains(OFlags::NOFOLLOW) { bounds } else { bounds | ResolveFlags::NO_SYMLINKS };
            openat2(parent, name, flags | OFlags::CLOEXEC, Mode::empty(), links)
        };
        let names = |path: &Path| path.components().rev().map(|name| name.as_os_str().to_owned()).collect::<Vec<_>>();
        let mut above: Vec<OwnedFd> = Vec::new();
        let (mut rest, mut links) = (names(path), MAX_LINKS);
        while let Some(name) = rest.pop() {
            if name == "." || name == "/" {
                continue;
            }
            if name == ".." {
                above.pop();
                continue;
            }
            let parent = above.last().unwrap_or(&self.0);
            let is_last = rest.is_empty();
            if !(is_last && flags.contains(OFlags::NOFOLLOW)) {
                match readlinkat(parent, &name, Vec::new()) {
                    Ok(_) if bounds.contains(ResolveFlags::NO_SYMLINKS) => return Err(Errno::LOOP),
                    Ok(target) => {
                        links = links.checked_sub(1).ok_or(Errno::LOOP)?;
                        let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                        if target.is_absolute() {
                            above.clear();
                        }
                        rest.extend(names(target));
                        continue;
                    }
                    // The entry is not a symbolic link.
                    Err(Errno::INVAL) => {}
                    Err(error) => return Err(error),
                }
            }
            if is_last {
                return open(parent, &name, flags);
            }
            let next = open(parent, &name, OFlags::PATH | OFlags::DIRECTORY)?;
            above.push(next);
        }
        openat(above.last().unwrap_or(&self.0), ".", flags | OFlags::CLOEXEC, Mode::empty())
    }

    /// Opens a directory for reading.
    pub fn directory(&self, path: &Path) -> Result<OwnedFd, Errno> {
        self.open(path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    /// Looks up a path, following symbolic links. `None`: it does not exist.
    pub fn find(&self, path: &Path) -> io::Result<Option<Stat>> {
        match self.open(path, OFlags::PATH) {
            Ok(place) => Ok(Some(rustix::fs::fstat(place)?)),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The content of a small file; `None`: there is none.
    pub fn read(&self, path: &Path, limit: u64) -> io::Result<Option<Vec<u8>>> {
        let file = match self.open_file(path) {
            Ok(file) => std::fs::File::from(file),
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let mut content = Vec::new();
        io::Read::read_to_end(&mut io::Read::take(file, limit + 1), &mut content)?;
        if content.len() as u64 > limit {
            return Err(io::Error::other(format!("{} is larger than {limit} bytes", path.display())));
        }
        Ok(Some(content))
    }

    /// Makes a directory with its parents as far as they are missing; they belong to `owner`.
    pub fn make_directory(&self, path: &Path, owner: Owner) -> io::Result<OwnedFd> {
        self.make(&inner(path), owner, MAX_LINKS)?;
        Ok(self.directory(path)?)
    }

    fn make(&self, path: &Path, owner: Owner, links: usize) -> io::Result<()> {
        let mut done = PathBuf::from(".");
        for component in path.components() {
            let (Component::Normal(_) | Component::ParentDir) = component else { continue };
            let outer = done.clone();
            done.push(component);
            match self.directory(&done) {
                Ok(_) => continue,
                Err(Errno::NOENT) => {}
                Err(error) => return Err(at("make the directory", &done, error)),
            }
            let (parent, name) = (self.directory(&outer)?, component.as_os_str());
            match readlinkat(&parent, name, Vec::new()) {
                // For a dangling symbolic link, its target is created.
                Ok(target) if links > 0 => {
                    let target = Path::new(OsStr::from_bytes(target.as_bytes())).to_owned();
                    let target = if target.is_absolute() { inner(&target) } else { outer.join(target) };
                    self.make(&target, owner, links - 1)?;
                }
                Ok(_) => return Err(at("make the directory", &done, Errno::LOOP)),
                Err(_) => {
                    mkdirat(&parent, name, Mode::from_raw_mode(0o755))
                        .map_err(|error| at("make the directory", &done, error))?;
                    set_mode(parent.as_fd(), name, Mode::from_raw_mode(0o755))?;
                    let (uid, gid) = owner.ids();
                    chownat(&parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
                }
            }
        }
        Ok(())
    }
}

impl AsFd for Root {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Makes a path relative to the root. `..` can't lead above the root.
pub fn inner(path: &Path) -> PathBuf {
    let mut inner = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => inner.push(name),
            Component::ParentDir => {
                // Through a link `..` may mean another directory: left to the kernel, which stays below the root.
                inner.push("..");
            }
            _ => {}
        }
    }
    if inner.as_os_str().is_empty() { PathBuf::from(".") } else { inner }
}

/// Looks up a directory entry without following symbolic links.
pub fn lookup(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<Option<Stat>> {
    match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The names in a directory, in the order of the file system. Takes the same memory for a directory of any size.
pub fn unsorted_names(directory: impl AsFd) -> io::Result<impl Iterator<Item = io::Result<OsString>>> {
    let name_of = |entry: rustix::fs::DirEntry| OsStr::from_bytes(entry.file_name().to_bytes()).to_owned();
    let all = Dir::read_from(directory)?.map(move |entry| Ok(name_of(entry?)));
    Ok(all.filter(|name| !matches!(name, Ok(name) if name == "." || name == "..")))
}

/// Names in a directory, sorted.
///
/// # Errors
/// The directory can't be read, or its names take more than a sixteenth of the machine's memory. A container can create
/// millions of hard links with a few inodes, and must not exhaust the daemon's memory with them.
pub fn names(directory: impl AsFd) -> io::Result<Vec<OsString>> {
    static MAX_BYTES: LazyLock<usize> = LazyLock::new(|| {
        let machine = rustix::system::sysinfo();
        usize::try_from(machine.totalram / 16 * u64::from(machine.mem_unit)).unwrap_or(usize::MAX)
    });
    names_within(directory, *MAX_BYTES)
}

fn names_within(directory: impl AsFd, max_bytes: usize) -> io::Result<Vec<OsString>> {
    let (mut names, mut bytes) = (Vec::new(), 0);
    for name in unsorted_names(directory)? {
        skep_budget::check()?;
        let name = name?;
        bytes += size_of::<OsString>() + name.len();
        if bytes > max_bytes {
            let count = names.len();
            return Err(io::Error::other(format!(
                "a directory has more than {count} entries, which is too many for this node's memory; use subdirectories"
            )));
        }
        names.push(name);
    }
    names.sort_unstable();
    Ok(names)
}

/// One level of a walk: the [`names`] in the directory at `path`, each with its own path. Fails below [`MAX_DEPTH`].
pub fn level(
    directory: BorrowedFd<'_>,
    path: &str,
    depth: usize,
) -> io::Result<impl Iterator<Item = (OsString, String)>> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("{path} is more than {MAX_DEPTH} directories deep")));
    }
    let slash = if path.is_empty() { "" } else { "/" };
    Ok(names(directory)?.into_iter().map(move |name| {
        let inner = format!("{path}{slash}{}", name.to_string_lossy());
        (name, inner)
    }))
}

/// Opens an entry of a directory that is no link.
pub fn open_entry(directory: BorrowedFd<'_>, name: &OsStr, flags: OFlags) -> io::Result<OwnedFd> {
    Ok(openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

/// Opens a regular file of a directory for reading. A container may have replaced it by a device since its lookup.
pub fn open_regular(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<OwnedFd> {
    Ok(reopen_regular(open_entry(directory, name, OFlags::PATH)?.as_fd())?)
}

/// Opens the file of a descriptor with `O_PATH` for reading, if it is a regular file.
pub fn reopen_regular(handle: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    match kind(&rustix::fs::fstat(handle)?) {
        FileType::RegularFile => rustix::fs::open(descriptor_path(handle), flags, Mode::empty()),
        FileType::Directory => Err(Errno::ISDIR),
        _ => Err(Errno::NOTSUP),
    }
}

/// Sets the mode of an entry that is no link. `chmodat` would follow a link that a container has put in its place.
pub fn set_mode(directory: BorrowedFd<'_>, name: &OsStr, mode: Mode) -> io::Result<()> {
    let handle = open_entry(directory, name, OFlags::PATH)?;
    if kind(&rustix::fs::fstat(&handle)?) == FileType::Symlink {
        return Err(Errno::LOOP.into());
    }
    Ok(chmod(descriptor_path(handle.as_fd()), mode)?)
}

fn descriptor_path(handle: BorrowedFd<'_>) -> String {
    format!("/proc/self/fd/{}", handle.as_raw_fd())
}

/// Opens a directory in another one, if it is no link.
pub fn open_directory(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<OwnedFd> {
    open_entry(directory, name, OFlags::RDONLY | OFlags::DIRECTORY)
}

/// Where a link leads.
pub fn link(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<OsString> {
    Ok(OsStr::from_bytes(readlinkat(directory, name, Vec::new())?.as_bytes()).to_owned())
}

/// Whether the file is an overlayfs whiteout.
pub fn is_whiteout(stat: &Stat) -> bool {
    kind(stat) == FileType::CharacterDevice && stat.st_rdev == 0
}

/// The file type.
pub fn kind(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Adds the operation and the path to an error.
pub fn at(what: &str, path: &Path, error: impl Into<io::Error>) -> io::Error {
    let error = error.into();
    let path = Path::new("/").join(path.strip_prefix(".").unwrap_or(path));
    io::Error::new(error.kind(), format!("cannot {what} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn an_entry_that_was_replaced_leads_to_no_device_and_no_other_file() {
        let temp = tempfile::tempdir().unwrap();
        fs::write(temp.path().join("file"), "text").unwrap();
        symlink(temp.path().join("file"), temp.path().join("link")).unwrap();
        let [top, devices] = [temp.path(), Path::new("/dev")].map(|path| Root::open_path(path).unwrap());
        let [file, link, device] = ["file", "link", "zero"].map(OsStr::new);
        set_mode(top.as_fd(), file, Mode::RUSR).unwrap();
        set_mode(top.as_fd(), link, Mode::RWXO).unwrap_err();
        assert_eq!(lookup(top.as_fd(), file).unwrap().unwrap().st_mode & 0o777, 0o400);
        assert_eq!(io::read_to_string(fs::File::from(open_regular(top.as_fd(), file).unwrap())).unwrap(), "text");
        open_regular(top.as_fd(), link).unwrap_err();
        open_regular(devices.as_fd(), device).unwrap_err();
    }

    #[test]
    fn both_ways_to_open_a_path_lead_to_the_same_file() {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().join("root");
        fs::create_dir_all(top.join("a/b")).unwrap();
        for (file, text) in [("a/file", "inner"), ("file", "top"), ("../file", "outside")] {
            fs::write(top.join(file), text).unwrap();
        }
        for (link, target) in [("abs", "/file"), ("a/up", "../../../file"), ("dir", "a/b/.."), ("loop", "loop")] {
            symlink(target, top.join(link)).unwrap();
        }
        let root = Root::open_path(&top).unwrap();
        let (none, strict) = (ResolveFlags::empty(), ResolveFlags::NO_SYMLINKS);
        for (path, bounds, expected) in [
            ("/a/file", none, Ok("inner")),
            ("a/../../file", none, Ok("top")),
            ("abs", none, Ok("top")),
            ("a/up", none, Ok("top")),
            ("dir/file", none, Ok("inner")),
            ("loop", none, Err(Errno::LOOP)),
            ("nothing", none, Err(Errno::NOENT)),
            ("a/file", strict, Ok("inner")),
            ("abs", strict, Err(Errno::LOOP)),
            ("dir/file", strict, Err(Errno::LOOP)),
        ] {
            let path = Path::new(path);
            let ways =
                [root.open_within(path, OFlags::RDONLY, bounds), root.walk(&inner(path), OFlags::RDONLY, bounds)];
            for found in ways {
                let text = found.map(|file| io::read_to_string(fs::File::from(file)).unwrap());
                assert_eq!(text.as_deref().map_err(|error| *error), expected, "{path:?} {bounds:?}");
            }
        }
        let link = root.walk(Path::new("abs"), OFlags::PATH | OFlags::NOFOLLOW, none).unwrap();
        assert_eq!(kind(&rustix::fs::fstat(link).unwrap()), FileType::Symlink);
    }

    #[test]
    fn renames_elsewhere_disturb_no_lookup() {
        let temp = tempfile::tempdir().unwrap();
        let (top, other) = (temp.path().join("root"), temp.path().join("other"));
        fs::create_dir_all(top.join("a/b")).unwrap();
        fs::create_dir_all(other.join("0")).unwrap();
        let root = Root::open_path(&top).unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for n in (0_u64..).take_while(|_| !done.load(Ordering::Relaxed)) {
                    fs::rename(other.join(n.to_string()), other.join((n + 1).to_string())).unwrap();
                }
            });
            let opened = (0..20_000).try_for_each(|_| root.open(Path::new("a/b/../../a/b/.."), OFlags::PATH).map(drop));
            done.store(true, Ordering::Relaxed);
            opened.unwrap();
        });
    }

    #[test]
    fn a_directory_whose_names_exceed_the_limit_is_an_error() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        ["b", "a"].iter().try_for_each(|name| std::fs::write(directory.path().join(name), ""))?;
        let opened = std::fs::File::open(directory.path())?;
        assert_eq!(names_within(&opened, 100)?, ["a", "b"]);
        assert!(names_within(&opened, 30).is_err_and(|error| error.to_string().contains("too many")));
        Ok(())
    }
}
