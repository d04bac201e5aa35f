//! Writes the entries of a commit: as files for a build, or as one archive for a Git sync service.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::time::SystemTime;

use gix::objs::Kind;
use gix::objs::tree::EntryKind;
use skep_build::Incoming;
use tar::{EntryType, Header};

use super::pack::Pack;
use super::tree::{MAX_PATH, Size, TreeEntry};

/// An archive consists of blocks of this size.
const BLOCK: usize = 512;

/// Gets the entries of a commit and its submodules.
pub(super) trait CheckoutTarget {
    /// Fails if the disk can't take that much more.
    fn require_room(&self, size: Size) -> io::Result<()>;

    fn add(&mut self, pack: &Pack, entry: &TreeEntry) -> io::Result<()>;
}

/// Type and permissions, as in `st_mode`.
fn mode(kind: EntryKind) -> u32 {
    match kind {
        EntryKind::Blob => 0o100_644,
        EntryKind::BlobExecutable => 0o100_755,
        EntryKind::Link => 0o120_777,
        EntryKind::Tree | EntryKind::Commit => 0o040_755,
    }
}

fn link_target(pack: &Pack, link: &TreeEntry) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&pack.read(&link.id, Kind::Blob, MAX_PATH)?).into_owned())
}

/// A directory that gets the files.
pub(super) struct Directory {
    root: File,
    incoming: Incoming,
    modified_ns: i64,
}

impl Directory {
    pub(super) fn new(path: &Path) -> io::Result<Self> {
        let modified_ns = skep_proto::time::unix_ns(SystemTime::now());
        Ok(Self { root: File::open(path)?, incoming: Incoming::new(path)?, modified_ns })
    }

    pub(super) fn finish(self) -> io::Result<()> {
        self.incoming.finish()
    }
}

impl CheckoutTarget for Directory {
    fn require_room(&self, size: Size) -> io::Result<()> {
        skep_image::check_room_for_tree(&self.root, size.entries, size.bytes)
    }

    fn add(&mut self, pack: &Pack, entry: &TreeEntry) -> io::Result<()> {
        let link = if entry.kind == EntryKind::Link { link_target(pack, entry)? } else { String::new() };
        let (path, mode) = (entry.path.to_string_lossy().into_owned(), mode(entry.kind));
        let added = self.incoming.entry(skep_build::Entry { path, mode, modified_ns: self.modified_ns, link })?;
        let Some(file) = added else { return Ok(()) };
        pack.stream(&entry.id, Kind::Blob, &mut |piece| self.incoming.content(file, piece))?;
        self.incoming.content(file, b"")
    }
}

/// A tar archive in a file without a name. It takes one inode, and nothing is left of it after a crash.
pub(super) struct Archive {
    builder: tar::Builder<BufWriter<File>>,
    modified_seconds: u64,
}

impl Archive {
    /// Creates the file on the disk of `directory`.
    pub(super) fn new(directory: &Path) -> io::Result<Self> {
        let builder = tar::Builder::new(BufWriter::new(tempfile::tempfile_in(directory)?));
        Ok(Self { builder, modified_seconds: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() })
    }

    /// Returns the file, at its start.
    pub(super) fn finish(self) -> io::Result<File> {
        let mut file = self.builder.into_inner()?.into_inner()?;
        io::Seek::rewind(&mut file)?;
        Ok(file)
    }

    fn add_file(&mut self, pack: &Pack, entry: &TreeEntry, mut header: Header) -> io::Result<()> {
        let size = pack.size(&entry.id)?;
        header.set_size(size);
        // Only the header: the builder would need a reader for the content.
        self.builder.append_data(&mut header, &entry.path, io::empty())?;
        let out = self.builder.get_mut();
        pack.stream(&entry.id, Kind::Blob, &mut |piece| {
            skep_image::check_room(out.get_ref(), piece.len() as u64)?;
            out.write_all(piece)
        })?;
        let padding = size.next_multiple_of(BLOCK as u64) - size;
        out.write_all(&[0; BLOCK][..padding as usize])
    }
}

impl CheckoutTarget for Archive {
    fn require_room(&self, size: Size) -> io::Result<()> {
        // Each entry has a header, and the rest of its last block.
        let bytes = size.bytes.saturating_add(size.entries * 2 * BLOCK as u64);
        skep_image::check_room(self.builder.get_ref().get_ref(), bytes)
    }

    fn add(&mut self, pack: &Pack, entry: &TreeEntry) -> io::Result<()> {
        // Others write at the same time.
        self.require_room(Size::default())?;
        let mut header = Header::new_gnu();
        header.set_mode(mode(entry.kind) & 0o777);
        header.set_mtime(self.modified_seconds);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        match entry.kind {
            EntryKind::Blob | EntryKind::BlobExecutable => {
                header.set_entry_type(EntryType::Regular);
                self.add_file(pack, entry, header)
            }
            EntryKind::Link => {
                header.set_entry_type(EntryType::Symlink);
                self.builder.append_link(&mut header, &entry.path, link_target(pack, entry)?)
            }
            EntryKind::Tree | EntryKind::Commit => {
                header.set_entry_type(EntryType::Directory);
                self.builder.append_data(&mut header, &entry.path, io::empty())
            }
        }
    }
}
