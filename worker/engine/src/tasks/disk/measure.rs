//! Measures what a stack has on this node: writable layers, logs, volumes, and removed files that are still open.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Stat, open, openat, stat, statat, statfs, syncfs};
use skep_proto::STACK_LABEL;
use skep_runtime::KeptLogs;
use skep_runtime::extents::{XFS, unshared_bytes};
use tokio_util::sync::CancellationToken;

use super::rules::{DiskLimit, PerUnit};
use crate::container::spec::SERVICE_LABEL;
use crate::volumes::task_container_of;
use crate::{Containers, TaskContainer};

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
/// The type of files in memory, in statfs(2).
pub(super) const TMPFS: i64 = 0x0102_1994;
/// The type of files in a writable layer.
const OVERLAY: i64 = 0x794c_7630;
/// Milliseconds between attempts to freeze a stack while no descriptor is in a socket. Servers pass connections so.
const SOCKET_PAUSES: [u64; 10] = [2, 2, 5, 5, 10, 10, 20, 50, 100, 200];

/// The result of a measurement. Files that disappear meanwhile are left out.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    pub(super) used: PerUnit<u64>,
    /// Whether descriptors wait in its sockets. The kernel does not tell their files.
    pub(super) has_hidden_files: bool,
    /// Fractions that are not in `used` yet, with 64 bits after the point.
    fractions: PerUnit<u128>,
    /// Whether the extents of writable layers are read: on XFS, their files begin as clones from an image. Quotas don't
    /// need them. Volumes always count with all blocks, because only an administrator can clone their files.
    reads_extents: bool,
}

impl Footprint {
    /// Blocks until all directories are read, or until `stop`. Only a measurement that `freezes` finds hidden files.
    pub(super) fn of(
        node: &Containers,
        limit: &DiskLimit,
        tasks: &[Arc<TaskContainer>],
        freezes: bool,
        stop: &CancellationToken,
    ) -> Self {
        let (runtime, ids) = (&node.0.runtime, tasks.iter().map(|task| task.container.id.as_str()));
        let reads_extents = limit.of_tokens && statfs(runtime.state_dir()).is_ok_and(|disk| disk.f_type == XFS);
        let measure = |awaits_sockets: bool| {
            let (mut found, mut seen) = (Self { reads_extents, ..Self::default() }, BTreeSet::new());
            if freezes
                && reads_extents
                && let Ok(disk) = fs::File::open(runtime.state_dir())
            {
                // After an error, the data counts when the kernel has written it back.
                let _ = syncfs(disk);
            }
            for thread in ids.clone().flat_map(|id| runtime.file_holders(id)).take_while(|_| !stop.is_cancelled()) {
                found.add_thread(thread, &mut seen);
            }
            found.has_hidden_files &= freezes;
            if !(found.has_hidden_files && awaits_sockets) {
                found.add_directories(node, &limit.stack, tasks, stop);
            }
            found
        };
        if !freezes {
            return measure(false);
        }
        for pause in SOCKET_PAUSES {
            let found = runtime.while_frozen(ids.clone(), || measure(true));
            if !found.has_hidden_files {
                return found;
            }
            std::thread::sleep(Duration::from_millis(pause));
        }
        runtime.while_frozen(ids.clone(), || measure(false))
    }

    fn add_directories(
        &mut self,
        node: &Containers,
        stack: &str,
        tasks: &[Arc<TaskContainer>],
        stop: &CancellationToken,
    ) {
        let (runtime, volumes) = (&node.0.runtime, &node.0.volumes);
        let ids: BTreeSet<&str> = tasks.iter().map(|task| task.container.id.as_str()).collect();
        let mounts = tasks.iter().flat_map(|task| &task.container.spec).flat_map(|spec| &spec.mounts);
        let writable: BTreeSet<&String> = mounts.filter(|it| !it.read_only).map(|it| &it.source).collect();
        let own = volumes.list().into_iter().filter(|volume| volume.options.is_empty()).filter(|volume| {
            writable.contains(&volume.name)
                || volume.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
                || task_container_of(volume).is_some_and(|id| ids.contains(id))
        });
        let of_containers = ids.iter().map(|id| (runtime.state_dir().join(id), true));
        for (path, is_layer) in own.map(|volume| (volumes.mountpoint(&volume.name), false)).chain(of_containers) {
            if let Ok(top) = open(path, DIRECTORY, Mode::empty()) {
                self.add_tree(&top, is_layer, 0, stop);
            }
        }
        // Compressed logs have a limit of their own.
        for task in tasks {
            let service = task.container.spec.as_ref().and_then(|spec| spec.labels.get(SERVICE_LABEL));
            let kept =
                service.and_then(|id| runtime.kept_logs().of_task(task.limited_stack(), id, task.task_id.as_str()));
            let bytes = kept.and_then(|directory| KeptLogs::waiting_bytes(&directory).ok()).unwrap_or(0);
            self.used = [self.used[0].saturating_add(bytes), self.used[1], self.used[2].saturating_add(bytes)];
        }
    }

    fn add_tree(&mut self, directory: &OwnedFd, is_layer: bool, depth: usize, stop: &CancellationToken) {
        if depth > skep_tree::MAX_DEPTH {
            // Otherwise a deep directory would hide its files.
            self.used = [u64::MAX; 3];
            return;
        }
        let entries = Dir::read_from(directory).into_iter().flatten().map_while(Result::ok);
        for entry in entries.filter(|it| ![c".", c".."].contains(&it.file_name())).take_while(|_| !stop.is_cancelled())
        {
            let Ok(file) = statat(directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW) else { continue };
            let handle = || openat(directory, entry.file_name(), HANDLE | OFlags::NOFOLLOW, Mode::empty()).ok();
            self.add(&file, self.allocated(is_layer, handle));
            if FileType::from_raw_mode(file.st_mode).is_dir()
                && let Ok(inner) = openat(directory, entry.file_name(), DIRECTORY, Mode::empty())
            {
                self.add_tree(&inner, is_layer, depth + 1, stop);
            }
        }
    }

    /// `seen`: the devices and inodes of the removed files that are counted.
    fn add_thread(&mut self, thread: i32, seen: &mut BTreeSet<(u64, u64)>) {
        let top = PathBuf::from(format!("/proc/{thread}"));
        let lists = ["fd", "map_files"].into_iter().flat_map(|list| fs::read_dir(top.join(list)));
        let listed = lists.flatten().map_while(Result::ok).map(|entry| entry.path());
        for link in listed.chain(["exe", "cwd", "root"].map(|name| top.join(name))) {
            let Ok(file) = stat(&link) else { continue };
            if FileType::from_raw_mode(file.st_mode).is_socket() {
                let info = fs::read_to_string(top.join("fdinfo").join(link.file_name().unwrap_or_default()));
                let is_waiting = |line: &str| line.strip_prefix("scm_fds:").is_some_and(|count| count.trim() != "0");
                self.has_hidden_files |= info.is_ok_and(|info| info.lines().any(is_waiting));
            } else if file.st_nlink == 0
                && let Ok(disk) = statfs(&link)
                && disk.f_type != TMPFS
                && seen.insert((file.st_dev, file.st_ino))
            {
                self.add(&file, self.allocated(disk.f_type == OVERLAY, || open(&link, HANDLE, Mode::empty()).ok()));
            }
        }
    }

    fn allocated(&self, is_layer: bool, handle: impl FnOnce() -> Option<OwnedFd>) -> Option<u64> {
        if is_layer && self.reads_extents { unshared_bytes(handle()?.as_fd()) } else { None }
    }

    /// `allocated`: the bytes according to its extents.
    fn add(&mut self, file: &Stat, allocated: Option<u64>) {
        let bytes = file.st_blocks.unsigned_abs().saturating_mul(512);
        // Each hard link counts for its part.
        let names = if FileType::from_raw_mode(file.st_mode).is_dir() { 1 } else { file.st_nlink.max(1) };
        for (unit, amount) in [bytes, 1, allocated.unwrap_or(bytes)].into_iter().enumerate() {
            let sum = self.fractions[unit] + (u128::from(amount) << 64) / u128::from(names);
            self.used[unit] = self.used[unit].saturating_add((sum >> 64).try_into().unwrap_or(u64::MAX));
            self.fractions[unit] = sum & u128::from(u64::MAX);
        }
    }
}
