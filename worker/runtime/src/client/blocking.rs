//! The blocking half of the client: files, processes, cgroups. Called on threads for blocking work.
//!
//! The state of a container is derived from its files and from whether its shim is alive.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};

use super::zygote::{Zygote, readable};
use super::{Config, Error, KILL_TIMEOUT, LimitHit, REMOVED_PREFIX, Result, START_TIMEOUT, io_error};
use crate::cgroup::{self, Cgroups};
use crate::security::{apparmor, caps, seccomp, selinux};
use crate::shim::protocol::{CreateRequest, ShimResponse};
use crate::shim::security::SecurityContext;
use crate::spec::{self, ContainerSpec, Namespace, Seccomp, valid_id};
use crate::state::{Dirs, EXIT, Exit, ProcessId, Record, read, write_atomic};
use crate::workloads::Workloads;

/// An empty cgroup without a container is removed when it is older than this: a shim may still need a younger one.
pub(super) const ORPHAN_AGE: Duration = Duration::from_secs(60);
/// The most bytes of a shim's standard error that are read, and of its first answer.
const MAX_STDERR: u64 = 8 << 10;
/// File system type of namespaces (linux/magic.h).
const NSFS_MAGIC: u64 = 0x6e73_6673;
/// The most compiled seccomp filters that are kept. One has about 8 KB.
const MAX_FILTERS: usize = 32;

/// The state that all clones of a [`super::Runtime`] share.
pub(super) struct Inner {
    pub(super) config: Config,
    pub(super) cgroup_parent: PathBuf,
    pub(super) cgroups: Cgroups,
    pub(super) workloads: Workloads,
    /// The newest first.
    pub(super) hits: Mutex<Vec<LimitHit>>,
    pub(super) new_hit: tokio::sync::Notify,
    /// Whether cgroups can limit access to devices.
    pub(super) filters_devices: bool,
    /// The shim's binary on a detached read-only mount.
    pub(super) exe: OwnedFd,
    /// The process that forks the shims; `None` before the first shim, or after the zygote exited.
    pub(super) zygote: Mutex<Option<Zygote>>,
    /// Ids of the containers that are being created or removed.
    pub(super) reserved: Mutex<HashSet<String>>,
    /// Compiled seccomp filters by capabilities.
    pub(super) filters: Mutex<HashMap<Vec<&'static str>, Vec<u64>>>,
    /// The capabilities that this node can give, as a bit mask.
    pub(super) bounding: u64,
    /// Whether the kernel has loaded the default AppArmor profile.
    pub(super) default_profile: OnceLock<bool>,
    /// The SELinux labels for containers in the node's policy; `None`: containers get no label.
    pub(super) labels: Option<selinux::Labels>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // The zygote removes the cgroups when it exits, but not when it is killed.
        *self.zygote.get_mut() = None;
        self.workloads.release_ended();
        self.cgroups.remove_parent_if_empty(&self.cgroup_parent);
    }
}

/// What happens to the writable layer when a container is created again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    /// An empty layer replaces it.
    New,
    Kept,
}

/// Whether a container exists and runs, according to its files.
pub(super) enum Liveness {
    Missing,
    Exited(Exit),
    Alive,
}

impl Inner {
    /// The container's cgroup.
    pub(super) fn group(&self, id: &str) -> PathBuf {
        let recorded = || Some(self.dirs(id).read_record().ok()??.cgroup);
        self.workloads.path_of(id).or_else(recorded).unwrap_or_else(|| self.cgroup_parent.join(id))
    }

    pub(super) fn dirs(&self, id: &str) -> Dirs {
        Dirs { run: self.config.run_dir.join(id), state: self.config.state_dir.join(id) }
    }

    /// The directories of a container whose id comes from a user.
    pub(super) fn checked_dirs(&self, id: &str) -> Result<Dirs> {
        if valid_id(id) { Ok(self.dirs(id)) } else { Err(Error::Spec(spec::Error::Id(id.into()))) }
    }

    pub(super) fn create(&self, spec: ContainerSpec) -> Result<()> {
        let id = spec.id.clone();
        let dirs = self.dirs(&id);
        if dirs.run.exists() || dirs.state.exists() {
            return Err(Error::Exists(id));
        }
        let made = self.prepare(&spec, &dirs).and_then(|()| self.spawn_shim(spec, &dirs));
        if made.is_err() {
            self.remove(&id)?;
            self.remove_orphaned_cgroups(ORPHAN_AGE);
        }
        made
    }

    /// Removes the cgroups without a container that are older than `age`. Under high load, a shim can create its cgroup
    /// after the client gave the shim up.
    pub(super) fn remove_orphaned_cgroups(&self, age: Duration) {
        for path in self.workloads.containers() {
            let id = cgroup::name(&path);
            let dirs = self.dirs(id);
            if valid_id(id) && !dirs.run.exists() && !dirs.state.exists() && self.cgroups.is_older(&path, age) {
                self.cgroups.remove_if_empty(&path);
                self.workloads.release(&path);
            }
        }
    }

    fn prepare(&self, spec: &ContainerSpec, dirs: &Dirs) -> Result<()> {
        for directory in [&dirs.run, &dirs.state] {
            fs::DirBuilder::new().mode(0o700).create(directory).map_err(io_error("make", directory))?;
        }
        make_layer(dirs)?;
        self.record(spec, dirs, Timestamp::now(), 0)
    }

    fn record(&self, spec: &ContainerSpec, dirs: &Dirs, created_at: Timestamp, restarts: u64) -> Result<()> {
        let record = Record {
            id: spec.id.clone(),
            created_at,
            restarts,
            labels: spec.labels.clone(),
            stop_signal: spec.stop_signal(),
            cgroup: parent_of(spec).join(&spec.id),
            spec: spec.clone(),
        };
        dirs.write_record(&record).map_err(io_error("write", &dirs.record()))
    }

    /// Creates an ended container again. After a crash at any step, the container has the old exit status or counts as
    /// lost during its creation.
    pub(super) fn renew(&self, spec: ContainerSpec, layer: Layer) -> Result<()> {
        let id = spec.id.clone();
        let dirs = self.dirs(&id);
        let exit = match self.read_liveness(&id, &dirs)? {
            Liveness::Missing => return Err(Error::NotFound(id)),
            Liveness::Alive => return Err(Error::Exists(id)),
            Liveness::Exited(exit) => exit,
        };
        // After a power failure the record may be damaged. The new one then only lacks the creation time and the number
        // of restarts.
        let record = dirs.read_record().unwrap_or_else(|error| {
            tracing::warn!(container.id = id, %error, "the container's metadata is damaged; recreating it");
            None
        });
        let (created_at, restarts) =
            record.map_or((Timestamp::now(), 0), |record| (record.created_at, record.restarts));
        // When the disk was full, the shim wrote the exit status to the run directory, which is removed here.
        if !dirs.exit().exists() {
            write_atomic(&dirs.exit(), &exit).map_err(io_error("write", &dirs.exit()))?;
        }
        self.end(&id, &dirs)?;
        let remove = |path: &Path| skep_tree::remove(path).map_err(io_error("remove", path));
        remove(&dirs.run)?;
        if layer == Layer::New {
            remove(&dirs.state.join("upper"))?;
            remove(&dirs.state.join("work"))?;
        }
        let _ = fs::remove_file(dirs.stopped());
        fs::DirBuilder::new().mode(0o700).create(&dirs.run).map_err(io_error("make", &dirs.run))?;
        if layer == Layer::New {
            make_layer(&dirs)?;
        }
        self.record(&spec, &dirs, created_at, restarts.saturating_add(1))?;
        fs::remove_file(dirs.exit()).map_err(io_error("remove", &dirs.exit()))?;
        self.spawn_shim(spec, &dirs).inspect_err(|error| {
            if let Err(error) = self.record_failed_start(&id, &dirs, &error.to_string()) {
                tracing::warn!(
                    container.id = id, error = %error,
                    "failed to clean up after the container failed to start"
                );
            }
        })
    }

    /// Removes the processes and cgroups of a container that could not be created, and stores the reason as its exit
    /// status.
    fn record_failed_start(&self, id: &str, dirs: &Dirs, why: &str) -> Result<()> {
        self.end(id, dirs)?;
        dirs.write_exit(&Exit::unknown(why)).map_err(io_error("write", &dirs.exit()))
    }

    /// The capabilities, seccomp filter and labels of the container's processes.
    pub(super) fn security(&self, spec: &ContainerSpec) -> Result<SecurityContext> {
        let all = ["ALL".to_owned()];
        let add = if spec.security.privileged { &all[..] } else { &spec.security.cap_add };
        let requested = caps::resolve(add, &spec.security.cap_drop).map_err(spec::Error::from)?;
        let caps = caps::effective(requested, self.bounding, spec.security.privileged || self.filters_devices);
        let filter = match &spec.security.seccomp {
            _ if spec.security.privileged => None,
            Seccomp::Unconfined => None,
            Seccomp::Profile(profile) => Some(seccomp::compile_profile(profile, &caps)?),
            Seccomp::Default => {
                let mut filters = self.filters.lock();
                if filters.len() >= MAX_FILTERS {
                    filters.clear();
                }
                let known = match filters.entry(caps.clone()) {
                    Entry::Occupied(known) => known.get().clone(),
                    Entry::Vacant(entry) => entry.insert(seccomp::compile(&caps)?).clone(),
                };
                Some(if spec.resources.restricted_stack.is_some() {
                    seccomp::without_hidden_families(&known)
                } else {
                    known
                })
            }
        };
        let no_new_privileges = spec.security.no_new_privileges;
        let loaded = || *self.default_profile.get_or_init(apparmor::load_default);
        let (wanted, privileged) = (&spec.security.apparmor, spec.security.privileged);
        let apparmor = apparmor::profile(wanted, privileged, apparmor::is_enabled(), loaded)?;
        let selinux = self.labels(spec)?;
        Ok(SecurityContext {
            caps: caps.into_iter().map(str::to_owned).collect(),
            filter,
            no_new_privileges,
            apparmor,
            selinux,
        })
    }

    /// The SELinux labels of a container; `None`: the daemon's label.
    pub(super) fn labels(&self, spec: &ContainerSpec) -> Result<Option<selinux::Labels>> {
        // With a label of its own, a container could not access the host's processes that it shares a namespace with.
        let free = spec.security.privileged
            || spec.namespaces.pid == Namespace::Host
            || spec.namespaces.ipc == Namespace::Host;
        Ok(selinux::labels(self.labels.as_ref(), &spec.security.selinux, free, &spec.id)?)
    }

    /// Starts the container's shim and waits until the shim has created the container.
    fn spawn_shim(&self, mut spec: ContainerSpec, dirs: &Dirs) -> Result<()> {
        let id = spec.id.clone();
        spec.filesystem.layers.insert(0, self.config.skeleton());
        let started = Instant::now();
        let security = self.security(&spec)?;
        if let Some(labels) = &security.selinux {
            let trees = spec.filesystem.trees.iter().flat_map(|tree| &tree.layers);
            let layers: Vec<PathBuf> = spec.filesystem.layers.iter().chain(trees).cloned().collect();
            let done = selinux::label_layers(&layers, &dirs.state.join("upper"), labels);
            done.map_err(io_error("give SELinux labels to the image's files for", &dirs.state))?;
        }
        let parent = parent_of(&spec);
        self.workloads.add(&parent.join(&id), &spec.resources)?;
        let request =
            CreateRequest::new(dirs.run.clone(), dirs.state.clone(), parent, spec, security, self.filters_devices);
        let request = request.to_memfd().map_err(io_error("write the request for", &dirs.run))?;
        let stderr_path = dirs.run.join("stderr");
        let stderr = fs::OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&stderr_path)
            .map_err(io_error("open", &stderr_path))?;
        let (answers, writer) = pipe_with(PipeFlags::CLOEXEC).map_err(io_error("make a pipe for", &dirs.run))?;
        let forked = self
            .zygote(|zygote| zygote.fork(&dirs.run, [request.as_fd(), writer.as_fd(), stderr.as_fd()]))
            .map_err(io_error("start a shim process from", &self.config.shim_exe))?;
        drop(writer);
        let reason = match forked {
            ShimResponse::Failed { reason } => reason,
            _ => match first_line(File::from(answers), started + START_TIMEOUT) {
                Ok(bytes) => match serde_json::from_slice(&bytes) {
                    Ok(ShimResponse::Created) => return Ok(()),
                    Ok(ShimResponse::Failed { reason }) => reason,
                    _ => format!("its shim process exited while creating it: {}", shim_stderr(&stderr_path)),
                },
                Err(error) => format!("its shim process didn't answer: {error}: {}", shim_stderr(&stderr_path)),
            },
        };
        Err(Error::Failed { id, reason })
    }

    /// Sends a request to the zygote, and starts a new zygote if the old one has exited. A failed request is not
    /// repeated, because the zygote may have executed it.
    pub(super) fn zygote<T>(&self, ask: impl FnOnce(&Zygote) -> io::Result<T>) -> io::Result<T> {
        let mut zygote = self.zygote.lock();
        let known = match zygote.take().filter(|known| !known.has_exited()) {
            Some(known) => known,
            None => Zygote::start(&self.exe, &self.cgroup_parent, &self.config)?,
        };
        let answer = ask(&known)?;
        *zygote = Some(known);
        Ok(answer)
    }

    /// The state of a container. Kills a container whose shim died, so the caller must hold the container's
    /// reservation.
    pub(super) fn read_liveness(&self, id: &str, dirs: &Dirs) -> Result<Liveness> {
        match found(dirs)? {
            Some(look) => Ok(look),
            // The daemon was killed while it created or removed the container.
            None if !dirs.state.exists() => self.remove(id).map(|()| Liveness::Missing),
            None => self.reap_lost_container(id, dirs).map(Liveness::Exited),
        }
    }

    /// Mounts the network namespace of a running container again if the mount is missing.
    pub(super) fn restore_network_mount(&self, dirs: &Dirs) -> Result<()> {
        let record = dirs.read_record().ok().flatten();
        let init: Option<ProcessId> = read(&dirs.init_pid()).ok().flatten();
        let path = record.and_then(|record| record.spec.namespaces.net);
        let (Some(path), Some(init)) = (path, init.filter(ProcessId::alive)) else { return Ok(()) };
        let lost = fs::metadata(&path).is_ok_and(|found| found.is_file() && found.len() == 0 && !is_namespace(&path));
        if lost {
            let namespace = format!("/proc/{}/ns/net", init.pid);
            mount_bind(namespace, &path).map_err(io_error("mount", &path))?;
            tracing::warn!(path = %path.display(), "mounted the network namespace of a running container again");
        }
        Ok(())
    }

    /// Kills a container whose shim died, and stores that as its exit status.
    fn reap_lost_container(&self, id: &str, dirs: &Dirs) -> Result<Exit> {
        debug_assert!(self.reserved.lock().contains(id), "container {id} counts as lost, but may be being created");
        let had_shim = read_shim_pid(dirs)?.is_some();
        tracing::warn!(container.id = id, "the container's shim process has died; killing the container");
        let cgroup = self.group(id);
        kill_process(&dirs.init_pid());
        self.cgroups.kill(&cgroup)?;
        let oom_killed = self.cgroups.oom_kills(&cgroup) > 0;
        self.cgroups.remove(&cgroup)?;
        let reason = if had_shim {
            "its shim process was killed, or the host was restarted; the container was killed as well"
        } else {
            // A reboot removes the shim's PID file, so this may be a container that ran, or one that was being created.
            "the container was lost when its host or daemon restarted"
        };
        let exit = Exit { oom_killed, ..Exit::unknown(reason) };
        dirs.write_exit(&exit).map_err(io_error("write", &dirs.exit()))?;
        Ok(exit)
    }

    pub(super) fn remove(&self, id: &str) -> Result<()> {
        let dirs = self.dirs(id);
        self.end(id, &dirs)?;
        // Renamed first, because the removal is slow: the container disappears from the list at once.
        let renamed = self.config.state_dir.join(format!("{REMOVED_PREFIX}{id}"));
        match fs::rename(&dirs.state, &renamed) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // The new name may need another block of the parent directory.
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                skep_tree::remove(&dirs.state).map_err(io_error("remove", &dirs.state))?;
            }
            Err(error) => return Err(io_error("remove", &dirs.state)(error)),
        }
        for path in [&dirs.run, &renamed] {
            skep_tree::remove(path).map_err(io_error("remove", path))?;
        }
        self.forget_hits(id);
        Ok(())
    }

    /// Kills all processes of a container, and removes its cgroups and mounts.
    fn end(&self, id: &str, dirs: &Dirs) -> Result<()> {
        debug_assert!(self.reserved.lock().contains(id), "container {id} is killed by a call that has not reserved it");
        let cgroup = self.group(id);
        let deadline = Instant::now() + KILL_TIMEOUT;
        // Process 1 first: with it, the kernel kills its PID namespace, and the shim then cleans up by itself.
        kill_process(&dirs.init_pid());
        kill_process(&dirs.shim_pid());
        self.cgroups.kill(&cgroup)?;
        for file in [dirs.shim_pid(), dirs.init_pid()] {
            while read::<ProcessId>(&file).ok().flatten().is_some_and(|process| process.alive()) {
                if Instant::now() > deadline {
                    return Err(Error::Stuck(id.into()));
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        self.cgroups.remove(&cgroup)?;
        self.workloads.release(&cgroup);
        // The container's mounts are in its own mount namespace. These exist only if an administrator mounted them.
        for name in ["rootfs", "files"] {
            let _ = unmount(dirs.run.join(name), UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
        }
        Ok(())
    }
}

/// The parent of the cgroup of a container that [`Workloads::place`] has placed.
fn parent_of(spec: &ContainerSpec) -> PathBuf {
    Path::new("/").join(spec.resources.cgroup_parent.trim_matches('/'))
}

/// Whether a path refers to a namespace.
fn is_namespace(path: &Path) -> bool {
    let magic = File::open(path).ok().and_then(|file| rustix::fs::fstatfs(file).ok()).map(|found| found.f_type);
    magic.and_then(|magic| u64::try_from(magic).ok()) == Some(NSFS_MAGIC)
}

fn read_shim_pid(dirs: &Dirs) -> Result<Option<ProcessId>> {
    read(&dirs.shim_pid()).map_err(io_error("read", &dirs.shim_pid()))
}

/// The state according to the container's files; `None`: the container has no exit status and no live shim.
pub(super) fn found(dirs: &Dirs) -> Result<Option<Liveness>> {
    let ended = || {
        let exit = read_exit(dirs)?.map(Liveness::Exited);
        Ok(exit.or_else(|| (!dirs.run.exists() && !dirs.state.exists()).then_some(Liveness::Missing)))
    };
    if let Some(look) = ended()? {
        return Ok(Some(look));
    }
    if read_shim_pid(dirs)?.as_ref().is_some_and(ProcessId::alive) {
        return Ok(Some(Liveness::Alive));
    }
    // The shim may have written the exit status after the first check.
    ended()
}

/// Creates the directories of a container's writable layer.
fn make_layer(dirs: &Dirs) -> Result<()> {
    // "upper" is the root directory of the container.
    for (name, mode) in [("upper", 0o755), ("work", 0o700)] {
        let directory = dirs.state.join(name);
        fs::DirBuilder::new().mode(mode).create(&directory).map_err(io_error("make", &directory))?;
    }
    Ok(())
}

/// A detached read-only mount of the binary. The shims share its memory pages, and the mount exists until the last shim
/// exits.
pub(super) fn read_only_binary(path: &Path) -> io::Result<OwnedFd> {
    Ok(crate::rootfs::detached(path, libc::MOUNT_ATTR_RDONLY)?)
}

/// The capabilities in this process's bounding set, which shims inherit.
pub(super) fn bounding_set() -> u64 {
    let is_in_set = |bit: &u64| capability_is_in_bounding_set(CapabilitySet::from_bits_retain(*bit)) == Ok(true);
    (0..u64::BITS).map(|number| 1 << number).filter(is_in_set).sum()
}

/// The exit status, from the disk or from the run directory.
pub(super) fn read_exit(dirs: &Dirs) -> Result<Option<Exit>> {
    let mut damaged = None;
    for path in [dirs.exit(), dirs.run.join(EXIT)] {
        match read(&path) {
            Ok(Some(exit)) => return Ok(Some(exit)),
            Ok(None) => {}
            Err(error) if error.kind() == io::ErrorKind::InvalidData => damaged = damaged.or(Some((path, error))),
            Err(error) => return Err(io_error("read", &path)(error)),
        }
    }
    // A damaged file also means that the container has ended.
    Ok(damaged.map(|(path, error)| {
        let written = fs::metadata(&path).and_then(|found| found.modified()).ok();
        let finished_at = written.and_then(|time| Timestamp::try_from(time).ok()).unwrap_or_else(Timestamp::now);
        let why =
            format!("it has ended, but its exit status is unknown, because {} is damaged: {error}", path.display());
        Exit { finished_at, ..Exit::unknown(why) }
    }))
}

/// Kills the process in a [`ProcessId`] file, if it still exists.
fn kill_process(file: &Path) {
    signal_process(file, libc::SIGKILL);
}

/// Returns whether the process in a [`ProcessId`] file has got the signal.
pub(super) fn signal_process(file: &Path, signal: i32) -> bool {
    read::<ProcessId>(file).ok().flatten().and_then(|process| process.signal(signal)).is_some()
}

/// Reads one line from a pipe before the deadline.
fn first_line(mut input: impl Read + AsFd, deadline: Instant) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    loop {
        if !readable(input.as_fd(), deadline)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let mut buffer = [0u8; 4096];
        let count = match input.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            other => other?,
        };
        out.extend_from_slice(&buffer[..count]);
        if count == 0 || out.contains(&b'\n') || out.len() as u64 > MAX_STDERR {
            return Ok(out);
        }
    }
}

/// The shim's standard error.
fn shim_stderr(path: &Path) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = File::open(path) {
        let _ = file.take(MAX_STDERR).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).trim().to_owned()
}

pub(super) fn subdirectories(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory).map_err(io_error("list", directory))?;
    let mut out = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io_error("list", directory))?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            out.extend(entry.file_name().into_string());
        }
    }
    Ok(out)
}
