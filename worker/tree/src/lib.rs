//! Directory trees that containers or images have written: reads, copies and removes them.
//!
//! Every step is relative to an open directory, so no path gets longer than the kernel accepts and no symbolic link
//! leads out of the tree, whatever a process changes meanwhile. Removal takes trees of any depth, with a constant stack
//! and a bounded number of open files. Called by the container runtime, the image store, the builder and the lab.
//!
//! [`Root`] is the only way into a tree by a path, and [`user`] finds the owners that a tree's own files name.
#![forbid(unsafe_code)]

mod copy;
mod link;
mod room;
pub mod root;
pub mod user;

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Uid, openat, renameat, unlinkat};
use rustix::io::Errno;

pub use copy::{Exact, Rules, attributes, copy, copy_directory, write};
pub use link::link_directory;
pub use room::{DiskUsage, Supply, Threshold, check as check_room, check_tree as check_room_for_tree, spare_bytes};
pub use root::{MAX_DEPTH, Root};

/// User and group of a file by number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Owner {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

impl Owner {
    /// The ids in the types that system calls take.
    pub fn ids(self) -> (Uid, Gid) {
        (Uid::from_raw(self.uid), Gid::from_raw(self.gid))
    }
}

/// Maximum number of open directories. Deeper directories are first moved to the top of the tree.
const MAX_OPEN: usize = 32;

/// How often a directory is read again because it got new entries while it was emptied.
const MAX_REPEATS: u32 = 16;

/// Removes what is at `path`, with everything below it if it is a directory. Succeeds if nothing is there.
///
/// A process that goes on writing into the tree can make this fail with `DirectoryNotEmpty`: end it and call again.
pub fn remove(path: &Path) -> io::Result<()> {
    let name = path.file_name().ok_or(Errno::INVAL)?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match openat(CWD, parent, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()) {
        Ok(parent) => remove_at(parent.as_fd(), name.as_bytes()),
        Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Like [`remove`], for the entry `name` (no path) of an open directory.
pub fn remove_at(parent: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    let name = CString::new(name)?;
    if unlink(parent, &name)? {
        return Ok(());
    }
    let Some(top) = open(parent, &name)? else { return Ok(()) };
    let mut levels = vec![Level { name, entries: Dir::new(top)? }];
    let (mut repeats, mut moved) = (0, 0_u64);
    while let Some(at) = levels.len().checked_sub(1) {
        if let Some(name) = next_directory(&mut levels[at].entries)? {
            let directory = levels[at].entries.fd()?;
            if levels.len() < MAX_OPEN {
                if let Some(inner) = open(directory, &name)? {
                    levels.push(Level { name, entries: Dir::new(inner)? });
                }
            } else if move_up(directory, &name, levels[0].entries.fd()?, &mut moved)? {
                repeats = 0;
            }
            continue;
        }
        let outer = if at == 0 { parent } else { levels[at - 1].entries.fd()? };
        match unlinkat(outer, &levels[at].name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => levels.truncate(at),
            // The directory contains entries that were moved up, or created since it was read.
            Err(Errno::NOTEMPTY) if repeats < MAX_REPEATS => {
                repeats += 1;
                levels[at].entries.rewind();
            }
            // The directory was replaced, so its parent is read again.
            Err(Errno::NOTDIR) if at > 0 => levels.truncate(at),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// A directory that is being emptied.
struct Level {
    name: CString,
    entries: Dir,
}

/// Removes entries until it finds a directory. Returns the name of that directory.
fn next_directory(entries: &mut Dir) -> io::Result<Option<CString>> {
    while let Some(entry) = entries.read() {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        if entry.file_type() == FileType::Directory || !unlink(entries.fd()?, name)? {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Removes an entry unless it is a directory. Returns whether the entry is gone.
fn unlink(directory: BorrowedFd<'_>, name: &CStr) -> io::Result<bool> {
    match unlinkat(directory, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::ISDIR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Opens a directory for reading. `None` if it is no longer a directory: then its parent is not empty and is read
/// again.
fn open(directory: BorrowedFd<'_>, name: &CStr) -> io::Result<Option<OwnedFd>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(directory, name, flags, Mode::empty()) {
        Ok(opened) => Ok(Some(opened)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Moves a directory to the top of the tree, under a name that is free there. `false` if it is gone.
fn move_up(directory: BorrowedFd<'_>, name: &CStr, top: BorrowedFd<'_>, moved: &mut u64) -> io::Result<bool> {
    loop {
        *moved += 1;
        match renameat(directory, name, top, format!(".removed-{moved}")) {
            Ok(()) => return Ok(true),
            Err(Errno::NOENT) => return Ok(false),
            // The name is in use. An empty directory with that name is replaced, which is harmless.
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::fs::mkdirat;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;

    /// Makes `depth` directories, each in the one before, with a file in the last.
    fn nest(directory: &Path, name: &str, depth: usize) {
        let mut inner = openat(CWD, directory, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..depth {
            mkdirat(&inner, name, Mode::RWXU).unwrap();
            inner = openat(&inner, name, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        openat(&inner, "file", OFlags::CREATE | OFlags::WRONLY, Mode::RWXU).unwrap();
    }

    #[test]
    fn a_tree_of_30_000_levels_needs_little_stack_and_few_files() {
        // In memory: a disk may take milliseconds for each directory.
        let outside = tempfile::tempdir_in("/dev/shm").unwrap();
        let tree = outside.path().join("tree");
        fs::create_dir(&tree).unwrap();
        nest(&tree, "d", 30_000);
        // Names that the removal itself gives.
        nest(&tree, ".removed-1", 100);
        fs::write(tree.join(".removed-2"), "").unwrap();
        let files = Rlimit { current: Some(MAX_OPEN as u64 + 32), ..getrlimit(Resource::Nofile) };
        setrlimit(Resource::Nofile, files).unwrap();
        let removal = std::thread::Builder::new().stack_size(64 << 10);
        removal.spawn(move || remove(&tree)).unwrap().join().unwrap().unwrap();
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let (kept, tree) = (temp.path().join("kept"), temp.path().join("tree"));
        fs::create_dir_all(kept.join("inner")).unwrap();
        fs::create_dir_all(tree.join("a/b")).unwrap();
        for link in [tree.join("link"), tree.join("a/b/link"), temp.path().join("link")] {
            symlink(&kept, link).unwrap();
        }
        fs::write(tree.join("a/file"), "x").unwrap();
        remove(&temp.path().join("link")).unwrap();
        remove(&tree).unwrap();
        remove(&tree).unwrap();
        remove(&tree.join("not/there")).unwrap();
        let left: Vec<_> = fs::read_dir(temp.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["kept"]);
        assert!(kept.join("inner").is_dir());
    }

    /// A process replaces directories by links to another place all the while.
    #[test]
    fn removal_stays_in_its_tree_while_others_rename() {
        let temp = tempfile::tempdir().unwrap();
        let (kept, tree) = (temp.path().join("kept"), temp.path().join("tree"));
        fs::create_dir(&kept).unwrap();
        fs::write(kept.join("file"), "").unwrap();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let (target, spare) = (tree.join("a/b"), tree.join("spare"));
                    let _ = fs::create_dir_all(target.join("c"));
                    let _ = symlink(&kept, &spare);
                    let _ = fs::rename(&target, tree.join("away"));
                    let _ = fs::rename(&spare, &target);
                }
            });
            for _ in 0..300 {
                match remove(&tree) {
                    Ok(()) => {}
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::DirectoryNotEmpty),
                }
            }
            stop.store(true, Ordering::Relaxed);
        });
        assert!(kept.join("file").exists());
        remove(&tree).unwrap();
        assert!(!tree.exists());
    }
}
