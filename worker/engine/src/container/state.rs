//! One container: its owner, its specification and its state.

use std::sync::Arc;

use parking_lot::Mutex;
use skep_common::Hinted;
use skep_lifecycle::{Check, Exit, Owner, Phase, Process, Request};
use skep_proto::v1::LocalContainer;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot, watch};

use crate::container::health::HEALTH_LABEL;
use crate::container::spec;
use crate::container::streams::WaitingClient;
use crate::container::supervisor::requests::{RequestOptions, UserRequest};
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
    /// The container has exited and is going to start: with the daemon, or in the second half of `restart`.
    pub(crate) start_pending: bool,
    /// A user has paused the container. Only for the status of a task: the kernel has the truth.
    pub(crate) is_paused: bool,
    /// A user has sent a signal to the process of this run.
    pub(crate) was_signalled: bool,
}

impl RunState {
    /// Whether the container does not run, and is going to start without another request.
    pub(crate) fn awaits_restart(&self) -> bool {
        self.start_pending || self.phase == Phase::Restarting
    }
}

/// A snapshot of a container's specification and state.
#[derive(Debug, Clone)]
pub struct ContainerInfo {
    /// The user or task that owns the container.
    pub owner: Owner,
    /// Its specification.
    pub record: Arc<LocalContainer>,
    /// Its state.
    pub run_state: RunState,
}

/// The lock of a container. Its holder may change the container.
pub(crate) type ContainerLock = OwnedMutexGuard<()>;

/// A container in the engine's register.
#[derive(Debug)]
pub(crate) struct ContainerEntry {
    pub(crate) owner: Owner,
    record: watch::Sender<Arc<LocalContainer>>,
    pub(crate) run_state: watch::Sender<RunState>,
    lock: Arc<tokio::sync::Mutex<()>>,
    /// Holds at most one request, because each request has the lock.
    requests: mpsc::Sender<Box<UserRequest>>,
    /// Clients that read the output of its current run.
    pub(crate) readers: watch::Sender<usize>,
    supervisor_inputs: Mutex<SupervisorInputs>,
}

/// Values that are stored until the supervisor needs them.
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
            run_state: watch::Sender::default(),
            lock: Arc::default(),
            requests,
            readers: watch::Sender::new(0),
            supervisor_inputs: Mutex::new(SupervisorInputs {
                requests: Some(receiver),
                clients: Vec::new(),
                health_check: None,
            }),
        }
    }

    /// Waits until no other request or change has the container's lock.
    pub(crate) async fn lock(&self) -> ContainerLock {
        Arc::clone(&self.lock).lock_owned().await
    }

    /// Passes a request to the supervisor, and waits until the container is idle again.
    pub(crate) async fn request(&self, lock: ContainerLock, request: Request, options: RequestOptions) -> Result<()> {
        let (reply, result) = oneshot::channel();
        // If the supervisor has ended, the request is dropped together with `reply`.
        let sent = self.requests.try_send(Box::new(UserRequest { request, options, lock, reply }));
        debug_assert!(
            !matches!(sent, Err(TrySendError::Full(_))),
            "at most one request waits, because it has the lock"
        );
        drop(sent);
        result.await.unwrap_or_else(|_| {
            let name = &self.record().name;
            Err(match self.phase() {
                Phase::Removed => Error::container(name),
                _ => Error::Failed(
                    Hinted::new(
                        format!("container {name} is temporarily unavailable"),
                        "the daemon may be starting or stopping; try again",
                    )
                    .into(),
                ),
            })
        })
    }

    /// The requests for the container's one supervisor.
    pub(crate) fn take_requests(&self) -> mpsc::Receiver<Box<UserRequest>> {
        let requests = self.supervisor_inputs.lock().requests.take();
        debug_assert!(requests.is_some(), "container {} has two supervisors", self.record().id);
        requests.unwrap_or_else(|| mpsc::channel(1).1)
    }

    pub(crate) fn add_waiting_client(&self, client: WaitingClient) {
        let clients = &mut self.supervisor_inputs.lock().clients;
        clients.retain(WaitingClient::is_connected);
        clients.push(client);
    }

    /// The clients that wait for the next run.
    pub(crate) fn take_waiting_clients(&self) -> Vec<WaitingClient> {
        std::mem::take(&mut self.supervisor_inputs.lock().clients)
    }

    /// Reads the health check from the labels of the runtime's record.
    pub(crate) fn set_health_check(&self, labels: &[(String, String)]) {
        self.supervisor_inputs.lock().health_check =
            spec::label(labels, HEALTH_LABEL).and_then(|text| serde_json::from_str(text).ok());
    }

    pub(crate) fn health_check(&self) -> Option<Check> {
        self.supervisor_inputs.lock().health_check.clone()
    }

    pub(crate) fn record(&self) -> Arc<LocalContainer> {
        Arc::clone(&self.record.borrow())
    }

    pub(crate) fn info(&self) -> ContainerInfo {
        ContainerInfo { owner: self.owner.clone(), record: self.record(), run_state: self.run_state.borrow().clone() }
    }

    /// Replaces the record in memory. The caller writes it to disk first.
    pub(crate) fn set_record(&self, record: LocalContainer) {
        self.record.send_replace(Arc::new(record));
    }

    /// The id of the container's network namespace in the network driver.
    pub(crate) fn sandbox_id(&self) -> String {
        match &self.owner {
            Owner::User => self.record().id.clone(),
            Owner::Task(task_id) => task_id.to_string(),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.run_state.borrow().phase
    }

    /// Records that the container's process runs.
    pub(crate) fn started(&self, Process { pid, started_ns }: Process) {
        self.run_state.send_modify(|run_state| {
            run_state.phase = Phase::Running { pid, started_ns };
            run_state.error.clear();
            (run_state.start_pending, run_state.was_signalled) = (false, false);
        });
    }
}
