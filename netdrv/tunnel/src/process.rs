//! The tunnel's process: receives its configuration from the daemon, while other threads or the kernel forward packets.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{SinkExt, StreamExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::codec::{Framed, LinesCodec};

use crate::settings::{ControlMessage, Settings, TunnelResponse};
use crate::tunnel::{NAMESPACE, Tunnel};

/// File name of the socket in the directory.
pub(crate) const SOCKET: &str = "socket";
/// Maximum length of a message in bytes; enough for ten thousand peers.
pub(crate) const MAX_LINE: usize = 4 << 20;
/// The time between two rounds of probes and timers.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

type Connection = Framed<UnixStream, LinesCodec>;

/// Runs the tunnel until the daemon requests a stop, or until the namespace is removed.
///
/// # Errors
/// The directory can't be used.
pub fn run(directory: &Path) -> Result<()> {
    // Signals to the daemon's session must not end this process.
    let _ = rustix::process::setsid();
    let _ = rustix::thread::set_name(c"skep-tunnel");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(directory))
}

async fn serve(directory: &Path) -> Result<()> {
    let socket = directory.join(SOCKET);
    // The daemon starts a process only if none answers on this socket, so the file is stale.
    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).with_context(|| format!("{}", socket.display()))?;
    let (mut tunnel, mut daemon): (Option<Tunnel>, Option<Connection>) = (None, None);
    let mut rounds = interval(ROUND_INTERVAL);
    // After a pause of this process, quick rounds would count their probes as lost.
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Ok((stream, _)) = listener.accept(), if daemon.is_none() => {
                daemon = Some(Framed::new(stream, LinesCodec::new_with_max_length(MAX_LINE)));
            }
            request = next_request(&mut daemon) => {
                let must_stop = matches!(request, Some(ControlMessage::Stop));
                match request {
                    Some(request) => reply(&mut daemon, &answer(directory, &mut tunnel, request).await).await,
                    None => daemon = None,
                }
                if must_stop {
                    break;
                }
            }
            _ = rounds.tick() => match &mut tunnel {
                _ if !directory.join(NAMESPACE).exists() => break,
                Some(tunnel) => tunnel.round().await,
                None => {}
            },
        }
    }
    let _ = std::fs::remove_file(&socket);
    Ok(())
}

/// `None`: the connection has ended, or the request is invalid. Waits for ever without a connection.
async fn next_request(daemon: &mut Option<Connection>) -> Option<ControlMessage> {
    let Some(connection) = daemon else { return std::future::pending().await };
    serde_json::from_str(&connection.next().await?.ok()?).ok()
}

async fn reply(daemon: &mut Option<Connection>, answer: &TunnelResponse) {
    if let Some(connection) = daemon
        && connection.send(serde_json::to_string(answer).unwrap_or_default()).await.is_err()
    {
        *daemon = None;
    }
}

async fn answer(directory: &Path, tunnel: &mut Option<Tunnel>, request: ControlMessage) -> TunnelResponse {
    let result = match (request, &mut *tunnel) {
        (ControlMessage::Set(Settings { own, .. }), Some(running)) if own != *running.own() => {
            return TunnelResponse::Differs;
        }
        (ControlMessage::Set(settings), Some(running)) => running.set(settings).await,
        (ControlMessage::Set(settings), None) => {
            Tunnel::start(directory, settings).await.map(|started| *tunnel = Some(started))
        }
        (ControlMessage::Stop, Some(running)) => running.stop().await,
        (ControlMessage::Stop, None) | (ControlMessage::Ping, _) => Ok(()),
    };
    match result {
        Ok(()) => TunnelResponse::Done(tunnel.as_ref().map_or_else(BTreeSet::new, Tunnel::blocked)),
        Err(error) => TunnelResponse::Failed(format!("{error:#}")),
    }
}
