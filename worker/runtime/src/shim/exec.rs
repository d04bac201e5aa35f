//! Runs another program in a running container (`skep shim exec`).
//!
//! A helper process joins the container's cgroup and namespaces, drops its privileges (see `security`), and forks the
//! program. The helper itself stays outside of the container's PID namespace and returns the program's exit code. When
//! the helper is killed, the kernel kills the program.
//!
//! Standard input carries the helper's request, followed by the program's input. So the helper must not read more than
//! its request.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};
use serde::{Deserialize, Serialize};
use skep_tree::user::Identity;

use super::entrypoint::{EXIT_CANNOT_ENTER, Program, change_directory, identity, reset_signals};
use super::init::set_limits;
use super::protocol::read_framed;
use super::security::SecurityContext;
use super::terminal::{self, Terminal};
use super::{Error, check_binary, close_inherited, close_on_exec, exit_code, failed};
use crate::cgroup::Cgroups;
use crate::rootfs::Root;
use crate::spec::ContainerSpec;
use crate::state::ProcessId;

/// The largest request, in bytes.
const MAX_REQUEST: u64 = 4 << 20;

/// A request to run a program in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExecRequest {
    /// Process 1 of the container.
    pub(crate) init: ProcessId,
    /// Path of the container's cgroup.
    pub(crate) cgroup: PathBuf,
    /// The container's specification, with the arguments, environment, user and directory of the new process.
    pub(crate) spec: ContainerSpec,
    pub(crate) security: SecurityContext,
    /// The program's output is discarded. Standard error is closed when the program is executed, and says why if it
    /// can't be.
    pub(crate) detached: bool,
}

/// The entry point of the helper. Returns its exit code.
pub(super) fn main() -> i32 {
    match enter_and_run() {
        Ok(code) => code,
        Err(error) => {
            print_error(&error);
            EXIT_CANNOT_ENTER
        }
    }
}

fn enter_and_run() -> Result<i32, Error> {
    check_binary()?;
    close_inherited();
    // SAFETY: descriptor 0 is open for the whole life of the process; an owned file would close it.
    let stdin = unsafe { BorrowedFd::borrow_raw(0) };
    let request: ExecRequest = read_framed(Unbuffered(stdin), MAX_REQUEST).map_err(failed("read the request"))?;
    let _ = rustix::thread::set_name(c"skep-exec");
    // The container's processes must not access this process while it enters the container.
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)
        .map_err(failed("make the helper undumpable"))?;
    let cgroups = Cgroups::detect()?;
    // Opened before entering, because the container controls its own /dev/null, and this process still has all
    // privileges.
    let null = open("/dev/null", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).map_err(failed("open /dev/null"))?;
    let init = enter(&request, &cgroups)?;
    let identity = identity(&Root::open(Path::new("/"))?, &request.spec)?;
    let slave = if request.spec.streams.tty { Some(make_terminal(&request.spec, &identity)?) } else { None };
    give_pipes_to(&request.spec, &identity).map_err(failed("change the owner of a stream"))?;
    set_limits(&request.spec)?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    change_directory(&request.spec.process.cwd)?;
    // The container's processes can see the child. Some of them may have the capability to control other processes, so
    // the child must never have more privileges than they have.
    if request.spec.namespaces.users.is_some() {
        move_into_thread_name_spaces(init.as_fd(), ThreadNameSpaceType::USER)
            .map_err(failed("enter the user namespace"))?;
    }
    request.security.apply(&identity, false)?;
    // The PID namespace applies to the next child process.
    // SAFETY: this process has one thread.
    match unsafe { libc::fork() } {
        -1 => Err(failed("fork")(io::Error::last_os_error())),
        0 => {
            let (code, error) = exec_program(&request, &identity, slave.as_ref(), &null);
            print_error(&error);
            // SAFETY: exits without running the parent's destructors.
            unsafe { libc::_exit(code) }
        }
        child => {
            drop(slave);
            Ok(wait(child, &null))
        }
    }
}

/// Lets the program's user open `/dev/stdout` and the other streams again. A stream that is no pipe may be a file of
/// the node.
fn give_pipes_to(spec: &ContainerSpec, identity: &Identity) -> io::Result<()> {
    let (uid, _) = spec.namespaces.owner(identity.uid, identity.gid);
    for stream in [rustix::stdio::stdin(), rustix::stdio::stdout(), rustix::stdio::stderr()] {
        if rustix::fs::FileType::from_raw_mode(rustix::fs::fstat(stream)?.st_mode).is_fifo() {
            std::os::unix::fs::fchown(stream, Some(uid), None)?;
        }
    }
    Ok(())
}

/// Creates a terminal in the container, and sends its master side to the daemon over standard output, which is a socket
/// then.
fn make_terminal(spec: &ContainerSpec, identity: &Identity) -> Result<OwnedFd, Error> {
    let root = open("/dev", OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
        .map_err(failed("open /dev in the container"))?;
    let terminal = Terminal::open(&root, "pts", spec.streams.terminal_size).map_err(failed("make a terminal"))?;
    let (uid, _) = spec.namespaces.owner(identity.uid, identity.gid);
    std::os::unix::fs::fchown(&terminal.slave, Some(uid), None).map_err(failed("make a terminal"))?;
    // SAFETY: descriptor 1 is open for the whole life of the process.
    let daemon = unsafe { BorrowedFd::borrow_raw(1) };
    terminal::send(daemon, b"!", Some(&terminal.master)).map_err(failed("send the terminal to the daemon"))?;
    Ok(terminal.slave)
}

/// Joins the cgroup and all namespaces except the user namespace, because joining that drops privileges. Returns a
/// pidfd of process 1.
fn enter(request: &ExecRequest, cgroups: &Cgroups) -> Result<OwnedFd, Error> {
    let gone = || Error::Container("the container is not running".into());
    let pid = Pid::from_raw(request.init.pid).ok_or_else(gone)?;
    let init = pidfd_open(pid, PidfdFlags::empty()).map_err(|_| gone())?;
    // Checked with the pidfd open: the number may belong to another process by now.
    if !request.init.alive() {
        return Err(gone());
    }
    if cgroups.frozen(&request.cgroup) {
        return Err(Error::Container("the container is paused; unpause it first".into()));
    }
    if let Ok(score) = fs::read_to_string(format!("/proc/{}/oom_score_adj", request.init.pid)) {
        let _ = fs::write("/proc/self/oom_score_adj", score.trim());
    }
    cgroups.join(&request.cgroup)?;
    let all = ThreadNameSpaceType::MOUNT
        | ThreadNameSpaceType::PROCESS_ID
        | ThreadNameSpaceType::NETWORK
        | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION
        | ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
        | ThreadNameSpaceType::CONTROL_GROUP;
    move_into_thread_name_spaces(init.as_fd(), all).map_err(failed("enter the container"))?;
    Ok(init)
}

/// Executes the program. Returns only on failure, with the exit code.
fn exec_program(
    request: &ExecRequest,
    identity: &Identity,
    terminal: Option<&OwnedFd>,
    null: &OwnedFd,
) -> (i32, Error) {
    // The kernel kills the program when the helper exits. If a user's seccomp profile forbids this call, the program
    // may outlive the helper.
    // SAFETY: a plain prctl.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) };
    let set_up =
        request.security.set_labels().and_then(|()| set_up_session(terminal, request.detached.then_some(null)));
    let errors = match set_up {
        Ok(errors) => errors,
        Err(error) => return (EXIT_CANNOT_ENTER, error),
    };
    let program = Program::new(&request.spec, identity);
    reset_signals();
    let (code, reason) = program.exec();
    if let Some(errors) = errors {
        // Restore standard error for the error message. If that fails, only the message is lost.
        let _ = super::redirect_to(&errors, &[2]);
    }
    (code, Error::Container(reason))
}

/// Creates a session, and sets up the terminal and descriptors. `null`: replaces standard error, which is returned and
/// closed by the execution of the program.
fn set_up_session(terminal: Option<&OwnedFd>, null: Option<&OwnedFd>) -> Result<Option<OwnedFd>, Error> {
    rustix::process::setsid().map_err(failed("make a session"))?;
    let errors = match null {
        Some(null) => {
            let errors =
                rustix::io::fcntl_dupfd_cloexec(rustix::stdio::stderr(), 3).map_err(failed("copy a stream"))?;
            super::redirect_to(null, &[2]).map_err(failed("discard the output"))?;
            Some(errors)
        }
        None => None,
    };
    if let Some(terminal) = terminal {
        terminal::take(terminal).map_err(failed("set the controlling terminal"))?;
    }
    if errors.is_some() {
        close_on_exec()
    } else {
        close_inherited()
    }
    Ok(errors)
}

/// Waits until the program has ended. Returns its exit code, or 128 + signal.
fn wait(child: i32, null: &OwnedFd) -> i32 {
    // Only the program may keep the streams open, so that readers see them close when it exits.
    let _ = super::redirect_to(null, &[0, 1, 2]);
    loop {
        let mut status = 0;
        // SAFETY: waits for the one child.
        let pid = unsafe { libc::waitpid(child, &mut status, 0) };
        if pid == child {
            return exit_code(status);
        }
        if pid < 0 && io::Error::last_os_error().kind() != io::ErrorKind::Interrupted {
            return EXIT_CANNOT_ENTER;
        }
    }
}

fn print_error(error: &Error) {
    use std::io::Write;
    let _ = writeln!(io::stderr(), "{error}");
}

/// Reads from a descriptor without buffering.
struct Unbuffered<'a>(BorrowedFd<'a>);

impl Read for Unbuffered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(self.0, buffer)?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;

    #[test]
    fn a_request_is_followed_by_the_input() {
        let init = ProcessId { pid: 7, start_time: 8, boot: "b".into() };
        let request = ExecRequest {
            init,
            cgroup: "/skep/x".into(),
            spec: ContainerSpec::default(),
            security: SecurityContext::default(),
            detached: false,
        };
        let mut bytes = super::super::protocol::framed(&request).unwrap();
        bytes.extend(b"input");
        let mut rest = bytes.as_slice();
        assert_eq!(read_framed::<ExecRequest>(&mut rest, MAX_REQUEST).unwrap(), request);
        assert_eq!(rest, b"input");
        assert!(read_framed::<ExecRequest>(&[255u8; 32][..], MAX_REQUEST).is_err());
        assert!(read_framed::<ExecRequest>(&b"abc"[..], MAX_REQUEST).is_err());
    }
}
