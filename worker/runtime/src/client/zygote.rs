//! Starts the zygote, the process that forks the shims, and sends it requests, one at a time.
//!
//! The zygote is a child of the daemon and exits with it. The shims continue to run.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType,
    recv, sendmsg, shutdown, socketpair,
};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::Config;
use crate::shim::protocol::{MAX_LINE, ShimResponse};
use crate::shim::zygote::{MAX_PATH, STREAMS};

/// The longest that the zygote may take to exit after its socket is closed, and again after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes of a container's id that the shim's command line shows.
const MAX_SHOWN_ID: usize = 66;

/// A running zygote.
pub(super) struct Zygote {
    /// `None` after [`Drop`] took the process.
    process: Option<Child>,
    socket: OwnedFd,
    /// The longest that the zygote may take to fork a shim.
    answer_timeout: Duration,
}

impl Zygote {
    /// Starts a zygote, whose shims will be in the cgroup `shims` below `cgroup_parent`.
    pub(super) fn start(exe: &OwnedFd, cgroup_parent: &Path, config: &Config) -> io::Result<Self> {
        let (socket, theirs) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let process = Command::new(format!("/proc/self/fd/{}", exe.as_raw_fd()))
            .arg0("skep")
            .args(["shim", "zygote"])
            .arg(cgroup_parent)
            .arg(" ".repeat(config.run_dir.as_os_str().len() + MAX_SHOWN_ID))
            .env_clear()
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Zygote { process: Some(process), socket, answer_timeout: config.answer_timeout })
    }

    /// Whether the zygote has exited or is about to: otherwise it sends only answers, and none is pending.
    pub(super) fn has_exited(&self) -> bool {
        readable(self.socket.as_fd(), Instant::now()).unwrap_or(true)
    }

    /// Lets the zygote fork a shim for the run directory, with `streams` as its standard streams. Returns the zygote's
    /// answer; the shim writes its own answer to the second stream.
    pub(super) fn fork(&self, run: &Path, streams: [BorrowedFd<'_>; STREAMS]) -> io::Result<ShimResponse> {
        let path = run.as_os_str().as_bytes();
        if path.is_empty() || path.len() > MAX_PATH {
            return Err(io::ErrorKind::InvalidFilename.into());
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(STREAMS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&streams));
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        if let Err(errno) = sendmsg(&self.socket, &[io::IoSlice::new(path)], &mut control, flags) {
            // A zygote that failed to initialise has sent the reason.
            return self.answer().map_err(|_| errno.into());
        }
        if !readable(self.socket.as_fd(), Instant::now() + self.answer_timeout)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        match self.answer() {
            // The zygote exited without reading the request. Its message is read by the next call.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.answer(),
            other => other,
        }
    }

    fn answer(&self) -> io::Result<ShimResponse> {
        let mut answer = vec![0; MAX_LINE];
        let (count, _) = recv(&self.socket, &mut answer[..], RecvFlags::DONTWAIT)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(serde_json::from_slice(&answer[..count])?)
    }

    fn exits_in_time(&self) -> bool {
        let pid = self.process.as_ref().and_then(|process| Pid::from_raw(i32::try_from(process.id()).ok()?));
        pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok())
            .is_some_and(|handle| readable(handle.as_fd(), Instant::now() + EXIT_TIMEOUT).unwrap_or(false))
    }
}

impl Drop for Zygote {
    fn drop(&mut self) {
        let _ = shutdown(&self.socket, Shutdown::Both);
        let mut ended = self.exits_in_time();
        if !ended && let Some(process) = &mut self.process {
            let _ = process.kill();
            ended = self.exits_in_time();
        }
        let Some(mut process) = self.process.take() else { return };
        if ended {
            let _ = process.wait();
        } else {
            // The process is blocked in the kernel. A thread waits for it, so that no zombie is left.
            let reaper = std::thread::Builder::new().name("reaper".into());
            let _ = reaper.spawn(move || process.wait());
        }
    }
}

/// Whether a descriptor becomes readable, or its peer closes, before the deadline.
pub(super) fn readable(fd: BorrowedFd<'_>, deadline: Instant) -> io::Result<bool> {
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = Timespec::try_from(left).unwrap_or_default();
        // SIGCHLD interrupts the call, because tokio installs a handler for it.
        match poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&timeout)) {
            Err(rustix::io::Errno::INTR) => {}
            Ok(count) => return Ok(count > 0),
            Err(errno) => return Err(errno.into()),
        }
    }
}
