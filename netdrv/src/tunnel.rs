//! Keeps the tunnel's process running with the wanted settings.

mod settings;
mod sockets;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skep_net_kernel::ns::Namespace;
use skep_tunnel::{Client, Key, Settings};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use settings::settings;
pub use sockets::TunnelSockets;

use crate::error::Result;

/// How long a round waits for the tunnel's process. All containers of the node wait for the round, so a slower request
/// continues in the background.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two pings of the process, and between two attempts to start it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Settings for the encrypted tunnel. The running binary must call `skep_tunnel::run` for `tunnel DIRECTORY`.
#[derive(Debug, Clone)]
pub struct Encryption {
    /// The machine's secret. The tunnel uses [`Key::for_node`].
    pub key: Key,
}

/// What the process should do.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Wanted {
    /// The process of an earlier daemon stays as it is.
    Unknown,
    Running(Arc<Settings>),
    Stopped,
}

/// The result of the last attempt to reach a wanted state.
type Outcome = (Wanted, std::result::Result<(), skep_tunnel::Error>);

/// The tunnel addresses of the peers without a working direct path. `None`: no process has answered yet.
pub type BlockedPeers = Option<BTreeSet<IpAddr>>;

#[derive(Debug)]
pub(crate) struct Tunnel {
    wanted: watch::Sender<Wanted>,
    outcome: watch::Receiver<Outcome>,
    pub(crate) blocked: watch::Receiver<BlockedPeers>,
    _supervisor: AbortOnDropHandle<()>,
    pub(crate) key: Key,
    /// The file at which the namespace is pinned.
    pub(crate) pin: PathBuf,
    /// The namespace while it is open.
    pub(crate) namespace: watch::Sender<Option<Namespace>>,
}

impl Tunnel {
    pub(crate) fn new(encryption: &Encryption, directory: &Path) -> Self {
        let wanted = watch::Sender::new(Wanted::Unknown);
        let (report, outcome) = watch::channel((Wanted::Unknown, Ok(())));
        let (found, blocked) = watch::channel(None);
        let supervisor = tokio::spawn(supervise(Client::new(directory.to_owned()), wanted.subscribe(), report, found));
        let _supervisor = AbortOnDropHandle::new(supervisor);
        let (pin, namespace) = (directory.join("ns"), watch::Sender::new(None));
        Self { wanted, outcome, blocked, _supervisor, key: encryption.key, pin, namespace }
    }

    /// Keeps a process with these settings running.
    pub(crate) async fn set(&mut self, settings: Settings) -> Result<()> {
        Ok(self.request(Wanted::Running(Arc::new(settings))).await?)
    }

    /// Ends the process.
    pub(crate) async fn stop(&mut self) {
        let _ = self.request(Wanted::Stopped).await;
    }

    /// Waits for the result only if the state is new, so that a slow process does not delay each round.
    async fn request(&mut self, wanted: Wanted) -> std::result::Result<(), skep_tunnel::Error> {
        let is_new = self.wanted.send_if_modified(|before| std::mem::replace(before, wanted.clone()) != wanted);
        let limit = if is_new { ROUND_TIMEOUT } else { Duration::ZERO };
        match timeout(limit, self.outcome.wait_for(|(attempted, _)| *attempted == wanted)).await {
            Ok(Ok(outcome)) => outcome.1.clone(),
            Ok(Err(_)) | Err(_) => Err(skep_tunnel::Error::Silent),
        }
    }
}

/// Keeps the process in the wanted state. It has a task of its own, because a round may take long, or fail for other
/// reasons.
async fn supervise(
    mut client: Client,
    mut wanted: watch::Receiver<Wanted>,
    outcome: watch::Sender<Outcome>,
    blocked: watch::Sender<BlockedPeers>,
) {
    loop {
        let current = wanted.borrow_and_update().clone();
        let result = match &current {
            Wanted::Unknown => Ok(()),
            Wanted::Running(settings) => client.ensure(settings).await.map(|found| {
                blocked.send_if_modified(|known| known.replace(found) != *known);
            }),
            Wanted::Stopped => {
                client.stop().await;
                Ok(())
            }
        };
        let (is_running, is_healthy) = (matches!(current, Wanted::Running(_)), result.is_ok());
        let _previous = outcome.send_replace((current, result));
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = client.ended(), if is_healthy => {}
            () = sleep(CHECK_INTERVAL), if is_running => {}
        }
    }
}
