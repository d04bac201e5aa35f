//! The daemon's side: starts the tunnel's process or finds that of an earlier daemon, sends it the configuration, and
//! replaces it if it ends, freezes, or runs another binary.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::codec::{Framed, LinesCodec};

use crate::process::{MAX_LINE, SOCKET};
use crate::settings::{ControlMessage, Settings, TunnelResponse};
use crate::tunnel::ENDPOINTS;

/// The running binary, also after its file was replaced.
const BINARY: &str = "/proc/self/exe";
/// How long the process may take to start, to answer and to exit: it may get little CPU time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take to answer a ping, unless it is waiting for a CPU.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two tries to reach a process that starts.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Why the tunnel can't be configured.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The process does not start.
    #[error("the tunnel process can't be started: {0}")]
    Start(String),
    /// The process does not answer.
    #[error("the tunnel process is not responding")]
    Silent,
    /// The process can't apply the configuration.
    #[error("the encrypted tunnel can't be set up: {0}")]
    Refused(String),
}

/// Controls the process of one node. The process continues if this value is dropped.
#[derive(Debug)]
pub struct Client {
    directory: PathBuf,
    process: Option<TunnelProcess>,
    /// The configuration that the process has confirmed.
    confirmed: Option<Settings>,
}

impl Client {
    /// `directory` contains the socket of the process and the namespace `ns` for the tunnel's link. The running binary
    /// must call [`run`](crate::run) for the arguments `tunnel DIRECTORY`.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        Self { directory, process: None, confirmed: None }
    }

    /// Makes sure that a healthy process has this configuration. If the process has it already, this is a ping. Returns
    /// the tunnel addresses of the peers without a working direct path.
    ///
    /// # Errors
    /// No process starts, answers, or can apply the configuration.
    pub async fn ensure(&mut self, settings: &Settings) -> Result<BTreeSet<IpAddr>, Error> {
        if let Some(process) = &mut self.process {
            match process.ping().await {
                Some(blocked) if self.confirmed.as_ref() == Some(settings) => return Ok(blocked),
                Some(_) => {}
                None => {
                    tracing::warn!("the tunnel process ended or froze; starting another one");
                    self.kill().await;
                }
            }
        }
        self.confirmed = None;
        let mut answer = self.send(settings).await?;
        if matches!(answer, TunnelResponse::Differs) {
            self.kill().await;
            answer = self.send(settings).await?;
        }
        match answer {
            TunnelResponse::Done(blocked) => {
                self.confirmed = Some(settings.clone());
                Ok(blocked)
            }
            TunnelResponse::Failed(why) => {
                // It may have applied a part of the settings.
                self.kill().await;
                Err(Error::Refused(why))
            }
            TunnelResponse::Differs => Err(Error::Silent),
        }
    }

    /// Waits until the process has ended. Waits for ever if there is none.
    pub async fn ended(&mut self) {
        match &mut self.process {
            // It sends only answers, so anything else is the end of the connection.
            Some(process) => drop(process.connection.next().await),
            None => std::future::pending().await,
        }
    }

    /// Ends the process, if there is one.
    pub async fn stop(&mut self) {
        if self.process.is_none() {
            self.process = TunnelProcess::connect(&self.directory).await.ok();
        }
        if let Some(process) = &mut self.process {
            let _ = timeout(PING_TIMEOUT, process.ask(&ControlMessage::Stop)).await;
        }
        self.kill().await;
        let _ = std::fs::remove_file(self.directory.join(ENDPOINTS));
    }

    async fn kill(&mut self) {
        self.confirmed = None;
        if let Some(process) = self.process.take() {
            process.kill().await;
        }
    }

    async fn send(&mut self, settings: &Settings) -> Result<TunnelResponse, Error> {
        let process = match &mut self.process {
            Some(process) => process,
            None => self.process.insert(TunnelProcess::find_or_start(&self.directory).await?),
        };
        let answer = process.ask(&ControlMessage::Set(settings.clone())).await;
        if answer.is_err() {
            // A late answer would count for the next request.
            self.kill().await;
        }
        answer
    }
}

/// A running process.
#[derive(Debug)]
struct TunnelProcess {
    connection: Framed<UnixStream, LinesCodec>,
    pid: Pid,
    /// Unlike the id, it never stands for another process.
    pidfd: OwnedFd,
}

impl TunnelProcess {
    async fn find_or_start(directory: &Path) -> Result<Self, Error> {
        if let Ok(mut found) = Self::connect(directory).await {
            if found.runs_this_binary() && found.ping().await.is_some() {
                return Ok(found);
            }
            tracing::info!("the tunnel process runs another binary, or is frozen; replacing it");
            found.kill().await;
        }
        let mut command = tokio::process::Command::new(BINARY);
        command.arg0("skep").arg("tunnel").arg(directory).env_clear().process_group(0);
        // The process outlives the daemon. It ends on request, or when its namespace is removed.
        drop(
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .map_err(|error| Error::Start(error.to_string()))?,
        );
        let connected = async {
            loop {
                match Self::connect(directory).await {
                    Ok(process) => return process,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };
        timeout(RESPONSE_TIMEOUT, connected).await.map_err(|_| Error::Silent)
    }

    async fn connect(directory: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(directory.join(SOCKET)).await?;
        let pid = stream.peer_cred()?.pid().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        Ok(Self { connection: Framed::new(stream, LinesCodec::new_with_max_length(MAX_LINE)), pid, pidfd })
    }

    fn runs_this_binary(&self) -> bool {
        let identity = |path: &str| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        identity(&format!("/proc/{}/exe", self.pid)) == identity(BINARY)
    }

    /// `None`: it does not answer. On a busy machine an answer may take long, and a new process would be no faster.
    async fn ping(&mut self) -> Option<BTreeSet<IpAddr>> {
        let (pid, deadline) = (self.pid, Instant::now() + RESPONSE_TIMEOUT);
        let frozen = async {
            // One check is not enough: it may have answered just before.
            let mut was_idle = false;
            while Instant::now() < deadline {
                sleep(PING_TIMEOUT / 2).await;
                let is_idle = !is_busy(pid);
                if std::mem::replace(&mut was_idle, is_idle) && is_idle {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            answer = self.ask(&ControlMessage::Ping) => match answer {
                Ok(TunnelResponse::Done(blocked)) => Some(blocked),
                _ => None,
            },
            () = frozen => None,
        }
    }

    async fn ask(&mut self, request: &ControlMessage) -> Result<TunnelResponse, Error> {
        let asked = async {
            let request = serde_json::to_string(request).ok()?;
            self.connection.send(request).await.ok()?;
            let answer = self.connection.next().await?.ok()?;
            serde_json::from_str(&answer).ok()
        };
        timeout(RESPONSE_TIMEOUT, asked).await.ok().flatten().ok_or(Error::Silent)
    }

    /// Kills it, and waits until it has released its port and its link.
    async fn kill(self) {
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
        let Self { pid, pidfd, .. } = self;
        let wait = move || {
            let limit = Timespec::try_from(RESPONSE_TIMEOUT).ok();
            let _ = poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], limit.as_ref());
            // An upgrade keeps the daemon's process id, so the process of the previous binary may be a child too.
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        };
        let _ = tokio::task::spawn_blocking(wait).await;
    }
}

/// Whether the main thread of a process runs, or waits for a CPU or for the disk (proc_pid_stat(5)).
fn is_busy(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(['R', 'D']))
}
