//! Copies files from one tree to another, as `cp -a` would: with modes, owners, times, links and attributes.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod, fchown,
    fgetxattr, flistxattr, fsetxattr, futimens, linkat, mkdirat, mknodat, openat, readlinkat, symlinkat, unlinkat,
    utimensat,
};
use rustix::io::Errno;

use crate::root::{self, Root, at};
use crate::{Owner, room};

/// The kernel's maximum size of an extended attribute in bytes.
const MAX_XATTR: usize = 64 << 10;

/// How copies differ from their originals. By default they don't.
pub trait Rules {
    /// Maps the owner of a file to the owner of its copy.
    fn owner(&self, original: Owner) -> Owner {
        original
    }
    /// The owner of parent directories that have to be created.
    fn new_directory(&self) -> Owner {
        Owner::default()
    }
    /// Maps the permissions of a file to those of its copy.
    fn mode(&self, original: u32, _is_directory: bool) -> u32 {
        original
    }
    /// Whether a file is left out. `path`: within the copied directory.
    fn leaves_out(&self, _path: &str, _is_directory: bool) -> bool {
        false
    }
}

/// Rules that preserve all attributes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Exact;

impl Rules for Exact {}

/// Copies the entries of a directory into another one, which gets its owner, mode and attributes.
///
/// # Errors
/// A file that can't be read or written.
pub fn copy_directory(from: &OwnedFd, into: OwnedFd) -> io::Result<()> {
    let (stat, into) = (rustix::fs::fstat(from)?, Root::new(into));
    let top = into.directory(Path::new("/"))?;
    let mut copier = Copier { into: &into, how: &Exact, links: HashMap::new() };
    copier.entries(from.as_fd(), top.as_fd(), "", Path::new("/"), 0)?;
    copier.attributes(from.as_fd(), top.as_fd(), &stat)
}

/// Copies `source` from one root to the path `to` in another. The entries of a directory are copied into `to`. A file
/// is copied into `to` if that is a directory or ends with a slash.
pub fn copy(from: &Root, source: &Path, into: &Root, to: &str, how: &dyn Rules) -> io::Result<()> {
    let place = from.open(source, OFlags::PATH).map_err(|error| at("read", source, error))?;
    let stat = rustix::fs::fstat(&place)?;
    let mut copier = Copier { into, how, links: HashMap::new() };
    let target = Path::new(to);
    let there = into.find(target)?;
    if root::kind(&stat) == FileType::Directory {
        if there.is_some_and(|there| root::kind(&there) != FileType::Directory) {
            return Err(io::Error::other(format!("cannot copy to non-directory: {to}")));
        }
        let directory = from.directory(source).map_err(|error| at("read", source, error))?;
        let target_directory = into.make_directory(target, how.new_directory())?;
        return copier.entries(directory.as_fd(), target_directory.as_fd(), "", target, 0);
    }
    let is_directory = to.ends_with('/') || there.is_some_and(|there| root::kind(&there) == FileType::Directory);
    let name = source.file_name().unwrap_or(OsStr::new("file"));
    let target = if is_directory { target.join(name) } else { target.to_owned() };
    let (parent, name) = (target.parent().unwrap_or(Path::new("/")), target.file_name().unwrap_or(name));
    let directory = into.make_directory(parent, how.new_directory())?;
    let file = from.open_file(source).map_err(|error| at("read", source, error))?;
    copier.make_way(directory.as_fd(), name, &target)?;
    copier.file(&File::from(file), &stat, directory.as_fd(), name, &target)
}

/// Writes a new file.
pub fn write(into: &Root, to: &str, content: &[u8], how: &dyn Rules) -> io::Result<()> {
    let target = Path::new(to);
    let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else {
        return Err(io::Error::other(format!("{to} is a directory")));
    };
    let directory = into.make_directory(parent, how.new_directory())?;
    let mut copier = Copier { into, how, links: HashMap::new() };
    copier.make_way(directory.as_fd(), name, target)?;
    let file = create(directory.as_fd(), name).map_err(|error| at("create", target, error))?;
    io::Write::write_all(&mut &file, content).map_err(|error| at("write", target, error))?;
    let (uid, gid) = how.new_directory().ids();
    fchown(&file, Some(uid), Some(gid))?;
    fchmod(&file, Mode::from_raw_mode(how.mode(0o644, false)))?;
    Ok(())
}

/// The copy of a large file can end after each piece of this size.
const COPY_BYTES: usize = 1 << 20;

struct Copier<'a> {
    into: &'a Root,
    how: &'a dyn Rules,
    /// The first copy of each file that has several hard links.
    links: HashMap<(u64, u64), PathBuf>,
}

impl Copier<'_> {
    /// Copies the entries of a directory. `path`: relative to what is copied, `target`: in the new file system.
    fn entries(
        &mut self,
        from: BorrowedFd<'_>,
        to: BorrowedFd<'_>,
        path: &str,
        target: &Path,
        depth: usize,
    ) -> io::Result<()> {
        for (name, path) in root::level(from, path, depth)? {
            let Some(stat) = root::lookup(from, &name)? else { continue };
            let is_directory = root::kind(&stat) == FileType::Directory;
            if self.how.leaves_out(&path, is_directory) {
                continue;
            }
            let target = target.join(&name);
            self.entry(from, &name, &stat, to, &path, &target, depth).map_err(|error| match error.raw_os_error() {
                Some(_) => at("copy to", &target, error),
                None => error,
            })?;
        }
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "both ends of the copy, each by directory and name")]
    fn entry(
        &mut self,
        from: BorrowedFd<'_>,
        name: &OsStr,
        stat: &Stat,
        to: BorrowedFd<'_>,
        path: &str,
        target: &Path,
        depth: usize,
    ) -> io::Result<()> {
        room::check(to, 0)?;
        match root::kind(stat) {
            FileType::Directory => {
                let inner = root::open_entry(from, name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                match root::lookup(to, name)? {
                    Some(there) if root::kind(&there) == FileType::Directory => {}
                    Some(_) => {
                        return Err(io::Error::other(format!("cannot copy to non-directory: {}", target.display())));
                    }
                    None => mkdirat(to, name, Mode::RWXU)?,
                }
                let copy = root::open_entry(to, name, OFlags::RDONLY | OFlags::DIRECTORY)?;
                self.entries(inner.as_fd(), copy.as_fd(), path, target, depth + 1)?;
                self.attributes(inner.as_fd(), copy.as_fd(), stat)
            }
            FileType::RegularFile => {
                let file = root::open_regular(from, name)?;
                self.make_way(to, name, target)?;
                self.file(&File::from(file), stat, to, name, target)
            }
            FileType::Symlink => {
                self.make_way(to, name, target)?;
                symlinkat(readlinkat(from, name, Vec::new())?, to, name)?;
                self.node(to, name, stat, false)
            }
            // Sockets are skipped: they are useless without their process.
            FileType::Socket => Ok(()),
            kind => {
                self.make_way(to, name, target)?;
                mknodat(to, name, kind, Mode::empty(), stat.st_rdev)?;
                self.node(to, name, stat, true)
            }
        }
    }

    /// Removes the existing target of a copy. A directory is not replaced by a file.
    fn make_way(&mut self, to: BorrowedFd<'_>, name: &OsStr, target: &Path) -> io::Result<()> {
        match root::lookup(to, name)? {
            None => Ok(()),
            Some(stat) if root::kind(&stat) == FileType::Directory => {
                Err(io::Error::other(format!("cannot replace directory {} with a file", target.display())))
            }
            Some(_) => Ok(unlinkat(to, name, AtFlags::empty())?),
        }
    }

    fn file(&mut self, from: &File, stat: &Stat, to: BorrowedFd<'_>, name: &OsStr, target: &Path) -> io::Result<()> {
        if stat.st_nlink > 1 {
            if let Some(first) = self.links.get(&(stat.st_dev, stat.st_ino)) {
                let first = self.into.open(first, OFlags::PATH | OFlags::NOFOLLOW)?;
                return Ok(linkat(&first, "", to, name, AtFlags::EMPTY_PATH)?);
            }
            self.links.insert((stat.st_dev, stat.st_ino), target.to_owned());
        }
        let copy = create(to, name)?;
        room::check(&copy, u64::try_from(stat.st_size).unwrap_or(0))?;
        // `io::copy` would share blocks between two volumes on XFS. Overwriting them takes space that no file shows.
        while rustix::fs::sendfile(&copy, from, None, COPY_BYTES)? > 0 {
            skep_budget::check()?;
            room::check(&copy, 0)?;
        }
        self.attributes(from.as_fd(), copy.as_fd(), stat)
    }

    fn owner(&self, stat: &Stat) -> (Option<Uid>, Option<Gid>) {
        let (uid, gid) = self.how.owner(Owner { uid: stat.st_uid, gid: stat.st_gid }).ids();
        (Some(uid), Some(gid))
    }

    fn mode(&self, stat: &Stat) -> Mode {
        let mode = stat.st_mode & 0o7777;
        let directory = root::kind(stat) == FileType::Directory;
        Mode::from_raw_mode(self.how.mode(mode, directory))
    }

    /// Copies attributes. Sets the owner first, because that clears setuid bits and capabilities.
    fn attributes(&self, from: BorrowedFd<'_>, to: BorrowedFd<'_>, stat: &Stat) -> io::Result<()> {
        let (uid, gid) = self.owner(stat);
        fchown(to, uid, gid)?;
        for (name, value) in attributes(from)? {
            match fsetxattr(to, name.as_slice(), &value, XattrFlags::empty()) {
                Ok(()) => {}
                Err(Errno::NOTSUP) if name != b"security.capability" => {}
                Err(error) => return Err(error.into()),
            }
        }
        fchmod(to, self.mode(stat))?;
        Ok(futimens(to, &times(stat))?)
    }

    /// Copies the attributes of a file that can't be opened.
    fn node(&self, to: BorrowedFd<'_>, name: &OsStr, stat: &Stat, mode: bool) -> io::Result<()> {
        let (uid, gid) = self.owner(stat);
        chownat(to, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)?;
        if mode {
            root::set_mode(to, name, self.mode(stat))?;
        }
        Ok(utimensat(to, name, &times(stat), AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

fn create(directory: BorrowedFd<'_>, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file: OwnedFd = openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?;
    Ok(File::from(file))
}

pub(crate) fn times(stat: &Stat) -> Timestamps {
    let nanos = i64::try_from(stat.st_mtime_nsec).unwrap_or(0);
    let time = Timespec { tv_sec: stat.st_mtime, tv_nsec: nanos };
    Timestamps { last_access: time, last_modification: time }
}

/// Extended attributes that belong to a file's content: capabilities, access lists and those of users, sorted.
pub fn attributes(file: BorrowedFd<'_>) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut names = [0_u8; 4096];
    let length = match flistxattr(file, &mut names) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        length => length?,
    };
    let mut found = Vec::new();
    for name in names[..length].split(|byte| *byte == 0) {
        let kept =
            name == b"security.capability" || name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_");
        if kept && !name.starts_with(b"user.overlay.") {
            let mut value = vec![0_u8; MAX_XATTR];
            let length = fgetxattr(file, name, &mut value)?;
            value.truncate(length);
            found.push((name.to_vec(), value));
        }
    }
    found.sort_unstable();
    Ok(found)
}
