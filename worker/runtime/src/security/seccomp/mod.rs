//! The default seccomp profile: which system calls a container may make.
//!
//! The default profile is an allow list: other system calls fail with EPERM, and calls that are newer than the filter
//! fail with ENOSYS. This module selects the rules for a set of capabilities and compiles them, but does not load the
//! filter. The client compiles each filter once, because that takes tens of milliseconds. A container and its exec
//! processes get the same filter.

mod profile;

use std::io::{Read, Seek, SeekFrom};

use libseccomp::{ScmpAction, ScmpArch, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};
use rustix::fs::{MemfdFlags, memfd_create};

pub(crate) use profile::compile as compile_profile;

/// System calls that are always allowed.
#[rustfmt::skip]
const ALWAYS: &[&str] = &[
    "accept", "accept4", "access", "adjtimex", "alarm", "bind", "brk", "cachestat", "capget", "capset", "chdir",
    "chmod", "chown", "chown32", "clock_adjtime", "clock_adjtime64", "clock_getres", "clock_getres_time64",
    "clock_gettime", "clock_gettime64", "clock_nanosleep", "clock_nanosleep_time64", "close", "close_range",
    "connect", "copy_file_range", "creat", "dup", "dup2", "dup3", "epoll_create", "epoll_create1", "epoll_ctl",
    "epoll_ctl_old", "epoll_pwait", "epoll_pwait2", "epoll_wait", "epoll_wait_old", "eventfd", "eventfd2", "execve",
    "execveat", "exit", "exit_group", "faccessat", "faccessat2", "fadvise64", "fadvise64_64", "fallocate",
    "fanotify_mark", "fchdir", "fchmod", "fchmodat", "fchmodat2", "fchown", "fchown32", "fchownat", "fcntl",
    "fcntl64", "fdatasync", "fgetxattr", "flistxattr", "flock", "fork", "fremovexattr", "fsetxattr", "fstat",
    "fstat64", "fstatat64", "fstatfs", "fstatfs64", "fsync", "ftruncate", "ftruncate64", "futex", "futex_requeue",
    "futex_time64", "futex_wait", "futex_waitv", "futex_wake", "futimesat", "getcpu", "getcwd", "getdents",
    "getdents64", "getegid", "getegid32", "geteuid", "geteuid32", "getgid", "getgid32", "getgroups", "getgroups32",
    "getitimer", "getpeername", "getpgid", "getpgrp", "getpid", "getppid", "getpriority", "getrandom", "getresgid",
    "getresgid32", "getresuid", "getresuid32", "getrlimit", "get_robust_list", "getrusage", "getsid", "getsockname",
    "getsockopt", "get_thread_area", "gettid", "gettimeofday", "getuid", "getuid32", "getxattr", "getxattrat",
    "inotify_add_watch", "inotify_init", "inotify_init1", "inotify_rm_watch", "io_cancel", "ioctl", "io_destroy",
    "io_getevents", "io_pgetevents", "io_pgetevents_time64", "ioprio_get", "ioprio_set", "io_setup", "io_submit",
    "ipc", "kill", "landlock_add_rule", "landlock_create_ruleset", "landlock_restrict_self", "lchown", "lchown32",
    "lgetxattr", "link", "linkat", "listen", "listmount", "listxattr", "listxattrat", "llistxattr", "_llseek",
    "lremovexattr", "lseek", "lsetxattr", "lstat", "lstat64", "madvise", "map_shadow_stack", "membarrier",
    "memfd_create", "memfd_secret", "mincore", "mkdir", "mkdirat", "mknod", "mknodat", "mlock", "mlock2",
    "mlockall", "mmap", "mmap2", "mprotect", "mq_getsetattr", "mq_notify", "mq_open", "mq_timedreceive",
    "mq_timedreceive_time64", "mq_timedsend", "mq_timedsend_time64", "mq_unlink", "mremap", "mseal", "msgctl",
    "msgget", "msgrcv", "msgsnd", "msync", "munlock", "munlockall", "munmap", "name_to_handle_at", "nanosleep",
    "newfstatat", "_newselect", "open", "openat", "openat2", "pause", "pidfd_open", "pidfd_send_signal", "pipe",
    "pipe2", "pkey_alloc", "pkey_free", "pkey_mprotect", "poll", "ppoll", "ppoll_time64", "prctl", "pread64",
    "preadv", "preadv2", "prlimit64", "process_mrelease", "pselect6", "pselect6_time64", "ptrace", "pwrite64",
    "pwritev", "pwritev2", "read", "readahead", "readlink", "readlinkat", "readv", "recv", "recvfrom", "recvmmsg",
    "recvmmsg_time64", "recvmsg", "remap_file_pages", "removexattr", "removexattrat", "rename", "renameat",
    "renameat2", "restart_syscall", "rmdir", "rseq", "rt_sigaction", "rt_sigpending", "rt_sigprocmask",
    "rt_sigqueueinfo", "rt_sigreturn", "rt_sigsuspend", "rt_sigtimedwait", "rt_sigtimedwait_time64",
    "rt_tgsigqueueinfo", "sched_getaffinity", "sched_getattr", "sched_getparam", "sched_get_priority_max",
    "sched_get_priority_min", "sched_getscheduler", "sched_rr_get_interval", "sched_rr_get_interval_time64",
    "sched_setaffinity", "sched_setattr", "sched_setparam", "sched_setscheduler", "sched_yield", "seccomp",
    "select", "semctl", "semget", "semop", "semtimedop", "semtimedop_time64", "send", "sendfile", "sendfile64",
    "sendmmsg", "sendmsg", "sendto", "setfsgid", "setfsgid32", "setfsuid", "setfsuid32", "setgid", "setgid32",
    "setgroups", "setgroups32", "setitimer", "setpgid", "setpriority", "setregid", "setregid32", "setresgid",
    "setresgid32", "setresuid", "setresuid32", "setreuid", "setreuid32", "setrlimit", "set_robust_list", "setsid",
    "setsockopt", "set_thread_area", "set_tid_address", "setuid", "setuid32", "setxattr", "setxattrat", "shmat",
    "shmctl", "shmdt", "shmget", "shutdown", "sigaltstack", "signalfd", "signalfd4", "sigprocmask", "sigreturn",
    "socketcall", "splice", "stat", "stat64", "statfs", "statfs64", "statmount", "statx", "symlink",
    "symlinkat", "sync", "sync_file_range", "syncfs", "sysinfo", "tee", "tgkill", "time", "timer_create",
    "timer_delete", "timer_getoverrun", "timer_gettime", "timer_gettime64", "timer_settime", "timer_settime64",
    "timerfd_create", "timerfd_gettime", "timerfd_gettime64", "timerfd_settime", "timerfd_settime64", "times",
    "tkill", "truncate", "truncate64", "ugetrlimit", "umask", "uname", "unlink", "unlinkat", "uretprobe", "utime",
    "utimensat", "utimensat_time64", "utimes", "vfork", "vmsplice", "wait4", "waitid", "waitpid", "write", "writev",
];

/// System calls that are allowed on one architecture only.
#[cfg(target_arch = "x86_64")]
const ARCH: &[&str] = &["arch_prctl", "modify_ldt"];
#[cfg(target_arch = "aarch64")]
const ARCH: &[&str] =
    &["arm_fadvise64_64", "arm_sync_file_range", "sync_file_range2", "breakpoint", "cacheflush", "set_tls"];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCH: &[&str] = &["sync_file_range2"];

/// The instruction sets of this machine. Includes the 32-bit ones, which old programs use; they get the same rules.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURES: &[ScmpArch] = &[ScmpArch::X8664, ScmpArch::X86, ScmpArch::X32];
#[cfg(target_arch = "aarch64")]
const ARCHITECTURES: &[ScmpArch] = &[ScmpArch::Aarch64, ScmpArch::Arm];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCHITECTURES: &[ScmpArch] = &[ScmpArch::Native];

/// The system call table of each architecture: its token in `seccomp_data`, its first number, and the highest number
/// that a future system call can get.
#[cfg(target_arch = "x86_64")]
const TABLES: &[(ScmpArch, u32, u32, u32)] = &[
    (ScmpArch::X8664, 0xc000_003e, 0, 0x3fff_ffff),
    (ScmpArch::X32, 0xc000_003e, 0x4000_0000, 0x7fff_ffff),
    (ScmpArch::X86, X86, 0, 0x7fff_ffff),
];
#[cfg(target_arch = "aarch64")]
const TABLES: &[(ScmpArch, u32, u32, u32)] = &[
    (ScmpArch::Aarch64, 0xc000_00b7, 0, 0x7fff_ffff),
    // ARM's private system calls, such as cacheflush, have higher numbers.
    (ScmpArch::Arm, 0x4000_0028, 0, 0x000e_ffff),
];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const TABLES: &[(ScmpArch, u32, u32, u32)] = &[];

/// More system calls than any architecture has.
const MAX_SYSCALLS: u32 = 1024;

/// System calls that are allowed with a capability.
const BY_CAPABILITY: &[(&str, &[&str])] = &[
    ("CAP_DAC_READ_SEARCH", &["open_by_handle_at"]),
    (
        "CAP_SYS_ADMIN",
        &[
            "bpf",
            "clone",
            "clone3",
            "fanotify_init",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "lookup_dcookie",
            "lsm_get_self_attr",
            "lsm_list_modules",
            "lsm_set_self_attr",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "perf_event_open",
            "quotactl",
            "quotactl_fd",
            "setdomainname",
            "sethostname",
            "setns",
            "syslog",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
    ("CAP_SYS_BOOT", &["reboot"]),
    ("CAP_SYS_CHROOT", &["chroot"]),
    ("CAP_SYS_MODULE", &["delete_module", "init_module", "finit_module"]),
    ("CAP_SYS_PACCT", &["acct"]),
    ("CAP_SYS_PTRACE", &["kcmp", "pidfd_getfd", "process_madvise", "process_vm_readv", "process_vm_writev"]),
    ("CAP_SYS_RAWIO", &["iopl", "ioperm"]),
    ("CAP_SYS_TIME", &["settimeofday", "stime", "clock_settime", "clock_settime64"]),
    ("CAP_SYS_TTY_CONFIG", &["vhangup"]),
    ("CAP_SYS_NICE", &["get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"]),
    ("CAP_SYSLOG", &["syslog"]),
    ("CAP_BPF", &["bpf"]),
    ("CAP_PERFMON", &["perf_event_open"]),
];

/// Values of personality(2) that don't weaken the process: the default, and the two that only change the result of
/// uname.
const PERSONALITIES: [u64; 5] = [0x0, 0x0008, 0x2_0000, 0x2_0008, 0xffff_ffff];
/// Flags of clone(2) that create a namespace: user, mount, PID, network, IPC, UTS and cgroup.
const CLONE_NAMESPACES: u64 = 0x7e02_0000;
/// The socket families that programs in containers use. Others bypass the network namespace (`AF_VSOCK`) or its rules
/// (`AF_XDP`), or load rarely used code into the kernel.
const FAMILIES: &[i32] = &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_NETLINK, libc::AF_PACKET];
/// Further families with `CAP_NET_ADMIN`, for VPN servers and programs that control devices.
const ADMIN_FAMILIES: &[i32] = &[libc::AF_KEY, libc::AF_PPPOX, libc::AF_CAN, libc::AF_BLUETOOTH];

/// Codes of BPF instructions, and the result that makes a system call fail.
const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const IF_EQUAL: u16 = 0x15;
const IF_GREATER: u16 = 0x25;
const RETURN: u16 = 0x06;
const ERRNO: u32 = 0x0005_0000;
/// The token of 32-bit x86 in `seccomp_data`, and its number of socketcall(2).
const X86: u32 = 0x4000_0003;
const SOCKETCALL: u32 = 102;

/// Why a filter can't be compiled.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The library returned an error.
    #[error("seccomp filter: {0}")]
    Library(#[from] libseccomp::error::SeccompError),
    /// The library exports the program to a memory file.
    #[error("seccomp filter: {0}")]
    Io(#[from] std::io::Error),
    /// The user's profile is invalid.
    #[error("seccomp profile: {0}")]
    Profile(String),
}

/// A system call that does not simply fail with EPERM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SyscallRule {
    name: &'static str,
    action: ScmpAction,
    /// A comparison with the call's first argument.
    condition: Option<(ScmpCompareOp, u64)>,
}

/// The rules for a container with these capabilities. All other system calls fail with EPERM.
fn rules(caps: &[&str]) -> Vec<SyscallRule> {
    let allow = |name: &&'static str| SyscallRule { name, action: ScmpAction::Allow, condition: None };
    let allow_if = |name, op, value| SyscallRule { name, action: ScmpAction::Allow, condition: Some((op, value)) };
    let mut rules: Vec<SyscallRule> = ALWAYS.iter().chain(ARCH).map(allow).collect();
    for (cap, names) in BY_CAPABILITY {
        if caps.contains(cap) {
            rules.extend(names.iter().map(allow));
        }
    }
    rules.extend(PERSONALITIES.map(|value| allow_if("personality", ScmpCompareOp::Equal, value)));
    for family in FAMILIES.iter().chain(ADMIN_FAMILIES.iter().filter(|_| caps.contains(&"CAP_NET_ADMIN"))) {
        let family = family.unsigned_abs().into();
        rules.extend(["socket", "socketpair"].map(|name| allow_if(name, ScmpCompareOp::Equal, family)));
    }
    if !caps.contains(&"CAP_SYS_ADMIN") {
        rules.push(allow_if("clone", ScmpCompareOp::MaskedEqual(CLONE_NAMESPACES), 0));
        // Its flags are behind a pointer, which a filter can't read. Libraries fall back to clone(2) only after ENOSYS.
        rules.push(SyscallRule { name: "clone3", action: ScmpAction::Errno(libc::ENOSYS), condition: None });
    }
    rules
}

/// A new filter for the instruction sets of this host.
pub(crate) fn context(otherwise: ScmpAction) -> Result<ScmpFilterContext, Error> {
    let mut context = ScmpFilterContext::new(otherwise)?;
    for arch in ARCHITECTURES {
        context.add_arch(*arch)?;
    }
    // A binary tree instead of a list, because every system call of the container is filtered.
    context.set_ctl_optimize(2)?;
    Ok(context)
}

/// Compiles the filter to a BPF program, one instruction (`sock_filter`) per number.
pub(crate) fn compile(caps: &[&str]) -> Result<Vec<u64>, Error> {
    let mut context = context(ScmpAction::Errno(libc::EPERM))?;
    for rule in rules(caps) {
        // The library may not know the newest system calls. They then fail like all calls without a rule.
        let Ok(call) = ScmpSyscall::from_name(rule.name) else { continue };
        match rule.condition {
            None => context.add_rule(rule.action, call)?,
            Some((op, value)) => {
                context.add_rule_conditional(rule.action, call, &[ScmpArgCompare::new(0, op, value)])?
            }
        };
    }
    let mut program = refuse_newer_calls();
    if !caps.contains(&"CAP_SYS_ADMIN") {
        program.extend(refuse_btrfs_ioctls()?);
    }
    program.extend(export(&context)?);
    Ok(program)
}

fn export(context: &ScmpFilterContext) -> Result<Vec<u64>, Error> {
    let mut file =
        std::fs::File::from(memfd_create("skep-seccomp", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?);
    context.export_bpf(&file)?;
    file.seek(SeekFrom::Start(0))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let (instructions, _) = bytes.as_chunks::<8>();
    Ok(instructions.iter().map(|bytes| u64::from_ne_bytes(*bytes)).collect())
}

/// The first instructions of the program: system calls that are newer than the library fail with ENOSYS, as on an older
/// kernel. C libraries then use an older call; after EPERM they would fail.
fn refuse_newer_calls() -> Vec<u64> {
    let mut program = Vec::new();
    for (arch, token, first, last) in TABLES {
        let Some(newest) = newest_known(*arch, *first) else { continue };
        program.extend([
            instruction(LOAD, 0, 0, 4),
            instruction(IF_EQUAL, 0, 4, *token),
            instruction(LOAD, 0, 0, 0),
            instruction(IF_GREATER, 0, 2, newest),
            instruction(IF_GREATER, 1, 0, *last),
            instruction(RETURN, 0, 0, ERRNO | libc::ENOSYS.unsigned_abs()),
        ]);
    }
    program
}

/// Instructions that make the ioctls of btrfs fail as on another file system, except those that clone open files.
///
/// Several of them need no capability, and reach beyond a bind mount. Older kernels take a snapshot of the whole
/// subvolume around a volume, which may be the node's data directory. Files in a nested subvolume would also be missing
/// in a standby copy.
fn refuse_btrfs_ioctls() -> Result<Vec<u64>, Error> {
    /// The lower half of the second argument in `seccomp_data`.
    const REQUEST: u32 = 24;
    const BTRFS: u32 = 0x9400;
    const FICLONE: u32 = 0x9409;
    const FICLONERANGE: u32 = 0x940d;
    const FIDEDUPERANGE: u32 = 0x9436;
    let mut program = Vec::new();
    for (arch, token, ..) in TABLES {
        let ioctl = ScmpSyscall::from_name_by_arch("ioctl", *arch)?.as_raw_syscall();
        program.extend([
            instruction(LOAD, 0, 0, 4),
            instruction(IF_EQUAL, 0, 10, *token),
            instruction(LOAD, 0, 0, 0),
            instruction(IF_EQUAL, 0, 8, ioctl.cast_unsigned()),
            instruction(LOAD, 0, 0, REQUEST),
            // Its type and number, without size and direction.
            instruction(AND, 0, 0, 0xffff),
            instruction(IF_EQUAL, 5, 0, FICLONE),
            instruction(IF_EQUAL, 4, 0, FICLONERANGE),
            instruction(IF_EQUAL, 3, 0, FIDEDUPERANGE),
            instruction(AND, 0, 0, 0xff00),
            instruction(IF_EQUAL, 0, 1, BTRFS),
            instruction(RETURN, 0, 0, ERRNO | libc::ENOTTY.unsigned_abs()),
        ]);
    }
    Ok(program)
}

/// Makes a filter refuse to create sockets through socketcall(2), where the family is behind a pointer. Each program on
/// x86-64 can make that call. Only for restricted stacks, because 32-bit glibc has no other way to a socket.
pub(crate) fn without_hidden_families(program: &[u64]) -> Vec<u64> {
    const SOCKET: u32 = 1;
    const SOCKETPAIR: u32 = 8;
    let first = [
        instruction(LOAD, 0, 0, 4),
        instruction(IF_EQUAL, 0, 6, X86),
        instruction(LOAD, 0, 0, 0),
        instruction(IF_EQUAL, 0, 4, SOCKETCALL),
        instruction(LOAD, 0, 0, 16),
        instruction(IF_EQUAL, 1, 0, SOCKET),
        instruction(IF_EQUAL, 0, 1, SOCKETPAIR),
        instruction(RETURN, 0, 0, ERRNO | libc::ENOSYS.unsigned_abs()),
    ];
    [&first, program].concat()
}

/// The format of linux/filter.h: code, instructions to skip if true and if false, operand.
fn instruction(code: u16, yes: u8, no: u8, operand: u32) -> u64 {
    let ([a, b], [c, d, e, f]) = (code.to_ne_bytes(), operand.to_ne_bytes());
    u64::from_ne_bytes([a, b, yes, no, c, d, e, f])
}

/// The highest system call number that the library knows.
fn newest_known(arch: ScmpArch, first: u32) -> Option<u32> {
    (first..first + MAX_SYSCALLS).rev().find(|number| {
        let call = i32::try_from(*number).map(ScmpSyscall::from_raw_syscall);
        call.is_ok_and(|call| call.get_name_by_arch(arch).is_ok())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use skep_common::container::CAPABILITIES;

    use super::*;
    use crate::security::caps;

    fn allows(rules: &[SyscallRule], name: &str) -> bool {
        rules.iter().any(|rule| rule.name == name && rule.action == ScmpAction::Allow && rule.condition.is_none())
    }

    #[test]
    fn dangerous_calls_need_their_capability() {
        let default = rules(&caps::DEFAULT);
        for name in [
            "unshare",
            "mount",
            "setns",
            "keyctl",
            "add_key",
            "request_key",
            "bpf",
            "kexec_load",
            "init_module",
            "reboot",
            "swapon",
            "userfaultfd",
            "io_uring_setup",
            "open_by_handle_at",
            "clone",
            "clone3",
            "socket",
            "perf_event_open",
        ] {
            assert!(!allows(&default, name), "{name} is allowed");
        }
        for name in ["read", "fork", "execve", "chroot", "mknod", "ptrace"] {
            assert!(allows(&default, name), "{name} is not allowed");
        }
        let admin = rules(&CAPABILITIES);
        for name in ["unshare", "mount", "clone3", "bpf", "reboot"] {
            assert!(allows(&admin, name), "{name} is not allowed with every capability");
        }
        for name in ["keyctl", "kexec_load", "swapon", "userfaultfd"] {
            assert!(!allows(&admin, name), "{name} is allowed");
        }
    }

    /// Runs a filter like the kernel, for a call with this first argument.
    #[cfg(target_arch = "x86_64")]
    fn passes(program: &[u64], arch: u32, call: u32, [low, high]: [u32; 2]) -> bool {
        evaluate(program, [call, arch, 0, 0, low, high, 0, 0])
    }

    /// Whether a filter allows the call with these first words of `seccomp_data`.
    #[cfg(target_arch = "x86_64")]
    fn evaluate(program: &[u64], data: [u32; 8]) -> bool {
        let (mut loaded, mut next) = (0, 0);
        loop {
            let [code, _, yes, no, operand @ ..] = program[next].to_le_bytes();
            let operand = u32::from_le_bytes(operand);
            let skip = |holds| usize::from(if holds { yes } else { no });
            next += 1;
            match code.into() {
                LOAD => loaded = data[operand as usize / 4],
                AND => loaded &= operand,
                IF_EQUAL => next += skip(loaded == operand),
                IF_GREATER => next += skip(loaded > operand),
                // "If greater or equal", and "always".
                0x35 => next += skip(loaded >= operand),
                0x05 => next += operand as usize,
                RETURN => return operand == libc::SECCOMP_RET_ALLOW,
                other => panic!("instruction {other:#x}"),
            }
        }
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn no_call_creates_a_socket_of_an_unusual_family() {
        let (native, x32) = (0xc000_003e, 0x4000_0000);
        let admin = [1, 2, 10, 15, 16, 17, 24, 29, 31];
        for (caps, expected) in [(&caps::DEFAULT[..], &[1, 2, 10, 16, 17][..]), (&CAPABILITIES[..], &admin[..])] {
            let program = compile(caps).unwrap();
            assert!(passes(&program, X86, SOCKETCALL, [1, 0]), "32-bit programs of administrators");
            let program = without_hidden_families(&program);
            let allowed =
                |arch, call, high| (0..64).filter(|low| passes(&program, arch, call, [*low, high])).collect::<Vec<_>>();
            // socket(2) and socketpair(2). The kernel ignores the upper half of the argument.
            for (arch, calls) in [(native, [41, 53]), (native, [x32 + 41, x32 + 53]), (X86, [359, 360])] {
                for call in calls {
                    assert_eq!(allowed(arch, call, 0), expected, "call {call}");
                    assert!(allowed(arch, call, 1).iter().all(|family| expected.contains(family)), "call {call}");
                }
            }
            for high in [0, 1] {
                assert_eq!(allowed(X86, SOCKETCALL, high)[..8], [0, 2, 3, 4, 5, 6, 7, 9]);
            }
            assert!(allowed(native, 425, 0).is_empty(), "io_uring creates sockets, too");
        }
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn no_container_snapshots_or_removes_a_subvolume_of_btrfs() {
        let (default, admin) = (compile(&caps::DEFAULT).unwrap(), compile(&CAPABILITIES).unwrap());
        // Both versions of SNAP_CREATE and SNAP_DESTROY, SUBVOL_CREATE, SUBVOL_SETFLAGS and GET_SUBVOL_ROOTREF.
        let refused = [0x5000_9401, 0x5000_9417, 0x5000_940f, 0x5000_943f, 0x5000_940e, 0x4008_941a, 0xd000_943d];
        // FICLONE, FICLONERANGE, FIDEDUPERANGE and TCGETS.
        let allowed = [0x4004_9409, 0x4020_940d, 0xc018_9436, 0x5401];
        for (arch, ioctl) in [(0xc000_003e, 16), (0xc000_003e, 0x4000_0000 + 514), (X86, 54)] {
            // The kernel ignores the upper half of the request.
            for high in [0, 1] {
                let is_allowed = |program, request| evaluate(program, [ioctl, arch, 0, 0, 3, 0, request, high]);
                assert!(refused.iter().all(|request| !is_allowed(&default, *request)), "call {ioctl}");
                assert!(refused.iter().all(|request| is_allowed(&admin, *request)), "call {ioctl}");
                assert!(allowed.iter().all(|request| is_allowed(&default, *request)), "call {ioctl}");
            }
        }
        assert!(evaluate(&default, [0, 0xc000_003e, 0, 0, 3, 0, refused[0], 0]), "read");
    }

    #[test]
    fn the_newest_known_call_is_recent() {
        for (arch, _, first, last) in TABLES {
            let newest = newest_known(*arch, *first).unwrap();
            // close_range(2) came with Linux 5.9, and has one number everywhere.
            assert!((first + 436..first + MAX_SYSCALLS - 1).contains(&newest), "{arch:?}: {newest}");
            assert!(newest < *last);
        }
    }

    #[test]
    fn filters_compile_for_all_capability_sets() {
        for caps in [&caps::DEFAULT[..], &CAPABILITIES[..], &[]] {
            let program = compile(caps).unwrap();
            assert!((300..=4096).contains(&program.len()), "{} instructions", program.len());
        }
    }
}
