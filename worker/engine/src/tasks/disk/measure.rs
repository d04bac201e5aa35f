//! Measures what a stack has on this node: writable layers, logs, volumes, and removed files that are still open.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, open, openat, stat, statat, statfs};
use skep_proto::STACK_LABEL;
use tokio_util::sync::CancellationToken;

use super::rules::PerUnit;
use crate::volumes::task_container_of;
use crate::{Containers, TaskContainer};

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
/// The type of files in memory, in statfs(2).
const TMPFS: i64 = 0x0102_1994;

/// The result of a measurement. Files that disappear meanwhile are left out.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    pub(super) used: PerUnit<u64>,
    /// What its processes have written since their start. The kernel counts no inodes.
    pub(super) written: PerUnit<u64>,
    /// Fractions that are not in `used` yet, with 64 bits after the point.
    fractions: PerUnit<u128>,
}

impl Footprint {
    /// Blocks until all directories are read, or until `stop`.
    pub(super) fn of(node: &Containers, stack: &str, tasks: &[Arc<TaskContainer>], stop: &CancellationToken) -> Self {
        let (runtime, volumes, mut found) = (&node.0.runtime, &node.0.volumes, Self::default());
        let ids: BTreeSet<&str> = tasks.iter().map(|task| task.container.id.as_str()).collect();
        let mounts = tasks.iter().flat_map(|task| &task.container.spec).flat_map(|spec| &spec.mounts);
        let writable: BTreeSet<&String> = mounts.filter(|it| !it.read_only).map(|it| &it.source).collect();
        let own = volumes.list().into_iter().filter(|volume| volume.options.is_empty()).filter(|volume| {
            writable.contains(&volume.name)
                || volume.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
                || task_container_of(volume).is_some_and(|id| ids.contains(id))
        });
        let of_containers = ids.iter().map(|id| runtime.state_dir().join(id));
        for path in own.map(|volume| volumes.mountpoint(&volume.name)).chain(of_containers) {
            if let Ok(top) = open(path, DIRECTORY, Mode::empty()) {
                found.add_tree(&top, 0, stop);
            }
        }
        let mut seen = BTreeSet::new();
        for pid in ids.iter().flat_map(|id| runtime.processes_now(id)).take_while(|_| !stop.is_cancelled()) {
            found.add_process(pid, &mut seen);
        }
        found
    }

    fn add_tree(&mut self, directory: &OwnedFd, depth: usize, stop: &CancellationToken) {
        if depth > skep_tree::MAX_DEPTH {
            // Otherwise a deep directory would hide its files.
            self.used = [u64::MAX; 2];
            return;
        }
        let entries = Dir::read_from(directory).into_iter().flatten().map_while(Result::ok);
        for entry in entries.filter(|it| ![c".", c".."].contains(&it.file_name())).take_while(|_| !stop.is_cancelled())
        {
            let Ok(file) = statat(directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) else { continue };
            self.add(&file);
            if FileType::from_raw_mode(file.st_mode).is_dir()
                && let Ok(inner) = openat(directory, entry.file_name(), DIRECTORY, Mode::empty())
            {
                self.add_tree(&inner, depth + 1, stop);
            }
        }
    }

    /// `seen`: the devices and inodes of the removed files that are counted.
    fn add_process(&mut self, pid: i32, seen: &mut BTreeSet<(u64, u64)>) {
        self.written[0] += procfs::process::Process::new(pid).and_then(|it| it.io()).map_or(0, |io| io.write_bytes);
        let lists = ["fd", "map_files"].into_iter().flat_map(|list| std::fs::read_dir(format!("/proc/{pid}/{list}")));
        for link in lists.flatten().map_while(Result::ok).map(|entry| entry.path()) {
            if let Ok(file) = stat(&link)
                && file.st_nlink == 0
                && statfs(&link).is_ok_and(|disk| disk.f_type != TMPFS)
                && seen.insert((file.st_dev, file.st_ino))
            {
                self.add(&file);
            }
        }
    }

    fn add(&mut self, file: &Stat) {
        // Each hard link counts for its part.
        let names = if FileType::from_raw_mode(file.st_mode).is_dir() { 1 } else { file.st_nlink.max(1) };
        for (unit, amount) in [file.st_blocks.unsigned_abs().saturating_mul(512), 1].into_iter().enumerate() {
            let sum = self.fractions[unit] + (u128::from(amount) << 64) / u128::from(names);
            self.used[unit] = self.used[unit].saturating_add((sum >> 64).try_into().unwrap_or(u64::MAX));
            self.fractions[unit] = sum & u128::from(u64::MAX);
        }
    }
}
