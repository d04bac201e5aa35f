//! `docker exec`: additional processes in running containers. They end with the daemon at the latest.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use skep_common::frames::{self, Output};
use skep_lifecycle::Request;
use skep_proto::v1::LocalContainer;
use skep_runtime::{Exec, ExecProcess, ExecSpec, resize_terminal};
use tokio::io::{AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::task::coop::cooperative;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::container::Containers;
use crate::error::{Error, Result};
use crate::events::Action;
use crate::new_id;
use crate::splice::splice;

/// Maximum number of stored exec instances, both running and ended.
const MAX_EXECS: usize = 1000;
/// How long output is still read after the process has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Output that is waiting after that time is still sent, up to this many bytes: what two pipes of the largest size hold.
const MAX_LATE_BYTES: usize = 2 << 20;
/// How long a client may take to read the rest of the output. Long, because it may be a pager, or write to a slow disk.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a program that was started may have no process.
const PROCESS_START_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of checks for the process id.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The size of the pipes for input and output. The kernel provides this memory only when it is used.
const PIPE_BYTES: usize = 256 << 10;
/// So many bytes of a frame are copied. The rest is spliced.
const COPIED_BYTES: usize = 8 << 10;

/// A client's ends of the streams of a program.
#[derive(Debug)]
pub struct ExecStreams {
    /// Ends when the exit code is known.
    pub output: pipe::Receiver,
    /// Drop it to end the input. Writes fail if the program takes none.
    pub input: ExecInput,
}

/// The pipe or terminal from which a program reads.
#[derive(Debug)]
pub struct ExecInput(pub pipe::Sender);

impl AsyncWrite for ExecInput {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // A stream that was closed stays ready for ever. Writes would loop on a full terminal, or on a pipe that was opened again.
        match self.0.ready(Interest::WRITABLE).now_or_never() {
            Some(Ok(ready)) if ready.is_write_closed() => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            _ => Pin::new(&mut self.0).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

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
}

#[derive(Debug)]
struct ExecEntry {
    container: Arc<LocalContainer>,
    info: Mutex<ExecInfo>,
    /// The terminal of the program while it runs.
    terminal: Mutex<Option<OwnedFd>>,
    /// The process of the program while it runs.
    process: Mutex<Option<ExecProcess>>,
}

impl ExecEntry {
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
                Error::conflict(format!("{MAX_EXECS} programs were started with exec on this node"), "end some first")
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
            info: Mutex::new(info),
            terminal: Mutex::default(),
            process: Mutex::default(),
        })?;
        self.emit(&container, Action::ExecCreate { exec_id: id.clone(), command });
        Ok(id)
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

    /// The programs that run in a container.
    pub fn execs_of(&self, container: &str) -> Vec<String> {
        let runs = |entry: &Arc<ExecEntry>| entry.container.id == container && entry.info.lock().running;
        self.0.execs.0.lock().iter().filter(|(_, entry)| runs(entry)).map(|(id, _)| id.clone()).collect()
    }

    /// Starts a program. Its streams are those of [`crate::Attachment::stream`]; none if it is detached. `raw`: its output comes
    /// without frames.
    ///
    /// # Errors
    /// `Conflict` if it was started before and is detached now. An attached client reads that in the stream, as with Docker:
    /// `docker compose watch` starts each program twice.
    pub async fn start_exec(
        &self,
        id: &str,
        detached: bool,
        raw: bool,
        size: Option<(u16, u16)>,
    ) -> Result<Option<ExecStreams>> {
        let entry = self.0.execs.find(id)?;
        let wanted = {
            let mut info = entry.info.lock();
            let state = if info.running { "is already running" } else { "has already run" };
            if info.running || info.exit_code.is_some() {
                Err(format!("Error: Exec command {id} {state}"))
            } else {
                info.running = true;
                Ok(ExecSpec {
                    detached,
                    terminal_size: size.or(info.config.program.terminal_size),
                    ..info.config.program.clone()
                })
            }
        };
        let no_streams = |error: io::Error| Error::failed("the program's streams can't be read", &error);
        let wanted = match wanted {
            Ok(wanted) => wanted,
            Err(reason) if detached => return Err(Error::Conflict(reason)),
            Err(reason) => return refuse_on_stream(&reason, raw).await.map(Some).map_err(no_streams),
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
        let streams = self.connect_exec(&entry, &mut exec, detached, raw, late.clone());
        let (client, output) = streams.inspect_err(|_| drop(entry.ended(126))).map_err(no_streams)?;
        *entry.process.lock() = exec.process();
        self.emit(&entry.container, Action::ExecStart { exec_id: id.to_owned(), command: shown(&wanted.args) });
        let containers = self.clone();
        self.0.jobs.tasks.spawn(self.0.jobs.stop.clone().run_until_cancelled_owned(async move {
            let (exit_code, ours) = finish(async { exec.wait().await.unwrap_or(255) }, output, late).await;
            let exec_id = entry.ended(exit_code);
            containers.emit(&entry.container, Action::ExecDie { exec_id, exit_code });
            // The client asks for the exit code once its connection ends.
            drop(ours);
        }));
        Ok(client)
    }

    /// Connects the streams of the process to a client. Returns the client's streams, and the future that copies the
    /// output until the process closes its streams.
    fn connect_exec(
        &self,
        entry: &ExecEntry,
        exec: &mut Exec,
        detached: bool,
        raw: bool,
        late: CancellationToken,
    ) -> io::Result<(Option<ExecStreams>, OutputCopy)> {
        let terminal = exec.terminal.take();
        if let Some(terminal) = &terminal {
            *entry.terminal.lock() = Some(terminal.try_clone()?);
        }
        let (mut client, to) = streams()?;
        let mut work: OutputCopy = Box::pin(std::future::ready(None));
        let config = entry.info.lock().config.clone();
        if let Some(terminal) = terminal {
            let writer = pipe::Sender::from_owned_fd_unchecked(terminal.try_clone()?)?;
            let reader = pipe::Receiver::from_owned_fd_unchecked(terminal)?;
            work = Box::pin(output(Some(reader), None, to, raw, late));
            if config.stdin {
                client.input = ExecInput(writer);
            }
        } else if !detached {
            let mut stdout =
                exec.stdout.take().map(|it| pipe::Receiver::from_owned_fd(it.into_owned_fd()?)).transpose()?;
            let mut stderr =
                exec.stderr.take().map(|it| pipe::Receiver::from_owned_fd(it.into_owned_fd()?)).transpose()?;
            for unwanted in
                [stdout.take_if(|_| !config.stdout), stderr.take_if(|_| !config.stderr)].into_iter().flatten()
            {
                self.0.jobs.tasks.spawn(self.0.jobs.stop.clone().run_until_cancelled_owned(discard(unwanted)));
            }
            if let Some(stdin) = exec.stdin.take().filter(|_| config.stdin) {
                client.input = ExecInput(pipe::Sender::from_owned_fd(stdin.into_owned_fd()?)?);
            }
            for pipe in stdout.iter().map(AsFd::as_fd).chain([client.input.0.as_fd(), to.as_fd()]) {
                // The default size works too, with more switches between the processes.
                let _ = rustix::pipe::fcntl_setpipe_size(pipe, PIPE_BYTES);
            }
            work = Box::pin(output(stdout, stderr, to, raw, late));
        }
        Ok(((!detached).then_some(client), work))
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

/// A client's streams with a closed input, and the other end of its output.
fn streams() -> io::Result<(ExecStreams, pipe::Sender)> {
    let ((input, _), (to_client, output)) = (pipe::pipe()?, pipe::pipe()?);
    Ok((ExecStreams { output, input: ExecInput(input) }, to_client))
}

/// A stream that contains only the reason why a program is not started.
async fn refuse_on_stream(reason: &str, raw: bool) -> io::Result<ExecStreams> {
    let ((client, mut to), line) = (streams()?, format!("{reason}\r\n"));
    send(&mut to, (!raw).then_some(Output::Stdout), line.as_bytes(), 0).await?;
    Ok(client)
}

/// Sends the start of a frame, of which `rest` bytes follow. `stream`: `None` for output without frames.
async fn send(client: &mut pipe::Sender, stream: Option<Output>, start: &[u8], rest: usize) -> io::Result<()> {
    match stream {
        Some(stream) => client.write_all(&[&frames::header(stream, start.len() + rest), start].concat()).await,
        None => client.write_all(start).await,
    }
}

/// A future that copies output, and then returns the client's connection.
type OutputCopy = Pin<Box<dyn Future<Output = Option<pipe::Sender>> + Send>>;

/// Waits for the end of a program and of its output, which its children may go on with: these are not waited for.
async fn finish(
    exit: impl Future<Output = i32>,
    mut output: OutputCopy,
    late: CancellationToken,
) -> (i32, Option<pipe::Sender>) {
    tokio::pin!(exit);
    let (mut client, mut copied) = (None, false);
    let code = loop {
        tokio::select! {
            code = &mut exit => break code,
            done = &mut output, if !copied => (client, copied) = (done, true),
        }
    };
    if !copied {
        client = match tokio::time::timeout(OUTPUT_TIMEOUT, &mut output).await {
            Ok(client) => client,
            Err(_) => {
                late.cancel();
                tokio::time::timeout(CLIENT_TIMEOUT, output).await.unwrap_or_default()
            }
        };
    }
    // The container could not be entered, or the program could not be started.
    (if code == 125 { 126 } else { code }, client)
}

/// Sends the output of a program to its client. After the client has disconnected, the output is discarded. Once `late` is
/// cancelled, only output that is waiting already is sent.
async fn output(
    mut stdout: Option<pipe::Receiver>,
    mut stderr: Option<pipe::Receiver>,
    mut client: pipe::Sender,
    raw: bool,
    late: CancellationToken,
) -> Option<pipe::Sender> {
    let mut buffers = (vec![0; COPIED_BYTES], vec![0; COPIED_BYTES]);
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
        let (pipe, buffer) = if stream == Output::Stdout { (&stdout, &buffers.0) } else { (&stderr, &buffers.1) };
        let Some(pipe) = pipe else { continue };
        let rest = if is_connected && count == buffer.len() { spliceable_bytes(pipe).unwrap_or(0) } else { 0 };
        if late.is_cancelled() {
            late_bytes += count + rest;
        }
        is_connected = is_connected
            && send(&mut client, (!raw).then_some(stream), &buffer[..count], rest).await.is_ok()
            && splice(pipe, &client, rest).await.is_ok_and(|moved| moved == rest);
    }
    Some(client)
}

/// The bytes in a pipe that the next frame can take. `None`: it is a terminal.
fn spliceable_bytes(pipe: &pipe::Receiver) -> Option<usize> {
    rustix::pipe::fcntl_getpipe_size(pipe).ok()?;
    Some(usize::try_from(rustix::io::ioctl_fionread(pipe).ok()?).ok()?.min(PIPE_BYTES))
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

/// Reads output that no client wants, so that the program does not block.
async fn discard(output: pipe::Receiver) {
    let (mut output, mut buffer) = (Some(output), vec![0; COPIED_BYTES]);
    while read(&mut output, &mut buffer).await > 0 {}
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
        let (mut input, lines) = (ExecInput(pipe::Sender::from_owned_fd_unchecked(terminal)?), vec![b'\n'; PIPE_BYTES]);
        drop(of_program);
        assert!(tokio::time::timeout(Duration::from_secs(60), input.write_all(&lines)).await?.is_err());
        Ok(())
    }

    #[tokio::test]
    async fn a_slow_client_gets_all_output_and_children_are_not_awaited() -> io::Result<()> {
        let sent = vec![7; 1 << 20];
        // A child of the program keeps the stream open.
        let (mut child, stdout) = pipe::pipe()?;
        rustix::pipe::fcntl_setpipe_size(&child, sent.len())?;
        child.write_all(&sent).await?;
        let ((mut client, to), late) = (streams()?, CancellationToken::new());
        let work = Box::pin(output(Some(stdout), None, to, true, late.clone()));
        let finished = async { finish(async { 0 }, work, late.clone()).await.0 };
        let received = async {
            late.cancelled().await;
            client.output.read_to_end(&mut Vec::new()).await
        };
        let (code, received) = tokio::join!(finished, received);
        assert_eq!((code, received?), (0, sent.len()));
        Ok(())
    }
}
