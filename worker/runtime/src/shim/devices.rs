//! Device nodes of a container.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid, chmodat, chownat, makedev, mknodat, symlinkat};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

use super::{Error, failed};
use crate::isolation::{LINKS, NODES};
use crate::rootfs::{Root, attach};
use crate::spec::Namespaces;

/// A device node to create in the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeviceNode {
    pub(super) target: PathBuf,
    pub(super) kind: FileType,
    pub(super) mode: u32,
    pub(super) owner: (u32, u32),
    pub(super) number: u64,
    pub(super) access: String,
}

impl DeviceNode {
    /// The rule for the devices cgroup.
    pub(super) fn rule(&self) -> String {
        let kind = if self.kind == FileType::BlockDevice { 'b' } else { 'c' };
        format!("{kind} {}:{} {}", rustix::fs::major(self.number), rustix::fs::minor(self.number), self.access)
    }
}

/// Creates the standard devices and links in /dev.
pub(super) fn create_standard(dev: &OwnedFd) -> io::Result<()> {
    for node in &NODES {
        let number = makedev(node.major, node.minor);
        mknodat(dev, node.name, FileType::CharacterDevice, Mode::from_raw_mode(0o666), number)?;
        // The mode above is reduced by the umask.
        chmodat(dev, node.name, Mode::from_raw_mode(0o666), AtFlags::empty())?;
    }
    for (name, target) in LINKS {
        symlinkat(target, dev, name)?;
    }
    Ok(())
}

/// Creates a device of the host in the container.
pub(super) fn create(root: &Root, device: &DeviceNode, namespaces: &Namespaces) -> Result<(), Error> {
    let (Some(parent), Some(name)) = (device.target.parent(), device.target.file_name()) else { return Ok(()) };
    root.make_directory(parent)?;
    let parent = root.resolve(parent, OFlags::PATH | OFlags::DIRECTORY);
    match parent.and_then(|parent| create_in(parent.as_fd(), Path::new(name), device, namespaces)) {
        // It is one of the standard devices.
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(errno) => Err(error(device, errno)),
    }
}

/// Mounts device nodes on the files of a `/dev` that belongs to the host. There, device nodes can't be created, and
/// without a devices cgroup they are disabled. `nodes`: an empty file system for the nodes.
pub(super) fn mount_on_files(
    root: &Root,
    nodes: &OwnedFd,
    devices: &[DeviceNode],
    namespaces: &Namespaces,
) -> Result<(), Error> {
    let character = |name: &str, major, minor| DeviceNode {
        target: Path::new("/dev").join(name),
        kind: FileType::CharacterDevice,
        number: makedev(major, minor),
        mode: 0o666,
        owner: (0, 0),
        access: String::new(),
    };
    let standard = NODES.iter().map(|node| character(node.name, node.major, node.minor));
    let standard: Vec<_> = standard.collect();
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    // A node for ptmx works only next to the directory `pts`, so the one in that directory is mounted.
    let (ptmx, of_terminals) = (Path::new("/dev/ptmx"), Path::new("/dev/pts/ptmx"));
    if let (Ok(place), Ok(node)) = (root.resolve(ptmx, OFlags::PATH), root.resolve(of_terminals, OFlags::PATH)) {
        let node = open_tree(&node, "", flags | OpenTreeFlags::AT_EMPTY_PATH).map_err(failed("open /dev/pts/ptmx"))?;
        attach(&node, &place, ptmx)?;
    }
    for (number, device) in standard.iter().chain(devices).enumerate() {
        let place = root.resolve(&device.target, OFlags::PATH).map_err(|errno| {
            let shown = device.target.display();
            Error::Container(format!(
                "can't add device {shown}: {errno}; if you mount a directory on /dev, create this file in it"
            ))
        })?;
        let name = number.to_string();
        let node = create_in(nodes.as_fd(), Path::new(&name), device, namespaces);
        let node = node.and_then(|()| open_tree(nodes, &name, flags)).map_err(|errno| error(device, errno))?;
        attach(&node, &place, &device.target)?;
    }
    Ok(())
}

fn create_in(
    parent: std::os::fd::BorrowedFd<'_>,
    name: &Path,
    device: &DeviceNode,
    namespaces: &Namespaces,
) -> Result<(), Errno> {
    mknodat(parent, name, device.kind, Mode::empty(), device.number)?;
    let (uid, gid) = namespaces.owner(device.owner.0, device.owner.1);
    chownat(parent, name, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)), AtFlags::SYMLINK_NOFOLLOW)?;
    chmodat(parent, name, Mode::from_raw_mode(device.mode), AtFlags::empty())
}

fn error(device: &DeviceNode, errno: Errno) -> Error {
    Error::Container(format!("make device {}: {errno}", device.target.display()))
}
