//! `docker exec`: additional processes in running containers. They end with the daemon at the latest.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::frames::{self, Output};
use skep_lifecycle::Request;
use skep_proto::v1::LocalContainer;
use skep_runtime::{Exec, ExecProcess, ExecSpec, resize_terminal};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream, Interest, Join, duplex};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use tokio::task::coop::cooperative;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::container::{Containers, stream_thread};
use crate::error::{Error, Result};
use crate::events::Action;
use crate::new_id;

/// Maximum number of stored exec instances, both running and ended.
const MAX_EXECS: usize = 1000;
/// The exit code of a program that ends with the daemon: 128 and SIGKILL.
const EXIT_KILLED: i32 = 137;
/// The exit code if the program's own code or a part of its output is lost.
const EXIT_UNKNOWN: i32 = 255;
/// How long output is still read after the process has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Output that is waiting after that time is still sent, up to this many bytes: what two pipes of the largest size
/// hold.
const MAX_LATE_BYTES: usize = 2 << 20;
/// How long a client may take to read the rest of the output. Long, because it may be a pager, or write to a slow disk.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a program that was started may have no process.
const PROCESS_START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a question about an ended program waits for the confirmation of its relay, which needs a new connection.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long [`ExecGuard::kill`] waits. The processes of a paused container may exit only when it continues.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of checks for the process id, and for that confirmation.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Bytes read from a program at once, and the size of its pipes. The kernel provides this memory only when it is used.
const CHUNK: usize = 256 << 10;

/// The output and the input of a program. They are buffers in this process: with a socket, the kernel would copy each
/// byte twice more.
///
/// `splice` would pass on references to the program's pages. A slow client would then get later changes of a file that
/// `cat` has sent.
pub type ExecStreams = Join<DuplexStream, DuplexStream>;

/// A program that a user wants to run in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecConfig {
    /// Program, environment, user, terminal.
    pub program: ExecSpec,
    /// The keys that detach a client from its terminal; empty: the default ones.
    pub detach_keys: String,
    /// Clients can write to its standard input.
    pub stdin: bool,
    /// Clients receive its standard output.
    pub stdout: bool,
    /// Clients receive its standard error.
    pub stderr: bool,
}

/// The state of an exec instance.
#[derive(Debug, Clone, Default)]
pub struct ExecInfo {
    /// Id of the exec instance.
    pub id: String,
    /// Id of the container.
    pub container_id: String,
    /// The requested configuration.
    pub config: ExecConfig,
    /// Whether it runs.
    pub running: bool,
    /// The exit code, once the process has exited.
    pub exit_code: Option<i32>,
    /// Process id on the node; 0: not started.
    pub pid: i32,
    /// The manager that passes its streams on, until it confirms that it has sent all output to the client.
    pub relay: Option<String>,
}

/// Kills a program and its child processes when it is dropped. Has no effect once the program has exited.
#[derive(Debug)]
pub struct ExecGuard {
    kill: DropGuard,
    exited: CancellationToken,
}

impl ExecGuard {
    /// Like dropping the guard, but waits until the processes have exited.
    pub async fn kill(self) {
        drop(self.kill);
        let _ = tokio::time::timeout(KILL_TIMEOUT, self.exited.cancelled()).await;
    }
}

#[derive(Debug)]
struct ExecEntry {
    container: Arc<LocalContainer>,
    /// How many runs of the container had ended when the instance was created. It belongs to the run after these.
    earlier_runs: u64,
    info: Mutex<ExecInfo>,
    /// The terminal of the program while it runs.
    terminal: Mutex<Option<OwnedFd>>,
    /// The process of the program while it runs.
    process: Mutex<Option<ExecProcess>>,
    /// Cancelled to kill the program.
    kill: CancellationToken,
    /// Cancelled when the program has exited. Its output may not be sent yet.
    exited: CancellationToken,
}

impl ExecEntry {
    /// Waits for the exit code of the program, and kills it on request.
    async fn wait(&self, exec: &mut Exec) -> i32 {
        let _exited = self.exited.clone().drop_guard();
        if self.kill.run_until_cancelled(exec.wait()).await.is_none() {
            exec.kill().await;
        }
        exec.wait().await.unwrap_or(EXIT_UNKNOWN)
    }

    /// Records the end of the program. Returns the id of the exec instance.
    fn ended(&self, exit_code: i32) -> String {
        *self.terminal.lock() = None;
        *self.process.lock() = None;
        let mut info = self.info.lock();
        (info.running, info.exit_code) = (false, Some(exit_code));
        info.id.clone()
    }
}

/// The exec instances of this node, by id.
#[derive(Debug, Default)]
pub(crate) struct Execs(Mutex<BTreeMap<String, Arc<ExecEntry>>>);

impl Execs {
    fn find(&self, id: &str) -> Result<Arc<ExecEntry>> {
        self.0.lock().get(id).cloned().ok_or_else(|| Error::NotFound { kind: "exec instance", name: id.to_owned() })
    }

    fn add(&self, entry: ExecEntry) -> Result<()> {
        let mut all = self.0.lock();
        if all.len() >= MAX_EXECS {
            let over = |entry: &Arc<ExecEntry>| entry.info.lock().exit_code.is_some();
            let idle = |entry: &Arc<ExecEntry>| !entry.info.lock().running;
            // Instances that were never started are evicted last.
            let old = all.iter().find(|(_, entry)| over(entry)).or_else(|| all.iter().find(|(_, entry)| idle(entry)));
            let old = old.map(|(id, _)| id.clone());
            let old = old.ok_or_else(|| {
                Error::conflict(format!("too many exec sessions on this node (limit: {MAX_EXECS})"), "end some first")
            })?;
            all.remove(&old);
        }
        let id = entry.info.lock().id.clone();
        all.insert(id, Arc::new(entry));
        debug_assert!(all.len() <= MAX_EXECS, "the exec instances of a node have a limit");
        Ok(())
    }

    /// Removes the exec instances of a container.
    pub(crate) fn forget(&self, container: &str) {
        self.0.lock().retain(|_, entry| entry.container.id != container || entry.info.lock().running);
    }
}

/// A command as Docker's events have it: there is a space after the program also without arguments.
fn shown(args: &[String]) -> String {
    args.split_first().map(|(program, args)| format!("{program} {}", args.join(" "))).unwrap_or_default()
}

impl Containers {
    /// Creates an exec instance in a running container. Returns its id.
    ///
    /// # Errors
    /// The container does not run or is paused, or too many programs run.
    pub fn create_exec(&self, reference: &str, config: ExecConfig) -> Result<String> {
        let entry = self.find(reference)?;
        let container = entry.record();
        self.answer(&entry, Request::Exec)?;
        if config.program.args.iter().all(String::is_empty) {
            return Err(Error::Invalid("No exec command specified".to_owned()));
        }
        if let Some(directory) = config.program.cwd.as_ref().filter(|directory| !directory.is_empty()) {
            let real = skep_common::container::normalize(Path::new(directory));
            if real.is_none_or(|real| ["/proc", "/sys"].iter().any(|kernels| real.starts_with(kernels))) {
                let text = format!("working directory {directory:?}: it must be absolute, and not in /proc or /sys");
                return Err(Error::Invalid(text));
            }
        }
        let id = new_id();
        let command = shown(&config.program.args);
        let info = ExecInfo { id: id.clone(), container_id: container.id.clone(), config, ..ExecInfo::default() };
        self.0.execs.add(ExecEntry {
            container: Arc::clone(&container),
            earlier_runs: entry.run_state.borrow().ends,
            info: Mutex::new(info),
            terminal: Mutex::default(),
            process: Mutex::default(),
            kill: CancellationToken::new(),
            exited: CancellationToken::new(),
        })?;
        self.emit(&container, Action::ExecCreate { exec_id: id.clone(), command });
        Ok(id)
    }

    /// Ties the program of an exec instance to the returned guard.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn guard_exec(&self, id: &str) -> Result<ExecGuard> {
        let entry = self.0.execs.find(id)?;
        Ok(ExecGuard { kill: entry.kill.clone().drop_guard(), exited: entry.exited.clone() })
    }

    /// Returns the state of an exec instance.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn inspect_exec(&self, id: &str) -> Result<ExecInfo> {
        let entry = self.0.execs.find(id)?;
        let until = Instant::now() + PROCESS_START_TIMEOUT;
        loop {
            let (info, process) = (entry.info.lock().clone(), entry.process.lock().clone());
            let pid = process.and_then(|process| process.pid()).unwrap_or(0);
            // It has just been started, and has no process yet.
            if info.running && pid == 0 && Instant::now() < until {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            return Ok(ExecInfo { pid, ..info });
        }
    }

    /// Like [`Self::inspect_exec`], for a client that asks through `relay`. The failure of another relay looks like the
    /// end of the output, and Docker's client takes a missing exit code for 0. So without the confirmation of that
    /// relay, the code is 255, also while the program runs.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn inspect_exec_through(&self, id: &str, relay: Option<&str>) -> Result<ExecInfo> {
        let until = Instant::now() + CONFIRMATION_TIMEOUT;
        loop {
            let info = self.inspect_exec(id).await?;
            if info.relay.is_none() || info.relay.as_deref() == relay || info.exit_code.is_some_and(|code| code != 0) {
                return Ok(info);
            }
            if info.running || Instant::now() >= until {
                return Ok(ExecInfo { exit_code: Some(EXIT_UNKNOWN), ..info });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Records that `relay` has sent all output of an ended program to its client.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn confirm_exec_output(&self, id: &str, relay: Option<&str>) -> Result<()> {
        let entry = self.0.execs.find(id)?;
        let mut info = entry.info.lock();
        if !info.running && info.relay.as_deref() == relay {
            info.relay = None;
        }
        Ok(())
    }

    /// Sends a signal to the program of an exec instance.
    ///
    /// # Errors
    /// `NotFound`, or `Conflict` if the program does not run.
    pub async fn signal_exec(&self, id: &str, signal: i32) -> Result<()> {
        // This waits for the process of a program that has just been started.
        self.inspect_exec(id).await?;
        let process = self.0.execs.find(id)?.process.lock().clone();
        let process = process.ok_or_else(|| Error::Conflict(format!("exec {id} is not running")))?;
        process.signal(signal).map_err(|error| Error::Conflict(format!("exec {id} did not get the signal: {error}")))
    }

    /// The programs that run in a container.
    pub fn execs_of(&self, container: &str) -> Vec<String> {
        let runs = |entry: &Arc<ExecEntry>| entry.container.id == container && entry.info.lock().running;
        self.0.execs.0.lock().iter().filter(|(_, entry)| runs(entry)).map(|(id, _)| id.clone()).collect()
    }

    /// Starts a program. Its streams are those of [`crate::Attachment::stream`]; none if it is detached. `raw`: its
    /// output comes without frames. `relay`: see [`ExecInfo::relay`].
    ///
    /// # Errors
    /// `Conflict` if it was started before and is detached now. An attached client reads that in the stream, as with
    /// Docker: `docker compose watch` starts each program twice. `NotFound` if the container has exited since the
    /// instance was created, also if it runs again.
    pub async fn start_exec(
        &self,
        id: &str,
        detached: bool,
        raw: bool,
        size: Option<(u16, u16)>,
        relay: Option<&str>,
    ) -> Result<Option<ExecStreams>> {
        let entry = self.0.execs.find(id)?;
        if self.find(&entry.container.id)?.run_state.borrow().ends != entry.earlier_runs {
            return Err(Error::NotFound { kind: "exec instance", name: id.to_owned() });
        }
        stream_thread::admit(&entry.container.id, std::time::Instant::now())
            .map_err(|error| Error::Conflict(error.to_string()))?;
        let wanted = {
            let mut info = entry.info.lock();
            let state = if info.running { "is already running" } else { "has already run" };
            if info.running || info.exit_code.is_some() {
                Err(format!("Error: Exec command {id} {state}"))
            } else {
                info.running = true;
                info.relay = relay.filter(|_| !detached).map(str::to_owned);
                Ok(ExecSpec {
                    detached,
                    terminal_size: size.or(info.config.program.terminal_size),
                    ..info.config.program.clone()
                })
            }
        };
        let wanted = match wanted {
            Ok(wanted) => wanted,
            Err(reason) if detached => return Err(Error::Conflict(reason)),
            Err(reason) => return Ok(Some(refuse_on_stream(&reason, raw).await)),
        };
        let started = self.0.runtime.exec(&entry.container.id, &wanted).await;
        let mut exec = started.map_err(|error| {
            entry.ended(126);
            Error::Conflict(match error {
                skep_runtime::Error::Failed { reason, .. } => reason,
                other => other.to_string(),
            })
        })?;
        let late = CancellationToken::new();
        let ((client, from, to), (copied, output)) = (streams(), oneshot::channel());
        let wants_streams = !detached || wanted.tty;
        let connect = || {
            let config = entry.info.lock().config.clone();
            let pipes = ProgramStreams::take(&mut exec, &entry)?;
            stream_thread::spawn(&entry.container.id, pipes.copy(config, (from, to), raw, late.clone(), copied))
        };
        let thread = wants_streams.then(connect).transpose().map_err(|error| {
            entry.ended(126);
            Error::failed("failed to attach to the command's input and output", &error)
        })?;
        *entry.process.lock() = exec.process();
        self.emit(&entry.container, Action::ExecStart { exec_id: id.to_owned(), command: shown(&wanted.args) });
        let containers = self.clone();
        self.0.jobs.tasks.spawn(async move {
            let finished = finish(entry.wait(&mut exec), output, late);
            // The API may answer for longer than the engine runs, and Docker's client takes a missing exit code for 0.
            let Some((exit_code, ours)) = containers.0.jobs.stop.run_until_cancelled(finished).await else {
                return drop(entry.ended(EXIT_KILLED));
            };
            let exec_id = entry.ended(exit_code);
            containers.emit(&entry.container, Action::ExecDie { exec_id, exit_code });
            // The client asks for the exit code once its connection ends.
            drop((ours, thread));
        });
        Ok((!detached).then_some(client))
    }

    /// Resizes the terminal of an exec instance.
    ///
    /// # Errors
    /// `Conflict` if the process does not run, or has no terminal.
    pub fn resize_exec(&self, id: &str, rows: u16, columns: u16) -> Result<()> {
        let entry = self.0.execs.find(id)?;
        let terminal = entry.terminal.lock();
        let terminal = terminal.as_ref();
        let terminal = terminal.ok_or_else(|| Error::Conflict(format!("exec {id} does not run in a terminal")))?;
        resize_terminal(terminal, rows, columns).map_err(|error| Error::failed("the terminal can't be resized", &error))
    }
}

/// This end of a program's pipes, or of its terminal. Use and drop it on a [`stream_thread`].
struct ProgramStreams {
    stdin: Option<pipe::Sender>,
    stdout: Option<pipe::Receiver>,
    stderr: Option<pipe::Receiver>,
}

impl ProgramStreams {
    fn take(exec: &mut Exec, entry: &ExecEntry) -> io::Result<Self> {
        if let Some(terminal) = exec.terminal.take() {
            *entry.terminal.lock() = Some(terminal.try_clone()?);
            let stdin = Some(pipe::Sender::from_owned_fd_unchecked(terminal.try_clone()?)?);
            return Ok(Self { stdin, stdout: Some(pipe::Receiver::from_owned_fd_unchecked(terminal)?), stderr: None });
        }
        Ok(Self {
            stdin: exec.stdin.take().map(|stdin| pipe::Sender::from_owned_fd(stdin.into_owned_fd()?)).transpose()?,
            stdout: exec
                .stdout
                .take()
                .map(|stdout| pipe::Receiver::from_owned_fd(stdout.into_owned_fd()?))
                .transpose()?,
            stderr: exec
                .stderr
                .take()
                .map(|stdout| pipe::Receiver::from_owned_fd(stdout.into_owned_fd()?))
                .transpose()?,
        })
    }

    /// Copies the streams that the client wants. `copied` gets the client's connection after the last output.
    async fn copy(
        self,
        config: ExecConfig,
        (from, to): (DuplexStream, DuplexStream),
        raw: bool,
        late: CancellationToken,
        copied: oneshot::Sender<DuplexStream>,
    ) {
        let Self { stdin, mut stdout, mut stderr } = self;
        for pipe in stdout.iter().map(AsFd::as_fd).chain(stdin.iter().map(AsFd::as_fd)) {
            // The default size works too, with more switches between the processes.
            let _ = rustix::pipe::fcntl_setpipe_size(pipe, CHUNK);
        }
        let unwanted = (stdout.take_if(|_| !config.stdout && !config.program.tty), stderr.take_if(|_| !config.stderr));
        let output = async { drop(copied.send(output(stdout, stderr, to, raw, late).await)) };
        tokio::join!(input(from, stdin.filter(|_| config.stdin)), output, discard(unwanted.0), discard(unwanted.1));
    }
}

/// A client's streams, the other end of its input, and that of its output. Each direction ends when one of its ends is
/// dropped.
fn streams() -> (ExecStreams, DuplexStream, DuplexStream) {
    let ((input, from_client), (to_client, output)) = (duplex(CHUNK), duplex(CHUNK));
    (tokio::io::join(output, input), from_client, to_client)
}

/// A stream that contains only the reason why a program is not started.
async fn refuse_on_stream(reason: &str, raw: bool) -> ExecStreams {
    let ((client, _, mut to), line) = (streams(), format!("{reason}\r\n"));
    send(&mut to, Output::Stdout, line.as_bytes(), raw).await;
    client
}

/// Returns whether the client is still connected.
async fn send(client: &mut DuplexStream, stream: Output, bytes: &[u8], raw: bool) -> bool {
    (raw || client.write_all(&frames::header(stream, bytes.len())).await.is_ok())
        && client.write_all(bytes).await.is_ok()
}

/// Waits for the end of a program and of its output, which its children may go on with: these are not waited for.
async fn finish(
    exit: impl Future<Output = i32>,
    mut output: oneshot::Receiver<DuplexStream>,
    late: CancellationToken,
) -> (i32, Option<DuplexStream>) {
    tokio::pin!(exit);
    let (mut client, mut copied) = (None, false);
    let code = loop {
        tokio::select! {
            code = &mut exit => break code,
            done = &mut output, if !copied => (client, copied) = (done.ok(), true),
        }
    };
    if !copied {
        client = match tokio::time::timeout(OUTPUT_TIMEOUT, &mut output).await {
            Ok(client) => client.ok(),
            Err(_) => {
                late.cancel();
                let Ok(client) = tokio::time::timeout(CLIENT_TIMEOUT, output).await else {
                    return (EXIT_UNKNOWN, None);
                };
                client.ok()
            }
        };
    }
    // The container could not be entered, or the program could not be started.
    (if code == 125 { 126 } else { code }, client)
}

/// Sends the output of a program to its client. After the client has disconnected, the output is discarded. Once `late`
/// is cancelled, only output that is waiting already is sent.
async fn output(
    mut stdout: Option<pipe::Receiver>,
    mut stderr: Option<pipe::Receiver>,
    mut client: DuplexStream,
    raw: bool,
    late: CancellationToken,
) -> DuplexStream {
    let mut buffers = (vec![0; CHUNK], vec![0; CHUNK]);
    let (mut is_connected, mut late_bytes) = (true, 0);
    while (stdout.is_some() || stderr.is_some()) && late_bytes < MAX_LATE_BYTES {
        let next = async {
            tokio::select! {
                count = read(&mut stdout, &mut buffers.0) => (Output::Stdout, count),
                count = read(&mut stderr, &mut buffers.1) => (Output::Stderr, count),
            }
        };
        let given_up = async {
            late.cancelled().await;
            // Lets the runtime notice output that is waiting.
            tokio::task::yield_now().await;
        };
        let (stream, count) = tokio::select! {
            biased;
            next = next => next,
            () = given_up => break,
        };
        if late.is_cancelled() {
            late_bytes += count;
        }
        let bytes = if stream == Output::Stdout { &buffers.0[..count] } else { &buffers.1[..count] };
        if bytes.is_empty() || !is_connected {
            continue;
        }
        is_connected = send(&mut client, stream, bytes, raw).await;
    }
    client
}

/// Reads from a stream, and sets it to `None` at its end. Never completes if the stream is `None`.
async fn read(stream: &mut Option<pipe::Receiver>, buffer: &mut [u8]) -> usize {
    let Some(open) = stream else { return std::future::pending().await };
    // `AsyncRead` would loop for ever on a stream that the container has closed and opened again.
    while let Ok(ready) = cooperative(open.ready(Interest::READABLE)).await {
        match open.try_read(buffer) {
            Ok(count @ 1..) => return count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_read_closed() => {}
            // A terminal reports its end as an error.
            _ => break,
        }
    }
    *stream = None;
    0
}

/// Copies until either side closes. A stream that was closed stays ready, so `write_all` would loop for ever on a full
/// terminal, or on a pipe that the program has opened again.
async fn input(client: DuplexStream, program: Option<pipe::Sender>) {
    let Some(program) = program else { return };
    let mut client = BufReader::with_capacity(CHUNK, client);
    while let Ok(bytes @ [_, ..]) = client.fill_buf().await
        && program.ready(Interest::WRITABLE).await.is_ok_and(|ready| !ready.is_write_closed())
    {
        match program.try_write(bytes) {
            Ok(count) => client.consume(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

/// Reads output that no client wants, so that the program does not block.
async fn discard(mut output: Option<pipe::Receiver>) {
    let mut buffer = vec![0; 8 << 10];
    while output.is_some() {
        read(&mut output, &mut buffer).await;
    }
}

#[cfg(test)]
mod tests {
    use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn input_ends_when_a_full_terminal_is_closed() -> io::Result<()> {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let terminal = openpt(flags)?;
        unlockpt(&terminal)?;
        rustix::io::ioctl_fionbio(&terminal, true)?;
        let of_program = ioctl_tiocgptpeer(&terminal, flags)?;
        while rustix::io::write(&terminal, b"line\n").is_ok() {}
        let (mut client, from, _) = streams();
        client.write_all(&vec![b'\n'; CHUNK]).await?;
        let copy = input(from, Some(pipe::Sender::from_owned_fd_unchecked(terminal)?));
        drop(of_program);
        Ok(tokio::time::timeout(Duration::from_secs(60), copy).await?)
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_output_is_no_success() {
        let (_copying, output) = oneshot::channel();
        assert_eq!(finish(async { 0 }, output, CancellationToken::new()).await.0, EXIT_UNKNOWN);
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_output_and_children_are_not_awaited() -> io::Result<()> {
        let sent = vec![7; 1 << 20];
        // A child of the program keeps the stream open.
        let (mut child, stdout) = pipe::pipe()?;
        rustix::pipe::fcntl_setpipe_size(&child, sent.len())?;
        child.write_all(&sent).await?;
        let ((mut client, _, to), late) = (streams(), CancellationToken::new());
        let (work, _guard) = stream_thread::spawn("slow", output(Some(stdout), None, to, true, late.clone()))?;
        let finished = async { finish(async { 0 }, work, late.clone()).await.0 };
        let received = async {
            late.cancelled().await;
            client.read_to_end(&mut Vec::new()).await
        };
        let (code, received) = tokio::join!(finished, received);
        assert_eq!((code, received?), (0, sent.len()));
        Ok(())
    }
}
