//! The zygote: the process that forks the shims.
//!
//! It loads and relocates the binary and joins the shims' cgroup once, and all shims share that memory. It exits when
//! the daemon closes the socket; the shims continue to run. The zygote never reads the requests to shims, because they
//! may contain secrets: its memory, which every shim inherits, only contains the names of run directories.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendFlags, recvmsg, send};
use rustix::pipe::{PipeFlags, pipe_with};

use super::protocol::{ShimResponse, line};
use super::{Error, answer, check_binary, close_inherited, failed, memory, redirect_to, run_shim};
use crate::cgroup::Cgroups;
use crate::state::{Dirs, ProcessId, write_atomic};

/// The descriptors of a shim: its request, a pipe for its answer, and its standard error.
pub(crate) const STREAMS: usize = 3;
/// The longest path of a run directory in a request: the kernel's limit.
pub(crate) const MAX_PATH: usize = 4096;

/// A request to fork a shim.
struct ForkRequest {
    run: PathBuf,
    streams: [OwnedFd; STREAMS],
}

/// Serves requests until the daemon closes the socket. In the forked child, this function runs the shim.
pub(super) fn main(cgroup_parent: &OsStr) -> i32 {
    // SAFETY: the daemon passed the socket as standard input, and only a forked child replaces that descriptor.
    let socket = unsafe { BorrowedFd::borrow_raw(0) };
    let cgroup_parent = Path::new(cgroup_parent);
    let cgroups = match prepare(cgroup_parent) {
        Ok(cgroups) => cgroups,
        Err(error) => {
            let failed = ShimResponse::Failed { reason: error.to_string() };
            // On standard output for a user who started this process, on the socket for the daemon.
            answer(&failed);
            reply(socket, &failed);
            return 1;
        }
    };
    loop {
        let request = match receive(socket) {
            Ok(Some(request)) => request,
            Ok(None) => {
                cgroups.leave_shims(cgroup_parent);
                return 0;
            }
            Err(error) => {
                reply(socket, &ShimResponse::Failed { reason: format!("a request for a shim: {error}") });
                return 1;
            }
        };
        let (go_reader, go_writer) = match pipe_with(PipeFlags::CLOEXEC).map_err(failed("make a pipe")) {
            Ok(ends) => ends,
            Err(error) => {
                reply(socket, &ShimResponse::Failed { reason: error.to_string() });
                continue;
            }
        };
        // SAFETY: this process has one thread, so the child's memory is consistent.
        match unsafe { libc::fork() } {
            -1 => {
                reply(socket, &ShimResponse::Failed { reason: failed("fork")(io::Error::last_os_error()).to_string() })
            }
            0 => {
                drop(go_writer);
                // The child waits until its process id is stored, and exits if the zygote died before: nobody would
                // ever stop it.
                let is_stored = rustix::io::retry_on_intr(|| rustix::io::read(&go_reader, &mut [0u8; 1])) == Ok(1);
                drop(go_reader);
                return if is_stored { run_child(request, cgroups) } else { 1 };
            }
            child => {
                let stored = store_pid(child, &request.run).and_then(|()| Ok(rustix::io::write(&go_writer, b"!")?));
                reply(
                    socket,
                    &match stored {
                        Ok(_) => ShimResponse::Done,
                        Err(error) => ShimResponse::Failed {
                            reason: format!("store the process id of the container's shim: {error}"),
                        },
                    },
                );
            }
        }
    }
}

/// Initialises everything that the shims have in common.
fn prepare(cgroup_parent: &Path) -> Result<Cgroups, Error> {
    check_binary()?;
    close_inherited();
    // Separates this process and the shims from the daemon's terminal and process group.
    rustix::process::setsid().map_err(failed("make a session"))?;
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM, libc::SIGPIPE, libc::SIGCHLD] {
        // SAFETY: ignoring a signal installs no handler. Ignoring SIGCHLD lets the kernel reap children. The defaults
        // are restored before the container's program is executed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    let _ = rustix::thread::set_name(c"skep-zygote");
    std::env::set_current_dir("/").map_err(failed("change to /"))?;
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let cgroups = Cgroups::detect()?;
    cgroups.join_shims(cgroup_parent)?;
    Ok(cgroups)
}

/// Receives a request; `None` once the daemon has closed the socket.
fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<ForkRequest>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(STREAMS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut path = vec![0; MAX_PATH];
    let got = loop {
        match recvmsg(socket, &mut [IoSliceMut::new(&mut path)], &mut control, RecvFlags::CMSG_CLOEXEC) {
            Err(Errno::INTR) => {}
            // The daemon was killed before it read all answers.
            Err(Errno::CONNRESET) => return Ok(None),
            other => break other?,
        }
    };
    if got.bytes == 0 {
        return Ok(None);
    }
    let fds: Vec<OwnedFd> = control
        .drain()
        .filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(fds) => Some(fds),
            _ => None,
        })
        .flatten()
        .collect();
    let whole = !got.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC);
    match <[OwnedFd; STREAMS]>::try_from(fds) {
        Ok(streams) if whole => Ok(Some(ForkRequest { run: OsStr::from_bytes(&path[..got.bytes]).into(), streams })),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "it is malformed")),
    }
}

/// Stores the child's process id while the child waits, so that the id can't belong to another process.
fn store_pid(child: i32, run: &Path) -> io::Result<()> {
    write_atomic(&Dirs { run: run.to_owned(), state: PathBuf::new() }.shim_pid(), &ProcessId::of(child)?)
}

/// Runs the shim in the forked child.
fn run_child(request: ForkRequest, cgroups: Cgroups) -> i32 {
    // SAFETY: restores the default action, because the shim waits for its own children.
    unsafe { libc::signal(libc::SIGCHLD, libc::SIG_DFL) };
    for (fd, stream) in request.streams.iter().zip(0..) {
        if redirect_to(fd, &[stream]).is_err() {
            return 1;
        }
    }
    drop(request.streams);
    set_command_line(&request.run);
    match run_shim(cgroups) {
        Ok(()) => 0,
        Err(error) => {
            answer(&ShimResponse::Failed { reason: error.to_string() });
            1
        }
    }
}

/// Replaces this process's command line, so that `ps` shows which container the shim belongs to. The zygote's command
/// line reserves the space.
fn set_command_line(run: &Path) {
    let Some((start, end)) = memory::own_arguments() else { return };
    let mut line = [b"skep\0shim\0", run.as_os_str().as_bytes()].concat();
    let room = usize::try_from(end.saturating_sub(start)).unwrap_or(0);
    // The last byte stays zero: otherwise the kernel would also show the memory after it.
    line.truncate(room.saturating_sub(1));
    line.resize(room, 0);
    let _ =
        fs::OpenOptions::new().write(true).open("/proc/self/mem").and_then(|memory| memory.write_all_at(&line, start));
}

fn reply(socket: BorrowedFd<'_>, answer: &ShimResponse) {
    // If the daemon has closed the socket, the next receive reports it.
    let _ = send(socket, &line(answer), SendFlags::NOSIGNAL);
}
