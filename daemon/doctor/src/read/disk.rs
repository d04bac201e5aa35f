//! Reads the file system of the data directory, and tries whether it can hold containers.

use std::fs;
use std::io;
use std::path::Path;

use procfs::process::{MountInfo, Process};
use rustix::fs::{XattrFlags, setxattr, statfs};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};

use crate::machine::Disk;

/// `None`: the directory is on no file system that can be read.
pub(super) fn read(data_dir: &Path, is_root: bool) -> Option<Disk> {
    // Before the first start there is no data directory.
    let directory = data_dir.ancestors().find(|path| path.is_dir())?;
    let found = statfs(directory).ok()?;
    let size = u64::try_from(found.f_bsize).ok()?;
    let mounts = Process::myself().and_then(|own| own.mountinfo()).map(|mounts| mounts.0).unwrap_or_default();
    Some(Disk {
        directory: data_dir.to_owned(),
        kind: kind(&mounts, &directory.canonicalize().ok()?),
        total: found.f_blocks.saturating_mul(size),
        free: found.f_bavail.saturating_mul(size),
        inodes: (found.f_ffree, found.f_files),
        overlay_error: is_root.then(|| try_overlay(directory)).and_then(Result::err).map(|error| error.to_string()),
    })
}

/// The type of the file system of a directory.
fn kind(mounts: &[MountInfo], directory: &Path) -> String {
    let above = mounts.iter().filter(|mount| directory.starts_with(&mount.mount_point));
    // Of several mounts at one place, the last one is visible.
    above.max_by_key(|mount| mount.mount_point.as_os_str().len()).map(|mount| mount.fs_type.clone()).unwrap_or_default()
}

/// Tests overlayfs with a mount of two directories that other processes can't see.
fn try_overlay(directory: &Path) -> io::Result<()> {
    let place = directory.join(format!(".skep-doctor-{}", std::process::id()));
    let result = overlay(&place);
    let _ = fs::remove_dir_all(&place);
    result
}

fn overlay(place: &Path) -> io::Result<()> {
    let [lower, upper, work] = ["lower", "upper", "work"].map(|name| place.join(name));
    for path in [&lower, &upper, &work] {
        fs::create_dir_all(path)
            .map_err(|error| io::Error::other(format!("failed to create {}: {error}", path.display())))?;
    }
    // Overlayfs marks removed directories with such attributes, and without them it only warns in the kernel's log.
    let marked = setxattr(&upper, "trusted.skep", b"1", XattrFlags::empty());
    marked.map_err(|error| io::Error::other(format!("extended attributes: {error}")))?;
    let mounted = || -> rustix::io::Result<()> {
        let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, path) in [("lowerdir", &lower), ("upperdir", &upper), ("workdir", &work)] {
            fsconfig_set_string(&context, key, path)?;
        }
        fsconfig_create(&context)?;
        fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty()).map(drop)
    };
    mounted().map_err(|error| io::Error::other(format!("overlayfs: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_mount_has_the_directory() {
        let mounts = "22 1 254:0 / / rw,relatime - ext4 /dev/vda rw\n\
                      30 22 0:25 / /var/lib rw shared:9 - xfs /dev/vdb rw\n\
                      31 22 0:26 / /var/library rw - tmpfs tmpfs rw\n";
        let mounts: Vec<_> = mounts.lines().flat_map(MountInfo::from_line).collect();
        for (directory, expected) in [("/var/lib/skep", "xfs"), ("/srv", "ext4"), ("/var/library", "tmpfs")] {
            assert_eq!(kind(&mounts, Path::new(directory)), expected, "{directory}");
        }
    }
}
