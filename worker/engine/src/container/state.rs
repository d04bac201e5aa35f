//! One container: its owner, its specification and its state.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use skep_lifecycle::{Check, Exit, Owner, Phase, Process, Request};
use skep_proto::v1::LocalContainer;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use crate::container::health::HEALTH_LABEL;
use crate::container::requests::{RequestOptions, UserRequest};
use crate::container::spec;
use crate::container::streams::WaitingClient;
use crate::error::{Error, Result};

/// A container's state and its runs.
#[derive(Debug, Clone, Default)]
pub struct RunState {
    /// The phase of the life cycle.
    pub phase: Phase,
    /// How the last run ended.
    pub exit: Option<Exit>,
    /// Why the container could not be started the last time.
    pub error: String,
    /// How many runs have ended.
    pub(crate) ends: u64,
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

/// The lock of a container. Its holder may change the container.
pub(crate) type ContainerLock = OwnedMutexGuard<()>;

/// A container in the engine's register.
#[derive(Debug)]
pub(crate) struct ContainerEntry {
    pub(crate) owner: Owner,
    record: watch::Sender<Arc<LocalContainer>>,
    pub(crate) life: watch::Sender<RunState>,
    lock: Arc<tokio::sync::Mutex<()>>,
    /// Holds at most one request, because each request has the lock.
    requests: mpsc::Sender<Box<UserRequest>>,
    /// Clients that read the output of its current run.
    pub(crate) readers: watch::Sender<usize>,
    pending: Mutex<SupervisorInputs>,
}

/// What the supervisor takes later.
#[derive(Debug)]
struct SupervisorInputs {
    requests: Option<mpsc::Receiver<Box<UserRequest>>>,
    /// Clients that wait for the next run.
    clients: Vec<WaitingClient>,
    health_check: Option<Check>,
}

impl ContainerEntry {
    pub(crate) fn new(owner: Owner, record: LocalContainer) -> Self {
        let (requests, receiver) = mpsc::channel(1);
        Self {
            owner,
            record: watch::Sender::new(Arc::new(record)),
            life: watch::Sender::default(),
            lock: Arc::default(),
            requests,
            readers: watch::Sender::new(0),
            pending: Mutex::new(SupervisorInputs { requests: Some(receiver), clients: Vec::new(), health_check: None }),
        }
    }

    fn pending(&self) -> MutexGuard<'_, SupervisorInputs> {
        // Each field is still valid after a panic.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no other request or change has the container's lock.
    pub(crate) async fn lock(&self) -> ContainerLock {
        Arc::clone(&self.lock).lock_owned().await
    }

    /// Passes a request to the supervisor, and waits until the container is idle again.
    pub(crate) async fn request(&self, lock: ContainerLock, request: Request, options: RequestOptions) -> Result<()> {
        let (reply, result) = oneshot::channel();
        // If the supervisor has ended, the request is dropped together with `reply`.
        drop(self.requests.try_send(Box::new(UserRequest { request, options, lock, reply })));
        result.await.unwrap_or_else(|_| {
            let name = &self.record().name;
            Err(match self.phase() {
                Phase::Removed => Error::container(name),
                _ => Error::Failed(format!(
                    "container {name} is not supervised now\nHint: wait for the daemon, and try again"
                )),
            })
        })
    }

    /// The requests for the container's one supervisor.
    pub(crate) fn take_requests(&self) -> mpsc::Receiver<Box<UserRequest>> {
        let requests = self.pending().requests.take();
        debug_assert!(requests.is_some(), "container {} has two supervisors", self.record().id);
        requests.unwrap_or_else(|| mpsc::channel(1).1)
    }

    pub(crate) fn wait_for_streams(&self, client: WaitingClient) {
        let clients = &mut self.pending().clients;
        clients.retain(WaitingClient::is_connected);
        clients.push(client);
    }

    /// The clients that wait for the next run.
    pub(crate) fn take_waiting(&self) -> Vec<WaitingClient> {
        std::mem::take(&mut self.pending().clients)
    }

    /// Reads the health check from the labels of the runtime's record.
    pub(crate) fn set_health_check(&self, labels: &[(String, String)]) {
        self.pending().health_check =
            spec::label(labels, HEALTH_LABEL).and_then(|text| serde_json::from_str(text).ok());
    }

    pub(crate) fn health_check(&self) -> Option<Check> {
        self.pending().health_check.clone()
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

    /// Records that the container's process runs.
    pub(crate) fn started(&self, Process { pid, started_ns }: Process) {
        self.life.send_modify(|life| {
            life.phase = Phase::Running { pid, started_ns };
            life.error.clear();
        });
    }
}
