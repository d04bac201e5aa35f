//! Unpacks the tar of a layer into an overlayfs lower directory.
//!
//! Creates files, directories, links, pipes and some harmless device nodes, with their owners, modes, times and
//! extended attributes. Whiteouts are converted to those of overlayfs. The archive is untrusted: nothing outside of the
//! given directory is created, changed or linked, and an archive can't set attributes of overlayfs.
//!
//! `load` and `import` call this with an empty staging directory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{FileType, Mode, OFlags, fchmod, makedev, mkdirat, mknodat, openat, symlinkat};
use rustix::io::Errno;
use skep_tree::root;

use crate::codec::limit_of;
use crate::limits::{LimitExceeded, LimitedCount, Limits};
use crate::tarstream::{self, Entry, EntryKind, TarReader};

mod attributes;
mod link;
mod parents;
mod path;
pub(crate) mod tree;

use attributes::{attributes, node_attributes, set_owner, set_times};
use parents::Parents;
use path::{EntryPath, NameKind, PathError};
use tree::LayerTree;

/// Devices that give no access to the machine, by (major, minor): null, zero, full, random, urandom, tty, console,
/// ptmx. Some images need them in a chroot.
const HARMLESS_DEVICES: [(u32, u32); 8] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)];

/// Maximum total length in bytes of the directory paths that are kept until their times can be set.
const DIRECTORY_BYTES: usize = 64 << 20;
/// Smaller files are written by the final sync, which merges their requests to the disk.
const WRITEBACK_BYTES: u64 = 128 << 10;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("refusing entry {path:?}: {why}")]
    Refused { path: String, why: String },
    #[error("cannot {action} {path:?}")]
    Io {
        action: &'static str,
        path: String,
        #[source]
        source: io::Error,
    },
    #[error("a layer's content")]
    Limit(#[from] LimitExceeded),
    #[error(transparent)]
    Tar(tarstream::Error),
}

/// Owners of extracted files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owners {
    /// The owners in the archive. User and group 0 of the archive are mapped to these.
    Archived(u32, u32),
    /// This user and group for all files.
    One(u32, u32),
}

impl Default for Owners {
    fn default() -> Self {
        Self::Archived(0, 0)
    }
}

impl Owners {
    fn of(self, uid: u32, gid: u32) -> (u32, u32) {
        match self {
            Self::Archived(first_uid, first_gid) => (uid.saturating_add(first_uid), gid.saturating_add(first_gid)),
            Self::One(uid, gid) => (uid, gid),
        }
    }
}

/// Limits for all layers of an archive together.
#[derive(Debug)]
pub(crate) struct Budgets {
    pub(crate) bytes: LimitedCount,
    pub(crate) entries: LimitedCount,
}

impl Budgets {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            bytes: LimitedCount::new("unpacked bytes", limits.unpacked_bytes),
            entries: LimitedCount::new("files of all layers", limits.entries),
        }
    }
}

/// Unpacks the layer `tar` into the empty directory `target`.
///
/// - `parents`: the directories of the layers below, topmost first. Hard links to their files and the modes of their
///   directories are taken from there.
/// - `require_end`: fail if the tar has no end-of-archive mark.
pub(crate) fn unpack(
    tar: impl Read,
    require_end: bool,
    target: OwnedFd,
    parents: Vec<OwnedFd>,
    limits: &Limits,
    budgets: &mut Budgets,
) -> Result<(), Error> {
    let options = tarstream::Options { header_bytes: limits.header_bytes, require_end };
    read(tar, options, Unpacker::new(target, parents, limits, budgets), Owners::default())
}

/// Extracts a tar that is not a layer: existing files are replaced, and whiteout names have no special meaning.
/// `keep_kind`: do not replace a directory by a file, or a file by a directory.
pub(crate) fn extract(
    tar: impl Read,
    target: OwnedFd,
    owners: Owners,
    keep_kind: bool,
    limits: &Limits,
    budgets: &mut Budgets,
) -> Result<(), Error> {
    let options = tarstream::Options { header_bytes: limits.header_bytes, require_end: false };
    let mut unpacker = Unpacker::new(target, Vec::new(), limits, budgets);
    (unpacker.plain, unpacker.keep_kind) = (true, keep_kind);
    read(tar, options, unpacker, owners)
}

fn read(tar: impl Read, options: tarstream::Options, mut unpacker: Unpacker<'_>, owners: Owners) -> Result<(), Error> {
    let mut reader = TarReader::new(tar, options);
    while let Some(mut entry) = reader.next_entry().map_err(tar_error)? {
        unpacker.budgets.entries.spend(1)?;
        (entry.uid, entry.gid) = owners.of(entry.uid, entry.gid);
        unpacker.place(&entry, &mut reader)?;
    }
    reader.drain().map_err(tar_error)?;
    unpacker.finish()
}

fn tar_error(error: tarstream::Error) -> Error {
    if let tarstream::Error::Read(io) = &error
        && let Some(limit) = limit_of(io)
    {
        return Error::Limit(limit);
    }
    Error::Tar(error)
}

struct Unpacker<'a> {
    tree: LayerTree,
    parents: Parents,
    limits: &'a Limits,
    budgets: &'a mut Budgets,
    /// The directory of the last entry. Archives usually list files by directory.
    cached: Option<(Vec<u8>, OwnedFd)>,
    /// Times of directories. They are set at the end, because creating files changes them.
    directories: Vec<(Vec<u8>, (i64, u32))>,
    /// Bytes of their paths.
    directory_bytes: usize,
    opaque_root: bool,
    /// Whiteout names have no special meaning.
    plain: bool,
    /// Do not replace a directory by a file, or a file by a directory.
    keep_kind: bool,
    /// Whether the current entry replaced another one.
    removed: bool,
    buffer: Vec<u8>,
}

impl<'a> Unpacker<'a> {
    fn new(target: OwnedFd, parents: Vec<OwnedFd>, limits: &'a Limits, budgets: &'a mut Budgets) -> Self {
        Self {
            tree: LayerTree::new(target),
            parents: Parents::new(parents),
            limits,
            budgets,
            cached: None,
            directories: Vec::new(),
            directory_bytes: 0,
            opaque_root: false,
            plain: false,
            keep_kind: false,
            removed: false,
            buffer: vec![0; 128 << 10],
        }
    }

    /// Called before each entry and each write, because others write at the same time.
    fn check_room(&self, disk: impl AsFd, path: &[u8], bytes: u64) -> Result<(), Error> {
        if self.limits.caller.as_ref().is_some_and(|caller| caller.strong_count() == 0) {
            return Err(io_error("write", path)(Errno::CANCELED));
        }
        skep_tree::check_room(disk, bytes).map_err(io_error("write", path))
    }

    fn place(&mut self, entry: &Entry, payload: &mut impl Read) -> Result<(), Error> {
        let path = EntryPath::parse(&entry.path, self.limits).map_err(|error| bad_path(&entry.path, error))?;
        let meaning = if self.plain { Ok(NameKind::Entry) } else { path.meaning() };
        let meaning = meaning.map_err(|error| bad_path(&entry.path, error))?;
        if meaning == NameKind::Ignored {
            return Ok(());
        }
        if path.is_root() {
            // The existing directory keeps its attributes.
            return if self.plain { Ok(()) } else { self.root(entry) };
        }
        let (parent_path, parent) = self.parent(&path.parent)?;
        self.check_room(&parent, &entry.path, 0)?;
        let placed = match meaning {
            NameKind::Entry => self.entry(&path, entry, parent.as_fd(), payload),
            NameKind::Whiteout(hidden) => whiteout(parent.as_fd(), &hidden, &path),
            NameKind::Opaque if path.parent.is_empty() => {
                self.opaque_root = true;
                Ok(())
            }
            NameKind::Opaque => tree::make_opaque(parent.as_fd()).map_err(io_error("mark as opaque", &path.parent)),
            NameKind::Ignored => Ok(()),
        };
        placed?;
        // The replaced entry may have been part of the path to this directory, so resolve the path again next time.
        if !std::mem::take(&mut self.removed) {
            self.cached = Some((parent_path, parent));
        }
        Ok(())
    }

    fn root(&mut self, entry: &Entry) -> Result<(), Error> {
        if entry.kind != EntryKind::Directory {
            return Err(refused(&entry.path, "only a directory can be the root of a layer"));
        }
        attributes(self.tree.root(), entry)?;
        self.directories.push((Vec::new(), entry.mtime));
        Ok(())
    }

    /// The parent directory of an entry. Creates it if the archive does not contain it.
    fn parent(&mut self, path: &[u8]) -> Result<(Vec<u8>, OwnedFd), Error> {
        match self.cached.take() {
            Some((cached, fd)) if cached == path => return Ok((cached, fd)),
            _ => {}
        }
        match self.tree.directory(path) {
            Ok(fd) => return Ok((path.to_vec(), fd)),
            Err(Errno::NOENT) => {}
            Err(error) => return Err(io_error("open the directory", path)(error)),
        }
        let mut current = self.tree.directory(b"").map_err(io_error("open the directory", b""))?;
        let mut end = 0;
        for part in path.split(|byte| *byte == b'/') {
            end += part.len() + usize::from(end > 0);
            let prefix = &path[..end];
            current = match self.tree.directory(prefix) {
                Ok(fd) => fd,
                Err(Errno::NOENT) if tree::lookup(current.as_fd(), part).is_ok_and(|there| there.is_some()) => {
                    let why = format!("{:?} on the way to it is a link to no directory of this layer", show(prefix));
                    return Err(refused(path, &why));
                }
                Err(Errno::NOENT) => self.implied_directory(current.as_fd(), prefix, part)?,
                Err(error) => return Err(io_error("open the directory", prefix)(error)),
            };
        }
        Ok((path.to_vec(), current))
    }

    /// Creates a directory that is not in the archive, with the mode and owner that it has in the layers below.
    fn implied_directory(&mut self, parent: BorrowedFd<'_>, path: &[u8], name: &[u8]) -> Result<OwnedFd, Error> {
        self.budgets.entries.spend(1)?;
        let fd = new_directory(parent, name, path)?;
        let like = self.parents.directory(path);
        let (mode, uid, gid) = like.map_or((0o755, 0, 0), |stat| (stat.st_mode & 0o7777, stat.st_uid, stat.st_gid));
        set_owner(fd.as_fd(), uid, gid, path)?;
        fchmod(&fd, Mode::from_raw_mode(mode)).map_err(io_error("set the mode of", path))?;
        Ok(fd)
    }

    fn entry(
        &mut self,
        path: &EntryPath,
        entry: &Entry,
        parent: BorrowedFd<'_>,
        payload: &mut impl Read,
    ) -> Result<(), Error> {
        let whole = path.joined();
        match entry.kind {
            EntryKind::Directory => {
                let fd = match self.remove_existing(parent, &path.name, &whole, true)? {
                    Existing::Keep => open_directory(parent, &path.name, &whole)?,
                    Existing::Free { hidden } => {
                        let fd = new_directory(parent, &path.name, &whole)?;
                        if hidden {
                            tree::make_opaque(fd.as_fd()).map_err(io_error("mark as opaque", &whole))?;
                        }
                        fd
                    }
                };
                attributes(fd.as_fd(), entry)?;
                self.directory_bytes += whole.len();
                if self.directory_bytes > DIRECTORY_BYTES {
                    // Limit the memory use: set the time now, although later files change it.
                    return set_times(fd.as_fd(), entry.mtime, &whole);
                }
                self.directories.push((whole, entry.mtime));
                Ok(())
            }
            EntryKind::File => {
                self.budgets.bytes.could_spend(entry.size)?;
                self.remove_existing(parent, &path.name, &whole, false)?;
                self.file(parent, &path.name, &whole, entry, payload)
            }
            EntryKind::Symlink => {
                LimitExceeded::check("bytes of a link", entry.link.len() as u64, 4095)?;
                self.remove_existing(parent, &path.name, &whole, false)?;
                symlinkat(entry.link.as_slice(), parent, path.name.as_slice())
                    .map_err(io_error("create the link", &whole))?;
                node_attributes(parent, &path.name, entry, false)
            }
            EntryKind::Hardlink => self.hardlink(parent, path, &whole, entry),
            EntryKind::CharDevice | EntryKind::BlockDevice => self.device(parent, path, &whole, entry),
            EntryKind::Fifo => self.special(parent, path, &whole, entry, FileType::Fifo),
        }
    }

    fn device(&mut self, parent: BorrowedFd<'_>, path: &EntryPath, whole: &[u8], entry: &Entry) -> Result<(), Error> {
        if entry.kind == EntryKind::CharDevice && HARMLESS_DEVICES.contains(&entry.device) {
            return self.special(parent, path, whole, entry, FileType::CharacterDevice);
        }
        // Containers get their own /dev, so the device is not needed.
        if whole.starts_with(b"dev/") {
            tracing::debug!(path = %show(whole), device = ?entry.device, "device node of an image dropped");
            return Ok(());
        }
        let (major, minor) = entry.device;
        Err(refused(&entry.path, &format!("device {major}:{minor} would give access to this machine")))
    }

    fn special(
        &mut self,
        parent: BorrowedFd<'_>,
        path: &EntryPath,
        whole: &[u8],
        entry: &Entry,
        kind: FileType,
    ) -> Result<(), Error> {
        self.remove_existing(parent, &path.name, whole, false)?;
        let device = makedev(entry.device.0, entry.device.1);
        mknodat(parent, path.name.as_slice(), kind, Mode::empty(), device).map_err(io_error("create", whole))?;
        node_attributes(parent, &path.name, entry, true)
    }

    fn file(
        &mut self,
        parent: BorrowedFd<'_>,
        name: &[u8],
        whole: &[u8],
        entry: &Entry,
        payload: &mut impl Read,
    ) -> Result<(), Error> {
        let mut file = new_file(parent, name, whole)?;
        let mut left = entry.size;
        while left > 0 {
            self.check_room(&file, whole, left)?;
            let read = payload.read(&mut self.buffer).map_err(|error| tar_error(tarstream::Error::Read(error)))?;
            // The reader returns an error if the archive ends early.
            if read == 0 {
                break;
            }
            self.budgets.bytes.spend(read as u64)?;
            file.write_all(&self.buffer[..read]).map_err(io_error("write", whole))?;
            left = left.saturating_sub(read as u64);
        }
        if !self.plain && entry.size >= WRITEBACK_BYTES {
            crate::parallel::start_writeback(&file);
        }
        attributes(file.as_fd(), entry)?;
        set_times(file.as_fd(), entry.mtime, whole)
    }

    /// Removes an existing entry with the name of a new one. A directory is kept for another directory.
    fn remove_existing(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        whole: &[u8],
        directory: bool,
    ) -> Result<Existing, Error> {
        let Some(stat) = tree::lookup(dir, name).map_err(io_error("look up", whole))? else {
            return Ok(Existing::Free { hidden: false });
        };
        if directory && root::kind(&stat) == FileType::Directory {
            return Ok(Existing::Keep);
        }
        if self.keep_kind && (directory || root::kind(&stat) == FileType::Directory) {
            let why = if directory { "a file is there, not a directory" } else { "a directory is there" };
            return Err(refused(whole, why));
        }
        skep_tree::remove_at(dir, name).map_err(io_error("replace", whole))?;
        self.removed = true;
        Ok(Existing::Free { hidden: root::is_whiteout(&stat) })
    }

    fn finish(self) -> Result<(), Error> {
        if self.opaque_root {
            self.hide_lower_layers()?;
        }
        for (path, mtime) in &self.directories {
            // Skip the path if a later entry replaced it, or if it contains a link.
            if let Ok(dir) = self.tree.real_directory(path) {
                set_times(dir.as_fd(), *mtime, path)?;
            }
        }
        Ok(())
    }

    /// Overlayfs ignores the opaque attribute on a layer's root, so hide each name of the layers below.
    fn hide_lower_layers(&self) -> Result<(), Error> {
        for name in self.parents.root_names() {
            let root = self.tree.root();
            match tree::lookup(root, &name).map_err(io_error("look up", &name))? {
                None => tree::make_whiteout(root, &name).map_err(io_error("hide", &name))?,
                Some(stat) if root::kind(&stat) == FileType::Directory => {
                    let dir = open_directory(root, &name, &name)?;
                    tree::make_opaque(dir.as_fd()).map_err(io_error("mark as opaque", &name))?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}

enum Existing {
    /// A directory exists and is kept.
    Keep,
    /// Nothing exists (any more). `hidden`: it was a whiteout, so the layers below must stay hidden.
    Free { hidden: bool },
}

fn whiteout(dir: BorrowedFd<'_>, hidden: &[u8], path: &EntryPath) -> Result<(), Error> {
    match tree::lookup(dir, hidden).map_err(io_error("look up", hidden))? {
        None => tree::make_whiteout(dir, hidden).map_err(io_error("create the whiteout", &path.joined())),
        // A whiteout only applies to the layers below. The directory of this layer is kept and hides theirs.
        Some(stat) if root::kind(&stat) == FileType::Directory => {
            let inner = open_directory(dir, hidden, hidden)?;
            tree::make_opaque(inner.as_fd()).map_err(io_error("mark as opaque", hidden))
        }
        Some(_) => Ok(()),
    }
}

fn new_directory(parent: BorrowedFd<'_>, name: &[u8], whole: &[u8]) -> Result<OwnedFd, Error> {
    mkdirat(parent, name, Mode::RWXU).map_err(io_error("create the directory", whole))?;
    open_directory(parent, name, whole)
}

fn open_directory(parent: BorrowedFd<'_>, name: &[u8], whole: &[u8]) -> Result<OwnedFd, Error> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::empty()).map_err(io_error("open the directory", whole))
}

fn new_file(parent: BorrowedFd<'_>, name: &[u8], whole: &[u8]) -> Result<File, Error> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map_err(io_error("create", whole))?;
    Ok(File::from(fd))
}

fn show(path: &[u8]) -> String {
    String::from_utf8_lossy(&path[..path.len().min(256)]).into_owned()
}

fn refused(path: &[u8], why: &str) -> Error {
    Error::Refused { path: show(path), why: why.to_owned() }
}

fn bad_path(path: &[u8], error: PathError) -> Error {
    match error {
        PathError::Limit(limit) => Error::Limit(limit),
        other => refused(path, &other.to_string()),
    }
}

fn io_error<E: Into<io::Error>>(action: &'static str, path: &[u8]) -> impl FnOnce(E) -> Error {
    let path = show(path);
    move |error| Error::Io { action, path, source: error.into() }
}
