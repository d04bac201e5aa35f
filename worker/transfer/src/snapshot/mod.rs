//! Sends the difference between two snapshots of a tree. The kernel says where to look, so a pass costs as much as has
//! changed. The sender remembers nothing between passes, so a copy continues after a restart.
//!
//! A pass first puts the affected files of the old snapshot into the receiver's store. Then it builds the affected
//! parts of the new snapshot from that store. So a file with a new name does not travel again, and hard links stay.

mod changes;
mod resync;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::SystemTime;

use prost::Message as _;
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{FileAttributes, FileData, FileHole, NamedFile, RegularFile, TreePiece};
use skep_tree::MAX_DEPTH;

use crate::send::{PieceBuffer, special_file};
use crate::walk::{Pinned, unreadable};
use crate::{Error, attributes};
pub use changes::{ChangedPaths, ChangesAt};
pub use resync::{index_tree, resync_snapshot};

/// What is read at once.
const CHUNK_BYTES: u64 = 512 << 10;
/// The unit of holes.
const BLOCK_BYTES: usize = 4096;
/// The inode of the empty directory that a snapshot has in place of an inner subvolume.
const INNER_SUBVOLUME: u64 = 2;

/// A file in all snapshots. After a mount, btrfs may use an inode number again, so the creation time counts too.
type FileIdentity = (u64, Option<SystemTime>);

/// Makes one pass that changes a copy of the directory `old` into one of `new`. Without `old`, the copy is empty.
/// `send` gets the pieces, and returns `false` to interrupt the pass.
///
/// # Errors
/// An interruption, or the tree can't be read, is too deep, or contains a subvolume.
pub fn send_snapshot(
    old: Option<(&Path, ChangesAt<'_>)>,
    new: &Path,
    send: &mut dyn FnMut(TreePiece) -> bool,
) -> Result<(), Error> {
    let open = |path| Pinned::top(path).map_err(unreadable(path));
    let (changes, top) = (old.map(|(_, changes)| changes).unwrap_or_default(), Path::new("/"));
    let (old, new) = (old.map(|(path, _)| open(path)).transpose()?, open(new)?);
    let mut pass = SnapshotPass::new(send);
    if let Some(old) = &old {
        pass.recall(old, if_same_file(Some(&new), old), changes, top)?;
        // A restore has replaced the whole directory.
        if if_same_file(Some(&new), old).is_none() {
            names(old, None, changes, top)?.iter().try_for_each(|name| pass.output.push(Kind::Remove(bytes(name))))?;
        }
    }
    pass.directory(&new, if_same_file(old.as_ref(), &new), changes, top)?;
    pass.end()
}

/// A hash of the names, owners, modes, extended attributes and contents in a directory.
///
/// # Errors
/// Those of [`send_snapshot`].
pub fn hash_tree(top: &Path, should_continue: &dyn Fn() -> bool) -> Result<[u8; 32], Error> {
    hash(&Pinned::top(top).map_err(unreadable(top))?, Path::new("/"), should_continue).map(Into::into)
}

struct SnapshotPass<'a> {
    output: PieceBuffer<'a>,
    /// The numbers of the files in the receiver's store.
    store: HashMap<FileIdentity, u64>,
    last_number: u64,
}

impl<'a> SnapshotPass<'a> {
    fn new(send: &'a mut dyn FnMut(TreePiece) -> bool) -> Self {
        Self { output: PieceBuffer::new(send), store: HashMap::new(), last_number: 0 }
    }

    fn end(mut self) -> Result<(), Error> {
        self.store.into_values().try_for_each(|number| self.output.push(Kind::Forget(number)))?;
        self.output.end(0)
    }

    /// Removes a file from the store, unless it has further names.
    fn release(&mut self, file: &Pinned, number: u64) -> Result<(), Error> {
        if file.metadata.nlink() > 1 {
            return Ok(());
        }
        self.store.remove(&identity(file));
        self.output.push(Kind::Forget(number))
    }

    /// Puts the affected files of a directory into the store. `new`: that directory, if it is still there.
    fn recall(&mut self, old: &Pinned, new: Option<&Pinned>, changes: ChangesAt<'_>, path: &Path) -> Result<(), Error> {
        for name in names(old, new, changes, path)? {
            let path = path.join(&name);
            let Some(before) = entry(Some(old), &name, &path)? else { continue };
            if before.metadata.is_dir() {
                self.output.push(Kind::Enter(bytes(&name)))?;
                self.recall(
                    &before,
                    if_same_file(entry(new, &name, &path)?.as_ref(), &before),
                    changes.child(&name),
                    &path,
                )?;
                self.output.push(Kind::Leave(true))?;
            } else if !self.store.contains_key(&identity(&before)) {
                self.last_number += 1;
                self.store.insert(identity(&before), self.last_number);
                self.output.push(Kind::Recall(NamedFile { name: bytes(&name), number: self.last_number }))?;
            }
        }
        Ok(())
    }

    /// Updates the receiver's current directory, which is a copy of `old`, or empty.
    fn directory(
        &mut self,
        new: &Pinned,
        old: Option<&Pinned>,
        changes: ChangesAt<'_>,
        path: &Path,
    ) -> Result<(), Error> {
        for name in names(new, old, changes, path)? {
            let (path, changes) = (path.join(&name), changes.child(&name));
            let (now, before) = (entry(Some(new), &name, &path)?, entry(old, &name, &path)?);
            let kept = now.as_ref().and_then(|now| if_same_file(before.as_ref(), now));
            if before.is_some() && kept.is_none() {
                self.output.push(Kind::Remove(bytes(&name)))?;
            }
            match now {
                None => {}
                Some(now) if now.metadata.is_dir() => {
                    self.output.push(Kind::Enter(bytes(&name)))?;
                    self.directory(&now, kept, changes, &path)?;
                    self.output.push(Kind::Leave(true))?;
                }
                Some(now) => {
                    let number = self.store_file(&now, changes, &path)?;
                    if kept.is_none() {
                        self.output.push(Kind::Link(NamedFile { name: bytes(&name), number }))?;
                    }
                    self.release(&now, number)?;
                }
            }
        }
        self.output.push(Kind::Directory(attributes_of(new).map_err(unreadable(path))?))
    }

    /// Brings a file in the store up to date, or creates it there. Returns its number.
    fn store_file(&mut self, pinned: &Pinned, changes: ChangesAt<'_>, path: &Path) -> Result<u64, Error> {
        self.last_number += 1;
        let number = *self.store.entry(identity(pinned)).or_insert(self.last_number);
        let (is_new, size) = (number == self.last_number, pinned.metadata.size());
        if !pinned.metadata.is_file() {
            self.output.push(special_file(pinned, number).map_err(unreadable(path))?)?;
            return Ok(number);
        }
        let file = pinned.open().map_err(unreadable(path))?;
        self.output.push(Kind::Open(RegularFile { number, size }))?;
        if is_new {
            read(&file, 0..size, path, &mut |change| self.output.push(change))?;
        } else {
            // Each snapshot has its own page cache, and the changed pages of a database are far apart.
            let _ = fadvise(&file, 0, None, Advice::Random);
            for range in changes.ranges() {
                read(&file, range.start..range.end.min(size), path, &mut |change| self.output.push(change))?;
            }
        }
        self.output.push(Kind::Close(attributes::read(file.as_fd(), &pinned.metadata).map_err(unreadable(path))?))?;
        Ok(number)
    }
}

fn identity(file: &Pinned) -> FileIdentity {
    (file.metadata.ino(), file.metadata.created().ok())
}

/// `other`, if it is the same file in another snapshot.
fn if_same_file<'a>(other: Option<&'a Pinned>, file: &Pinned) -> Option<&'a Pinned> {
    other.filter(|other| identity(other) == identity(file))
}

/// The affected names of a directory: all of them, unless it has the same path in the other snapshot.
fn names(
    directory: &Pinned,
    other: Option<&Pinned>,
    changes: ChangesAt<'_>,
    path: &Path,
) -> Result<Vec<OsString>, Error> {
    let depth = path.iter().count() - 1;
    if directory.metadata.ino() == INNER_SUBVOLUME {
        return Err(unreadable(path)(io::Error::other("it is a subvolume; make it a directory")));
    }
    match other {
        Some(_) if depth <= MAX_DEPTH => Ok(changes.names()),
        _ => Ok(directory.open_directory(depth).map_err(unreadable(path))?.1),
    }
}

fn entry(directory: Option<&Pinned>, name: &OsStr, path: &Path) -> Result<Option<Pinned>, Error> {
    directory.map_or(Ok(None), |directory| directory.entry(name)).map_err(unreadable(path))
}

fn bytes(name: &OsStr) -> prost::bytes::Bytes {
    name.as_bytes().to_vec().into()
}

fn attributes_of(pinned: &Pinned) -> io::Result<FileAttributes> {
    match pinned.metadata.is_file() || pinned.metadata.is_dir() {
        true => attributes::read(pinned.open()?.as_fd(), &pinned.metadata),
        false => Ok(attributes::basic(&pinned.metadata)),
    }
}

/// Passes the data and the holes in a range of a file to `take`. A hole after data in the same chunk counts as zeros:
/// the search for the next one could cost as much as the file is long.
fn read(
    file: &File,
    range: Range<u64>,
    path: &Path,
    take: &mut dyn FnMut(Kind) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut offset = range.start;
    while offset < range.end {
        let data = match seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => range.end,
            found => found.map_err(|errno| unreadable(path)(errno.into()))?.min(range.end),
        };
        if data > offset {
            take(Kind::Hole(FileHole { offset, length: data - offset }))?;
        }
        offset = range.end.min(data + CHUNK_BYTES);
        if offset > data {
            let mut content = vec![0; (offset - data) as usize];
            file.read_exact_at(&mut content, data).map_err(unreadable(path))?;
            take(Kind::Data(FileData { offset: data, content: content.into() }))?;
        }
    }
    Ok(())
}

fn hash(pinned: &Pinned, path: &Path, should_continue: &dyn Fn() -> bool) -> Result<blake3::Hash, Error> {
    let go_on = || if should_continue() { Ok(()) } else { Err(Error::Interrupted) };
    let FileAttributes { mode, uid, gid, mut extended, .. } = attributes_of(pinned).map_err(unreadable(path))?;
    extended.sort_by(|a, b| a.name.cmp(&b.name));
    let (mut hasher, metadata) = (blake3::Hasher::new(), &pinned.metadata);
    hasher.update(&FileAttributes { mode, uid, gid, extended, ..Default::default() }.encode_length_delimited_to_vec());
    if metadata.is_dir() {
        for name in names(pinned, None, ChangesAt::default(), path)? {
            let path = path.join(&name);
            let Some(inner) = entry(Some(pinned), &name, &path)? else { continue };
            hasher.update(name.as_bytes()).update(b"/").update(hash(&inner, &path, should_continue)?.as_bytes());
        }
    } else if metadata.is_symlink() {
        hasher.update(pinned.link_target().map_err(unreadable(path))?.as_bytes());
    } else if metadata.is_file() {
        hasher.update(&metadata.size().to_le_bytes());
        read(&pinned.open().map_err(unreadable(path))?, 0..metadata.size(), path, &mut |change| {
            let Kind::Data(FileData { offset, content }) = change else { return Ok(()) };
            // A copy may have zeros in place of a hole.
            for (block, at) in content.chunks(BLOCK_BYTES).zip((offset..).step_by(BLOCK_BYTES)) {
                if *block != [0; BLOCK_BYTES][..block.len()] {
                    hasher.update(&at.to_le_bytes()).update(block);
                }
            }
            go_on()
        })?;
    }
    go_on().map(|()| hasher.finalize())
}
