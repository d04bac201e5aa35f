//! Creates a container: its cgroup, its standard streams, and process 1 in new namespaces.
//!
//! Process 1 makes all mounts in its own mount namespace. So the host's mount table never contains them, and the kernel
//! removes them with the container's last process.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, open};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::pipe::{PipeFlags, pipe_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::devices::DeviceNode;
use super::fence::FenceProcesses;
use super::fork::clone;
use super::init::{self, InitProcess};
use super::protocol::CreateRequest;
use super::user_namespace::UserNamespace;
use super::{Error, failed, terminal};
use crate::cgroup::Cgroups;
use crate::isolation::{NODES, has_own_dev};
use crate::limits;
use crate::output::LogOptions;
use crate::spec::{ContainerSpec, Device, Namespace};
use crate::state::{ProcessId, write_atomic};

/// The most devices of one container, including those in directories.
const MAX_DEVICES: usize = 4096;
/// The longest error message from process 1, in bytes.
const MAX_REASON: usize = 8 << 10;
/// Entries of the host's /dev that a container has its own versions of.
const OWN_DEVICES: [&str; 3] = ["pts", "shm", "mqueue"];

/// A created container that waits for its start.
pub(super) struct CreatedContainer {
    /// Process id of process 1 on the host.
    pub(super) pid: i32,
    /// Identifies that process.
    pub(super) pidfd: OwnedFd,
    /// The write end of its standard input; `None`: clients can't write to it.
    pub(super) stdin: Option<OwnedFd>,
    /// The read end of its standard output, or its terminal.
    pub(super) stdout: OwnedFd,
    /// The read end of its standard error; `None` with a terminal.
    pub(super) stderr: Option<OwnedFd>,
    /// Closed when the program is executed; otherwise contains the reason why that failed.
    pub(super) exec_error: OwnedFd,
    /// Writing one byte starts the program.
    pub(super) start: OwnedFd,
    pub(super) log: LogOptions,
    pub(super) fence: Option<FenceProcesses>,
}

/// Creates the container of a request up to the point where it waits for its start.
pub(super) fn create(request: CreateRequest, cgroups: &Cgroups) -> Result<CreatedContainer, Error> {
    let spec = &request.spec;
    if spec.security.fence.is_some() && spec.namespaces.pid != Namespace::Own {
        return Err(Error::Container(
            "a container that shares a PID namespace can't mount a volume with a standby copy".into(),
        ));
    }
    // SAFETY: this process has one thread.
    let fence = spec.security.fence.as_ref().map(|fence| unsafe { FenceProcesses::start(fence) });
    let fence = fence.transpose().map_err(failed("start the fence"))?;
    let devices = devices(spec)?;
    let rules: Vec<String> = allowed().chain(devices.iter().map(DeviceNode::rule)).collect();
    let rules: Vec<String> = rules.into_iter().chain(spec.security.device_rules.iter().cloned()).collect();
    let limits = limits::settings(&spec.resources, cgroups.is_unified(), cgroups.counts_swap());
    let is_filtered = request.filters_devices && !spec.security.privileged;
    cgroups.create(&request.cgroup(), &limits, is_filtered.then_some(&rules))?;
    for name in ["rootfs", "files"] {
        fs::create_dir(request.run.join(name)).map_err(failed("make a directory"))?;
    }

    let pipe = || pipe_with(PipeFlags::CLOEXEC).map_err(failed("make a pipe"));
    let (exec_error, exec_error_writer) = pipe()?;
    let (start_reader, start) = pipe()?;
    let (status_reader, status_writer) =
        socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
            .map_err(failed("make a socket"))?;
    let (mut ours, theirs) = streams(spec)?;

    let users = spec.namespaces.users.map(UserNamespace::new).transpose()?;
    let flags = namespaces(spec)?;
    let child = InitProcess {
        request: &request,
        cgroups,
        devices,
        users,
        streams: theirs,
        status_writer,
        start_reader,
        exec_error_writer,
    };
    // SAFETY: this process has one thread, so the child's memory is consistent.
    let cloned = unsafe { fence.as_ref().map_or_else(|| clone(flags), |fence| fence.clone_within(flags)) };
    let Some((pid, pidfd)) = cloned.map_err(failed("create process 1"))? else {
        init::main(child);
    };
    // From now on, only the container has the other ends of the pipes.
    drop(child);
    let (message, terminal) =
        terminal::receive(&status_reader, MAX_REASON).map_err(failed("receive the status of process 1"))?;
    match message.as_slice() {
        init::READY => {}
        [] => {
            return Err(Error::Container(
                "the container's init process exited while the container was being created".into(),
            ));
        }
        reason => return Err(Error::Container(String::from_utf8_lossy(reason).into_owned())),
    }
    if let Some(terminal) = terminal {
        ours.stdin =
            spec.streams.open_stdin.then(|| terminal.try_clone()).transpose().map_err(failed("share the terminal"))?;
        ours.stdout = Some(terminal);
    }
    let stdout = ours
        .stdout
        .ok_or_else(|| Error::Container("the container's init process did not provide a terminal".into()))?;
    for stream in [Some(&stdout), ours.stderr.as_ref(), ours.stdin.as_ref(), Some(&exec_error)].into_iter().flatten() {
        rustix::io::ioctl_fionbio(stream, true).map_err(failed("set up a stream"))?;
    }
    let id = ProcessId::of(pid).map_err(failed("read the start time of process 1"))?;
    write_atomic(&request.run.join("init.json"), &id).map_err(failed("write init.json"))?;
    // Makes the shim the last process that the kernel kills when memory runs out.
    let _ = fs::write("/proc/self/oom_score_adj", "-999");
    let (stdin, stderr, log) = (ours.stdin, ours.stderr, spec.log.clone());
    Ok(CreatedContainer { pid, pidfd, stdin, stdout, stderr, exec_error, start, log, fence })
}

/// The shim's ends of the container's standard streams.
#[derive(Default)]
struct ShimStreams {
    stdin: Option<OwnedFd>,
    stdout: Option<OwnedFd>,
    stderr: Option<OwnedFd>,
}

/// Creates the standard streams, unless the container has a terminal, which process 1 creates.
fn streams(spec: &ContainerSpec) -> Result<(ShimStreams, Option<[OwnedFd; 3]>), Error> {
    if spec.streams.tty {
        return Ok((ShimStreams::default(), None));
    }
    let pipe = || pipe_with(PipeFlags::CLOEXEC).map_err(failed("make a pipe"));
    let (stdin, ours) = if spec.streams.open_stdin {
        let (reader, writer) = pipe()?;
        (reader, Some(writer))
    } else {
        (open("/dev/null", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).map_err(failed("open /dev/null"))?, None)
    };
    let ((stdout, out), (stderr, err)) = (pipe()?, pipe()?);
    Ok((ShimStreams { stdin: ours, stdout: Some(stdout), stderr: Some(stderr) }, Some([stdin, out, err])))
}

/// The clone(2) flags for new namespaces. Also joins an existing PID namespace, which takes effect for the next child
/// process.
fn namespaces(spec: &ContainerSpec) -> Result<u64, Error> {
    let mut flags = libc::CLONE_NEWNS;
    match &spec.namespaces.pid {
        Namespace::Own => flags |= libc::CLONE_NEWPID,
        Namespace::Host => {}
        Namespace::Of(path) => {
            let namespace = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
                .map_err(failed("open another PID namespace"))?;
            move_into_link_name_space(std::os::fd::AsFd::as_fd(&namespace), Some(LinkNameSpaceType::ProcessID))
                .map_err(failed("join another PID namespace"))?;
        }
    }
    let own = [(&spec.namespaces.ipc, libc::CLONE_NEWIPC), (&spec.namespaces.uts, libc::CLONE_NEWUTS)];
    flags |= own.iter().filter(|(namespace, _)| **namespace == Namespace::Own).fold(0, |all, (_, flag)| all | flag);
    if spec.namespaces.net.is_none() {
        flags |= libc::CLONE_NEWNET;
    }
    Ok(u64::from(flags.unsigned_abs()))
}

/// The devices that every container may use: the standard ones and terminals. Device nodes may be created, but not
/// used.
fn allowed() -> impl Iterator<Item = String> {
    let nodes = NODES.iter().map(|node| format!("c {}:{} rwm", node.major, node.minor));
    ["c *:* m", "b *:* m", "c 136:* rwm", "c 5:1 rwm", "c 5:2 rwm"].into_iter().map(str::to_owned).chain(nodes)
}

/// The host's device nodes that the container gets.
fn devices(spec: &ContainerSpec) -> Result<Vec<DeviceNode>, Error> {
    let mut found = Vec::new();
    for device in &spec.security.devices {
        let before = found.len();
        add_devices(&device.source, &device.target, &device.access, &mut found)?;
        if found.len() == before {
            return Err(Error::Container(format!("{} is not a device of this node", device.source.display())));
        }
    }
    // With a mount on /dev, a privileged container can use the devices that are there, and those that come later.
    if spec.security.privileged && !has_own_dev(spec) {
        let entries = fs::read_dir("/dev").map_err(failed("list /dev"))?.flatten();
        // Links such as /dev/stdin refer to files of this process, and others to files that do not exist.
        let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
        for entry in entries.filter(|entry| !OWN_DEVICES.iter().any(|own| entry.file_name() == *own)) {
            let named = |device: &Device| device.source == entry.path();
            if !spec.security.devices.iter().any(named) && !NODES.iter().any(|node| entry.file_name() == node.name) {
                add_devices(&entry.path(), &entry.path(), "rwm", &mut found)?;
            }
        }
    }
    Ok(found)
}

/// Adds the device at `source`, or all devices below that directory.
fn add_devices(source: &Path, target: &Path, access: &str, found: &mut Vec<DeviceNode>) -> Result<(), Error> {
    let missing = |error: io::Error| Error::Container(format!("device {}: {error}", source.display()));
    let stat = fs::metadata(source).map_err(missing)?;
    if stat.is_dir() {
        for entry in fs::read_dir(source).map_err(missing)?.flatten() {
            // Symbolic links could form a cycle, and the devices that they refer to have their own entries.
            if entry.file_type().is_ok_and(|kind| !kind.is_symlink()) {
                add_devices(&entry.path(), &target.join(entry.file_name()), access, found)?;
            }
        }
        return Ok(());
    }
    let kind = match stat.file_type() {
        kind if kind.is_block_device() => FileType::BlockDevice,
        kind if kind.is_char_device() => FileType::CharacterDevice,
        _ => return Ok(()),
    };
    if found.len() >= MAX_DEVICES {
        return Err(Error::Container(format!("a container can have {MAX_DEVICES} devices at most")));
    }
    let owner = (stat.uid(), stat.gid());
    let (mode, number) = (stat.mode() & 0o7777, stat.rdev());
    found.push(DeviceNode { target: target.to_owned(), kind, mode, owner, number, access: access.to_owned() });
    Ok(())
}

/// Binds a socket through a descriptor of the directory, because the path may be longer than a socket address allows.
pub(super) fn bind(path: &Path) -> io::Result<UnixListener> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let directory = File::from(open(directory, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?);
    UnixListener::bind(Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn host_devices_are_found() {
        let device = |source: &str| Device { source: source.into(), target: "/dev/x".into(), access: "rw".into() };
        let spec = |source: &str| {
            let mut spec = ContainerSpec::default();
            spec.security.devices.push(device(source));
            spec
        };
        let found = devices(&spec("/dev/null")).unwrap();
        assert_eq!((found.len(), found[0].rule().as_str()), (1, "c 1:3 rw"));
        for wrong in ["/etc/passwd", "/dev/there-is-none"] {
            assert!(devices(&spec(wrong)).is_err(), "{wrong}");
        }
    }
}
