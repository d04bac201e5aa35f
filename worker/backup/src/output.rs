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

/// The part of the free bytes and inodes that the output of a token's command may take. The rules for the disk usage of
/// its stack do not see these files, and a node may have the archives and dumps of two such stacks.
const TOKEN_DIVISOR: u64 = 4;

/// The limits for an output in this directory.
pub(crate) fn limits(directory: &Path, is_of_token: bool) -> io::Result<Limits> {
    let with_bytes = |bytes| Limits { archive_bytes: bytes, unpacked_bytes: bytes, ..Limits::default() };
    if !is_of_token {
        // The free space is the limit.
        return Ok(with_bytes(1 << 56));
    }
    let disk = rustix::fs::statvfs(directory)?;
    let limits = with_bytes(disk.f_bavail.saturating_mul(disk.f_frsize) / TOKEN_DIVISOR);
    // Each entry may take an inode, and a block that its size does not show. Some file systems count no inodes.
    let inodes = if disk.f_files == 0 { u64::MAX } else { disk.f_ffree };
    let entries = inodes.min(disk.f_bavail / TOKEN_DIVISOR) / TOKEN_DIVISOR;
    Ok(Limits { entries: entries.min(limits.entries), ..limits })
}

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
pub(crate) fn store_dump(output: &mut dyn Read, volume: &Path, into: &Path, limits: &Limits) -> io::Result<()> {
    let (path, top) = (into.join(DUMP), fs::metadata(volume)?);
    let size = write(&mut output.take(limits.unpacked_bytes + 1), &path)?;
    if size == 0 {
        return Err(io::Error::other("it has written nothing to its standard output"));
    }
    if size > limits.unpacked_bytes {
        return Err(io::Error::other("its output needs more of the node's free space than a token gets"));
    }
    chown(path, Some(top.uid()), Some(top.gid()))
}

/// Unpacks an archive of the directory `volume` into the directory `into`.
pub(crate) fn store_archive(output: &mut dyn Read, volume: &Path, into: &Path, limits: &Limits) -> io::Result<()> {
    skep_image::extract_files(output, File::open(into)?.into(), Owners::default(), false, limits).map_err(|error| {
        io::Error::other(format!("its output can't be unpacked as a tar archive: {}", skep_common::error_chain(&error)))
    })?;
    // After a restore, the database would not find its files, and begin with empty ones.
    if !fs::read_dir(into)?.flatten().any(|entry| volume.join(entry.file_name()).symlink_metadata().is_ok()) {
        return Err(io::Error::other("its archive has none of the names at the top of the volume"));
    }
    let top = fs::metadata(volume)?;
    chown(into, Some(top.uid()), Some(top.gid()))?;
    fs::set_permissions(into, top.permissions())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_token_takes_only_a_part_of_the_disk() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let (path, disk) = (directory.path(), rustix::fs::statvfs(directory.path())?);
        assert!(limits(path, true)?.unpacked_bytes <= disk.f_blocks * disk.f_frsize / TOKEN_DIVISOR);
        let small = Limits { unpacked_bytes: 10, ..Limits::default() };
        let stored = store_dump(&mut io::repeat(1), path, path, &small);
        assert!(stored.is_err_and(|error| error.to_string().contains("than a token gets")));
        Ok(())
    }
}
