//! The state that a worker shares with its session and its background tasks.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use skep_engine::{Engine, Tasks};
use skep_proto::v1::NodeDescription;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::assignments::Assignments;
use crate::connector::Connector;
use crate::facts::Facts;
use crate::floating_voter::Voter;
use crate::images::Images;
use crate::moves::Moves;
use crate::peers::introductions::PeerSources;
use crate::peers::removed_nodes::RemovedNodes;
use crate::statuses::Statuses;

pub(crate) struct WorkerState {
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) description: NodeDescription,
    /// The file with the stored assignments; `None` once the node leaves its swarm.
    pub(crate) file: Arc<parking_lot::Mutex<Option<PathBuf>>>,
    pub(crate) assigned: watch::Sender<Arc<Assignments>>,
    pub(crate) link: ManagerSession,
    pub(crate) removed_nodes: RemovedNodes,
    pub(crate) peer_sources: PeerSources,
    pub(crate) voter: Voter,
    pub(crate) floating: FloatingLoop,
    /// Whether no earlier daemon has heard from a manager since the machine has started.
    pub(crate) is_first_since_boot: bool,
    /// What can't start after a reboot until a manager answers, in sentences for users.
    pub(crate) waiting: parking_lot::Mutex<Vec<String>>,
    /// Whether the containers of an earlier daemon were adopted.
    pub(crate) adopted: AtomicBool,
    /// The generation that the network driver and the router have applied.
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) statuses: Arc<Statuses>,
    pub(crate) facts: Facts,
    pub(crate) images: Arc<Images>,
    pub(crate) moves: Arc<Moves>,
    pub(crate) containers: Tasks,
    pub(crate) engine: Engine,
    /// Ends the tasks in `background`.
    pub(crate) stop: CancellationToken,
    pub(crate) background: TaskTracker,
    /// The daemon's runtime. The session has another one, and starts work that reads disks here.
    pub(crate) runtime: tokio::runtime::Handle,
}

/// The session with a manager.
#[derive(Default)]
pub(crate) struct ManagerSession {
    /// Addresses of the known managers.
    pub(crate) managers: watch::Sender<Vec<String>>,
    pub(crate) connected: watch::Sender<Option<String>>,
    /// Whether the last manager that was asked knows this node.
    pub(crate) known: watch::Sender<bool>,
    /// Why managers refuse a session although they know this node. `None` while a session is open.
    pub(crate) refusal: watch::Sender<Option<String>>,
    /// Distinguishes this worker from one on a copy of its disk.
    pub(crate) instance_id: String,
    /// Cancelled when the managers must be told that this node leaves.
    pub(crate) leave_requested: CancellationToken,
    /// Cancelled when a manager has acknowledged that.
    pub(crate) leave_acknowledged: CancellationToken,
    /// Ends the session. Cancelled before the other background tasks.
    pub(crate) session: CancellationToken,
}

impl ManagerSession {
    pub(crate) fn set_known(&self, known: bool) {
        self.known.send_if_modified(|held| std::mem::replace(held, known) != known);
    }

    pub(crate) fn set_refusal(&self, reason: Option<&str>) {
        let former = self.refusal.send_replace(reason.map(str::to_owned));
        if reason.is_some() && former.as_deref() != reason {
            tracing::error!(reason, "the managers refuse this node");
        }
    }
}

/// The task that takes and renews the address. It outlives the other parts of a daemon that stops.
#[derive(Default)]
pub(crate) struct FloatingLoop {
    pub(crate) stop: CancellationToken,
    pub(crate) task: TaskTracker,
}

impl FloatingLoop {
    /// Renews the address for the last time. It then expires, unless the next daemon renews it in time. If the
    /// machine shuts down, it releases the address instead.
    pub(crate) async fn stop(&self) {
        self.stop.cancel();
        self.task.close();
        self.task.wait().await;
    }
}
