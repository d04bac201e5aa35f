//! Rules for copied files, and removal of empty mount points after a step.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Stat, unlinkat};
use rustix::io::Errno;
use skep_tree::root::{self, Root};
use skep_tree::{Owner, Rules};

use crate::mode::ModeChange;
use skep_patterns::Excluded;

/// Rules for copying files.
#[derive(Debug, Clone, Default)]
pub(crate) struct CopyRules {
    /// Owner of the copies; `None` = the owner of the original.
    pub(crate) owner: Option<Owner>,
    /// Change of their permissions.
    pub(crate) mode: Option<ModeChange>,
    /// Excluded files, by path within the copied directory.
    pub(crate) excluded: Excluded,
}

impl Rules for CopyRules {
    fn owner(&self, original: Owner) -> Owner {
        self.owner.unwrap_or(original)
    }

    fn new_directory(&self) -> Owner {
        self.owner.unwrap_or_default()
    }

    fn mode(&self, original: u32, is_directory: bool) -> u32 {
        self.mode.as_ref().map_or(original, |change| change.apply(original, is_directory))
    }

    fn leaves_out(&self, path: &str, is_directory: bool) -> bool {
        self.excluded.leaves_out(path, is_directory)
    }
}

/// Paths of files that the runtime mounts in every container.
pub(crate) const MOUNTED: [&str; 3] = ["etc/hosts", "etc/hostname", "etc/resolv.conf"];

/// Removes empty files and directories from the changes of a command if they were only created as mount points.
pub(crate) fn remove_mount_points(changes: &Path, below: &[PathBuf], targets: &[PathBuf]) -> io::Result<()> {
    let upper = Root::open_path(changes)?;
    let below: Vec<Root> = below.iter().map(|layer| Root::open_path(layer)).collect::<io::Result<_>>()?;
    let is_there = |path: &Path| -> io::Result<Option<Stat>> {
        for layer in below.iter().rev() {
            if let Some(stat) = layer.find(path)? {
                return Ok(Some(stat));
            }
        }
        Ok(None)
    };
    let mounted = MOUNTED.iter().map(PathBuf::from);
    for target in mounted.chain(targets.iter().map(|target| root::inner(target))) {
        let mut path: Option<&Path> = Some(&target);
        while let Some(mount_point) = path.filter(|mount_point| !mount_point.as_os_str().is_empty()) {
            skep_budget::checkpoint();
            let (Some(parent), Some(name)) = (mount_point.parent(), mount_point.file_name()) else { break };
            let Ok(directory) = upper.directory(parent) else { break };
            let Some(stat) = root::lookup(directory.as_fd(), name)? else {
                path = mount_point.parent();
                continue;
            };
            let removed = match (root::kind(&stat), is_there(mount_point)?) {
                (FileType::RegularFile, _) if stat.st_size == 0 => unlinkat(&directory, name, AtFlags::empty()),
                // Created as a mount point, or copied to the upper directory for it.
                (FileType::Directory, there) if there.is_none_or(|there| same(&there, &stat)) => {
                    unlinkat(&directory, name, AtFlags::REMOVEDIR)
                }
                _ => break,
            };
            match removed {
                Ok(()) => path = mount_point.parent(),
                Err(Errno::NOTEMPTY | Errno::EXIST) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

fn same(one: &Stat, other: &Stat) -> bool {
    (one.st_mode, one.st_uid, one.st_gid) == (other.st_mode, other.st_uid, other.st_gid)
}

/// The name of a downloaded file.
pub(crate) fn file_name(url: &str) -> Option<OsString> {
    let path = url.split(['?', '#']).next()?.split_once("://")?.1.split_once('/')?.1;
    let name = path.rsplit('/').next()?;
    (!name.is_empty()).then(|| OsString::from(name))
}
