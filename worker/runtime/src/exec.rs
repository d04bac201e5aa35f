//! The client's side of exec: what another program in a container inherits from the container, and how it is started.
//!
//! A helper process enters the container (see `shim::exec`), so that a container that hangs does not block the daemon.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::shim::exec::ExecRequest;
use crate::shim::protocol::framed;
use crate::shim::terminal;
use crate::spec::ContainerSpec;

/// The longest that the helper may take to read its request, when CPUs are busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long killed processes may take to exit. One that waits for a disk exits later.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of checks for killed processes.
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes of the reason why a program can't be executed.
const MAX_REASON: u64 = 4096;

/// Another program for a running container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecSpec {
    /// Program and arguments.
    pub args: Vec<String>,
    /// Added to the container's environment; replaces variables of the same name.
    pub env: Vec<String>,
    /// Working directory; the container's own by default. Must exist.
    pub cwd: Option<String>,
    /// As [`crate::ProcessSpec::user`]; the container's own by default.
    pub user: Option<String>,
    /// Its standard streams are one terminal.
    pub tty: bool,
    /// Rows and columns of the terminal.
    pub terminal_size: Option<(u16, u16)>,
    /// It runs with all privileges of the node.
    pub privileged: bool,
    /// The program continues when its [`Exec`] is dropped, and its output is discarded.
    pub detached: bool,
}

impl ExecSpec {
    pub(crate) fn apply(&self, spec: &mut ContainerSpec) {
        spec.process.args.clone_from(&self.args);
        spec.process.env.extend(self.env.iter().cloned());
        if let Some(cwd) = &self.cwd {
            spec.process.cwd.clone_from(cwd);
        }
        if let Some(user) = &self.user {
            spec.process.user.clone_from(user);
            spec.process.groups.clear();
        }
        spec.streams.tty = self.tty;
        spec.streams.terminal_size = self.terminal_size;
        spec.security.privileged |= self.privileged;
        // These only matter when the container is created.
        spec.filesystem.mounts.clear();
        spec.filesystem.files.clear();
    }
}

/// Sets the size of a terminal.
///
/// # Errors
/// The terminal is closed.
pub fn resize_terminal(terminal: &OwnedFd, rows: u16, columns: u16) -> io::Result<()> {
    terminal::resize(terminal, (rows, columns))
}

/// A program running in a container. Dropping this kills the program, unless the program is detached.
#[derive(Debug)]
pub struct Exec {
    /// The non-blocking terminal, if the program has one; then the other streams are `None`.
    pub terminal: Option<OwnedFd>,
    /// Standard input of the program. Dropping it closes the stream.
    pub stdin: Option<ChildStdin>,
    /// Standard output of the program.
    pub stdout: Option<ChildStdout>,
    /// Standard error of the program. Contains the reason if the program can't be executed.
    pub stderr: Option<ChildStderr>,
    helper: Child,
}

/// The process of a program.
#[derive(Debug, Clone)]
pub struct ExecProcess {
    helper: u32,
}

impl ExecProcess {
    /// Its process id on the node; `None` before the program runs and after it has ended.
    pub fn pid(&self) -> Option<i32> {
        let helper = procfs::process::Process::new(self.helper.cast_signed()).ok()?;
        Some(helper.task_main_thread().ok()?.children().ok()?.first()?.cast_signed())
    }

    /// Sends a signal to the program, and not to its child processes.
    ///
    /// # Errors
    /// The program does not run, or the number is not that of a standard signal.
    pub fn signal(&self, number: i32) -> io::Result<()> {
        let signal = Signal::from_named_raw(number).ok_or(rustix::io::Errno::INVAL)?;
        let program = self.pid().and_then(Pid::from_raw).ok_or(rustix::io::Errno::SRCH)?;
        Ok(kill_process(program, signal)?)
    }
}

impl Exec {
    pub(crate) async fn start(exe: &OwnedFd, request: &ExecRequest) -> io::Result<Self> {
        let (tty, detached, request) = (request.spec.streams.tty, request.detached, framed(request)?);
        let (ours, theirs) = UnixStream::pair()?;
        let output = |piped: bool| if piped { Stdio::piped() } else { Stdio::null() };
        let mut helper = Command::new(format!("/proc/self/fd/{}", exe.as_raw_fd()))
            .arg0("skep")
            .args(["shim", "exec"])
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(if tty { Stdio::from(OwnedFd::from(theirs)) } else { output(!detached) })
            // Also with a terminal: an error while creating the terminal is written here.
            .stderr(Stdio::piped())
            .kill_on_drop(!detached)
            .process_group(0)
            .spawn()?;
        let mut stdin = helper.stdin.take();
        if let Some(stdin) = &mut stdin {
            match tokio::time::timeout(REQUEST_TIMEOUT, stdin.write_all(&request)).await {
                Ok(Ok(())) => {}
                // The helper exited at once. Its exit code and standard error say why.
                Ok(Err(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            }
        }
        let mut exec =
            Exec { terminal: None, stdin, stdout: helper.stdout.take(), stderr: helper.stderr.take(), helper };
        if detached {
            exec.stdin = None;
        }
        if tty {
            // Returns when the helper exits, at the latest.
            let received = tokio::task::spawn_blocking(move || terminal::receive(&ours, 1));
            let terminal = match tokio::time::timeout(REQUEST_TIMEOUT, received).await {
                Ok(received) => received.map_err(io::Error::other)??.1,
                Err(_) => return Err(io::ErrorKind::TimedOut.into()),
            };
            terminal.iter().try_for_each(|terminal| rustix::io::ioctl_fionbio(terminal, true))?;
            exec.terminal = terminal;
        }
        Ok(exec)
    }

    /// Waits until a detached program is executed: its helper's standard error is closed then. Returns the reason if it
    /// can't be.
    pub(crate) async fn failure(&mut self) -> io::Result<Option<String>> {
        let Some(errors) = self.stderr.take() else { return Ok(None) };
        let (mut errors, mut reason) = (errors.take(MAX_REASON), String::new());
        let read = tokio::time::timeout(REQUEST_TIMEOUT, errors.read_to_string(&mut reason)).await;
        read.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        Ok(Some(reason.trim_end().to_owned()).filter(|reason| !reason.is_empty()))
    }

    /// The program's process; `None` after it has ended. Valid for as long as this value has not waited for the end.
    pub fn process(&self) -> Option<ExecProcess> {
        self.helper.id().map(|helper| ExecProcess { helper })
    }

    /// Kills the program and its child processes, except those that have created a session of their own.
    pub async fn kill(&mut self) {
        let Some(process) = self.process() else { return };
        if let Some(program) = process.pid().and_then(Pid::from_raw) {
            let _ = tokio::task::spawn_blocking(move || kill_session(program)).await;
        } else if let Some(helper) = Pid::from_raw(process.helper.cast_signed()) {
            // A program that is forked right now is in the group of its helper.
            let _ = kill_process_group(helper, Signal::KILL);
        }
    }

    /// Waits until the program has ended. Returns its exit code, 128 + signal, 126 or 127 if the program can't be
    /// executed, or 125 if the container could not be entered. The future can be dropped and the call repeated.
    pub async fn wait(&mut self) -> io::Result<i32> {
        use std::os::unix::process::ExitStatusExt;
        let status = self.helper.wait().await?;
        Ok(status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(255))
    }
}

/// Kills the session of `leader`, and blocks until its processes have exited.
fn kill_session(leader: Pid) {
    // It may not have created its session yet.
    let _ = kill_process(leader, Signal::KILL);
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let groups = process_groups(leader);
        for group in &groups {
            let _ = kill_process_group(*group, Signal::KILL);
        }
        if groups.is_empty() || Instant::now() >= deadline {
            return;
        }
        std::thread::sleep(KILL_INTERVAL);
    }
}

/// The group of each live process in a session. Programs such as `timeout` create groups of their own.
fn process_groups(session: Pid) -> Vec<Pid> {
    let processes = procfs::process::all_processes().into_iter().flatten();
    let stats = processes.filter_map(|process| process.ok()?.stat().ok());
    let members = stats.filter(|stat| stat.session == session.as_raw_nonzero().get() && stat.state != 'Z');
    members.filter_map(|stat| Pid::from_raw(stat.pgrp)).collect()
}
