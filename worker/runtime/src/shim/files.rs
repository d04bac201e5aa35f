//! Files on a tmpfs that are mounted into the container: /etc/hosts and similar files, secrets and configs.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::mount::{FsOpenFlags, MountFlags, fsconfig_set_flag, fsopen, mount};
use skep_common::container::normalize;

use super::{Error, failed};
use crate::isolation::{self, PreparedFile};
use crate::spec::ContainerSpec;

/// Additional space, because the container may extend its /etc/hosts.
const FILES_SLACK: usize = 1 << 20;

/// Creates the files on a tmpfs in `directory`, named by their index.
pub(super) fn prepare(spec: &ContainerSpec, directory: &Path, label: Option<&str>) -> Result<Vec<PreparedFile>, Error> {
    let total: usize = spec.filesystem.files.iter().map(|file| file.bytes.len().next_multiple_of(4096)).sum();
    mount_memory(directory, total + FILES_SLACK, spec.filesystem.files.len() + 16, label)?;
    let mut out = Vec::new();
    let keeps = |target: &str| spec.filesystem.keep_hostname_file && target == "/etc/hostname";
    for (target, content) in isolation::network_files(spec).iter().filter(|(target, _)| !keeps(target)) {
        // Readable for everybody. The container's root user may write to them, unless its root file system is
        // read-only.
        write_file(directory, out.len(), content.as_bytes(), spec.namespaces.owner(0, 0), 0o644)?;
        let is_writable = !spec.filesystem.read_only;
        out.push(PreparedFile { target: PathBuf::from(target), is_writable, is_program: false });
    }
    for file in &spec.filesystem.files {
        write_file(directory, out.len(), &file.bytes, spec.namespaces.owner(file.uid, file.gid), file.mode)?;
        let target = normalize(&file.path).unwrap_or_else(|| file.path.clone());
        out.push(PreparedFile { target, is_writable: false, is_program: file.mode & 0o111 != 0 });
    }
    Ok(out)
}

/// Mounts a tmpfs that is never swapped out, if the kernel supports that (since Linux 6.4).
fn mount_memory(target: &Path, bytes: usize, inodes: usize, label: Option<&str>) -> Result<(), Error> {
    let label = label.map(|label| format!(",context=\"{label}\"")).unwrap_or_default();
    // No `NOEXEC` here, because a config can be a script: `isolation` sets that flag for each file.
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    let options = |extra: &str| {
        std::ffi::CString::new(format!("mode=0700,size={bytes},nr_inodes={inodes}{label}{extra}")).unwrap_or_default()
    };
    // mount(2) would print an unknown option on the machine's console, once for each container. fsconfig(2) does not.
    fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)
        .and_then(|context| fsconfig_set_flag(&context, "noswap"))
        .and_then(|()| mount("tmpfs", target, "tmpfs", flags, Some(options(",noswap").as_c_str())))
        .or_else(|_| mount("tmpfs", target, "tmpfs", flags, Some(options("").as_c_str())))
        .map_err(failed("mount a tmpfs for secrets"))
}

fn write_file(directory: &Path, number: usize, bytes: &[u8], owner: (u32, u32), mode: u32) -> Result<(), Error> {
    let write = || -> io::Result<()> {
        let mut file = File::create_new(directory.join(number.to_string()))?;
        file.write_all(bytes)?;
        fchown(&file, Some(owner.0), Some(owner.1))?;
        file.set_permissions(fs::Permissions::from_mode(mode & 0o7777))
    };
    write().map_err(failed("write a file for the container"))
}
