//! Copies the image's files into a volume when it is used for the first time.

use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FlockOperation, Mode, OFlags, flock, openat};
use rustix::io::Errno;
use skep_tree::root::names;

use super::{Error, failed};
use crate::rootfs::Root;

/// Copies the directory at `target` into the volume if the volume is empty.
pub(super) fn populate(root: &Root, target: &Path, volume: &OwnedFd) -> Result<(), Error> {
    let from = match root.resolve(target, OFlags::RDONLY | OFlags::DIRECTORY) {
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(()),
        found => found.map_err(failed("open the image's directory for a volume"))?,
    };
    let volume = openat(volume, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
        .map_err(failed("open a volume"))?;
    // Two containers may use the volume for the first time at once.
    flock(&volume, FlockOperation::LockExclusive).map_err(failed("lock a volume"))?;
    if !names(&volume).map_err(failed("read a volume"))?.is_empty() {
        return Ok(());
    }
    let copied = volume.try_clone().and_then(|into| skep_tree::copy_directory(&from, into)).and_then(|()| {
        // A volume is filled only once, so files that a power failure has emptied would stay empty.
        if names(&volume)?.is_empty() { Ok(()) } else { Ok(rustix::fs::syncfs(&volume)?) }
    });
    copied.map_err(|error| {
        Error::Container(format!("failed to copy the image's files to the volume at {}: {error}", target.display()))
    })
}
