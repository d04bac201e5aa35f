//! The event loop of a shim: waits for output, requests and the container's end.
//!
//! Output is handled before the container's end, so that no output is lost. Every buffer has a limit, slow
//! clients are disconnected, and a call in the loop blocks only while the container holds the lock of a pipe, or of
//! a file that it extends.

use std::io::{self, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::attached::{Attached, Input};
use super::create::{CreatedContainer, bind};
use super::fence::FenceProcesses;
use super::logs::{Lines, LogWriter};
use super::protocol::{Attach, MAX_LINE, Request, ShimResponse, line};
use super::{Error, failed, memory, reap, terminal};
use crate::cgroup::Cgroups;
use crate::state::{Dirs, send_signal, write_atomic};

/// The most clients that wait for an answer, and the most attached clients.
const MAX_CLIENTS: usize = 64;
/// The most bytes that are read from one output before the others are read.
const CHUNK: usize = 16 << 10;
/// The most bytes that are read from each output after the container has ended: the largest pipe that a process without
/// privileges can have.
const MAX_DRAIN: usize = 1 << 20;
/// The most bytes of an exec error that are kept.
const MAX_REASON: usize = 4096;
/// How long attached clients may take to read the remaining output after the container has ended.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the container's start the shim returns its memory. Until then it needs its code for the daemon, and
/// for the end of a short program.
const RELEASE_DELAY: Duration = Duration::from_millis(10);

/// The state of the container's process.
enum Phase {
    Created,
    Starting,
    Running,
    /// The program could not be executed, for this reason.
    Failed(String),
}

struct ShimClient {
    stream: UnixStream,
    input: Vec<u8>,
    /// Whether the client waits for the answer to [`Request::Start`].
    starts: bool,
    /// Set when the client asked to attach.
    attaches: Option<Attach>,
}

/// The container's standard output, standard error or terminal.
struct OutputSource {
    fd: Option<OwnedFd>,
    lines: Lines,
}

/// A shim whose container was created.
pub(super) struct Shim {
    dirs: Dirs,
    cgroup: PathBuf,
    cgroups: Cgroups,
    program: MainProcess,
    outputs: Vec<OutputSource>,
    input: Input,
    /// Whether the standard input is closed when the first client that writes to it disconnects.
    stdin_once: bool,
    /// Whether the container has a terminal.
    tty: bool,
    log: LogWriter,
    listener: UnixListener,
    clients: Vec<ShimClient>,
    attached: Vec<Attached>,
    /// When to call [`memory::release_memory`].
    release_at: Option<Instant>,
}

/// The container's first process.
struct MainProcess {
    pid: i32,
    pidfd: OwnedFd,
    phase: Phase,
    /// Writing one byte starts the program.
    start: Option<OwnedFd>,
    started_at: Option<Timestamp>,
    /// Closed when the program is executed; otherwise contains the reason why that failed.
    exec_error: OwnedFd,
    reason: Vec<u8>,
    fence: Option<FenceProcesses>,
}

/// An event that the loop waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PollEvent {
    End,
    Connection,
    Exec,
    Output(usize),
    Input,
    Client(usize),
    Attached(usize),
}

impl Shim {
    pub(super) fn new(
        dirs: Dirs,
        cgroup: PathBuf,
        cgroups: Cgroups,
        stdin_once: bool,
        made: CreatedContainer,
    ) -> Result<Self, Error> {
        let tty = made.stderr.is_none();
        let log = LogWriter::new(dirs.logs(), made.log).map_err(failed("open the log"))?;
        let listener = bind(&dirs.socket()).map_err(failed("bind the socket"))?;
        listener.set_nonblocking(true).map_err(failed("bind the socket"))?;
        let mut outputs = vec![OutputSource { fd: Some(made.stdout), lines: Lines::new("stdout") }];
        outputs.extend(made.stderr.map(|fd| OutputSource { fd: Some(fd), lines: Lines::new("stderr") }));
        Ok(Shim {
            dirs,
            cgroup,
            cgroups,
            program: MainProcess {
                pid: made.pid,
                pidfd: made.pidfd,
                phase: Phase::Created,
                start: Some(made.start),
                started_at: None,
                exec_error: made.exec_error,
                reason: Vec::new(),
                fence: made.fence,
            },
            outputs,
            input: Input::new(made.stdin),
            stdin_once,
            tty,
            log,
            listener,
            clients: Vec::new(),
            attached: Vec::new(),
            release_at: None,
        })
    }

    /// Runs until the container has ended and its exit status is stored.
    pub(super) fn run(mut self) {
        loop {
            let ready = self.wait();
            // Before any output, so that the daemon learns of a program that blocks its pipe at once.
            if matches!(self.program.phase, Phase::Starting) {
                self.read_exec_result();
            }
            for (event, _) in &ready {
                if let PollEvent::Output(index) = event {
                    self.read_output(*index);
                }
            }
            let is_ready = |wanted| ready.iter().any(|(event, _)| *event == wanted);
            if is_ready(PollEvent::End) {
                return self.finish();
            }
            match ready.iter().find(|(event, _)| *event == PollEvent::Input) {
                // A full terminal without a process is always ready, and yet refuses each write.
                Some((_, flags)) if flags.contains(PollFlags::HUP) => self.input.discard(),
                Some(_) => self.input.send(),
                None => {}
            }
            self.serve_attached(&ready);
            self.serve(&ready);
            if is_ready(PollEvent::Connection) {
                self.accept();
            }
        }
    }

    /// Waits for events.
    fn wait(&mut self) -> Vec<(PollEvent, PollFlags)> {
        debug_assert!(self.clients.len().max(self.attached.len()) <= MAX_CLIENTS, "the clients of a shim have a limit");
        let mut events = vec![PollEvent::End, PollEvent::Connection];
        let mut fds = vec![PollFd::new(&self.program.pidfd, PollFlags::IN), PollFd::new(&self.listener, PollFlags::IN)];
        if matches!(self.program.phase, Phase::Starting) {
            events.push(PollEvent::Exec);
            fds.push(PollFd::new(&self.program.exec_error, PollFlags::IN));
        }
        // Without reading the output, the container blocks until its clients have read theirs.
        let is_full = self.attached.iter().any(Attached::is_full);
        for (index, output) in self.outputs.iter().enumerate().filter(|_| !is_full) {
            if let Some(fd) = &output.fd {
                events.push(PollEvent::Output(index));
                fds.push(PollFd::new(fd, PollFlags::IN));
            }
        }
        if let Some(writer) = self.input.writer.as_ref().filter(|_| self.input.has_pending()) {
            events.push(PollEvent::Input);
            fds.push(PollFd::new(writer, PollFlags::OUT));
        }
        for (index, client) in self.clients.iter().enumerate() {
            events.push(PollEvent::Client(index));
            fds.push(PollFd::new(&client.stream, PollFlags::IN));
        }
        for (index, client) in self.attached.iter().enumerate() {
            // With no flags, poll(2) still reports that the connection was closed.
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, client.writes() && !self.input.is_full());
            flags.set(PollFlags::OUT, client.has_pending());
            events.push(PollEvent::Attached(index));
            fds.push(PollFd::new(&client.stream, flags));
        }
        let left = self.release_at.map(|at| at.saturating_duration_since(Instant::now()));
        let timeout = left.filter(|left| !left.is_zero()).and_then(|left| Timespec::try_from(left).ok());
        // Directly before the wait, because each function that runs afterwards maps 64 kB of the binary again.
        if self.release_at.take_if(|_| timeout.is_none()).is_some() {
            memory::release_memory();
        }
        if poll(&mut fds, timeout.as_ref()).is_err() {
            return Vec::new();
        }
        let found = events.into_iter().zip(fds.iter().map(PollFd::revents));
        found.filter(|(_, flags)| !flags.is_empty()).collect()
    }

    /// Reads input from attached clients, sends output to them, and removes those that have disconnected.
    fn serve_attached(&mut self, ready: &[(PollEvent, PollFlags)]) {
        let mut attached = std::mem::take(&mut self.attached);
        let mut index = 0;
        attached.retain_mut(|client| {
            let found = ready.iter().find(|(event, _)| *event == PollEvent::Attached(index));
            index += 1;
            let Some((_, flags)) = found else { return true };
            let wrote = client.writes();
            // After a disconnect, more than one buffer of input may be left.
            while wrote && flags.intersects(PollFlags::IN | PollFlags::HUP) {
                if !client.read(&mut self.input) || !flags.contains(PollFlags::HUP) {
                    break;
                }
            }
            let is_there = client.send().is_ok() && !flags.intersects(PollFlags::HUP | PollFlags::ERR);
            if wrote && !(is_there && client.writes()) && self.stdin_once && !self.tty {
                self.input.end();
            }
            is_there
        });
        self.attached = attached;
    }

    /// Reads one chunk of output. Returns its length.
    fn read_output(&mut self, index: usize) -> usize {
        let output = &mut self.outputs[index];
        let Some(fd) = &output.fd else { return 0 };
        // Not initialised, because untouched stack pages use no memory.
        let mut buffer = [MaybeUninit::uninit(); CHUNK];
        match rustix::io::read(fd, &mut buffer) {
            Ok(([], _)) => {}
            Ok((bytes, _)) => {
                output.lines.push(bytes, Timestamp::now(), &mut self.log);
                for client in &mut self.attached {
                    client.push(bytes, index > 0, self.tty);
                    // An error means that the client has disconnected. The next iteration removes the client.
                    let _ = client.send();
                }
                return bytes.len();
            }
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return 0,
            // A read from a terminal whose other end is closed fails with EIO.
            Err(_) => {}
        }
        output.fd = None;
        0
    }

    /// Process 1 closes this pipe by executing the program. If that fails, it writes the reason first.
    fn read_exec_result(&mut self) {
        let mut buffer = [MaybeUninit::uninit(); MAX_REASON];
        match rustix::io::read(&self.program.exec_error, &mut buffer) {
            Ok(([], _)) => {}
            Ok((bytes, _)) => {
                let room = MAX_REASON.saturating_sub(self.program.reason.len());
                self.program.reason.extend_from_slice(&bytes[..bytes.len().min(room)]);
                return;
            }
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return,
            Err(_) => {}
        }
        let answer = if self.program.reason.is_empty() {
            self.program.started_at = Some(Timestamp::now());
            self.program.phase = Phase::Running;
            ShimResponse::Running { pid: self.program.pid, started_at: self.program.started_at }
        } else {
            let reason = String::from_utf8_lossy(&self.program.reason).into_owned();
            self.program.phase = Phase::Failed(reason.clone());
            ShimResponse::Failed { reason }
        };
        // Ignored: without the file, the daemon asks.
        let _ = write_atomic(&self.dirs.running(), &answer);
        let bytes = line(&answer);
        self.clients
            .retain_mut(|client| !std::mem::take(&mut client.starts) || client.stream.write_all(&bytes).is_ok());
        self.release_at = Some(Instant::now() + RELEASE_DELAY);
    }

    fn accept(&mut self) {
        if let Ok((stream, _)) = self.listener.accept()
            && self.clients.len() < MAX_CLIENTS
            && stream.set_nonblocking(true).is_ok()
        {
            self.clients.push(ShimClient { stream, input: Vec::new(), starts: false, attaches: None });
        }
    }

    /// Reads and answers requests. Disconnects clients that send invalid requests or don't read.
    fn serve(&mut self, ready: &[(PollEvent, PollFlags)]) {
        for (index, mut client) in std::mem::take(&mut self.clients).into_iter().enumerate() {
            let is_ready = ready.iter().any(|(event, _)| *event == PollEvent::Client(index));
            if is_ready && self.serve_one(&mut client).is_err() {
                continue;
            }
            match client.attaches {
                None => self.clients.push(client),
                Some(wants) => {
                    self.input.push(&client.input);
                    self.attached.push(Attached::new(client.stream, wants));
                }
            }
        }
    }

    fn serve_one(&mut self, client: &mut ShimClient) -> io::Result<()> {
        let mut buffer = [0u8; 512];
        match client.stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => client.input.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        }
        while let Some(end) = client.input.iter().position(|byte| *byte == b'\n') {
            let request: Request = serde_json::from_slice(&client.input[..end])?;
            client.input.drain(..=end);
            if let Some(answer) = self.handle(request, client) {
                client.stream.write_all(&line(&answer))?;
            }
            if client.attaches.is_some() {
                // All further bytes are input for the container.
                return Ok(());
            }
        }
        if client.input.len() > MAX_LINE { Err(io::ErrorKind::InvalidData.into()) } else { Ok(()) }
    }

    fn handle(&mut self, request: Request, client: &mut ShimClient) -> Option<ShimResponse> {
        let failed = |reason: String| Some(ShimResponse::Failed { reason });
        match request {
            Request::Wait => None,
            Request::State => Some(match &self.program.phase {
                Phase::Created | Phase::Starting => ShimResponse::Created,
                Phase::Running => ShimResponse::Running { pid: self.program.pid, started_at: self.program.started_at },
                Phase::Failed(reason) => ShimResponse::Failed { reason: reason.clone() },
            }),
            Request::Start => match &self.program.phase {
                Phase::Created => match self.program.start.take().map(|start| rustix::io::write(start, b"!")) {
                    Some(Ok(_)) => {
                        self.program.phase = Phase::Starting;
                        client.starts = true;
                        None
                    }
                    _ => failed("process 1 of the container has exited".to_owned()),
                },
                Phase::Starting => {
                    client.starts = true;
                    None
                }
                Phase::Running => {
                    Some(ShimResponse::Running { pid: self.program.pid, started_at: self.program.started_at })
                }
                Phase::Failed(reason) => failed(reason.clone()),
            },
            Request::Signal(signal) => match send_signal(&self.program.pidfd, signal) {
                Ok(()) => Some(ShimResponse::Done),
                Err(error) => failed(format!("signal {signal}: {error}")),
            },
            Request::Attach(wants) if self.attached.len() < MAX_CLIENTS => {
                client.attaches = Some(wants);
                Some(ShimResponse::Done)
            }
            Request::Attach(_) => failed(format!("{MAX_CLIENTS} clients are attached already")),
            Request::Resize(rows, columns) => match &self.outputs[0].fd {
                Some(terminal) if self.tty => match terminal::resize(terminal, (rows, columns)) {
                    Ok(()) => Some(ShimResponse::Done),
                    Err(error) => failed(format!("the terminal can't be resized: {error}")),
                },
                _ => failed("the container has no terminal".to_owned()),
            },
        }
    }

    fn finish(mut self) {
        if matches!(self.program.phase, Phase::Starting) {
            // The first call reads the reason, the second one the end of the pipe.
            self.read_exec_result();
            self.read_exec_result();
        }
        // All processes of the container have ended, so no more output follows.
        for index in 0..self.outputs.len() {
            let mut left = MAX_DRAIN;
            while left > 0 {
                match self.read_output(index) {
                    0 => break,
                    count => left = left.saturating_sub(count),
                }
            }
            self.outputs[index].lines.finish(Timestamp::now(), &mut self.log);
        }
        let reason = match self.program.phase {
            Phase::Failed(reason) => Some(reason),
            _ => self
                .program
                .fence
                .filter(FenceProcesses::has_expired)
                .map(|_| "stopped because its volume may have failed over to the standby".into()),
        };
        self.attached.iter_mut().for_each(Attached::send_rest);
        reap::finish(&self.dirs, &self.cgroups, &self.cgroup, &self.program.pidfd, self.program.started_at, reason);
        // Clients that wait for the container's end don't have to wait for slow readers.
        self.clients.clear();
        drain_clients(self.attached);
    }
}

/// Sends the remaining output to attached clients, until the deadline.
fn drain_clients(mut attached: Vec<Attached>) {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    loop {
        attached.retain_mut(|client| client.send().is_ok() && client.has_pending());
        let left = deadline.saturating_duration_since(Instant::now());
        if attached.is_empty() || left.is_zero() {
            return;
        }
        let mut fds: Vec<_> = attached.iter().map(|client| PollFd::new(&client.stream, PollFlags::OUT)).collect();
        let _ = poll(&mut fds, Timespec::try_from(left).ok().as_ref());
    }
}
