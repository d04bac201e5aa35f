//! Brings a copy of unknown content up to date, as `rsync --checksum` does: the receiver sends an index with the hashes
//! of its blocks, and the sender answers with what differs. So a standby continues from any earlier copy of a volume,
//! although the two nodes have no common snapshot.
//!
//! Both sides read all files. Sizes and times prove nothing, because both copies may have been written since they
//! parted. They walk the tree in the same order, so neither keeps the index in memory. The sender changes only entries
//! that the index has passed, so the receiver can apply the changes to the tree that it is still reading.

#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use skep_proto::v1::index_entry::Kind as Index;
use skep_proto::v1::tree_change::Kind;
use skep_proto::v1::{IndexBlock, IndexEntry, NamedFile, RegularFile, TreePiece};

use super::{ChangesAt, INNER_SUBVOLUME, SnapshotPass, attributes_of, bytes, entry, identity, names};
use crate::blocks::{BlockComparison, SentBlock};
use crate::walk::{ENTRY_BYTES, Pinned, unreadable};
use crate::{Error, attributes};

/// The index of a gigabyte has 400 kB, and a changed page of a database costs this much.
const BLOCK_BYTES: u64 = 64 << 10;

/// Passes the index of the tree at `top` to `send`, which returns `false` to interrupt it.
///
/// # Errors
/// An interruption, or the tree can't be read or is too deep.
pub fn index_tree(top: &Path, send: &mut dyn FnMut(IndexEntry) -> bool) -> Result<(), Error> {
    let mut push = |kind| if send(IndexEntry { kind: Some(kind) }) { Ok(()) } else { Err(Error::Interrupted) };
    index_directory(&Pinned::top(top).map_err(unreadable(top))?, Path::new("/"), &mut push)
}

/// Makes one pass that changes the tree with this `index` into a copy of the directory `new`. Takes only the entries
/// of that tree from `index`.
///
/// # Errors
/// Those of [`super::send_snapshot`], or the index is invalid or ends early.
pub fn resync_snapshot(
    index: &mut dyn Iterator<Item = IndexEntry>,
    new: &Path,
    send: &mut dyn FnMut(TreePiece) -> bool,
) -> Result<(), Error> {
    let mut pass = SnapshotPass::new(send);
    pass.resync_directory(&Pinned::top(new).map_err(unreadable(new))?, Path::new("/"), &mut IndexReader(index))?;
    pass.end()
}

type Push<'a> = dyn FnMut(Index) -> Result<(), Error> + 'a;

fn index_directory(directory: &Pinned, path: &Path, push: &mut Push<'_>) -> Result<(), Error> {
    for name in names(directory, None, ChangesAt::default(), path)? {
        let path = path.join(&name);
        let Some(found) = entry(Some(directory), &name, &path)? else { continue };
        if found.metadata.is_dir() && found.metadata.ino() != INNER_SUBVOLUME {
            push(Index::Directory(bytes(&name)))?;
            index_directory(&found, &path, push)?;
        } else if found.metadata.is_file() && found.metadata.nlink() == 1 {
            push(Index::File(bytes(&name)))?;
            index_file(&found, &path, push)?;
        } else {
            push(Index::Other(bytes(&name)))?;
        }
    }
    push(Index::End(true))
}

fn index_file(pinned: &Pinned, path: &Path, push: &mut Push<'_>) -> Result<(), Error> {
    let file = pinned.open().map_err(unreadable(path))?;
    let mut reader = BlockComparison::new(&file, pinned.metadata.size(), BLOCK_BYTES, std::iter::empty());
    while reader.step().map_err(unreadable(path))?.is_some() {
        for SentBlock { offset, hash } in reader.take_blocks() {
            push(Index::Block(IndexBlock { offset, hash: hash.to_vec().into() }))?;
        }
    }
    push(Index::End(true))
}

/// An entry of the receiver's current directory.
struct Existing {
    name: OsString,
    kind: ExistingKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExistingKind {
    Directory,
    File,
    Other,
}

/// A hostile index can only damage the copy of its sender.
struct IndexReader<'a>(&'a mut dyn Iterator<Item = IndexEntry>);

impl IndexReader<'_> {
    fn next(&mut self) -> Result<Index, Error> {
        self.0.next().ok_or(Error::Interrupted)?.kind.ok_or(Error::Invalid("index"))
    }

    /// `None`: the end of the directory.
    fn next_entry(&mut self) -> Result<Option<Existing>, Error> {
        let (name, kind) = match self.next()? {
            Index::Directory(name) => (name, ExistingKind::Directory),
            Index::File(name) => (name, ExistingKind::File),
            Index::Other(name) => (name, ExistingKind::Other),
            Index::End(_) => return Ok(None),
            Index::Block(_) => return Err(Error::Invalid("index")),
        };
        Ok(Some(Existing { name: OsString::from_vec(name.into()), kind }))
    }

    /// `None`: the end of the file.
    fn next_block(&mut self) -> Result<Option<SentBlock>, Error> {
        match self.next()? {
            Index::Block(IndexBlock { offset, hash }) => {
                Ok(Some(SentBlock { offset, hash: hash[..].try_into().map_err(|_| Error::Invalid("hash"))? }))
            }
            Index::End(_) => Ok(None),
            Index::Directory(_) | Index::File(_) | Index::Other(_) => Err(Error::Invalid("index")),
        }
    }
}

impl SnapshotPass<'_> {
    fn resync_directory(&mut self, new: &Pinned, path: &Path, index: &mut IndexReader<'_>) -> Result<(), Error> {
        let mut existing = index.next_entry()?;
        for name in names(new, None, ChangesAt::default(), path)? {
            while let Some(surplus) = existing.take_if(|existing| existing.name < name) {
                self.remove(&surplus, index)?;
                existing = index.next_entry()?;
            }
            let path = path.join(&name);
            let Some(now) = entry(Some(new), &name, &path)? else { continue };
            match existing.take_if(|existing| existing.name == name) {
                Some(before) => {
                    self.update(&before, &now, &path, index)?;
                    existing = index.next_entry()?;
                }
                None => self.create(&name, &now, &path)?,
            }
        }
        while let Some(surplus) = existing {
            self.remove(&surplus, index)?;
            existing = index.next_entry()?;
        }
        self.output.push(Kind::Directory(attributes_of(new).map_err(unreadable(path))?))
    }

    fn update(
        &mut self,
        before: &Existing,
        now: &Pinned,
        path: &Path,
        index: &mut IndexReader<'_>,
    ) -> Result<(), Error> {
        let is_further_name = self.store.contains_key(&identity(now));
        if before.kind == ExistingKind::Directory && now.metadata.is_dir() {
            self.output.push(Kind::Enter(bytes(&before.name)))?;
            self.resync_directory(now, path, index)?;
            self.output.push(Kind::Leave(true))
        } else if before.kind == ExistingKind::File && now.metadata.is_file() && !is_further_name {
            self.resync_file(&before.name, now, path, index)
        } else {
            self.remove(before, index)?;
            self.create(&before.name, now, path)
        }
    }

    fn resync_file(
        &mut self,
        name: &OsStr,
        pinned: &Pinned,
        path: &Path,
        index: &mut IndexReader<'_>,
    ) -> Result<(), Error> {
        let (file, size) = (pinned.open().map_err(unreadable(path))?, pinned.metadata.size());
        self.last_number += 1;
        let number = self.last_number;
        self.store.insert(identity(pinned), number);
        self.output.push(Kind::Recall(NamedFile { name: bytes(name), number }))?;
        self.output.push(Kind::Open(RegularFile { number, size }))?;
        let mut index_error = None;
        let read_block = || index.next_block().map_err(|error| index_error = Some(error)).ok().flatten();
        let mut blocks = std::iter::from_fn(read_block).fuse();
        let mut comparison = BlockComparison::new(&file, size, BLOCK_BYTES, &mut blocks);
        while let Some((read, changes)) = comparison.step().map_err(unreadable(path))? {
            drop(comparison.take_blocks());
            changes.into_iter().try_for_each(|change| self.output.push(change))?;
            self.output.examined(read)?;
        }
        // The receiver's file was longer.
        blocks.try_for_each(|_| self.output.examined(0))?;
        index_error.map_or(Ok(()), Err)?;
        self.output.push(Kind::Close(attributes::read(file.as_fd(), &pinned.metadata).map_err(unreadable(path))?))?;
        self.release(pinned, number)
    }

    /// Sends an entry that the receiver lacks.
    fn create(&mut self, name: &OsStr, now: &Pinned, path: &Path) -> Result<(), Error> {
        if now.metadata.is_dir() {
            self.output.push(Kind::Enter(bytes(name)))?;
            self.directory(now, None, ChangesAt::default(), path)?;
            return self.output.push(Kind::Leave(true));
        }
        let number = self.store_file(now, ChangesAt::default(), path)?;
        self.output.push(Kind::Link(NamedFile { name: bytes(name), number }))?;
        self.release(now, number)
    }

    /// Skips the content of an entry in the index, and then removes the entry.
    fn remove(&mut self, existing: &Existing, index: &mut IndexReader<'_>) -> Result<(), Error> {
        let mut depth = u64::from(existing.kind != ExistingKind::Other);
        while depth > 0 {
            match index.next()? {
                Index::Directory(_) | Index::File(_) => depth += 1,
                Index::End(_) => depth -= 1,
                Index::Other(_) | Index::Block(_) => {}
            }
            self.output.examined(ENTRY_BYTES)?;
        }
        // The receiver refuses other names, and a piece has a limit.
        if existing.name.len() > crate::receive::MAX_NAME_BYTES {
            return Err(Error::Invalid("name"));
        }
        self.output.push(Kind::Remove(bytes(&existing.name)))
    }
}
