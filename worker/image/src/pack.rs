//! Packs an overlayfs upper directory into the tar of a layer: the opposite of `unpack`.
//!
//! Includes type, mode, owner, time in seconds, capabilities and the attributes that `unpack` supports. Whiteouts and
//! opaque directories are converted to those of the OCI specification. Links are never followed. The output is
//! reproducible.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, Stat, fgetxattr, flistxattr, major, minor, openat, readlinkat};
use rustix::io::Errno;
use skep_tree::root;
use tar::{Builder, EntryType, Header};

use crate::unpack::tree::{self, OPAQUE_XATTR};

/// Maximum nesting of directories.
const MAX_DEPTH: usize = 256;
/// Maximum size of an extended attribute in the kernel, in bytes.
const MAX_XATTR: usize = 64 << 10;

/// Owner in the archive if the container has no id for the owner of a file: the user and group "nobody".
const NOBODY: u32 = 65_534;

/// Size of a layer's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Packed {
    /// Bytes of its files.
    pub(crate) bytes: u64,
    /// Number of its entries.
    pub(crate) entries: u64,
}

/// Copies text into a header field. Truncates it if necessary.
fn fill(field: &mut [u8], text: &[u8]) {
    field.fill(0);
    let length = text.len().min(field.len());
    field[..length].copy_from_slice(&text[..length]);
}

/// Writes the layer in `directory` as a tar. `first`: the user and group that are written as 0.
pub(crate) fn pack(directory: &Path, first: (u32, u32), out: impl Write) -> io::Result<Packed> {
    let root = rustix::fs::open(directory, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut packer = Packer::new(first, out);
    let stat = packer.counted(rustix::fs::fstat(&root)?);
    // This is the default when a layer is unpacked, so the entry is not needed.
    if (stat.st_mode & 0o7777, stat.st_uid, stat.st_gid) != (0o755, 0, 0) {
        packer.tar.append_data(&mut header(&stat, EntryType::Directory, 0), "./", io::empty())?;
    }
    packer.directory(&root, Path::new(""), 0)?;
    packer.tar.into_inner()?.flush()?;
    Ok(packer.packed)
}

/// A file or directory to pack.
#[derive(Debug)]
pub struct PackEntry {
    /// The open directory that it is in.
    pub directory: OwnedFd,
    /// Its name there.
    pub name: OsString,
    /// The path in the archive. It is written unchanged, because Docker's clients replace its prefix even if it is
    /// absolute.
    pub shown: PathBuf,
}

/// Writes entries of open directories as a tar, each with everything below it. `first`: the user and group that are
/// written as 0.
///
/// # Errors
/// A file can't be read, or the output can't be written.
pub fn pack_entries(entries: &[PackEntry], first: (u32, u32), out: impl Write) -> io::Result<()> {
    let mut packer = Packer::new(first, out);
    packer.literal = true;
    for PackEntry { directory, name, shown } in entries {
        // Another file system may use the same inode numbers.
        packer.links.clear();
        packer.entry(directory.as_fd(), name.as_bytes(), shown, 0)?;
    }
    packer.tar.into_inner()?.flush()
}

struct Packer<W: Write> {
    tar: Builder<W>,
    /// The first path of each file with several hard links, by inode.
    links: HashMap<u64, PathBuf>,
    packed: Packed,
    /// Write paths unchanged, including a leading dot. Clients that rename the root of a tar need it.
    literal: bool,
    /// User and group that are written as 0.
    first: (u32, u32),
}

impl<W: Write> Packer<W> {
    fn new(first: (u32, u32), out: W) -> Self {
        Self { tar: Builder::new(out), links: HashMap::new(), packed: Packed::default(), literal: false, first }
    }

    /// Maps owners to those in the archive.
    fn counted(&self, mut stat: Stat) -> Stat {
        stat.st_uid = stat.st_uid.checked_sub(self.first.0).unwrap_or(NOBODY);
        stat.st_gid = stat.st_gid.checked_sub(self.first.1).unwrap_or(NOBODY);
        stat
    }

    fn put(&mut self, header: &mut Header, path: &Path, content: impl io::Read) -> io::Result<()> {
        if !self.literal {
            return self.tar.append_data(header, path, content);
        }
        let name = path.as_os_str().as_bytes();
        self.long(EntryType::GNULongName, name)?;
        fill(&mut header.as_old_mut().name, name);
        header.set_cksum();
        self.tar.append(header, content)
    }

    fn put_link(&mut self, header: &mut Header, path: &Path, target: &Path) -> io::Result<()> {
        if !self.literal {
            return self.tar.append_link(header, path, target);
        }
        let target = target.as_os_str().as_bytes();
        self.long(EntryType::GNULongLink, target)?;
        fill(&mut header.as_old_mut().linkname, target);
        self.put(header, path, io::empty())
    }

    /// Writes text that does not fit into the header as a GNU extension before the entry.
    fn long(&mut self, kind: EntryType, text: &[u8]) -> io::Result<()> {
        let mut header = Header::new_gnu();
        if text.len() <= header.as_old().name.len() {
            return Ok(());
        }
        fill(&mut header.as_old_mut().name, b"././@LongLink");
        header.set_entry_type(kind);
        header.set_size(text.len() as u64 + 1);
        header.set_mode(0o644);
        header.set_cksum();
        self.tar.append(&header, io::Read::chain(text, &[0][..]))
    }

    fn directory(&mut self, directory: &OwnedFd, path: &Path, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            let why = format!("{} is more than {MAX_DEPTH} directories deep; move it up", path.display());
            return Err(io::Error::other(why));
        }
        for name in root::names(directory)? {
            let path = path.join(&name);
            self.entry(directory.as_fd(), name.as_bytes(), &path, depth).map_err(|error| at(&path, &error))?;
        }
        Ok(())
    }

    fn entry(&mut self, parent: BorrowedFd<'_>, name: &[u8], path: &Path, depth: usize) -> io::Result<()> {
        let Some(stat) = tree::lookup(parent, name)? else { return Ok(()) };
        let stat = self.counted(stat);
        self.packed.entries += 1;
        if root::is_whiteout(&stat) {
            let hidden = [b".wh.", name].concat();
            return self.mark(path.with_file_name(std::ffi::OsString::from_vec(hidden)));
        }
        match root::kind(&stat) {
            FileType::Directory => {
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let inner = openat(parent, name, flags, Mode::empty())?;
                self.attributes(inner.as_fd())?;
                let mut shown = path.as_os_str().as_bytes().to_vec();
                if !shown.ends_with(b"/") {
                    shown.push(b'/');
                }
                let shown = PathBuf::from(OsString::from_vec(shown));
                self.put(&mut header(&stat, EntryType::Directory, 0), &shown, io::empty())?;
                if is_opaque(inner.as_fd()) {
                    self.mark(path.join(".wh..wh..opq"))?;
                }
                self.directory(&inner, path, depth + 1)
            }
            FileType::RegularFile => self.file(parent, name, path, &stat),
            FileType::Symlink => {
                let target = readlinkat(parent, name, Vec::new())?;
                let target = std::ffi::OsString::from_vec(target.into_bytes());
                self.put_link(&mut header(&stat, EntryType::Symlink, 0), path, Path::new(&target))
            }
            FileType::Fifo => self.put(&mut header(&stat, EntryType::Fifo, 0), path, io::empty()),
            kind @ (FileType::CharacterDevice | FileType::BlockDevice) => {
                let kind = if kind == FileType::BlockDevice { EntryType::Block } else { EntryType::Char };
                let mut header = header(&stat, kind, 0);
                header.set_device_major(major(stat.st_rdev))?;
                header.set_device_minor(minor(stat.st_rdev))?;
                self.put(&mut header, path, io::empty())
            }
            // Skip sockets: they are useless without their process.
            _ => Ok(()),
        }
    }

    fn file(&mut self, parent: BorrowedFd<'_>, name: &[u8], path: &Path, stat: &Stat) -> io::Result<()> {
        if stat.st_nlink > 1 {
            if let Some(first) = self.links.get(&stat.st_ino).cloned() {
                return self.put_link(&mut header(stat, EntryType::Link, 0), path, &first);
            }
            self.links.insert(stat.st_ino, path.to_owned());
        }
        let file = File::from(root::open_regular(parent, OsStr::from_bytes(name))?);
        self.attributes(file.as_fd())?;
        let size = u64::try_from(stat.st_size).unwrap_or(0);
        self.packed.bytes += size;
        // If the file changes at the same time, its size must match the header.
        let content = io::Read::take(io::Read::chain(file, io::repeat(0)), size);
        self.put(&mut header(stat, EntryType::Regular, size), path, content)
    }

    /// Writes a whiteout: an empty file with a special name.
    fn mark(&mut self, path: PathBuf) -> io::Result<()> {
        self.tar.append_data(&mut crate::archive::header(EntryType::Regular, 0, 0), path, io::empty())
    }

    /// Writes the extended attributes, as a pax header before the entry.
    fn attributes(&mut self, file: BorrowedFd<'_>) -> io::Result<()> {
        let mut names = vec![0_u8; MAX_XATTR];
        let length = match flistxattr(file, &mut names) {
            Ok(0) | Err(Errno::NOTSUP) => return Ok(()),
            length => length?,
        };
        let mut kept = Vec::new();
        for name in names[..length].split(|byte| *byte == 0) {
            let wanted = name == b"security.capability"
                || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
                || name.starts_with(b"system.posix_acl_");
            let Ok(text) = std::str::from_utf8(name) else { continue };
            if wanted {
                let mut value = vec![0_u8; MAX_XATTR];
                let length = fgetxattr(file, name, &mut value)?;
                value.truncate(length);
                kept.push((format!("SCHILY.xattr.{text}"), value));
            }
        }
        if kept.is_empty() {
            return Ok(());
        }
        kept.sort_unstable();
        self.tar.append_pax_extensions(kept.iter().map(|(name, value)| (name.as_str(), value.as_slice())))
    }
}

fn is_opaque(directory: BorrowedFd<'_>) -> bool {
    let mut value = [0_u8; 1];
    fgetxattr(directory, OPAQUE_XATTR, &mut value).is_ok_and(|length| &value[..length] == b"y")
}

fn header(stat: &Stat, kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(stat.st_mode & 0o7777);
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header.set_mtime(u64::try_from(stat.st_mtime).unwrap_or(0));
    header
}

fn at(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
