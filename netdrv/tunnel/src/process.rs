//! The tunnel's process: receives its configuration from the daemon, while other threads or the kernel forward packets.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{SinkExt, StreamExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::codec::{Framed, LinesCodec};

use crate::device::{self, Device};
use crate::kernel::Kernel;
use crate::settings::{ControlMessage, Own, Peer, Settings, TunnelResponse};

/// File names of the socket and of the namespace in the directory.
pub(crate) const SOCKET: &str = "socket";
const NAMESPACE: &str = "ns";
/// Maximum length of a message in bytes; enough for some thousand peers.
pub(crate) const MAX_LINE: usize = 4 << 20;
/// Interval at which the process checks that its namespace still exists.
const NAMESPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the tunnel until the daemon requests a stop, or until the namespace is removed.
///
/// # Errors
/// The directory can't be used.
pub fn run(directory: &Path) -> Result<()> {
    // Signals to the daemon's session must not end this process.
    let _ = rustix::process::setsid();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(directory))
}

async fn serve(directory: &Path) -> Result<()> {
    let socket = directory.join(SOCKET);
    // The daemon starts a process only if none answers on this socket, so the file is stale.
    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).with_context(|| format!("{}", socket.display()))?;
    let mut tunnel = None;
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted
                    && serve_connection(stream, directory, &mut tunnel).await
                {
                    break;
                }
            }
            () = tokio::time::sleep(NAMESPACE_CHECK_INTERVAL) => {
                if !directory.join(NAMESPACE).exists() {
                    break;
                }
            }
        }
    }
    let _ = std::fs::remove_file(&socket);
    Ok(())
}

type Tunnel = Option<(Own, Backend)>;

/// The implementation that forwards the packets.
enum Backend {
    Kernel(Kernel),
    /// Threads of this process.
    Process(Arc<Device>),
}

impl Backend {
    async fn start(directory: &Path, own: &Own) -> Result<Self> {
        let namespace = directory.join(NAMESPACE);
        match Kernel::start(&namespace, own).await {
            Ok(kernel) => Ok(Self::Kernel(kernel)),
            // `device` works with every kernel, so the reason is not needed.
            Err(_) => device::start(&namespace, own).await.map(Self::Process),
        }
    }

    async fn set(&mut self, peers: &[Peer]) -> Result<()> {
        match self {
            Self::Kernel(kernel) => kernel.set(peers).await,
            Self::Process(device) => {
                device.peers.set(peers);
                Ok(())
            }
        }
    }
}

/// Answers requests of the daemon until it disconnects. Returns true if this process must end.
async fn serve_connection(stream: UnixStream, directory: &Path, tunnel: &mut Tunnel) -> bool {
    let mut connection = Framed::new(stream, LinesCodec::new_with_max_length(MAX_LINE));
    while let Some(Ok(line)) = connection.next().await {
        let request = serde_json::from_str(&line);
        let stop = matches!(request, Ok(ControlMessage::Stop));
        let answer = match request {
            Ok(ControlMessage::Set(settings)) => configure(directory, tunnel, &settings).await,
            Ok(ControlMessage::Ping) => TunnelResponse::Done,
            Ok(ControlMessage::Stop) => match tunnel {
                Some((_, Backend::Kernel(kernel))) => answer(kernel.remove().await),
                _ => TunnelResponse::Done,
            },
            Err(error) => TunnelResponse::Failed(error.to_string()),
        };
        let answer = serde_json::to_string(&answer).unwrap_or_default();
        if connection.send(answer).await.is_err() || stop {
            return stop;
        }
    }
    false
}

async fn configure(directory: &Path, tunnel: &mut Tunnel, settings: &Settings) -> TunnelResponse {
    let backend = match tunnel {
        Some((own, _)) if *own != settings.own => return TunnelResponse::Differs,
        Some((_, backend)) => backend,
        None => match Backend::start(directory, &settings.own).await {
            Ok(backend) => &mut tunnel.insert((settings.own, backend)).1,
            Err(error) => return answer(Err(error)),
        },
    };
    answer(backend.set(&settings.peers).await)
}

fn answer(result: Result<()>) -> TunnelResponse {
    match result {
        Ok(()) => TunnelResponse::Done,
        Err(error) => TunnelResponse::Failed(format!("{error:#}")),
    }
}
