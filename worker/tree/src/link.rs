//! Makes a second tree with the same files: directories are created, and files are hard links.

use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, XattrFlags, fchmod, fchown, fgetxattr, fsetxattr, fstat, futimens, linkat, mkdirat,
};
use rustix::io::Errno;

use crate::copy::{attributes, times};
use crate::root::MAX_DEPTH;
use crate::{Owner, root};

/// Marks a directory of an overlay layer that hides the one below it.
const OPAQUE: &str = "trusted.overlay.opaque";

/// Links all files below `from` into the empty directory `into`, on the same file system. Returns their size in bytes.
///
/// # Errors
/// `CrossesDevices` if the directories are on different file systems.
pub fn link_directory(from: BorrowedFd<'_>, into: BorrowedFd<'_>) -> io::Result<u64> {
    let mut seen = HashSet::new();
    link(from, into, 0, &mut seen)
}

fn link(from: BorrowedFd<'_>, into: BorrowedFd<'_>, depth: usize, seen: &mut HashSet<u64>) -> io::Result<u64> {
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!("the directory tree is more than {MAX_DEPTH} levels deep")));
    }
    let mut bytes = 0;
    for name in root::names(from)? {
        let Some(stat) = root::lookup(from, &name)? else { continue };
        if root::kind(&stat) == FileType::Directory {
            let inner = root::open_entry(from, &name, OFlags::RDONLY | OFlags::DIRECTORY)?;
            crate::check_room(into, 0)?;
            mkdirat(into, &name, Mode::RWXU)?;
            let copy = root::open_entry(into, &name, OFlags::RDONLY | OFlags::DIRECTORY)?;
            bytes += link(inner.as_fd(), copy.as_fd(), depth + 1, seen)?;
            continue;
        }
        linkat(from, &name, into, &name, AtFlags::empty())?;
        // A file with several names counts once.
        if root::kind(&stat) == FileType::RegularFile && (stat.st_nlink == 1 || seen.insert(stat.st_ino)) {
            bytes += u64::try_from(stat.st_size).unwrap_or(0);
        }
    }
    let stat = fstat(from)?;
    let (uid, gid) = Owner { uid: stat.st_uid, gid: stat.st_gid }.ids();
    fchown(into, Some(uid), Some(gid))?;
    for (name, value) in attributes(from)? {
        fsetxattr(into, name.as_slice(), &value, XattrFlags::empty())?;
    }
    let mut opaque = [0; 1];
    match fgetxattr(from, OPAQUE, &mut opaque) {
        Ok(length) => fsetxattr(into, OPAQUE, &opaque[..length], XattrFlags::empty())?,
        Err(Errno::NODATA | Errno::NOTSUP) => {}
        Err(error) => return Err(error.into()),
    }
    fchmod(into, Mode::from_raw_mode(stat.st_mode & 0o7777))?;
    // Last, because each new entry changes the time.
    futimens(into, &times(&stat))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{self, File};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use super::*;

    #[test]
    fn files_are_shared_and_directories_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let (from, into) = (dir.path().join("from"), dir.path().join("into"));
        fs::create_dir_all(from.join("a/b")).unwrap();
        fs::create_dir(&into).unwrap();
        fs::write(from.join("a/b/file"), "content").unwrap();
        fs::hard_link(from.join("a/b/file"), from.join("again")).unwrap();
        symlink("nowhere", from.join("link")).unwrap();
        fs::set_permissions(from.join("a"), fs::Permissions::from_mode(0o710)).unwrap();
        let open = |path: &std::path::Path| File::open(path).unwrap();
        assert_eq!(link_directory(open(&from).as_fd(), open(&into).as_fd()).unwrap(), 7);
        let stat = |path: &str| {
            (fs::symlink_metadata(from.join(path)).unwrap(), fs::symlink_metadata(into.join(path)).unwrap())
        };
        for path in ["a/b/file", "again", "link"] {
            let (old, new) = stat(path);
            assert_eq!(old.ino(), new.ino(), "{path}");
        }
        let (old, new) = stat("a");
        assert_eq!((old.mode(), old.mtime()), (new.mode(), new.mtime()));
        assert_ne!(old.ino(), new.ino());
    }
}
