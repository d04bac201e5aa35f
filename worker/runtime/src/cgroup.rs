//! Cgroups of version 1, version 2, and both at once: creating, reading, killing and removing them.
//!
//! The limits themselves are decided in `limits`. All calls block.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use procfs::process::MountInfo;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::device_filter;
use crate::limits::{self, Setting};

/// The cgroup of all shims, below the parent cgroup. It separates them from the daemon and from their containers.
pub(crate) const SHIMS: &str = "shims";
/// The cgroup above all containers, below the parent cgroup.
pub(crate) const WORKLOADS: &str = "workloads";
/// The version 1 controllers in which every container has a cgroup. Java ignores a container's limits if it finds no
/// cpuset.
const CONTROLLERS: [&str; 8] = ["blkio", "cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids"];
/// The version 2 controllers that parent cgroups must enable for their children.
const UNIFIED_CONTROLLERS: [&str; 5] = ["cpu", "cpuset", "io", "memory", "pids"];
/// All version 1 controllers. The mount table lists them among other options.
const KNOWN: [&str; 12] = [
    "blkio",
    "cpu",
    "cpuacct",
    "cpuset",
    "devices",
    "freezer",
    "hugetlb",
    "memory",
    "net_cls",
    "net_prio",
    "perf_event",
    "pids",
];
/// How often a cgroup is created again after another container's cleanup removed it.
const TRIES: u32 = 16;
/// The longest that freezing processes may take.
const FREEZING: Duration = Duration::from_secs(10);

/// A mounted cgroup hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hierarchy {
    pub(crate) mount: PathBuf,
    /// Whether it is version 2.
    pub(crate) unified: bool,
    /// Empty for version 2, whose mount options name no controller.
    pub(crate) controllers: Vec<&'static str>,
}

/// All cgroup hierarchies of this host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Cgroups {
    hierarchies: Vec<Hierarchy>,
}

/// Why an operation on a cgroup failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file of the hierarchy can't be read or written.
    #[error("cgroup {path}: {source}")]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The kernel refused the eBPF program that limits access to devices.
    #[error(
        "can't limit access to devices in cgroup {path}: {source}; check that Skep may attach eBPF programs to cgroups"
    )]
    DeviceFilter {
        /// Directory of the cgroup.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// Processes are left after SIGKILL.
    #[error(
        "cgroup {0} still has processes 10 s after SIGKILL; if they stay in state D, only a restart of this machine ends them"
    )]
    Stuck(PathBuf),
    /// The kernel doesn't support a limit.
    #[error("this node can't limit {0}: its kernel has no such cgroup controller; remove the limit")]
    Missing(&'static str),
    /// Processes can't be frozen.
    #[error("the processes of cgroup {0} could not be paused within 10 s")]
    NotFrozen(PathBuf),
}

impl Cgroups {
    /// Reads the mounted hierarchies.
    pub(crate) fn detect() -> Result<Self, Error> {
        let path = PathBuf::from("/proc/self/mountinfo");
        let table = fs::read(&path).map_err(|source| Error::Io { path, source })?;
        // Line by line: `MountInfos` refuses the whole table if the path of any mount is not UTF-8.
        Ok(Self::parse(&String::from_utf8_lossy(&table)))
    }

    /// Parses the text of proc_pid_mountinfo(5).
    pub(crate) fn parse(mountinfo: &str) -> Self {
        let mut hierarchies: Vec<Hierarchy> = Vec::new();
        for mount in mountinfo.lines().filter_map(|line| MountInfo::from_line(line).ok()) {
            let (unified, options) = (mount.fs_type == "cgroup2", mount.super_options);
            if (unified || mount.fs_type == "cgroup")
                && hierarchies.iter().all(|known| known.mount != mount.mount_point)
            {
                let controllers = KNOWN.into_iter().filter(|name| options.contains_key(*name)).collect();
                hierarchies.push(Hierarchy { mount: mount.mount_point, unified, controllers });
            }
        }
        Cgroups { hierarchies }
    }

    /// Whether all hierarchies are version 2.
    pub(crate) fn is_unified(&self) -> bool {
        self.hierarchies.iter().all(|hierarchy| hierarchy.unified)
    }

    /// Whether a cgroup can limit access to devices. Version 2 needs eBPF for that.
    pub(crate) fn filters_devices(&self) -> bool {
        self.controller("devices").is_some_and(|hierarchy| !hierarchy.unified || device_filter::is_supported())
    }

    /// Whether the kernel can divide the I/O of block devices by weights.
    pub(crate) fn weighs_block_devices(&self) -> bool {
        let Some(hierarchy) = self.controller("blkio") else { return false };
        if hierarchy.unified {
            // Enables the controllers for the children of the root cgroup.
            self.pass_controllers_on(Path::new("/any"));
        }
        let (_, file) = limits::weight_file(hierarchy.unified);
        hierarchy.children_have(file)
    }

    /// Whether the kernel counts and limits swap.
    pub(crate) fn counts_swap(&self) -> bool {
        match self.controller("memory") {
            // One of the children is the shims' cgroup (see `join_shims`).
            Some(hierarchy) if hierarchy.unified => hierarchy.children_have("memory.swap.max"),
            Some(hierarchy) => hierarchy.mount.join("memory.memsw.limit_in_bytes").exists(),
            None => false,
        }
    }

    /// The directories of the cgroup `path` in all hierarchies where it exists.
    pub(crate) fn existing(&self, path: &Path) -> Vec<PathBuf> {
        self.hierarchies.iter().map(|hierarchy| within(&hierarchy.mount, path)).filter(|path| path.is_dir()).collect()
    }

    /// The version 1 cgroups of `path` with the names under which programs look for them; empty for version 2.
    pub(crate) fn views(&self, path: &Path) -> Vec<(String, PathBuf)> {
        let mut out = Vec::new();
        for hierarchy in self.hierarchies.iter().filter(|hierarchy| !hierarchy.unified) {
            let group = within(&hierarchy.mount, path);
            let names = &hierarchy.controllers;
            let joint = hierarchy.mount.file_name().map(|name| name.to_string_lossy().into_owned());
            let mut seen: Vec<String> = names.iter().map(ToString::to_string).collect();
            // Controllers that share a hierarchy have their own names and the combined one.
            seen.extend(joint.filter(|joint| names.len() > 1 && !names.contains(&joint.as_str())));
            out.extend(seen.into_iter().map(|name| (name, group.clone())));
        }
        out.retain(|(_, group)| group.is_dir());
        out
    }

    /// Creates the cgroup of a container with its limits. `devices`: rules for the devices controller; `None`: all
    /// devices are allowed.
    pub(crate) fn create(&self, path: &Path, limits: &[Setting], devices: Option<&[String]>) -> Result<(), Error> {
        let needed = |name: &&str| CONTROLLERS.contains(name) || limits.iter().any(|limit| limit.controller == *name);
        if self.is_unified() {
            self.pass_controllers_on(path);
        }
        for hierarchy in &self.hierarchies {
            if hierarchy.unified != self.is_unified()
                || !(hierarchy.unified || hierarchy.controllers.iter().any(needed))
            {
                continue;
            }
            let group = within(&hierarchy.mount, path);
            let made = (0..TRIES).find_map(|_| match fs::create_dir_all(&group) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                other => Some(other),
            });
            let io_error = |source| Error::Io { path: group.clone(), source };
            made.unwrap_or_else(|| Err(io::ErrorKind::NotFound.into())).map_err(io_error)?;
            if hierarchy.controllers.contains(&"cpuset") {
                fill_cpuset(&hierarchy.mount, path).map_err(io_error)?;
            }
        }
        self.limit(path, limits)?;
        let Some(devices) = devices else { return Ok(()) };
        let hierarchy = self.controller("devices").ok_or(Error::Missing("devices"))?;
        let group = within(&hierarchy.mount, path);
        if hierarchy.unified {
            return device_filter::attach(&group, devices)
                .map_err(|source| Error::DeviceFilter { path: group, source });
        }
        write(&group.join("devices.deny"), "a")?;
        devices.iter().try_for_each(|device| write(&group.join("devices.allow"), device))
    }

    /// Sets limits, also of a running container.
    pub(crate) fn limit(&self, path: &Path, limits: &[Setting]) -> Result<(), Error> {
        // Some limits depend on each other, so failed writes are repeated after the others.
        let mut refused = Vec::new();
        for limit in limits {
            let hierarchy = self.controller(limit.controller).ok_or(Error::Missing(limit.controller))?;
            let file = within(&hierarchy.mount, path).join(limit.file);
            match write(&file, &limit.value) {
                Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                    return Err(Error::Missing(limit.controller));
                }
                Err(_) => refused.push((file, &limit.value)),
                Ok(()) => {}
            }
        }
        refused.into_iter().try_for_each(|(file, value)| write(&file, value))
    }

    /// Enables the controllers for the children of all cgroups above `path`. If a controller is missing, the limit that
    /// needs it fails later.
    fn pass_controllers_on(&self, path: &Path) {
        for hierarchy in &self.hierarchies {
            let above: Vec<&Path> = path.ancestors().skip(1).collect();
            for group in above.into_iter().rev() {
                let group = within(&hierarchy.mount, group);
                let _ = fs::create_dir(&group);
                let file = group.join("cgroup.subtree_control");
                let passed = fs::read_to_string(&file).unwrap_or_default();
                for name in UNIFIED_CONTROLLERS {
                    if !passed.split_whitespace().any(|known| known == name) {
                        let _ = fs::write(&file, format!("+{name}"));
                    }
                }
            }
        }
    }

    /// Moves this process into the shims' cgroup below `parent`, which is created if it is missing. Skips the cpuset
    /// hierarchy, in which a new cgroup accepts no process before it has CPUs.
    pub(crate) fn join_shims(&self, parent: &Path) -> Result<(), Error> {
        if self.is_unified() {
            // Enables the memory controller for children: only they show whether swap is counted. If version 2 lacks
            // the controller, the limit that needs it fails later.
            for hierarchy in &self.hierarchies {
                let _ = fs::write(hierarchy.mount.join("cgroup.subtree_control"), "+memory");
            }
        }
        for hierarchy in &self.hierarchies {
            if hierarchy.controllers.contains(&"cpuset") {
                continue;
            }
            let group = within(&hierarchy.mount, parent).join(SHIMS);
            let procs = group.join("cgroup.procs");
            // Another container's cleanup may remove the empty cgroup between the two steps.
            let mut tries = 0;
            loop {
                let done = fs::create_dir_all(&group).and_then(|()| fs::write(&procs, "0"));
                match done {
                    Ok(()) => break,
                    Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) && tries < 16 => {
                        tries += 1;
                    }
                    // In a container, the hierarchy can be read-only. The shim then stays in the container's cgroup.
                    Err(error) if error.raw_os_error() == Some(libc::EROFS) => break,
                    Err(source) => return Err(Error::Io { path: procs, source }),
                }
            }
        }
        Ok(())
    }

    /// Moves this process to the root cgroup, and removes the shims' cgroup and its parent if they are empty.
    pub(crate) fn leave_shims(&self, parent: &Path) {
        for hierarchy in &self.hierarchies {
            let _ = fs::write(hierarchy.mount.join("cgroup.procs"), "0");
        }
        self.remove_parent_if_empty(parent);
    }

    /// Moves this process, which must have one thread, into an existing cgroup.
    pub(crate) fn join(&self, path: &Path) -> Result<(), Error> {
        // Moving a thread avoids the lock for moving a process, which takes milliseconds in version 1.
        let file = if self.is_unified() { "cgroup.procs" } else { "tasks" };
        self.existing(path).iter().try_for_each(|group| match write(&group.join(file), "0") {
            // A version 2 hierarchy next to version 1 has no file `tasks`.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                write(&group.join("cgroup.procs"), "0")
            }
            other => other,
        })
    }

    /// The processes in a cgroup and its children.
    pub(crate) fn processes(&self, path: &Path) -> Vec<i32> {
        let mut found = Vec::new();
        if let Some(group) = self.existing(path).first() {
            list_processes(group, &mut found);
        }
        found
    }

    /// Freezes or thaws all processes of a cgroup.
    pub(crate) fn freeze(&self, path: &Path, frozen: bool) -> Result<(), Error> {
        let deadline = Instant::now() + FREEZING;
        let hierarchy = self.controller("freezer").ok_or(Error::Missing("freezer"))?;
        let group = within(&hierarchy.mount, path);
        let (file, value, state, wanted) = match (hierarchy.unified, frozen) {
            (true, true) => ("cgroup.freeze", "1", "cgroup.events", "frozen 1"),
            (true, false) => ("cgroup.freeze", "0", "cgroup.events", "frozen 0"),
            (false, true) => ("freezer.state", "FROZEN", "freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED", "freezer.state", "THAWED"),
        };
        loop {
            write(&group.join(file), value)?;
            let says = fs::read_to_string(group.join(state)).unwrap_or_default();
            if says.lines().any(|line| line.trim() == wanted) {
                return Ok(());
            }
            if Instant::now() > deadline {
                let _ = self.freeze(path, false);
                return Err(Error::NotFrozen(group));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether the cgroup itself is frozen, and not only one above it. A process that joins it would freeze as well.
    pub(crate) fn frozen(&self, path: &Path) -> bool {
        // Lists of containers ask this for each one, so only the files that can exist are read.
        self.hierarchies.iter().any(|hierarchy| {
            let file = match hierarchy.unified {
                true => "cgroup.freeze",
                false if hierarchy.controllers.contains(&"freezer") => "freezer.self_freezing",
                false => return false,
            };
            fs::read_to_string(within(&hierarchy.mount, path).join(file)).is_ok_and(|text| text.trim() != "0")
        })
    }

    /// Sends SIGKILL to the processes in a cgroup and its children.
    pub(crate) fn send_kill(&self, path: &Path) {
        if let Some(group) = self.existing(path).first() {
            kill_once(group);
        }
    }

    /// Kills all processes in the cgroup and its children, and waits until they have exited.
    pub(crate) fn kill(&self, path: &Path) -> Result<(), Error> {
        let deadline = Instant::now() + Duration::from_secs(10);
        let groups = self.existing(path);
        // SIGKILL has no effect on frozen processes before they are thawed.
        for group in &groups {
            for (file, thawed) in [("freezer.state", "THAWED"), ("cgroup.freeze", "0")] {
                if group.join(file).exists() {
                    let _ = fs::write(group.join(file), thawed);
                }
            }
        }
        for group in groups {
            while kill_once(&group) {
                if Instant::now() > deadline {
                    return Err(Error::Stuck(group));
                }
                std::thread::sleep(Duration::from_millis(2));
            }
        }
        Ok(())
    }

    /// Removes the cgroup and its children in all hierarchies. Succeeds if it doesn't exist.
    pub(crate) fn remove(&self, path: &Path) -> Result<(), Error> {
        let deadline = Instant::now() + Duration::from_secs(2);
        for group in self.existing(path) {
            loop {
                match remove_tree(&group) {
                    Ok(()) => break,
                    // A process that has just exited is still counted for a short time.
                    Err(error) if error.raw_os_error() == Some(libc::EBUSY) && Instant::now() < deadline => {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    Err(source) => return Err(Error::Io { path: group, source }),
                }
            }
        }
        Ok(())
    }

    /// The cgroups directly below `parent`, in all hierarchies.
    pub(crate) fn below(&self, parent: &Path) -> BTreeSet<PathBuf> {
        let groups = self.existing(parent);
        groups
            .iter()
            .flat_map(|group| children(group))
            .filter_map(|child| Some(parent.join(child.file_name()?)))
            .collect()
    }

    /// Whether the cgroup is older than `age` in any hierarchy.
    pub(crate) fn is_older(&self, path: &Path, age: Duration) -> bool {
        let age_of = |group: &PathBuf| fs::metadata(group).ok()?.modified().ok()?.elapsed().ok();
        self.existing(path).iter().filter_map(age_of).any(|found| found >= age)
    }

    /// Whether the cgroup exists in any hierarchy.
    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.hierarchies.iter().any(|hierarchy| within(&hierarchy.mount, path).is_dir())
    }

    /// Removes the cgroup in the hierarchies where it has no processes.
    pub(crate) fn remove_if_empty(&self, path: &Path) {
        for group in self.existing(path) {
            let _ = remove_tree(&group);
        }
    }

    /// Removes the cgroups between `path` and [`WORKLOADS`] that have no children.
    pub(crate) fn remove_empty_ancestors(&self, path: &Path) {
        let shared = path.ancestors().skip(1).take_while(|above| crate::cgroup::name(above).starts_with('_'));
        for group in shared.flat_map(|above| self.existing(above)) {
            let _ = fs::remove_dir(group);
        }
    }

    /// Removes the parent cgroup and those of the shims and the workloads if they are empty.
    pub(crate) fn remove_parent_if_empty(&self, parent: &Path) {
        for group in self.existing(parent) {
            let _ = fs::remove_dir(group.join(SHIMS));
            let _ = fs::remove_dir(group.join(WORKLOADS));
            let _ = fs::remove_dir(&group);
        }
    }

    /// How many processes of the cgroup the kernel killed because memory ran out.
    pub(crate) fn oom_kills(&self, path: &Path) -> u64 {
        let Some(hierarchy) = self.controller("memory") else { return 0 };
        let file = if hierarchy.unified { "memory.events" } else { "memory.oom_control" };
        let text = fs::read_to_string(within(&hierarchy.mount, path).join(file)).unwrap_or_default();
        keyed(&text, "oom_kill").unwrap_or(0)
    }

    /// The hierarchy of a controller. Version 2 only counts if there is no version 1 hierarchy.
    pub(crate) fn controller(&self, name: &str) -> Option<&Hierarchy> {
        let own = self.hierarchies.iter().find(|hierarchy| hierarchy.controllers.contains(&name));
        own.or_else(|| self.hierarchies.iter().find(|hierarchy| hierarchy.unified && self.is_unified()))
    }
}

impl Hierarchy {
    /// Whether a child of the root cgroup has this file. The root cgroup does not have all files.
    fn children_have(&self, file: &str) -> bool {
        fs::read_dir(&self.mount).is_ok_and(|entries| entries.flatten().any(|entry| entry.path().join(file).exists()))
    }
}

fn write(path: &Path, value: &str) -> Result<(), Error> {
    // `fs::write` would try to create a missing file.
    let written = fs::OpenOptions::new().write(true).open(path).and_then(|mut file| {
        use io::Write;
        file.write_all(value.as_bytes())
    });
    written.map_err(|source| Error::Io { path: path.to_owned(), source })
}

/// Copies the CPUs and memory nodes of the parent to each new cgroup below `mount`, because a version 1 cpuset
/// cgroup accepts no process without them.
fn fill_cpuset(mount: &Path, path: &Path) -> io::Result<()> {
    let mut above = mount.to_owned();
    for part in path.strip_prefix("/").unwrap_or(path) {
        let group = above.join(part);
        for file in ["cpuset.cpus", "cpuset.mems"] {
            if fs::read_to_string(group.join(file))?.trim().is_empty() {
                fs::write(group.join(file), fs::read_to_string(above.join(file))?)?;
            }
        }
        above = group;
    }
    Ok(())
}

fn list_processes(group: &Path, found: &mut Vec<i32>) {
    let text = fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    found.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));
    children(group).for_each(|child| list_processes(&child, found));
}

/// The cgroups directly below a cgroup; none if it can't be read.
fn children(group: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// The directory of a cgroup. `path` is absolute in the hierarchy.
pub(crate) fn within(mount: &Path, path: &Path) -> PathBuf {
    mount.join(path.strip_prefix("/").unwrap_or(path))
}

pub(crate) fn keyed(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Sends SIGKILL to all processes. Returns whether there were any.
fn kill_once(group: &Path) -> bool {
    let mut any = false;
    for child in children(group) {
        any |= kill_once(&child);
    }
    let procs = group.join("cgroup.procs");
    let listed = || fs::read_to_string(&procs).unwrap_or_default();
    for pid in listed().lines().filter_map(|line| line.parse::<i32>().ok()) {
        any = true;
        let Some(Ok(fd)) = Pid::from_raw(pid).map(|pid| pidfd_open(pid, PidfdFlags::empty())) else { continue };
        // Checked again with the pidfd open: the number may belong to another process by now.
        if listed().lines().any(|line| line.parse() == Ok(pid)) {
            let _ = pidfd_send_signal(&fd, Signal::KILL);
        }
    }
    any
}

fn remove_tree(group: &Path) -> io::Result<()> {
    children(group).try_for_each(|child| remove_tree(&child))?;
    match fs::remove_dir(group) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The last part of a cgroup's path.
pub(crate) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "30 25 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs rw\n\
        31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
        32 30 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
        33 30 0:29 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd\n";
    const UNIFIED: &str = "34 30 0:30 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n";
    const HYBRID: &str = "34 30 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

    #[test]
    fn stacks_are_thawed_and_paused_containers_are_not() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let stack = root.path().join("skep/workloads/_tokens/_stack.shop");
        let groups = [(stack.join("_group.web/paused"), "FROZEN"), (stack, "THAWED")];
        for (group, _) in &groups {
            fs::create_dir_all(group)?;
            fs::write(group.join("freezer.self_freezing"), "1")?;
            fs::write(group.join("freezer.state"), "FROZEN")?;
        }
        let freezer = Hierarchy { mount: root.path().to_owned(), unified: false, controllers: vec!["freezer"] };
        crate::workloads::Workloads::thaw_all(&Cgroups { hierarchies: vec![freezer] }, Path::new("/skep"));
        for (group, expected) in groups {
            assert_eq!(fs::read_to_string(group.join("freezer.state"))?, expected);
        }
        Ok(())
    }

    #[test]
    fn hierarchies_are_parsed() {
        let v1 = Cgroups::parse(V1);
        assert!(!v1.is_unified());
        assert_eq!(v1.hierarchies.len(), 3);
        assert!(!v1.filters_devices(), "the devices controller is not mounted");
        assert_eq!(
            v1.controller("cpuacct").map(|hierarchy| hierarchy.mount.as_path()),
            Some(Path::new("/sys/fs/cgroup/cpu,cpuacct"))
        );
        let hybrid = Cgroups::parse(&format!("{V1}{HYBRID}"));
        assert!(!hybrid.is_unified());
        assert!(
            hybrid.controller("pids").is_none(),
            "an empty version 2 tree beside version 1 has no controllers for us"
        );
        let unified = Cgroups::parse(UNIFIED);
        assert!(unified.is_unified());
        assert!(unified.controller("memory").is_some_and(|hierarchy| hierarchy.unified));
    }

    #[test]
    fn version_1_views_have_all_names() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let mounts = V1.replace("/sys/fs/cgroup", &root.path().display().to_string());
        let (cpu, memory) = (root.path().join("cpu,cpuacct/skep/x"), root.path().join("memory/skep/x"));
        fs::create_dir_all(&cpu)?;
        fs::create_dir_all(&memory)?;
        fs::create_dir_all(root.path().join("systemd/skep/x"))?;
        let views = Cgroups::parse(&mounts).views(Path::new("/skep/x"));
        let expected = [("cpu", &cpu), ("cpuacct", &cpu), ("cpu,cpuacct", &cpu), ("memory", &memory)];
        assert_eq!(views, expected.map(|(name, group)| (name.to_owned(), group.clone())));
        assert!(Cgroups::parse(UNIFIED).views(Path::new("/skep/x")).is_empty());
        Ok(())
    }

    #[test]
    fn keyed_values_are_parsed() {
        assert_eq!(keyed("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n", "oom_kill"), Some(3));
        assert_eq!(keyed("low 0\noom 1\noom_kill 2\noom_group_kill 9\n", "oom_kill"), Some(2));
    }
}
