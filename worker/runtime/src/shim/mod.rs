//! The shim: a process with one thread that supervises one container.
//!
//! It creates the container, holds its standard streams, stores its exit status, and continues to run when the daemon
//! stops. It must never block on clients, log readers or a full disk, and its binary must not be writable for the
//! container. The `skep` binary calls [`shim_main`] first when its first argument is `shim`.

mod attached;
mod create;
mod devices;
mod entrypoint;
pub(crate) mod exec;
mod fence;
mod files;
mod fork;
mod forward;
mod hooks;
mod init;
pub(crate) mod logs;
mod memory;
mod populate;
pub(crate) mod protocol;
mod reap;
pub(crate) mod security;
mod serve;
pub(crate) mod terminal;
pub(crate) mod user_namespace;
mod verify;
pub(crate) mod zygote;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use rustix::fs::{Mode, OFlags, StatVfsMountFlags, fstatvfs, open};

use crate::cgroup::Cgroups;
use crate::state::Dirs;
use protocol::{CreateRequest, ShimResponse, line};

/// Why a shim could not create its container.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// A container could write to the binary.
    #[error("refusing to run the container shim from a writable mount; only `skep daemon` can start it")]
    WritableBinary,
    #[error("{what}: {source}")]
    Io { what: &'static str, source: io::Error },
    #[error(transparent)]
    Cgroup(#[from] crate::cgroup::Error),
    #[error(transparent)]
    Rootfs(#[from] crate::rootfs::Error),
    #[error(transparent)]
    Seccomp(#[from] crate::security::seccomp::Error),
    #[error(transparent)]
    User(#[from] skep_tree::user::Error),
    #[error(transparent)]
    Sysctl(#[from] skep_common::container::SharedSysctl),
    #[error("{0}")]
    Container(String),
}

fn failed<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> Error {
    move |source| Error::Io { what, source: source.into() }
}

/// The entry point of the zygote (`skep shim zygote CGROUP_PARENT`), the shims that it forks, and exec helpers (`skep
/// shim exec`). Takes the arguments after `shim`, and returns the exit code.
///
/// Must be called while the process has one thread.
pub fn shim_main(args: impl IntoIterator<Item = OsString>) -> i32 {
    let mut args = args.into_iter();
    if args.next().is_some_and(|word| word == "exec") {
        return exec::main();
    }
    zygote::main(&args.next().unwrap_or_default())
}

/// Runs a shim in a forked child of the zygote, after its standard streams are set up.
fn run_shim(cgroups: Cgroups) -> Result<(), Error> {
    let request = CreateRequest::read(io::stdin().lock()).map_err(failed("read the request"))?;
    redirect(&[0]).map_err(failed("open /dev/null"))?;
    let dirs = Dirs { run: request.run.clone(), state: request.state.clone() };
    rustix::process::setsid().map_err(failed("make a session"))?;
    let _ = rustix::thread::set_name(c"skep-shim");

    let (cgroup, stdin_once) = (request.cgroup(), request.spec.streams.stdin_once);
    let shim = create::create(request, &cgroups)
        .and_then(|made| serve::Shim::new(dirs, cgroup.clone(), cgroups.clone(), stdin_once, made));
    match shim {
        Ok(shim) => {
            debug_assert!(
                !rustix::process::parent_process_death_signal().is_ok_and(|signal| signal.is_some()),
                "containers outlive the daemon, but this shim would be killed with the zygote"
            );
            debug_assert!(
                !rustix::process::getsid(None).is_ok_and(|session| session != rustix::process::getpid()),
                "containers outlive the daemon, but this shim would get the signals of another session"
            );
            answer(&ShimResponse::Created);
            redirect(&[1, 2]).map_err(failed("open /dev/null"))?;
            shim.run();
            Ok(())
        }
        Err(error) => {
            let _ = cgroups.kill(&cgroup);
            let _ = cgroups.remove(&cgroup);
            Err(error)
        }
    }
}

/// Protects against CVE-2019-5736: a container that opens this binary through /proc must not be able to write to it.
/// The client starts the binary from a read-only mount, which exists as long as the process.
fn check_binary() -> Result<(), Error> {
    let exe =
        open("/proc/self/exe", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).map_err(failed("open /proc/self/exe"))?;
    let flags = fstatvfs(&exe).map_err(failed("look at /proc/self/exe"))?.f_flag;
    if flags.contains(StatVfsMountFlags::RDONLY) { Ok(()) } else { Err(Error::WritableBinary) }
}

/// Closes descriptors that were inherited by mistake.
fn close_inherited() {
    // SAFETY: nothing in this process owns a descriptor above 2 yet.
    unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, 0u32) };
}

/// Sets close-on-exec for all descriptors except the standard streams.
fn close_on_exec() {
    const CLOSE_RANGE_CLOEXEC: u32 = 4;
    // SAFETY: sets a flag of descriptors.
    unsafe { libc::syscall(libc::SYS_close_range, 3u32, u32::MAX, CLOSE_RANGE_CLOEXEC) };
}

/// Replaces standard descriptors with /dev/null.
fn redirect(fds: &[i32]) -> io::Result<()> {
    redirect_to(&open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?, fds)
}

/// Replaces standard descriptors with an open file.
fn redirect_to(file: &OwnedFd, fds: &[i32]) -> io::Result<()> {
    for fd in fds {
        // SAFETY: dup2 onto a standard descriptor, which no Rust value owns.
        if unsafe { libc::dup2(file.as_raw_fd(), *fd) } < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// The exit code of a child with this status of waitpid(2); 128 + signal if a signal ended it.
fn exit_code(status: i32) -> i32 {
    if libc::WIFSIGNALED(status) { 128 + libc::WTERMSIG(status) } else { libc::WEXITSTATUS(status) }
}

/// Writes the shim's answer to its standard output.
fn answer(answer: &ShimResponse) {
    // SAFETY: descriptor 1 is open for the whole life of the process.
    let stdout = unsafe { BorrowedFd::borrow_raw(1) };
    if let Ok(fd) = rustix::io::fcntl_dupfd_cloexec(stdout, 3) {
        let _ = File::from(fd).write_all(&line(answer));
    }
}
