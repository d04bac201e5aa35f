//! Verifies the container's file systems from the inside, before the program is executed.
//!
//! The kernel's file systems must be mounted where they belong, and masked and read-only paths must be protected,
//! however the mounts were made.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, StatVfsMountFlags, fstat, fstatfs, fstatvfs, major, minor, open};
use rustix::io::Errno;

/// The expected file systems: magic numbers of statfs(2).
const KINDS: &[(&str, i64)] = &[
    ("/", libc::OVERLAYFS_SUPER_MAGIC),
    ("/proc", libc::PROC_SUPER_MAGIC),
    ("/sys", SYSFS_MAGIC),
    ("/dev", libc::TMPFS_MAGIC),
];
const SYSFS_MAGIC: i64 = 0x6265_6572;
/// Inode number of the root directory of /proc. A subdirectory of /proc could otherwise be mounted there.
const PROC_ROOT: u64 = 1;

/// A path that is not protected as it must be.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("failed to inspect {path} in the container: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} in the container is hidden by a mount or a symbolic link; choose other mount targets")]
    Covered { path: PathBuf },
    #[error("failed to mask {path} in the container; choose other mount targets")]
    Bare { path: PathBuf },
    #[error("failed to make {path} read-only in the container; choose other mount targets")]
    Writable { path: PathBuf },
}

/// Checks the kernel's file systems, and all paths that must be masked or read-only.
pub(super) fn file_systems(read_only: &[PathBuf], masked: &[PathBuf]) -> Result<(), Error> {
    for (path, kind) in KINDS {
        let file_state = read_state(Path::new(path))?;
        let proper = file_state.as_ref().is_some_and(|file_state| {
            file_state.kind == *kind && (*kind != libc::PROC_SUPER_MAGIC || file_state.inode == PROC_ROOT)
        });
        if !proper {
            return Err(Error::Covered { path: path.into() });
        }
    }
    for path in read_only.iter().cloned() {
        let Some(file_state) = read_state(&path)? else { continue };
        if path.starts_with("/proc") && file_state.kind != libc::PROC_SUPER_MAGIC {
            return Err(Error::Covered { path });
        }
        if !file_state.read_only {
            return Err(Error::Writable { path });
        }
    }
    for path in masked.iter().cloned() {
        if read_state(&path)?.is_some_and(|file_state| !file_state.is_mask()) {
            return Err(Error::Bare { path });
        }
    }
    Ok(())
}

/// A file or directory of the container.
struct FileState {
    kind: i64,
    inode: u64,
    file: FileType,
    device: (u32, u32),
    read_only: bool,
}

impl FileState {
    /// Whether this is /dev/null, or an empty read-only tmpfs.
    fn is_mask(&self) -> bool {
        match self.file {
            FileType::CharacterDevice => self.device == (1, 3),
            FileType::Directory => self.kind == libc::TMPFS_MAGIC && self.read_only,
            _ => false,
        }
    }
}

/// Returns `None` if the path doesn't exist.
fn read_state(path: &Path) -> Result<Option<FileState>, Error> {
    let failed = |errno: Errno| Error::Io { path: path.to_owned(), source: errno.into() };
    let fd = match open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
        Ok(fd) => fd,
        Err(Errno::NOENT) => return Ok(None),
        Err(errno) => return Err(failed(errno)),
    };
    let stat = fstat(&fd).map_err(failed)?;
    Ok(Some(FileState {
        kind: fstatfs(&fd).map_err(failed)?.f_type,
        inode: stat.st_ino,
        file: FileType::from_raw_mode(stat.st_mode),
        device: (major(stat.st_rdev), minor(stat.st_rdev)),
        read_only: fstatvfs(&fd).map_err(failed)?.f_flag.contains(StatVfsMountFlags::RDONLY),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masks_are_recognised() {
        let file_state = |kind, file, device, read_only| FileState { kind, inode: 7, file, device, read_only };
        let (tmpfs, sysfs) = (libc::TMPFS_MAGIC, SYSFS_MAGIC);
        for (what, file_state, masked) in [
            ("null", file_state(tmpfs, FileType::CharacterDevice, (1, 3), false), true),
            ("another device", file_state(tmpfs, FileType::CharacterDevice, (1, 5), true), false),
            ("an empty directory", file_state(tmpfs, FileType::Directory, (0, 0), true), true),
            ("one that can be written", file_state(tmpfs, FileType::Directory, (0, 0), false), false),
            ("the kernel's own directory", file_state(sysfs, FileType::Directory, (0, 0), true), false),
            ("the kernel's own file", file_state(libc::PROC_SUPER_MAGIC, FileType::RegularFile, (0, 0), true), false),
            ("a link", file_state(tmpfs, FileType::Symlink, (0, 0), true), false),
        ] {
            assert_eq!(file_state.is_mask(), masked, "{what}");
        }
    }
}
