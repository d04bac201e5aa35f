//! Validation rules for container specifications that do not depend on the node. Managers apply them before they store
//! a service, the runtime before it creates a container.

use std::ops::RangeInclusive;
use std::path::{Component, Path, PathBuf};

/// As the program of a container: its init runs nothing, and waits for a stop. No image has this file, so a node of an
/// earlier version starts nothing either.
pub const IDLE_PROGRAM: &str = "/dev/null/idle";

/// All capabilities, in the kernel's order (capabilities(7)).
pub const CAPABILITIES: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

/// Minimum memory limit of a container in bytes. With less, a container does not start.
pub const MIN_MEMORY: u64 = 6 << 20;
/// Allowed CPU limits of a container, in billionths of a core.
pub const NANO_CPUS: RangeInclusive<u64> = 1_000_000..=100_000_000_000_000;
/// Maximum number of secrets and configs of a container.
pub const MAX_FILES: usize = 512;
/// Maximum length of a host name in the kernel, in bytes.
pub const MAX_HOSTNAME: usize = 64;
/// Values of `oom_score_adj`.
pub const OOM_SCORES: RangeInclusive<i64> = -1000..=1000;

/// Names of the signals 1 to 31 without `SIG`, for Linux on x86 and ARM.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
];
/// Real-time signals that programs can use; the C library reserves 32 and 33.
const REAL_TIME: RangeInclusive<i32> = 34..=64;

/// Names of resource limits without `RLIMIT_`, see getrlimit(2).
const ULIMITS: [&str; 16] = [
    "AS",
    "CORE",
    "CPU",
    "DATA",
    "FSIZE",
    "LOCKS",
    "MEMLOCK",
    "MSGQUEUE",
    "NICE",
    "NOFILE",
    "NPROC",
    "RSS",
    "RTPRIO",
    "RTTIME",
    "SIGPENDING",
    "STACK",
];

/// The System V IPC parameters of an IPC namespace.
const IPC_SYSCTLS: [&str; 8] = [
    "kernel.msgmax",
    "kernel.msgmnb",
    "kernel.msgmni",
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
];

/// Parts of an SELinux label that a user can set.
const SELINUX_PARTS: [&str; 5] = ["user", "role", "type", "level", "filetype"];

/// Parses a signal: `15`, `TERM`, `sigterm`, `SIGRTMIN+3`.
pub fn signal(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (1..=*REAL_TIME.end()).contains(&number).then_some(number);
    }
    let upper = text.to_ascii_uppercase();
    let name = match upper.strip_prefix("SIG").unwrap_or(&upper) {
        "IOT" => "ABRT",
        name => name,
    };
    if let Some(index) = SIGNALS.iter().position(|known| *known == name) {
        return i32::try_from(index + 1).ok();
    }
    let (base, offset) = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(offset), _) => (*REAL_TIME.start(), offset),
        (_, Some(offset)) => (*REAL_TIME.end(), offset),
        _ => return None,
    };
    let offset = if offset.is_empty() { 0 } else { offset.parse::<i32>().ok()? };
    base.checked_add(offset).filter(|number| REAL_TIME.contains(number))
}

/// Parses a capability: `NET_ADMIN` or `cap_net_admin`. Returns its full name.
pub fn capability(text: &str) -> Option<&'static str> {
    let upper = text.to_ascii_uppercase();
    let short = upper.strip_prefix("CAP_").unwrap_or(&upper);
    CAPABILITIES.into_iter().find(|known| known.strip_prefix("CAP_") == Some(short))
}

/// Whether the text means all capabilities.
pub fn is_all_capabilities(text: &str) -> bool {
    ["ALL", "CAP_ALL"].iter().any(|all| text.eq_ignore_ascii_case(all))
}

/// Parses the name of a resource limit: `nofile` or `RLIMIT_NOFILE`. Returns it in capitals, without `RLIMIT_`.
pub fn ulimit(text: &str) -> Option<&'static str> {
    let upper = text.to_ascii_uppercase();
    let short = upper.strip_prefix("RLIMIT_").unwrap_or(&upper);
    ULIMITS.into_iter().find(|known| *known == short)
}

/// Parses an SELinux option, `type:spc_t` or `type=spc_t`. Returns the part of the label and its value.
pub fn selinux_option(text: &str) -> Option<(&str, &str)> {
    let (part, value) = text.split_once([':', '='])?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.:,-".contains(&byte);
    (SELINUX_PARTS.contains(&part) && !value.is_empty() && value.bytes().all(is_plain)).then_some((part, value))
}

/// A kind of namespace with kernel parameters of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SysctlNamespace {
    Network,
    Ipc,
}

fn sysctl_namespace(name: &str) -> Option<SysctlNamespace> {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) && !name.contains("..");
    if !plain {
        return None;
    }
    let is_ipc = IPC_SYSCTLS.contains(&name) || name.starts_with("fs.mqueue.");
    if is_ipc { Some(SysctlNamespace::Ipc) } else { name.starts_with("net.").then_some(SysctlNamespace::Network) }
}

/// Whether a kernel parameter belongs to a namespace that a container can have for itself.
pub fn is_namespaced_sysctl(name: &str) -> bool {
    sysctl_namespace(name).is_some()
}

/// The namespaces of the node that a container uses instead of its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeNamespaces {
    /// Links, addresses and ports: `--network host`.
    pub network: bool,
    /// Shared memory, semaphores and message queues.
    pub ipc: bool,
}

/// A kernel parameter belongs to a namespace that the container shares with its node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "sysctl {name} is not allowed in the host {namespace} namespace: it would change the node; set it there, or give the \
     container a namespace of its own"
)]
pub struct SharedSysctl {
    name: String,
    namespace: &'static str,
}

impl NodeNamespaces {
    /// Refuses a kernel parameter that would change the node itself.
    pub fn check_sysctl(self, name: &str) -> Result<(), SharedSysctl> {
        let namespace = match sysctl_namespace(name) {
            Some(SysctlNamespace::Network) if self.network => "network",
            Some(SysctlNamespace::Ipc) if self.ipc => "IPC",
            _ => return Ok(()),
        };
        Err(SharedSysctl { name: name.to_owned(), namespace })
    }
}

/// Removes `.` and `..` from an absolute path, without looking at the file system. `None` for a relative path.
pub fn normalize(path: &Path) -> Option<PathBuf> {
    if !path.has_root() {
        return None;
    }
    let mut normal = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            _ => {}
        }
    }
    Some(normal)
}

/// Whether a path stays inside of the volume or image that is mounted: it is relative, and has no `..`.
pub fn is_subpath(path: &str) -> bool {
    Path::new(path).components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Whether a program can start in this normalized directory: not in /proc or /sys.
pub fn is_working_dir(dir: &Path) -> bool {
    !dir.starts_with("/proc") && !dir.starts_with("/sys")
}

/// Files in `/proc` on which a user can mount another file: they only inform, for example about the memory.
const PROC_FILES: [&str; 8] = ["cpuinfo", "diskstats", "loadavg", "meminfo", "slabinfo", "stat", "swaps", "uptime"];

/// Whether something can be mounted at this normalized path: not at /, and in /proc only on files with information.
pub fn is_mount_target(path: &Path) -> bool {
    match path.strip_prefix("/proc") {
        Ok(inner) => PROC_FILES.iter().any(|file| inner == Path::new(file)),
        Err(_) => path != Path::new("/"),
    }
}

/// An option of a tmpfs mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TmpfsOption<'a> {
    /// An option of the file system: name and value.
    Parameter(&'a str, &'a str),
    /// Whether programs can be executed.
    Exec(bool),
    /// Whether set-user-id programs have an effect.
    Suid(bool),
    /// Whether device nodes can be used.
    Dev(bool),
    /// Whether it is read-only.
    ReadOnly(bool),
    /// Whether access times are stored.
    AccessTime(bool),
    /// A known option without an effect on a tmpfs.
    Ignored,
}

/// Parses an option of a tmpfs mount. `None`: unknown or invalid.
///
/// ```
/// use skep_common::container::{TmpfsOption, tmpfs_option};
/// assert_eq!(tmpfs_option("size=10%"), Some(TmpfsOption::Parameter("size", "10%")));
/// assert_eq!(tmpfs_option("uid=me"), None);
/// ```
pub fn tmpfs_option(option: &str) -> Option<TmpfsOption<'_>> {
    use TmpfsOption::{AccessTime, Dev, Exec, Ignored, Parameter, ReadOnly, Suid};
    if let Some((name, value)) = option.split_once('=') {
        let is_number = |radix| u32::from_str_radix(value, radix).is_ok();
        let valid = match name {
            "uid" | "gid" => is_number(10),
            "mode" => is_number(8),
            "size" | "nr_inodes" | "nr_blocks" => {
                let digits = value.trim_end_matches(|character: char| "kKmMgG%".contains(character));
                value.len() <= digits.len() + 1 && digits.parse::<u64>().is_ok()
            }
            "mpol" => value.chars().all(|character| character.is_ascii_alphanumeric() || "=:,-".contains(character)),
            _ => false,
        };
        return valid.then_some(Parameter(name, value));
    }
    Some(match option {
        "exec" | "noexec" => Exec(option == "exec"),
        "suid" | "nosuid" => Suid(option == "suid"),
        "dev" | "nodev" => Dev(option == "dev"),
        "ro" | "rw" => ReadOnly(option == "ro"),
        "atime" | "noatime" => AccessTime(option == "atime"),
        "defaults" | "async" | "sync" | "dirsync" | "relatime" | "norelatime" | "strictatime" | "nostrictatime"
        | "diratime" | "nodiratime" => Ignored,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals() {
        for (text, number) in [
            ("SIGTERM", Some(15)),
            ("sigterm", Some(15)),
            ("TERM", Some(15)),
            ("SYS", Some(31)),
            ("IOT", Some(6)),
            ("9", Some(9)),
            ("64", Some(64)),
            ("SIGRTMIN", Some(34)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX", Some(64)),
            ("RTMAX-14", Some(50)),
            ("SIGNOPE", None),
            ("SIG", None),
            ("", None),
            ("0", None),
            ("65", None),
            ("-9", None),
            ("RTMIN-1", None),
            ("RTMAX+1", None),
            ("RTMIN+x", None),
            ("RTMIN+99999999999", None),
            ("SIGSIGTERM", None),
            ("SIGTERM ", None),
        ] {
            assert_eq!(signal(text), number, "{text:?}");
        }
    }

    #[test]
    fn capabilities_ulimits_and_sysctls() {
        for (text, name) in [
            ("NET_ADMIN", Some("CAP_NET_ADMIN")),
            ("cap_net_admin", Some("CAP_NET_ADMIN")),
            ("CAP_CAP_KILL", None),
            ("ALL", None),
            ("", None),
        ] {
            assert_eq!(capability(text), name, "{text}");
        }
        assert!(is_all_capabilities("all") && is_all_capabilities("CAP_ALL") && !is_all_capabilities("KILL"));
        for (text, name) in
            [("nofile", Some("NOFILE")), ("RLIMIT_CORE", Some("CORE")), ("speed", None), ("rlimit_", None), ("", None)]
        {
            assert_eq!(ulimit(text), name, "{text}");
        }
        for (text, own) in [
            ("net.ipv4.tcp_keepalive_time", true),
            ("fs.mqueue.msg_max", true),
            ("kernel.shmmax", true),
            ("kernel.core_pattern", false),
            ("vm.swappiness", false),
            ("net./../kernel/x", false),
            ("net..x", false),
        ] {
            assert_eq!(is_namespaced_sysctl(text), own, "{text}");
        }
        for (text, network, ipc) in
            [("net.ipv4.ip_forward", false, true), ("kernel.shmmax", true, false), ("fs.mqueue.msg_max", true, false)]
        {
            let allowed = |shared: NodeNamespaces| shared.check_sysctl(text).is_ok();
            assert!(allowed(NodeNamespaces::default()), "{text}");
            assert_eq!(allowed(NodeNamespaces { network: true, ipc: false }), network, "{text}");
            assert_eq!(allowed(NodeNamespaces { network: false, ipc: true }), ipc, "{text}");
        }
    }

    #[test]
    fn paths() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/a//b/", Some("/a/b")),
            ("/a/./b/../c", Some("/a/c")),
            ("/../../x", Some("/x")),
            ("/a/..", Some("/")),
            ("a/b", None),
        ] {
            assert_eq!(normalize(Path::new(path)).as_deref(), expected.map(Path::new), "{path}");
        }
        for (path, dir, target) in [
            ("/a", true, true),
            ("/", true, false),
            ("/dev", true, true),
            ("/dev/shm/x", true, true),
            ("/proc", false, false),
            ("/proc/1", false, false),
            ("/proc/meminfo", false, true),
            ("/proc/sys/kernel", false, false),
            ("/process", true, true),
            ("/sys", false, true),
            ("/sys/fs", false, true),
        ] {
            let path = Path::new(path);
            assert_eq!((is_working_dir(path), is_mount_target(path)), (dir, target), "{path:?}");
        }
    }
}
