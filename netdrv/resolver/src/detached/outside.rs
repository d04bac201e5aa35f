//! The daemon's side: starts, finds and kills a process.

use std::fs::{self, DirBuilder, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{io, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid};
use skep_net_kernel::ns::Namespace;
use tokio::net::UnixStream;

use super::connection::Connection;

/// The running binary, also after its file was replaced.
const BINARY: &str = "/proc/self/exe";
/// How long the process may take to start, to answer, and to exit: it may get little CPU time.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a process runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Host {
    /// In a process of its own. The running binary must call its main function for the arguments `COMMAND DIRECTORY`.
    Process,
    /// In a thread of the running binary, with its privileges. For binaries other than `skep`.
    #[default]
    Thread,
}

/// A running process. It continues if this value is dropped.
#[derive(Debug)]
pub struct Detached {
    /// The connection to it.
    pub connection: Connection,
    /// The file name of its socket.
    pub name: String,
    /// `None` for a thread.
    pidfd: Option<OwnedFd>,
}

impl Detached {
    /// Starts `skep COMMAND DIRECTORY`, or a thread with `serve`, in `namespace`. It listens on the socket `name`.
    pub fn start(
        host: Host,
        command: &str,
        directory: &Path,
        name: String,
        namespace: &Namespace,
        serve: fn(UnixListener, &File) -> io::Result<()>,
    ) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let opened = File::open(directory)?;
        let path = short_path(&opened, &name);
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        // The connection waits in the listener until the process accepts it.
        let stream = std::os::unix::net::UnixStream::connect(&path)?;
        stream.set_nonblocking(true)?;
        let stream = UnixStream::from_std(stream)?;
        let started = namespace.run(|| match host {
            Host::Process => spawn(command, directory, listener).map(Some),
            Host::Thread => {
                thread::Builder::new().name(command.into()).spawn(move || serve(listener, &opened)).map(|_| None)
            }
        });
        let pid = started
            .map_err(io::Error::other)
            .flatten()
            .inspect_err(|_| drop(fs::remove_file(directory.join(&name))))?;
        Ok(Self::new(stream, name, pid))
    }

    /// Connects to the processes in `directory`, which run as `user`. Removes the sockets of those that have ended.
    pub async fn find(directory: &Path, user: u32) -> io::Result<Vec<Self>> {
        let (opened, mut found) = (File::open(directory)?, Vec::new());
        for name in fs::read_dir(directory)?.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
            let path = short_path(&opened, &name);
            let Ok(stream) = UnixStream::connect(&path).await else {
                let _ = fs::remove_file(&path);
                continue;
            };
            let peer = stream.peer_cred().ok().filter(|peer| peer.uid() == user);
            found.push(Self::new(stream, name, peer.and_then(|peer| Pid::from_raw(peer.pid()?))));
        }
        Ok(found)
    }

    fn new(stream: UnixStream, name: String, pid: Option<Pid>) -> Self {
        let pidfd = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        if let Some(pid) = pid {
            // An upgrade without a service manager keeps the daemon's process, so an earlier daemon's process can be a
            // child, too. If it is none, the call returns at once.
            let reap = move || rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty())).is_ok();
            let _ = thread::Builder::new().name("reaper".into()).stack_size(64 << 10).spawn(reap);
        }
        Self { connection: Connection(stream), name, pidfd }
    }

    /// Whether it is a thread, which can't be killed.
    #[must_use]
    pub fn is_thread(&self) -> bool {
        self.pidfd.is_none()
    }

    /// Kills the process if it runs, and waits until it has closed its sockets.
    pub async fn kill(&self) {
        let Some(pidfd) = &self.pidfd else { return };
        if pidfd_send_signal(pidfd, Signal::KILL).is_ok()
            && let (Ok(pidfd), Ok(limit)) = (pidfd.try_clone(), Timespec::try_from(RESPONSE_TIMEOUT))
        {
            let wait = move || poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&limit)).is_ok();
            let _ = tokio::task::spawn_blocking(wait).await;
        }
    }
}

fn spawn(verb: &str, directory: &Path, listener: UnixListener) -> io::Result<Pid> {
    let mut command = Command::new(BINARY);
    command.arg0("skep").arg(verb).arg(std::path::absolute(directory)?).env_clear();
    command.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).stderr(Stdio::null());
    Ok(Pid::from_child(&command.spawn()?))
}

/// Identifies the running binary. While a process runs it, nobody can change the file or reuse its inode.
pub fn binary_name() -> io::Result<String> {
    fs::metadata(BINARY).map(|file| format!("{}-{}", file.dev(), file.ino()))
}

/// A path of a file in `directory` that fits into the address of a socket.
fn short_path(directory: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()).into()
}
