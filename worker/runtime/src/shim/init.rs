//! Process 1 of a container, from its creation to the execution of the program.
//!
//! It mounts the container's file systems, leaves the host's file systems, and waits. All mount points are resolved
//! below the open root directory, and all mount sources are opened before. So neither an image nor another container
//! can redirect a mount.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, mkdirat, open, openat, openat2};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, OpenTreeFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_string, fsmount, fsopen, mount_change, open_tree, unmount,
};
use rustix::process::{Resource, Rlimit, fchdir, pivot_root, setrlimit};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use skep_common::container::{NodeNamespaces, ulimit};
use skep_tree::user::Identity;

use super::devices::DeviceNode;
use super::entrypoint::{Entrypoint, Program, change_directory, identity};
use super::protocol::CreateRequest;
use super::terminal::{self, Terminal};
use super::user_namespace::{UserNamespace, set_owner_of_new_files};
use super::{Error, devices, failed, files, hooks, verify};
use crate::cgroup::Cgroups;
use crate::isolation::{self, MountKind, PlannedMount};
use crate::rootfs::{Root, attach, map_owners, mount_overlay, set_attributes};
use crate::security::selinux;
use crate::spec::{ContainerSpec, Mount, Namespace, Tree};

/// Message to the shim: the container is ready to start. A text is an error.
pub(super) const READY: &[u8] = b"\0";

/// The data that the shim passes to process 1.
pub(super) struct InitProcess<'a> {
    pub(super) request: &'a CreateRequest,
    pub(super) cgroups: &'a Cgroups,
    pub(super) devices: Vec<DeviceNode>,
    /// The container's user namespace; `None`: the host's.
    pub(super) users: Option<UserNamespace>,
    /// The standard streams; `None`: process 1 creates a terminal.
    pub(super) streams: Option<[OwnedFd; 3]>,
    /// Socket for [`READY`] or an error message.
    pub(super) status_writer: OwnedFd,
    /// Readable when the program is to be executed.
    pub(super) start_reader: OwnedFd,
    /// Pipe for the reason why the program can't be executed.
    pub(super) exec_error_writer: OwnedFd,
}

/// The entry point of process 1.
pub(super) fn main(mut init: InitProcess<'_>) -> ! {
    // SAFETY: a plain prctl. If the shim died before this call, nobody starts the container.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
    // Other processes in the container's namespaces must not access this process's open files before it executes the
    // program.
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    let status_reader = match init.prepare() {
        Ok((identity, terminal)) => {
            let master = terminal.map(|terminal| terminal.master);
            terminal::send(&init.status_writer, READY, master.as_ref()).map(|()| Some(identity))
        }
        Err(error) => terminal::send(&init.status_writer, error.to_string().as_bytes(), None).map(|()| None),
    };
    let mut byte = [0_u8; 1];
    let start_reader = rustix::io::retry_on_intr(|| rustix::io::read(&init.start_reader, &mut byte));
    let (Ok(Some(identity)), Ok(1)) = (status_reader, start_reader) else {
        // SAFETY: exits without running the parent's destructors.
        unsafe { libc::_exit(1) }
    };
    let spec = &init.request.spec;
    let entrypoint = Entrypoint {
        users: init.users.take(),
        error_fd: init.exec_error_writer.as_raw_fd(),
        init: spec.process.init,
        security: init.request.security.clone(),
        identity,
    };
    entrypoint.run(&Program::new(spec, &entrypoint.identity))
}

impl InitProcess<'_> {
    fn prepare(&mut self) -> Result<(Identity, Option<Terminal>), Error> {
        let spec = &self.request.spec;
        // Opened before mount propagation is limited: a shared mount must be opened as it is on the host.
        let mounts = spec.filesystem.mounts.iter();
        let mut sources = mounts.map(|mount| self.source(mount)).collect::<Result<Vec<_>, _>>()?;
        mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
            .map_err(failed("change the mount propagation"))?;
        let mut spec = spec.clone();
        for (number, tree) in spec.filesystem.trees.iter_mut().enumerate() {
            if tree.scratch.as_os_str().is_empty() {
                tree.scratch = self.request.state.join(format!("tree-{number}"));
                // An earlier run of the container may have left this directory.
                skep_tree::remove(&tree.scratch)
                    .and_then(|()| fs::create_dir(&tree.scratch))
                    .map_err(failed("make a directory"))?;
            }
            for directory in [self.request.run.join(format!("tree-{number}")), tree.upper(), tree.work()] {
                fs::create_dir(directory).map_err(failed("make a directory"))?;
            }
        }
        spec.namespaces.users.map_or(Ok(()), |ids| set_owner_of_new_files(ids.uid, ids.gid))?;
        let trees = std::mem::take(&mut spec.filesystem.trees);
        for (number, tree) in trees.iter().enumerate() {
            let mount = self.mount_tree(number, tree)?;
            // No id mapping: the mount that it belongs to has one already.
            sources.push(source(&mount)?);
            spec.filesystem.mounts.push(mount);
        }
        let shared_memory = shared_memory(&spec.namespaces.ipc)?;
        let shared = self.enter(&spec)?;
        let rootfs = self.request.run.join("rootfs");
        let (upper, work) = (self.request.state.join("upper"), self.request.state.join("work"));
        mount_overlay(
            &spec.filesystem.layers,
            &upper,
            &work,
            &rootfs,
            // Without a filter for devices, a device node in the image would give access to the host's device.
            self.request.filters_devices || spec.security.privileged,
            self.user_namespace(),
            self.request.security.label(),
        )?;
        let root = Root::open(&rootfs)?;
        root.check_kernel_directories()?;
        let identity = identity(&root, &spec)?;
        self.mount_all(&spec, &root, &sources, shared_memory.as_ref())?;
        self.set_parameters(&spec, &root, shared)?;
        if isolation::has_own_dev(&spec) {
            let nodes = self.new_file_system("tmpfs", vec![("mode", "755".to_owned()), ("size", "64k".to_owned())]);
            let nodes = nodes.map_err(failed("mount a directory for devices"))?;
            devices::mount_on_files(&root, &nodes, &self.devices, &spec.namespaces)?;
        } else {
            self.devices.iter().try_for_each(|device| devices::create(&root, device, &spec.namespaces))?;
        }
        let masked = isolation::masked(&spec, throttle_counters(Path::new("/sys/devices/system/cpu")));
        let read_only = isolation::read_only(&spec);
        protect_paths(&root, &masked, &read_only)?;
        if !spec.process.cwd.is_empty() {
            root.make_directory(Path::new(&spec.process.cwd))?;
        }
        hooks::run(&spec.hooks, &spec.id, &self.request.run)?;
        set_limits(&spec)?;
        rustix::process::setsid().map_err(failed("make a session"))?;
        rustix::process::umask(Mode::from_raw_mode(0o022));
        let terminal = self.set_standard_streams(&spec, &root, &identity)?;
        drop(root);
        change_root(&rootfs, spec.filesystem.read_only)?;
        if !spec.security.privileged {
            verify::file_systems(&read_only, &masked).map_err(|error| Error::Container(error.to_string()))?;
        }
        super::close_on_exec();
        change_directory(&spec.process.cwd)?;
        Ok((identity, terminal))
    }

    fn user_namespace(&self) -> Option<&OwnedFd> {
        self.users.as_ref().map(|users| &users.namespace)
    }

    /// Mounts a new file system, whose files get the container's SELinux label.
    fn new_file_system(&self, kind: &str, mut options: Vec<(&'static str, String)>) -> io::Result<OwnedFd> {
        let Some(label) = self.request.security.label() else { return Ok(new_file_system(kind, &options)?) };
        if ["tmpfs", "devpts"].contains(&kind) {
            options.push(("context", label.to_owned()));
        }
        let tree = new_file_system(kind, &options)?;
        if kind == "mqueue" {
            selinux::set(tree.as_fd(), label)?;
        }
        Ok(tree)
    }

    /// Opens the source of a bind mount, with an id mapping and an SELinux label where they are needed.
    fn source(&self, mount: &Mount) -> Result<Option<OwnedFd>, Error> {
        let tree = source(mount)?;
        if let (Some(tree), Some(labels), Mount::Bind { source, relabel, .. }) =
            (&tree, &self.request.security.selinux, mount)
        {
            selinux::relabel(tree, source, labels, *relabel)
                .map_err(|error| Error::Container(format!("label {}: {error}", source.display())))?;
        }
        if let (Some(tree), Some(users), Mount::Bind { source, of_the_node: false, .. }) =
            (&tree, self.user_namespace(), mount)
        {
            map_owners(tree, users).map_err(|errno| {
                Error::Container(format!(
                    "{} is on a file system that can't translate owners ({errno}); use --userns=host for this container",
                    source.display()
                ))
            })?;
        }
        Ok(tree)
    }

    /// Mounts an overlay of which one directory or file is mounted in the container.
    fn mount_tree(&self, number: usize, tree: &Tree) -> Result<Mount, Error> {
        let root = self.request.run.join(format!("tree-{number}"));
        mount_overlay(
            &tree.layers,
            &tree.upper(),
            &tree.work(),
            &root,
            false,
            self.user_namespace(),
            self.request.security.label(),
        )?;
        Ok(Mount::bind(Root::open(&root)?.real_path(&tree.source)?, &tree.target, tree.read_only))
    }

    /// Joins the cgroup and the namespaces that already exist. Returns which namespaces are the host's.
    fn enter(&self, spec: &ContainerSpec) -> Result<NodeNamespaces, Error> {
        let _ = fs::write("/proc/self/oom_score_adj", spec.process.oom_score_adj.to_string());
        self.cgroups.join(&self.request.cgroup())?;
        if !spec.namespaces.host_cgroups {
            // SAFETY: one thread; a namespace of control groups changes no descriptor.
            unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWCGROUP) }
                .map_err(failed("create a cgroup namespace"))?;
        }
        let join = |path: &Path, kind| {
            let namespace =
                open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).map_err(failed("open a namespace"));
            move_into_link_name_space(namespace?.as_fd(), Some(kind)).map_err(failed("join a namespace"))
        };
        // Compared before joining any. Another container's namespace may also be the host's.
        let is_node = |path: &Path, kind: &str| is_same(path, &Path::new("/proc/self/ns").join(kind));
        let shared = NodeNamespaces {
            network: spec.namespaces.net.as_ref().is_some_and(|path| is_node(path, "net")),
            ipc: match &spec.namespaces.ipc {
                Namespace::Own => false,
                Namespace::Host => true,
                Namespace::Of(path) => is_node(path, "ipc"),
            },
        };
        for (namespace, kind) in [
            (&spec.namespaces.ipc, LinkNameSpaceType::InterProcessCommunication),
            (&spec.namespaces.uts, LinkNameSpaceType::HostNameAndNISDomainName),
        ] {
            if let Namespace::Of(path) = namespace {
                join(path, kind)?;
            }
        }
        match &spec.namespaces.net {
            Some(path) => join(path, LinkNameSpaceType::Network)?,
            None => start_loopback().map_err(failed("activate the loopback interface"))?,
        }
        if spec.namespaces.uts == Namespace::Own {
            rustix::system::sethostname(isolation::hostname(spec).as_bytes()).map_err(failed("set the host name"))?;
            if !spec.names.domainname.is_empty() {
                rustix::system::setdomainname(spec.names.domainname.as_bytes())
                    .map_err(failed("set the domain name"))?;
            }
        }
        Ok(shared)
    }

    /// Makes all mounts of the container.
    fn mount_all(
        &self,
        spec: &ContainerSpec,
        root: &Root,
        sources: &[Option<OwnedFd>],
        shared_memory: Option<&OwnedFd>,
    ) -> Result<(), Error> {
        let directory = self.request.run.join("files");
        let files = files::prepare(spec, &directory, self.request.security.label())?;
        for target in files.iter().map(|file| &file.target) {
            // An image may have a symbolic link there. Paths below the user's mounts stay as they are.
            if !spec.filesystem.mounts.iter().any(|mount| target.starts_with(mount.target()))
                && !isolation::is_in_kernel_file_system(target)
            {
                root.make_plain_file(target)?;
            }
        }
        let mut unwritable = Vec::new();
        for place in isolation::mounts(spec, &files, self.request.filters_devices) {
            let shown = &place.target;
            let io_error = |errno: Errno| Error::Container(format!("mount on {}: {errno}", shown.display()));
            let (tree, propagation, below) = match &place.what {
                MountKind::New(kind, options) => {
                    let tree = self.new_file_system(kind, options.clone());
                    (
                        tree.map_err(|error| Error::Container(format!("mount on {}: {error}", shown.display())))?,
                        0,
                        false,
                    )
                }
                MountKind::Groups => {
                    self.mount_groups(root, &place)?;
                    continue;
                }
                MountKind::SharedMemory => {
                    let Some(tree) = shared_memory else { continue };
                    (tree.try_clone().map_err(failed("share a mount"))?, libc::MS_PRIVATE, false)
                }
                MountKind::File(number) => {
                    (clone_tree(&directory.join(number.to_string())).map_err(io_error)?, 0, false)
                }
                MountKind::Bind { number, populate } => {
                    let Some(Some(tree)) = sources.get(*number) else { continue };
                    if *populate {
                        super::populate::populate(root, shown, tree)?;
                    }
                    let propagation = match &spec.filesystem.mounts[*number] {
                        Mount::Bind { propagation, .. } => isolation::propagation(*propagation),
                        Mount::Tmpfs { .. } => 0,
                    };
                    (tree.try_clone().map_err(failed("share a mount"))?, propagation, true)
                }
            };
            set_attributes(&tree, place.attributes, propagation, below).map_err(io_error)?;
            attach(&tree, &root.mount_point(shown, is_directory(&tree)?)?, shown)?;
            if shown == Path::new("/dev") && matches!(place.what, MountKind::New(..)) {
                devices::create_standard(&tree).map_err(failed("make devices"))?;
            }
            unwritable.extend(isolation::is_unwritable(spec, shown).then_some(tree));
        }
        // Last, because the mount points of other mounts are created in them.
        let protect = |tree| set_attributes(tree, libc::MOUNT_ATTR_RDONLY, 0, false);
        unwritable.iter().try_for_each(protect).map_err(failed("make a directory read-only"))
    }

    /// Mounts the container's own cgroups. Version 1 has one directory for each controller.
    fn mount_groups(&self, root: &Root, place: &PlannedMount) -> Result<(), Error> {
        let shown = &place.target;
        let io_error = |errno: Errno| Error::Container(format!("mount on {}: {errno}", shown.display()));
        let target = root.mount_point(shown, true)?;
        if self.cgroups.is_unified() {
            let tree = new_file_system("cgroup2", &[]).map_err(io_error)?;
            set_attributes(&tree, place.attributes, 0, false).map_err(io_error)?;
            return attach(&tree, &target, shown).map_err(Error::from);
        }
        let options = [("mode", "755".to_owned()), ("size", "64k".to_owned())];
        let all = self.new_file_system("tmpfs", options.to_vec()).map_err(failed("mount a directory for cgroups"))?;
        attach(&all, &target, shown)?;
        for (name, group) in self.cgroups.views(&self.request.cgroup()) {
            mkdirat(&all, &name, Mode::from_raw_mode(0o755)).map_err(io_error)?;
            let tree = clone_tree(&group).map_err(io_error)?;
            set_attributes(&tree, place.attributes, 0, false).map_err(io_error)?;
            let directory = openat(&all, &name, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
            attach(&tree, &directory.map_err(io_error)?, shown)?;
        }
        set_attributes(&all, place.attributes, 0, false).map_err(io_error)
    }

    /// Writes kernel parameters through a descriptor of the real /proc.
    fn set_parameters(&self, spec: &ContainerSpec, root: &Root, shared: NodeNamespaces) -> Result<(), Error> {
        let parameters = isolation::sysctls(spec, shared)?;
        if parameters.is_empty() {
            return Ok(());
        }
        let proc = root.resolve(Path::new("/proc"), OFlags::PATH | OFlags::DIRECTORY).map_err(failed("open /proc"))?;
        let kind = rustix::fs::fstatfs(&proc).map_err(failed("look at /proc"))?.f_type;
        if kind != libc::PROC_SUPER_MAGIC {
            return Err(Error::Container("something else than procfs is mounted on /proc in the container".into()));
        }
        for (name, value) in parameters {
            let path = format!("sys/{}", name.replace('.', "/"));
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
            let file = openat2(&proc, &path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty(), resolve);
            let written = file.map_err(io::Error::from).and_then(|file| File::from(file).write_all(value.as_bytes()));
            written.map_err(|error| Error::Container(format!("kernel parameter {name}={value}: {error}")))?;
        }
        Ok(())
    }

    /// Replaces the standard streams of this process with the container's.
    fn set_standard_streams(
        &mut self,
        spec: &ContainerSpec,
        root: &Root,
        who: &Identity,
    ) -> Result<Option<Terminal>, Error> {
        let (uid, gid) = spec.namespaces.owner(who.uid, who.gid);
        let (uid, gid) = (Some(uid), Some(gid));
        if let Some(streams) = self.streams.take() {
            for (stream, number) in streams.iter().zip(0..) {
                // The program's user may open /dev/stdout again.
                if number > 0 || spec.streams.open_stdin {
                    fchown(stream, uid, gid).map_err(failed("change the owner of a stream"))?;
                }
                super::redirect_to(stream, &[number]).map_err(failed("set up a stream"))?;
            }
            return Ok(None);
        }
        let no_terminal = |error: io::Error| Error::Container(format!("no terminal can be made in /dev/pts: {error}"));
        let dev = root.resolve(Path::new("/dev"), OFlags::PATH | OFlags::DIRECTORY).map_err(failed("open /dev"))?;
        let terminal = Terminal::open(&dev, "pts", spec.streams.terminal_size).map_err(no_terminal)?;
        fchown(&terminal.slave, uid, None).map_err(no_terminal)?;
        terminal::take(&terminal.slave).map_err(no_terminal)?;
        let console = root.mount_point(Path::new("/dev/console"), false)?;
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = open_tree(&terminal.slave, "", flags).map_err(|errno| no_terminal(errno.into()))?;
        attach(&tree, &console, Path::new("/dev/console"))?;
        Ok(Some(terminal))
    }
}

/// Opens `/dev/shm` of the host or of another container; `None`: the container has an IPC namespace of its own.
fn shared_memory(ipc: &Namespace) -> Result<Option<OwnedFd>, Error> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let open_mount = || open_tree(CWD, "/dev/shm", flags).map(Some).map_err(failed("open the shared memory to join"));
    let path = match ipc {
        Namespace::Own => return Ok(None),
        Namespace::Host => return open_mount(),
        Namespace::Of(path) => path,
    };
    let namespace =
        |path: &Path| open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).map_err(failed("open a namespace"));
    let enter = |namespace: &OwnedFd| {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
            .map_err(failed("enter the mounts of a container"))
    };
    // A mount can only be cloned in its own mount namespace.
    let (own, other) = (namespace(Path::new("/proc/self/ns/mnt"))?, namespace(&path.with_file_name("mnt"))?);
    enter(&other)?;
    let opened = open_mount();
    enter(&own)?;
    opened
}

/// Opens the source of a bind mount; `None` for other kinds of mounts.
fn source(mount: &Mount) -> Result<Option<OwnedFd>, Error> {
    let Mount::Bind { source, subpath, .. } = mount else { return Ok(None) };
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    let tree = if subpath.as_os_str().is_empty() {
        open_tree(CWD, source, flags).map_err(io::Error::from)
    } else {
        let place = skep_tree::Root::open_path(source).and_then(|root| Ok(root.open(subpath, OFlags::PATH)?));
        place.and_then(|place| Ok(open_tree(&place, "", flags | OpenTreeFlags::AT_EMPTY_PATH)?))
    };
    let shown = source.join(subpath);
    let missing =
        |error| Error::Container(format!("can't open mount source {}: {error}; create it first", shown.display()));
    tree.map(Some).map_err(missing)
}

fn clone_tree(path: &Path) -> Result<OwnedFd, Errno> {
    open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)
}

/// Creates a detached mount of a new file system.
fn new_file_system(kind: &str, options: &[(&'static str, String)]) -> Result<OwnedFd, Errno> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    for (name, value) in options {
        fsconfig_set_string(&context, *name, value.as_str())?;
    }
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

fn is_directory(tree: &OwnedFd) -> Result<bool, Error> {
    let stat = rustix::fs::fstat(tree).map_err(failed("read the type of a mount source"))?;
    Ok(FileType::from_raw_mode(stat.st_mode) == FileType::Directory)
}

/// Mounts empty files or directories over masked paths, and remounts other paths read-only.
fn protect_paths(root: &Root, masked: &[PathBuf], read_only: &[PathBuf]) -> Result<(), Error> {
    let find = |path: &Path| match root.resolve(path, OFlags::PATH | OFlags::NOFOLLOW) {
        Ok(place) => Ok(Some(place)),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(errno) => Err(Error::Container(format!("hide {}: {errno}", path.display()))),
    };
    let io_error = |path: &Path| {
        let path = path.to_owned();
        move |errno: Errno| Error::Container(format!("hide {}: {errno}", path.display()))
    };
    let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    for path in read_only {
        let Some(place) = find(path)? else { continue };
        // Volumes below a read-only path stay visible.
        let flags = if path.starts_with("/proc") { clone } else { clone | OpenTreeFlags::AT_RECURSIVE };
        let tree = open_tree(&place, "", flags).map_err(io_error(path))?;
        set_attributes(&tree, libc::MOUNT_ATTR_RDONLY, 0, false).map_err(io_error(path))?;
        attach(&tree, &place, path)?;
    }
    for path in masked {
        let Some(place) = find(path)? else { continue };
        let tree = if is_directory(&place)? {
            let tree = new_file_system("tmpfs", &[("size", "0".to_owned()), ("nr_inodes", "1".to_owned())]);
            let tree = tree.map_err(io_error(path))?;
            set_attributes(&tree, libc::MOUNT_ATTR_RDONLY, 0, false).map_err(io_error(path))?;
            tree
        } else {
            let null = root.resolve(Path::new("/dev/null"), OFlags::PATH | OFlags::NOFOLLOW).map_err(io_error(path))?;
            open_tree(&null, "", clone).map_err(io_error(path))?
        };
        attach(&tree, &place, path)?;
    }
    Ok(())
}

pub(super) fn set_limits(spec: &ContainerSpec) -> Result<(), Error> {
    for limit in &spec.process.ulimits {
        let Some(resource) = ulimit(&limit.name).and_then(resource) else { continue };
        let [current, maximum] = [limit.soft, limit.hard].map(|value| (value != u64::MAX).then_some(value));
        setrlimit(resource, Rlimit { current, maximum }).map_err(|errno| {
            let name = format!("{resource:?}").to_lowercase();
            Error::Container(format!("ulimit {name}: {errno}"))
        })?;
    }
    Ok(())
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "AS" => Resource::As,
        "CORE" => Resource::Core,
        "CPU" => Resource::Cpu,
        "DATA" => Resource::Data,
        "FSIZE" => Resource::Fsize,
        "LOCKS" => Resource::Locks,
        "MEMLOCK" => Resource::Memlock,
        "MSGQUEUE" => Resource::Msgqueue,
        "NICE" => Resource::Nice,
        "NOFILE" => Resource::Nofile,
        "NPROC" => Resource::Nproc,
        "RSS" => Resource::Rss,
        "RTPRIO" => Resource::Rtprio,
        "RTTIME" => Resource::Rttime,
        "SIGPENDING" => Resource::Sigpending,
        "STACK" => Resource::Stack,
        _ => return None,
    })
}

/// Makes `rootfs` the root directory, and unmounts the host's file systems.
fn change_root(rootfs: &Path, read_only: bool) -> Result<(), Error> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let old = open("/", flags, Mode::empty()).map_err(failed("open the old root"))?;
    let new = open(rootfs, flags, Mode::empty()).map_err(failed("open the new root"))?;
    fchdir(&new).map_err(failed("change to the new root"))?;
    pivot_root(".", ".").map_err(failed("change the root"))?;
    // pivot_root(2) stacked the old root on the new one. `.` must refer to the old root to unmount it.
    fchdir(&old).map_err(failed("change to the old root"))?;
    mount_change(".", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)
        .map_err(failed("change the mount propagation"))?;
    unmount(".", UnmountFlags::DETACH).map_err(failed("unmount the old root"))?;
    rustix::process::chdir("/").map_err(failed("change to the new root"))?;
    if read_only {
        set_attributes(&new, libc::MOUNT_ATTR_RDONLY, 0, false).map_err(failed("make the root read-only"))?;
    }
    Ok(())
}

/// Whether both paths refer to the same file.
fn is_same(one: &Path, other: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let id = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    matches!((id(one), id(other)), (Ok(one), Ok(other)) if one == other)
}

/// Activates the loopback interface of a new network namespace.
fn start_loopback() -> io::Result<()> {
    let socket = rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::DGRAM, None)?;
    // SAFETY: the structure is plain data, for which all zeros are valid.
    let mut link: libc::ifreq = unsafe { std::mem::zeroed() };
    // The type of a C character depends on the architecture.
    link.ifr_name[0] = b'l' as libc::c_char;
    link.ifr_name[1] = b'o' as libc::c_char;
    link.ifr_ifru.ifru_flags = libc::c_short::try_from(libc::IFF_UP).unwrap_or(1);
    // SAFETY: the kernel reads one request.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const link) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The `thermal_throttle` directories below `cpus`.
fn throttle_counters(cpus: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(cpus) else { return Vec::new() };
    let numbered = |name: &str| name.strip_prefix("cpu").is_some_and(|number| number.parse::<u32>().is_ok());
    let mut out: Vec<PathBuf> = entries
        .flatten()
        .filter(|entry| entry.file_name().to_str().is_some_and(numbered))
        .map(|entry| entry.path().join("thermal_throttle"))
        .filter(|path| path.exists())
        .collect();
    out.sort_unstable();
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn throttle_counters_are_found() {
        let cpus = tempfile::tempdir().unwrap();
        for path in ["cpu0/thermal_throttle", "cpu11/thermal_throttle", "cpu1/cache", "cpuidle/thermal_throttle"] {
            fs::create_dir_all(cpus.path().join(path)).unwrap();
        }
        let found = throttle_counters(cpus.path());
        assert_eq!(found, ["cpu0", "cpu11"].map(|cpu| cpus.path().join(cpu).join("thermal_throttle")));
        assert!(throttle_counters(&cpus.path().join("nowhere")).is_empty());
    }
}
