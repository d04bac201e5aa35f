//! Applies the changes of a sender, which may be hostile. The receiver's memory does not grow with the tree, it writes
//! only below its two directories, and it leaves space on the disk.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, FallocateFlags, FileType, Mode, OFlags, fallocate, linkat, mkdirat, mknodat, openat, symlinkat, syncfs,
    unlinkat,
};
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{FileData, FileHole, NamedFile, RegularFile, SpecialFile, TreePiece};
use skep_tree::{MAX_DEPTH, root};

use crate::walk::{Pinned, total_length};
use crate::{Error, attributes};

/// The kernel's limit for the bytes of a name.
pub(crate) const MAX_NAME_BYTES: usize = 255;

/// The receiving side of one copy.
#[derive(Debug)]
pub struct TreeReceiver {
    top: OwnedFd,
    top_path: PathBuf,
    store: OwnedFd,
    store_path: PathBuf,
    /// The directories below the top, down to the current one.
    entered: Vec<OwnedFd>,
    /// The file that gets data, and its size.
    open: Option<(File, u64)>,
    /// What the sender has counted in its latest pass.
    total_length: u64,
}

impl TreeReceiver {
    /// Creates the directory of the copy, and one for the store on the same file system, unless an earlier pass has
    /// left them. No other process may use them.
    ///
    /// # Errors
    /// One of them can't be created.
    pub fn create(tree: &Path, store: &Path) -> Result<Self, Error> {
        let create = |path| std::fs::create_dir_all(path).and_then(|()| File::open(path)).map(OwnedFd::from);
        Ok(Self {
            top: create(tree)?,
            top_path: tree.to_owned(),
            store: create(store)?,
            store_path: store.to_owned(),
            entered: Vec::new(),
            open: None,
            total_length: 0,
        })
    }

    /// Checks that the disk has space for this many bytes and another file, besides the node's reserve.
    ///
    /// # Errors
    /// It has not.
    pub fn require_room(&self, bytes: u64) -> Result<(), Error> {
        Ok(skep_tree::check_room(&self.top, bytes)?)
    }

    /// Applies a piece. After the last piece of a pass, call [`TreeReceiver::sync`] or [`TreeReceiver::finish`].
    ///
    /// # Errors
    /// The piece is invalid, or the disk is full or fails.
    pub fn apply(&mut self, piece: TreePiece) -> Result<(), Error> {
        for change in piece.changes {
            self.change(change.kind.ok_or(Error::Invalid("change"))?)?;
        }
        if !piece.end {
            return Ok(());
        }
        if self.open.is_some() || !self.entered.is_empty() {
            return Err(Error::Invalid("end of a pass"));
        }
        self.total_length = piece.total_bytes;
        Ok(())
    }

    /// Writes the copy to the disk.
    ///
    /// # Errors
    /// A write to the file system has failed.
    pub fn sync(&self) -> Result<(), Error> {
        // It reports all write errors of the file system since `top` was opened.
        Ok(syncfs(&self.top)?)
    }

    /// Checks the copy after the last pass, and writes it to the disk. Removes the store, so that files have as many
    /// links as their originals.
    ///
    /// # Errors
    /// The disk fails, or another process has added, removed or cut a file. The sender would not send that file again.
    pub fn finish(self) -> Result<(), Error> {
        if total_length(&Pinned::top(&self.top_path)?, 0)? != self.total_length {
            return Err(Error::Tampered(self.top_path));
        }
        skep_tree::remove(&self.store_path)?;
        self.sync()
    }

    fn change(&mut self, change: Kind) -> Result<(), Error> {
        match change {
            Kind::Enter(name) => self.enter(checked(&name)?)?,
            Kind::Leave(_) => drop(self.entered.pop().ok_or(Error::Invalid("step out of the tree"))?),
            Kind::Directory(attributes) => {
                self.require_room(0)?;
                attributes::set(self.current(), &attributes)?;
            }
            Kind::Remove(name) => skep_tree::remove_at(self.current(), checked(&name)?.as_bytes())?,
            Kind::Open(file) => self.open_file(file)?,
            Kind::Data(FileData { offset, content }) => {
                let length = content.len() as u64;
                self.require_room(length)?;
                self.file_with(offset, length)?.write_all_at(&content, offset)?;
            }
            Kind::Hole(FileHole { offset, length }) => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(self.file_with(offset, length)?, flags, offset, length)?;
            }
            Kind::Close(attributes) => {
                let (file, _) = self.open.take().ok_or(Error::Invalid("end of a file"))?;
                attributes::set(file.as_fd(), &attributes)?;
            }
            Kind::Special(file) => self.create_special(file)?,
            Kind::Link(NamedFile { name, number }) => {
                let name = checked(&name)?;
                self.require_room(0)?;
                skep_tree::remove_at(self.current(), name.as_bytes())?;
                linkat(&self.store, number.to_string(), self.current(), name, AtFlags::empty())?;
            }
            Kind::Recall(NamedFile { name, number }) => {
                self.require_room(0)?;
                linkat(self.current(), checked(&name)?, &self.store, number.to_string(), AtFlags::empty())?;
            }
            Kind::Forget(number) => unlinkat(&self.store, number.to_string(), AtFlags::empty())?,
        }
        Ok(())
    }

    fn current(&self) -> BorrowedFd<'_> {
        self.entered.last().unwrap_or(&self.top).as_fd()
    }

    fn enter(&mut self, name: &OsStr) -> Result<(), Error> {
        if self.entered.len() >= MAX_DEPTH {
            return Err(Error::Invalid("depth of directories"));
        }
        let parent = self.current();
        if root::lookup(parent, name)?.is_none_or(|found| root::kind(&found) != FileType::Directory) {
            self.require_room(0)?;
            skep_tree::remove_at(parent, name.as_bytes())?;
            mkdirat(parent, name, Mode::RWXU)?;
        }
        let directory = root::open_directory(parent, name)?;
        self.entered.push(directory);
        Ok(())
    }

    fn open_file(&mut self, RegularFile { number, size }: RegularFile) -> Result<(), Error> {
        let name = number.to_string();
        let found = root::lookup(self.store.as_fd(), OsStr::new(&name))?;
        // The sender could write to a device that it has created.
        if self.open.is_some() || found.is_some_and(|found| root::kind(&found) != FileType::RegularFile) {
            return Err(Error::Invalid("file to write to"));
        }
        self.require_room(0)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(openat(&self.store, name, flags, Mode::RUSR | Mode::WUSR)?);
        file.set_len(size)?;
        self.open = Some((file, size));
        Ok(())
    }

    /// The open file, if it has this range.
    fn file_with(&self, offset: u64, length: u64) -> Result<&File, Error> {
        match &self.open {
            Some((file, size)) if offset.checked_add(length).is_some_and(|end| end <= *size) => Ok(file),
            _ => Err(Error::Invalid("range of a file")),
        }
    }

    fn create_special(&self, file: SpecialFile) -> Result<(), Error> {
        let (name, attributes) = (file.number.to_string(), file.attributes.unwrap_or_default());
        self.require_room(0)?;
        let stored = root::lookup(self.store.as_fd(), OsStr::new(&name))?.map(|found| root::kind(&found));
        match FileType::from_raw_mode(attributes.mode) {
            // Only its attributes can change.
            kind if stored == Some(kind) => {}
            FileType::Symlink => symlinkat(&file.link_target[..], &self.store, &name)?,
            kind @ (FileType::Fifo | FileType::Socket | FileType::CharacterDevice | FileType::BlockDevice) => {
                mknodat(&self.store, &name, kind, Mode::empty(), file.device)?;
            }
            FileType::RegularFile | FileType::Directory | FileType::Unknown => {
                return Err(Error::Invalid("type of a file"));
            }
        }
        attributes::set_at(self.store.as_fd(), &name, &attributes)
    }
}

/// A name that means one entry of a directory.
fn checked(name: &[u8]) -> Result<&OsStr, Error> {
    let is_path = matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0);
    if is_path || name.len() > MAX_NAME_BYTES { Err(Error::Invalid("name")) } else { Ok(OsStr::from_bytes(name)) }
}
