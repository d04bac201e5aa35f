//! Limits how many containers a node starts, and how many it stops and removes, at a time: a thousand at once would
//! starve each other, the network driver, and a manager on the same machine.
//!
//! Starts and removals have limits of their own, so that neither waits for the other.

use std::sync::Arc;
use std::time::Duration;

use skep_lifecycle::Command;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Containers for each core that are being started at a time, and as many that are being removed.
pub(super) const PER_CORE: usize = 8;

/// How long a start keeps its permit while it waits for its networks.
const NETWORKS: Duration = Duration::from_secs(1);
/// How long a stop keeps its permit. Many processes use their whole grace period.
const STOP: Duration = Duration::from_millis(100);

/// The operation that a permit allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PermitKind {
    Start,
    Removal,
}

impl PermitKind {
    /// As in "are being started".
    pub(super) fn word(self) -> &'static str {
        match self {
            PermitKind::Start => "started",
            PermitKind::Removal => "removed",
        }
    }
}

/// The limits of one node.
#[derive(Debug)]
pub(super) struct Permits {
    pub(super) per_kind: usize,
    starts: Arc<Semaphore>,
    removals: Arc<Semaphore>,
}

/// The permission to start or remove one task.
#[derive(Debug)]
pub(super) struct Permit {
    pub(super) kind: PermitKind,
    _permit: OwnedSemaphorePermit,
}

impl Permits {
    pub(super) fn new(cores: usize) -> Self {
        let per_kind = cores * PER_CORE;
        Self { per_kind, starts: Arc::new(Semaphore::new(per_kind)), removals: Arc::new(Semaphore::new(per_kind)) }
    }

    /// Waits for a permit, in the order of the calls. `None` once the node stops.
    pub(super) async fn take(&self, kind: PermitKind) -> Option<Permit> {
        let semaphore = match kind {
            PermitKind::Start => &self.starts,
            PermitKind::Removal => &self.removals,
        };
        Arc::clone(semaphore).acquire_owned().await.ok().map(|permit| Permit { kind, _permit: permit })
    }
}

/// The permit that a task needs for a command.
pub(super) fn needed(command: Command) -> Option<PermitKind> {
    use Command::{CloseSandbox, CreateContainer, OpenSandbox, RemoveContainer, RenewContainer, StartContainer};
    match command {
        OpenSandbox | CreateContainer | StartContainer | RenewContainer => Some(PermitKind::Start),
        Command::StopContainer | CloseSandbox | RemoveContainer => Some(PermitKind::Removal),
        _ => None,
    }
}

/// How long a task may keep its permit while it carries out a command.
pub(super) fn kept_for(command: Command) -> Duration {
    match command {
        Command::AwaitNetworks => NETWORKS,
        Command::StopContainer => STOP,
        // These commands use CPU and disk, and each has its own timeout.
        _ => Duration::MAX,
    }
}
