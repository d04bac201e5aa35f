//! The files of a commit in the Git sync container, which is on the disk of a manager by default. They are written only
//! if the node keeps its reserve of space and inodes, and are removed at the end of each attempt. If the task is
//! killed, the node removes them with the container's `/tmp`.

use std::fs::{self, File};
use std::io::{self, BufReader, Seek as _, Write as _};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use skep_client::ByteStream;

use super::commit::DIRECTORY;

/// Each file, directory and long link takes whole blocks of the disk.
const BLOCK_BYTES: u64 = 4096;

/// Removes the files when it is dropped.
pub(super) struct Checkout(());

impl Checkout {
    /// Unpacks a tar archive into [`DIRECTORY`].
    pub(super) async fn unpack(pieces: ByteStream) -> Result<Self> {
        let checkout = Self(());
        remove().context("failed to remove the previous Git checkout")?;
        fs::create_dir_all(DIRECTORY)?;
        let archive = store(pieces).await.context("failed to save the archive of the Git commit")?;
        unpack(&archive).context("failed to unpack the archive of the Git commit")?;
        Ok(checkout)
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let Err(error) = remove() {
            super::show(&anyhow::Error::new(error).context("failed to remove the Git checkout"));
        }
    }
}

/// Removes the files, also those that a killed process has left.
pub(super) fn remove() -> io::Result<()> {
    match fs::remove_dir_all(DIRECTORY) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns a file without a name.
async fn store(mut pieces: ByteStream) -> Result<File> {
    let mut archive = tempfile::tempfile()?;
    while let Some(piece) = pieces.try_next().await? {
        require_room(&archive, 0, piece.len() as u64)?;
        archive.write_all(&piece)?;
    }
    Ok(archive)
}

fn unpack(archive: &File) -> io::Result<()> {
    let (mut entries, mut bytes) = (0, 0);
    for entry in from_start(archive)?.entries_with_seek()? {
        entries += 1;
        bytes += disk_bytes(&entry?);
    }
    require_room(archive, entries, bytes)?;
    for entry in from_start(archive)?.entries()? {
        let mut entry = entry?;
        // Other stacks write at the same time.
        require_room(archive, 1, disk_bytes(&entry))?;
        entry.unpack_in(DIRECTORY)?;
    }
    Ok(())
}

fn from_start(mut archive: &File) -> io::Result<tar::Archive<BufReader<&File>>> {
    archive.rewind()?;
    Ok(tar::Archive::new(BufReader::new(archive)))
}

fn disk_bytes(entry: &tar::Entry<'_, impl io::Read>) -> u64 {
    if entry.header().entry_type().is_file() { entry.size().next_multiple_of(BLOCK_BYTES) } else { BLOCK_BYTES }
}

#[cfg(target_os = "linux")]
use skep_tree::check_room_for_tree as require_room;

/// Only nodes run the service.
#[cfg(not(target_os = "linux"))]
fn require_room(_: &File, _: u64, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
