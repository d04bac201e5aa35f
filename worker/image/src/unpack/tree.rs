//! The directory tree that a layer is unpacked into: every path is resolved inside of it ([`skep_tree::Root`]), so a
//! link in the tree can lead anywhere in the tree and nowhere else. No function here takes a path from the file
//! system's root.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, Stat, XattrFlags, fsetxattr, makedev, mknodat};
use rustix::io::Errno;

/// The extended attribute with which overlayfs marks an opaque directory, which hides the layers below.
pub(crate) const OPAQUE_XATTR: &str = "trusted.overlay.opaque";

pub(crate) struct LayerTree {
    root: skep_tree::Root,
}

impl LayerTree {
    pub(crate) fn new(root: OwnedFd) -> Self {
        Self { root: skep_tree::Root::new(root) }
    }

    pub(crate) fn root(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }

    /// Opens a directory of the tree; links on the way are followed within the tree.
    pub(crate) fn directory(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        self.open(path, OFlags::RDONLY | OFlags::DIRECTORY, ResolveFlags::empty())
    }

    /// Opens a directory of the tree if no component of its path is a link.
    pub(crate) fn real_directory(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        self.open(path, OFlags::RDONLY | OFlags::DIRECTORY, ResolveFlags::NO_SYMLINKS)
    }

    /// Opens a file of any type with `O_PATH`. Does not follow a symbolic link in the last component.
    pub(crate) fn node(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        self.open(path, OFlags::PATH | OFlags::NOFOLLOW, ResolveFlags::empty())
    }

    /// Opens a file of the tree for reading. The last component must not be a symbolic link.
    pub(crate) fn file(&self, path: &[u8]) -> Result<OwnedFd, Errno> {
        self.open(path, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK, ResolveFlags::empty())
    }

    fn open(&self, path: &[u8], flags: OFlags, resolve: ResolveFlags) -> Result<OwnedFd, Errno> {
        self.root.open_within(Path::new(OsStr::from_bytes(path)), flags, resolve | ResolveFlags::NO_XDEV)
    }
}

/// Looks up a directory entry without following symbolic links. `None`: it does not exist.
pub(crate) fn lookup(dir: BorrowedFd<'_>, name: &[u8]) -> std::io::Result<Option<Stat>> {
    skep_tree::root::lookup(dir, OsStr::from_bytes(name))
}

/// Overlayfs marks an absent file by a character device with the number 0/0.
pub(crate) fn make_whiteout(dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    mknodat(dir, name, FileType::CharacterDevice, Mode::empty(), makedev(0, 0))
}

pub(crate) fn make_opaque(dir: BorrowedFd<'_>) -> Result<(), Errno> {
    fsetxattr(dir, OPAQUE_XATTR, b"y", XattrFlags::empty())
}
