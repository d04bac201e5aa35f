//! One container: its owner, its specification and its state.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use skep_lifecycle::{Owner, Phase};
use skep_proto::v1::LocalContainer;
use skep_runtime::Exit;
use tokio::sync::{Mutex, watch};

use crate::container::streams::WaitingClient;

/// A container's state and its runs.
#[derive(Debug, Clone, Default)]
pub struct RunState {
    /// The phase of the life cycle.
    pub phase: Phase,
    /// How the last run ended.
    pub exit: Option<Exit>,
    /// Why it could not be started the last time.
    pub error: String,
    /// How many runs have ended.
    pub(crate) ends: u64,
    /// Number of the current or last run.
    pub(crate) run: u64,
    /// The delay before this run; `None` = a user started it.
    pub(crate) delay: Option<Duration>,
}

/// A snapshot of a container's specification and state.
#[derive(Debug, Clone)]
pub struct ContainerInfo {
    /// The user or task that owns the container.
    pub owner: Owner,
    /// Its specification.
    pub record: Arc<LocalContainer>,
    /// Its state.
    pub life: RunState,
}

/// A container in the engine's register.
#[derive(Debug)]
pub(crate) struct ContainerEntry {
    pub(crate) owner: Owner,
    record: watch::Sender<Arc<LocalContainer>>,
    pub(crate) life: watch::Sender<RunState>,
    /// The container's lock: held while the container is changed.
    pub(crate) lock: Mutex<()>,
    /// Clients that read the output of its current run.
    pub(crate) readers: watch::Sender<usize>,
    /// Clients that wait for its next run.
    waiting: std::sync::Mutex<Vec<WaitingClient>>,
}

impl ContainerEntry {
    pub(crate) fn new(owner: Owner, record: LocalContainer, life: RunState) -> Self {
        Self {
            owner,
            record: watch::Sender::new(Arc::new(record)),
            life: watch::Sender::new(life),
            lock: Mutex::new(()),
            readers: watch::Sender::new(0),
            waiting: std::sync::Mutex::default(),
        }
    }

    fn waiting(&self) -> std::sync::MutexGuard<'_, Vec<WaitingClient>> {
        // The list is still valid after a panic.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn wait_for_streams(&self, client: WaitingClient) {
        let mut waiting = self.waiting();
        waiting.retain(WaitingClient::is_connected);
        waiting.push(client);
    }

    /// The clients that wait for the next run.
    pub(crate) fn take_waiting(&self) -> Vec<WaitingClient> {
        std::mem::take(&mut self.waiting())
    }

    pub(crate) fn record(&self) -> Arc<LocalContainer> {
        Arc::clone(&self.record.borrow())
    }

    pub(crate) fn info(&self) -> ContainerInfo {
        ContainerInfo { owner: self.owner.clone(), record: self.record(), life: self.life.borrow().clone() }
    }

    /// Replaces the record in memory. The caller writes it to disk first.
    pub(crate) fn set_record(&self, record: LocalContainer) {
        self.record.send_replace(Arc::new(record));
    }

    /// The id of the container's network namespace in the network driver.
    pub(crate) fn sandbox_id(&self) -> String {
        match &self.owner {
            Owner::User => self.record().id.clone(),
            Owner::Task(task_id) => task_id.clone(),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.life.borrow().phase
    }

    /// Records that the container's process has started.
    pub(crate) fn started(&self, pid: i32, started_ns: i64) {
        self.life.send_modify(|life| {
            life.phase = Phase::Running { pid, started_ns };
            life.run += 1;
            life.error.clear();
        });
    }

    /// Records the exit of a task's container. Idempotent.
    pub(crate) fn exited(&self, exit: Exit) {
        self.life.send_modify(|life| {
            life.ends += u64::from(matches!(life.phase, Phase::Running { .. }));
            (life.phase, life.exit) = (Phase::Exited, Some(exit));
        });
    }
}
