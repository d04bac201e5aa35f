//! Data disks of limited size: a file system in a sparse file, mounted on a node's data directory. The mount
//! belongs to the machine and ends with it; the file stays until the lab is taken down, as a disk does.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::layout::Layout;
use crate::machine::Init;
use crate::{Lab, output, until};

/// Name of the file that fills a disk.
const BALLAST: &str = "lab-ballast";
/// Smallest disk: the file system's journal and a small image fit.
pub const MIN_SIZE: u64 = 64 << 20;
/// How long the kernel may take to release the disk of a killed machine.
const RELEASE_DEADLINE: Duration = Duration::from_secs(20);
/// How long making or mounting a file system may take.
const COMMAND_DEADLINE: Duration = Duration::from_secs(60);

/// The file system of the data disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum FileSystem {
    /// Supports all faults of the lab.
    #[default]
    Ext4,
    /// Needs `mkfs.btrfs`. Not for virtual machines, or [`Lab::cut_power`].
    Btrfs,
}

impl Lab {
    /// Gives a machine that was just turned on its data disk.
    pub(crate) fn attach_disk(&self, node: &str, machine: &Init) -> Result<()> {
        let Some(size) = self.record.disk else { return Ok(()) };
        let (file, at) = (self.layout.disk_file(node), self.layout.node_data_dir(node));
        fs::create_dir_all(&at)?;
        if !file.exists() {
            format(&file, size, self.record.file_system)
                .with_context(|| format!("failed to create the data disk of {node}"))?;
        }
        // Mounting a file system twice would damage it.
        until(RELEASE_DEADLINE, "the end of the disk's last mount", || (!is_in_use(&file)).then_some(()))?;
        let mut mount = machine.command(&self.record.exe, "mount");
        mount.args(["-o", "loop"]).arg(&file).arg(&at);
        run(mount).with_context(|| format!("failed to mount the data disk of {node}"))
    }

    /// Fills a node's data disk to the last block.
    pub fn fill_disk(&self, node: &str) -> Result<()> {
        let dir = self.disk(node)?;
        let file = File::options().create(true).append(true).open(dir.join(BALLAST))?;
        loop {
            let (length, free) = (file.metadata()?.len(), statvfs(&dir)?);
            // Halves the size in the end, because the file system needs blocks for its metadata.
            let mut wanted = free.f_bavail * free.f_frsize;
            while wanted >= free.f_frsize {
                match fallocate(&file, FallocateFlags::empty(), length, wanted) {
                    Ok(()) => break,
                    Err(Errno::NOSPC) => wanted /= 2,
                    Err(error) => return Err(error).with_context(|| format!("failed to fill the disk of {node}")),
                }
            }
            if wanted < free.f_frsize {
                return Ok(());
            }
        }
    }

    /// Undoes [`Lab::fill_disk`].
    pub fn free_disk(&self, node: &str) -> Result<()> {
        match fs::remove_file(self.disk(node)?.join(BALLAST)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Makes a node's data disk hang: each write waits until [`Lab::resume_disk`], or until the node is killed.
    pub fn hang_disk(&self, node: &str) -> Result<()> {
        let _lock = self.lock_disk(node)?;
        skep_net_kernel::disk::freeze(File::open(self.disk(node)?)?.as_fd())
            .with_context(|| format!("failed to freeze the disk of {node}"))
    }

    /// Undoes [`Lab::hang_disk`]. Does nothing if the node is off.
    pub fn resume_disk(&self, node: &str) -> Result<()> {
        self.known_node(node)?;
        self.init(node).map_or(Ok(()), |machine| thaw(&self.layout, &machine))
    }

    /// Keeps a disk from being frozen while its machine is killed: nothing could reach the disk to thaw it. `None`: the
    /// machine has none.
    pub(crate) fn lock_disk(&self, machine: &str) -> Result<Option<File>> {
        let Ok(file) = File::open(self.layout.disk_file(machine)) else { return Ok(None) };
        file.lock().with_context(|| format!("failed to lock the disk of {machine}"))?;
        Ok(Some(file))
    }

    /// Kills a node as a power failure does: its data disk loses everything that was not synced.
    pub fn cut_power(&self, node: &str) -> Result<()> {
        // The disk stops first, because the end of the machine unmounts it, which would write its cache.
        self.fail_disk(node)?;
        self.kill(node)
    }

    /// Makes a node's data disk return I/O errors while the node runs on. It works again after [`Lab::kill`].
    pub fn fail_disk(&self, node: &str) -> Result<()> {
        self.resume_disk(node)?;
        skep_net_kernel::disk::shut_down(File::open(self.disk(node)?)?.as_fd())
            .with_context(|| format!("failed to simulate a disk failure on {node}"))
    }

    /// The data disk of a node that is on, as the host reaches it.
    fn disk(&self, node: &str) -> Result<PathBuf> {
        self.known_node(node)?;
        let name = self.layout.name();
        if self.record.disk.is_none() {
            bail!("lab {name} has no disks of limited size; make it with: skep lab up --name {name} --disk 1g");
        }
        let inside = inside(&self.init(node)?, &self.layout.node_data_dir(node));
        // Otherwise the host's disk would be filled.
        if fs::metadata(&inside)?.dev() == fs::metadata(self.layout.state_dir())?.dev() {
            bail!("the disk of {node} is not mounted yet; try again");
        }
        Ok(inside)
    }
}

/// A path of a machine, as the host reaches it.
fn inside(machine: &Init, path: &Path) -> PathBuf {
    PathBuf::from(format!("/proc/{}/root", machine.pid)).join(path.strip_prefix("/").unwrap_or(path))
}

/// Thaws the data disk of a machine. Even SIGKILL does not end a process that waits for a frozen disk.
pub(crate) fn thaw(layout: &Layout, machine: &Init) -> Result<()> {
    let state = inside(machine, layout.state_dir());
    let (Ok(host), Ok(entries)) = (fs::metadata(&state), fs::read_dir(&state)) else { return Ok(()) };
    let is_disk =
        |entry: &fs::DirEntry| entry.metadata().is_ok_and(|found| found.is_dir() && found.dev() != host.dev());
    for disk in entries.flatten().filter(is_disk).filter_map(|entry| File::open(entry.path()).ok()) {
        skep_net_kernel::disk::thaw(disk.as_fd()).context("failed to unfreeze a data disk")?;
    }
    Ok(())
}

pub(crate) fn format(file: &Path, size: u64, file_system: FileSystem) -> Result<()> {
    let new = file.with_extension("new");
    File::create(&new)?.set_len(size)?;
    let (binary, options): (_, &[&str]) = match file_system {
        // No blocks that only root may use: the daemon is root.
        FileSystem::Ext4 => ("mkfs.ext4", &["-F", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0"]),
        FileSystem::Btrfs => ("mkfs.btrfs", &[]),
    };
    let mut mkfs = Command::new(binary);
    mkfs.arg("-q").args(options).arg(&new);
    run(mkfs)?;
    Ok(fs::rename(new, file)?)
}

fn run(command: Command) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = output(command, COMMAND_DEADLINE).with_context(|| format!("{program} could not be run"))?;
    if output.status.success() {
        return Ok(());
    }
    bail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())
}

/// Whether a loop device holds the file.
fn is_in_use(file: &Path) -> bool {
    let devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let mut backing = devices.filter_map(|device| fs::read_to_string(device.path().join("loop/backing_file")).ok());
    backing.any(|held| Path::new(held.trim_end()) == file)
}
