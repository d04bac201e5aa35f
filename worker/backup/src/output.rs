//! Stores the output of the commands of a backup in a temporary directory, from which the snapshot is made.

use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::Path;

use skep_image::{Limits, Owners};

/// The name of the output of `--dump` in a snapshot.
pub(crate) const DUMP: &str = "skep.dump";
/// The bytes between two checks of the free space.
const PIECE: u64 = 1 << 20;
/// The only limit for the size of an archive is the reserve of the disk.
const UNLIMITED: u64 = 1 << 56;

/// Writes a new file that only its owner can read, and leaves the reserve of the disk. Returns its size.
pub(crate) fn write(content: &mut dyn Read, path: &Path) -> io::Result<u64> {
    let (mut file, mut piece, mut size) =
        (File::options().write(true).create_new(true).mode(0o600).open(path)?, Vec::new(), 0);
    while content.take(PIECE).read_to_end(&mut piece)? > 0 {
        skep_tree::check_room(&file, PIECE)?;
        file.write_all(&piece)?;
        size += piece.len() as u64;
        piece.clear();
    }
    Ok(size)
}

/// Stores a dump of the directory `volume` in the directory `into`.
pub(crate) fn store_dump(output: &mut dyn Read, volume: &Path, into: &Path) -> io::Result<()> {
    let (path, top) = (into.join(DUMP), fs::metadata(volume)?);
    if write(output, &path)? == 0 {
        return Err(io::Error::other("the command wrote nothing to standard output"));
    }
    chown(path, Some(top.uid()), Some(top.gid()))
}

/// Unpacks an archive of the directory `volume` into the directory `into`.
pub(crate) fn store_archive(output: &mut dyn Read, volume: &Path, into: &Path) -> io::Result<()> {
    let limits = Limits { archive_bytes: UNLIMITED, unpacked_bytes: UNLIMITED, ..Limits::default() };
    skep_image::extract_files(output, File::open(into)?.into(), Owners::default(), false, &limits).map_err(
        |error| {
            io::Error::other(format!(
                "failed to unpack the command's output as a tar archive: {}",
                skep_common::error_chain(&error)
            ))
        },
    )?;
    // After a restore, the database would not find its files, and begin with empty ones.
    if !fs::read_dir(into)?.flatten().any(|entry| volume.join(entry.file_name()).symlink_metadata().is_ok()) {
        return Err(io::Error::other(
            "the backup command's tar archive does not match the volume: they have no \
            top-level file or directory in common",
        ));
    }
    let top = fs::metadata(volume)?;
    chown(into, Some(top.uid()), Some(top.gid()))?;
    fs::set_permissions(into, top.permissions())
}
