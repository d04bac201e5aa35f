//! The specification of a container. It is validated before a container is created.

mod fence;
mod validate;

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::output::LogOptions;
use crate::security::selinux::Relabel;
pub use fence::Fence;
pub use validate::{Error, valid_id};

/// The most layers that one overlay mount takes; its options have to fit one page.
pub const MAX_LAYERS: usize = 127;
/// The most bytes of all injected files together.
pub const MAX_FILES_BYTES: usize = 64 << 20;

/// Describes a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// 1 to 128 characters of `[A-Za-z0-9_.-]`; the first is alphanumeric. Unique within [`crate::Config::run_dir`].
    pub id: String,
    /// The program and its environment.
    pub process: ProcessSpec,
    /// Its standard streams.
    pub streams: Streams,
    /// Its host name and its resolver configuration.
    pub names: Names,
    /// Its namespaces.
    pub namespaces: Namespaces,
    /// Its layers, mounts and files.
    pub filesystem: FileSystem,
    /// Its privileges.
    pub security: Security,
    /// Limits for all its processes together.
    pub resources: Resources,
    /// Host programs that prepare its files before it starts.
    pub hooks: Vec<Hook>,
    /// Labels, stored in the record. They have no effect.
    pub labels: Vec<(String, String)>,
    /// Options for its log.
    pub log: LogOptions,
}

/// The program of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessSpec {
    /// Program and arguments; the program is looked up in the `PATH` of `env`.
    pub args: Vec<String>,
    /// `NAME=value`; the last value of a name counts. PATH, HOME, HOSTNAME and (with a terminal) TERM have defaults.
    /// `NAME` removes a variable.
    pub env: Vec<String>,
    /// Absolute working directory; created if the image doesn't have it. Empty: `/`.
    pub cwd: String,
    /// User as in the Dockerfile's USER instruction: `name|uid[:group|gid]`, resolved with the image's files. Empty:
    /// root.
    pub user: String,
    /// Additional groups, by name or number.
    pub groups: Vec<String>,
    /// Whether process 1 is a small init, which reaps orphans and forwards signals to the program.
    pub init: bool,
    /// Stop signal: a name with or without `SIG`, or a number. Empty: SIGTERM.
    pub stop_signal: String,
    /// Limits for each process, for example `nofile`.
    pub ulimits: Vec<Ulimit>,
    /// From -1000 (never killed when memory runs out) to 1000 (killed first).
    pub oom_score_adj: i32,
}

/// The standard streams of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Streams {
    /// Whether they are a terminal. All output then counts as standard output.
    pub tty: bool,
    /// Rows and columns of the terminal.
    pub terminal_size: Option<(u16, u16)>,
    /// Whether clients can write to the standard input; otherwise it is /dev/null.
    pub open_stdin: bool,
    /// Whether the standard input is closed when the first client that writes to it disconnects.
    pub stdin_once: bool,
}

/// The host name and resolver configuration of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Names {
    /// Host name. Empty: the first 12 characters of the id.
    pub hostname: String,
    /// NIS domain name.
    pub domainname: String,
    /// The first lines of /etc/hosts. Empty: those for the loopback and multicast addresses.
    pub base_hosts: String,
    /// Additional lines of /etc/hosts: address and names.
    pub hosts: Vec<(String, Vec<String>)>,
    /// Content of /etc/resolv.conf.
    pub resolv_conf: String,
}

/// The namespaces of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespaces {
    /// The network namespace to join; `None`: a new one without interfaces.
    pub net: Option<PathBuf>,
    /// PID namespace.
    pub pid: Namespace,
    /// IPC namespace, which comes with its `/dev/shm`.
    pub ipc: Namespace,
    /// UTS namespace, which contains the host name.
    pub uts: Namespace,
    /// Id mapping of its user namespace; `None`: the one in the runtime's configuration.
    pub users: Option<Ids>,
    /// Whether it uses the host's user namespace.
    pub host_users: bool,
    /// Whether it uses the host's cgroup namespace.
    pub host_cgroups: bool,
}

/// An id mapping: the first ids of the host to which a container's ids are mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids {
    /// The host's id of the container's root user.
    pub uid: u32,
    /// The host's id of the container's root group.
    pub gid: u32,
    /// Number of mapped user and group ids.
    pub count: u32,
}

impl Namespaces {
    /// The host's user and group ids of a user and group in the container.
    pub(crate) fn owner(&self, uid: u32, gid: u32) -> (u32, u32) {
        self.users.map_or((uid, gid), |ids| (ids.uid.saturating_add(uid), ids.gid.saturating_add(gid)))
    }
}

/// The file systems of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSystem {
    /// Directories of unpacked layers in the order of the image's configuration: the lowest layer **first**.
    pub layers: Vec<PathBuf>,
    /// Mounts, in addition to the usual kernel file systems.
    pub mounts: Vec<Mount>,
    /// Mounts of directories or files from other overlays.
    pub trees: Vec<Tree>,
    /// Secrets and configs: files that exist only in memory until the container is removed.
    pub files: Vec<InjectedFile>,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Whether `/etc/hostname` is the image's own file, which steps of a build can change.
    pub keep_hostname_file: bool,
    /// Size of `/dev/shm` in bytes; 0: there is none.
    pub shm_size: Option<u64>,
}

/// The security options of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    /// Whether it gets all capabilities and devices of the host, without a seccomp filter or masked paths.
    pub privileged: bool,
    /// Whether the no-new-privileges bit is set.
    pub no_new_privileges: bool,
    /// Whether no path in /proc and /sys is masked or read-only.
    pub show_system_paths: bool,
    /// Masked paths in addition to the default ones.
    pub masked_paths: Vec<PathBuf>,
    /// Read-only paths in addition to the default ones.
    pub read_only_paths: Vec<PathBuf>,
    /// Capabilities in addition to the default ones, or `ALL`.
    pub cap_add: Vec<String>,
    /// Capabilities to remove, or `ALL`. `cap_add` takes precedence for the capabilities that it names.
    pub cap_drop: Vec<String>,
    /// Which system calls are allowed.
    pub seccomp: Seccomp,
    /// Kills the container at a deadline. It needs a PID namespace of its own.
    pub fence: Option<Fence>,
    /// AppArmor profile. Empty: the default profile; `unconfined`: no profile.
    pub apparmor: String,
    /// Parts of the SELinux label that replace those of the policy, for example `type:spc_t`. `disable`: no label.
    pub selinux: Vec<String>,
    /// Kernel parameters of the container's own namespaces.
    pub sysctls: Vec<(String, String)>,
    /// Host devices.
    pub devices: Vec<Device>,
    /// Additional rules for the devices cgroup, for example `c 189:* rmw`.
    pub device_rules: Vec<String>,
}

/// A mount in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mount {
    /// A bind mount of a directory or file of the host, which must exist.
    Bind {
        /// Absolute path on the host.
        source: PathBuf,
        /// Path within `source`. Symbolic links in it can't lead out of `source`. Empty: all of `source`.
        #[serde(default)]
        subpath: PathBuf,
        /// Absolute path in the container.
        target: PathBuf,
        /// Whether it and the mounts below it are read-only.
        read_only: bool,
        /// Mount propagation.
        #[serde(default)]
        propagation: Propagation,
        /// Whether the image's files at the target are copied to an empty source.
        #[serde(default)]
        fill: bool,
        /// Whether its files have no id mapping: they belong to users of the host.
        #[serde(default)]
        of_the_node: bool,
        /// Which SELinux label its files get.
        #[serde(default)]
        relabel: Relabel,
    },
    /// A new tmpfs.
    Tmpfs {
        /// Absolute path in the container.
        target: PathBuf,
        /// Size limit in bytes; `None`: half of the host's memory.
        size: Option<u64>,
        /// Mode of its root directory; `None`: 0o1777.
        mode: Option<u32>,
        /// Whether it is read-only.
        read_only: bool,
        /// Whether programs on it can be executed.
        #[serde(default)]
        exec: bool,
        /// Further options: see [`skep_common::container::tmpfs_option`].
        #[serde(default)]
        options: Vec<String>,
    },
}

/// How later mounts propagate between the host and a bind mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Propagation {
    /// Mounts do not propagate.
    #[default]
    Private,
    /// From the host to the container.
    Slave,
    /// In both directions.
    Shared,
}

/// The namespace that a container uses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Namespace {
    /// A new one.
    #[default]
    Own,
    /// The host's.
    Host,
    /// The namespace at this path, for example another container's.
    Of(PathBuf),
}

/// A host device that a container may use.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Device {
    /// On the host: a device node or a directory of them. Or the name of a CDI device: `vendor.com/class=name`.
    pub source: PathBuf,
    /// Path in the container.
    pub target: PathBuf,
    /// Allowed operations: `r` (read), `w` (write) and `m` (create device nodes).
    pub access: String,
}

impl Device {
    /// Whether it is the name of a CDI device instead of a path.
    pub(crate) fn is_name(&self) -> bool {
        self.source.to_string_lossy().contains('=') && !self.source.is_absolute()
    }
}

/// A `createContainer` hook of the OCI runtime specification: a host program that prepares a container's files.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Hook {
    /// Path of the program on the host.
    pub path: PathBuf,
    /// Arguments, including the program's name.
    pub args: Vec<String>,
    /// Environment, `NAME=value`.
    pub env: Vec<String>,
}

/// A mount of a file or directory from another overlay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tree {
    /// Directories of its layers, lowest first.
    pub layers: Vec<PathBuf>,
    /// An empty directory of the host for the overlay's upper and work directories. Empty: one of the container.
    pub scratch: PathBuf,
    /// Path in the layers. Symbolic links are resolved there.
    pub source: PathBuf,
    /// Absolute path in the container.
    pub target: PathBuf,
    /// Whether it is read-only.
    pub read_only: bool,
}

impl Tree {
    /// The overlay's upper directory.
    pub(crate) fn upper(&self) -> PathBuf {
        self.scratch.join("upper")
    }

    /// The overlay's work directory.
    pub(crate) fn work(&self) -> PathBuf {
        self.scratch.join("work")
    }
}

impl Mount {
    /// A bind mount with default options.
    pub fn bind(source: impl Into<PathBuf>, target: impl Into<PathBuf>, read_only: bool) -> Self {
        let (source, target) = (source.into(), target.into());
        let (subpath, propagation) = (PathBuf::new(), Propagation::Private);
        let relabel = Relabel::No;
        Mount::Bind { source, subpath, target, read_only, propagation, fill: false, of_the_node: false, relabel }
    }

    /// A new tmpfs with this size limit.
    pub fn tmpfs(target: impl Into<PathBuf>, size: Option<u64>) -> Self {
        Mount::Tmpfs { target: target.into(), size, mode: None, read_only: false, exec: false, options: Vec::new() }
    }

    /// The mount's path in the container.
    pub fn target(&self) -> &Path {
        match self {
            Mount::Bind { target, .. } | Mount::Tmpfs { target, .. } => target,
        }
    }
}

/// A file that is created in the container's memory, such as a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InjectedFile {
    /// Absolute path in the container.
    pub path: PathBuf,
    /// Content. Not part of the serialised form.
    #[serde(skip)]
    pub bytes: Vec<u8>,
    /// Id of its owner in the container.
    pub uid: u32,
    /// Id of its group in the container.
    pub gid: u32,
    /// Permissions, for example 0o444.
    pub mode: u32,
}

impl std::fmt::Debug for InjectedFile {
    /// Omits the content, because it may be a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InjectedFile").field("path", &self.path).field("len", &self.bytes.len()).finish_non_exhaustive()
    }
}

/// Resource limits of a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Memory limit in bytes; at least 6 MiB.
    pub memory_bytes: Option<u64>,
    /// Limit of memory and swap together, in bytes; -1: no limit; `None`: twice the memory limit. Ignored if the kernel
    /// doesn't count swap.
    pub memory_swap: Option<i64>,
    /// CPU time, in billionths of one CPU.
    pub nano_cpus: Option<u64>,
    /// Length of a CPU scheduling period in microseconds: 1000 to 1000000.
    pub cpu_period: Option<u64>,
    /// How much the kernel prefers to swap memory instead of dropping caches: 0 to 100. Ignored with version 2 cgroups.
    pub memory_swappiness: Option<u32>,
    /// Number of processes and threads; 0 or less: no limit.
    pub pids: Option<i64>,
    /// Memory in bytes that the kernel avoids to reclaim from it.
    pub memory_reservation: Option<u64>,
    /// Relative share of CPU time when CPUs are busy: 2 to 262144; the default is 1024.
    pub cpu_shares: Option<u64>,
    /// CPUs that it may use, for example `0-3,5`. Empty: all.
    pub cpuset_cpus: String,
    /// Memory nodes that it may use. Empty: all.
    pub cpuset_mems: String,
    /// Relative share of disk I/O when disks are busy: 10 to 1000.
    pub block_weight: Option<u16>,
    /// I/O limits of block devices.
    pub device_rates: Vec<DeviceRate>,
    /// Path of the parent cgroup; empty: the daemon's. It is not removed with the container, because it may have other
    /// users.
    pub cgroup_parent: String,
    /// The id of its service, whose containers share a cgroup limit. Empty: it has its own.
    pub service: String,
    /// The restricted stack for which it runs; the runtime sets it for a service. It shares the quotas of that stack,
    /// and gets a stricter seccomp filter.
    #[serde(rename = "token_stack")]
    pub restricted_stack: Option<String>,
}

/// I/O limits of a block device, per second.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceRate {
    /// Major device number.
    pub major: u32,
    /// Minor device number.
    pub minor: u32,
    /// Relative share of the device's I/O when it is busy: 10 to 1000.
    pub weight: Option<u16>,
    /// Read bytes.
    pub read_bytes: Option<u64>,
    /// Written bytes.
    pub write_bytes: Option<u64>,
    /// Read operations.
    pub read_ops: Option<u64>,
    /// Write operations.
    pub write_ops: Option<u64>,
}

/// A limit for each process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// For example `nofile`, with or without `RLIMIT_`, in upper or lower case.
    pub name: String,
    /// Soft limit; `u64::MAX`: no limit.
    pub soft: u64,
    /// Hard limit; `u64::MAX`: no limit.
    pub hard: u64,
}

/// Which system calls a container may make.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Seccomp {
    /// The default profile.
    #[default]
    Default,
    /// All system calls.
    Unconfined,
    /// A profile in the JSON format of container engines.
    Profile(String),
}
