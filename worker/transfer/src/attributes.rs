//! Reads and sets owners, modes, times and extended attributes.

use std::fs::Metadata;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags, chmodat, chownat, fchmod, fchown, fgetxattr,
    flistxattr, fremovexattr, fsetxattr, futimens, utimensat,
};
use rustix::io::Errno;
use skep_proto::v1::{ExtendedAttribute, FileAttributes};
use skep_tree::Owner;

use crate::Error;

/// The extended attributes that belong to the data. Others, such as the label of SELinux, belong to the node. Those of
/// overlayfs are in the volumes of container engines that run in containers.
const PREFIXES: [&[u8]; 4] = [b"user.", b"system.posix_acl_", b"security.capability", b"trusted.overlay."];
/// Size limit for the extended attributes of one file, so that they fit into a piece.
const MAX_EXTENDED_BYTES: usize = 512 << 10;
/// The kernel's size limit for a value, and for the list of names.
const MAX_VALUE_BYTES: usize = 64 << 10;

fn belongs_to_data(name: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn extended_names(file: BorrowedFd<'_>) -> io::Result<Vec<Vec<u8>>> {
    let mut names = [0_u8; MAX_VALUE_BYTES];
    let length = match flistxattr(file, &mut names) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    Ok(names[..length].split(|byte| *byte == 0).filter(|name| belongs_to_data(name)).map(<[u8]>::to_vec).collect())
}

/// The attributes of a file without the extended ones.
pub(crate) fn basic(metadata: &Metadata) -> FileAttributes {
    FileAttributes {
        mode: metadata.mode(),
        uid: metadata.uid(),
        gid: metadata.gid(),
        modified_s: metadata.mtime(),
        modified_ns: u32::try_from(metadata.mtime_nsec()).unwrap_or(0),
        accessed_s: metadata.atime(),
        accessed_ns: u32::try_from(metadata.atime_nsec()).unwrap_or(0),
        extended: Vec::new(),
    }
}

/// All attributes of an open file.
pub(crate) fn read(file: BorrowedFd<'_>, metadata: &Metadata) -> io::Result<FileAttributes> {
    let (mut attributes, mut bytes) = (basic(metadata), 0);
    for name in extended_names(file)? {
        let mut value = vec![0_u8; MAX_VALUE_BYTES];
        let length = match fgetxattr(file, name.as_slice(), &mut value) {
            // It was removed meanwhile.
            Err(Errno::NODATA) => continue,
            length => length?,
        };
        bytes += name.len() + length;
        if bytes > MAX_EXTENDED_BYTES {
            return Err(io::Error::other(format!("its extended attributes exceed {MAX_EXTENDED_BYTES} bytes")));
        }
        attributes.extended.push(ExtendedAttribute { name: name.into(), value: value[..length].to_vec().into() });
    }
    Ok(attributes)
}

/// Gives an open file exactly these attributes. The owner comes first, because its change clears setuid bits and
/// capabilities.
pub(crate) fn set(file: BorrowedFd<'_>, attributes: &FileAttributes) -> Result<(), Error> {
    let (uid, gid) = owner(attributes)?;
    fchown(file, Some(uid), Some(gid))?;
    // Those of an earlier pass, and access lists that the file has inherited.
    for name in extended_names(file)? {
        fremovexattr(file, name.as_slice())?;
    }
    for ExtendedAttribute { name, value } in &attributes.extended {
        if !belongs_to_data(name) {
            return Err(Error::Invalid("extended attribute"));
        }
        fsetxattr(file, &name[..], value, XattrFlags::empty()).map_err(|errno| {
            io::Error::other(format!("extended attribute {}: {errno}", String::from_utf8_lossy(name)))
        })?;
    }
    fchmod(file, permissions(attributes))?;
    Ok(futimens(file, &times(attributes)?)?)
}

/// The same for a file that must not be opened, and has the type in `attributes`.
pub(crate) fn set_at(directory: BorrowedFd<'_>, name: &str, attributes: &FileAttributes) -> Result<(), Error> {
    let (uid, gid) = owner(attributes)?;
    chownat(directory, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    // This call would follow a link.
    if FileType::from_raw_mode(attributes.mode) != FileType::Symlink {
        chmodat(directory, name, permissions(attributes), AtFlags::empty())?;
    }
    Ok(utimensat(directory, name, &times(attributes)?, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn permissions(attributes: &FileAttributes) -> Mode {
    Mode::from_raw_mode(attributes.mode & 0o7777)
}

fn owner(attributes: &FileAttributes) -> Result<(Uid, Gid), Error> {
    let owner = Owner { uid: attributes.uid, gid: attributes.gid };
    // For the kernel, the highest id means "unchanged".
    if owner.uid == u32::MAX || owner.gid == u32::MAX { Err(Error::Invalid("owner")) } else { Ok(owner.ids()) }
}

fn times(attributes: &FileAttributes) -> Result<Timestamps, Error> {
    let time = |tv_sec, nanos: u32| match nanos {
        0..1_000_000_000 => Ok(Timespec { tv_sec, tv_nsec: nanos.into() }),
        _ => Err(Error::Invalid("time")),
    };
    Ok(Timestamps {
        last_access: time(attributes.accessed_s, attributes.accessed_ns)?,
        last_modification: time(attributes.modified_s, attributes.modified_ns)?,
    })
}
