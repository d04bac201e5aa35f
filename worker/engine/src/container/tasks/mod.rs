//! The containers of tasks. They have the same supervisor as users' containers (see [`crate::container::supervisor`]).
//! This module starts one for each assigned task, and connects it to the managers.

pub(crate) mod admission;
mod changes;
mod http_probe;
mod manager_link;
mod permits;
mod reservations;
mod status;
mod steps;

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::labels::HttpProbe;
use skep_lifecycle::{Desired, Exclusive, Exit, Goal, Lifecycle, Owner, Policy};
pub use skep_proto::id::task_container_id;
use skep_proto::id::{OwnedTaskId, TaskId};
use skep_proto::v1::{ContainerSpec, LocalContainer, Protocol, TaskStatus};
use skep_runtime::InjectedFile;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::container::supervisor::executor::Executor;
use crate::container::supervisor::steps::{NodeSteps, Steps};
use crate::container::supervisor::{Ended, Supervisor};
use crate::error::Result;
use crate::events::Observer;
pub(crate) use changes::TaskChanges;
pub use http_probe::HttpEndpoint;
use manager_link::TaskContext;
pub(crate) use manager_link::{AssignedTask, ManagerLink};
use permits::Permits;
use reservations::Reservations;
pub(crate) use steps::{RequiredPorts, TaskSteps};

/// A container that a task of the swarm wants on this node.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskContainer {
    /// Id of the task. Its network namespace has this name.
    pub task_id: OwnedTaskId,
    /// Its desired state.
    pub desired: Desired,
    /// The container, described like those of users. Its id is [`task_container_id`].
    pub container: LocalContainer,
    /// Volumes, ports and addresses that no other task of this node may use at the same time.
    pub exclusive: Exclusive,
    /// The reason, if the task can never run on this node.
    pub invalid: Option<String>,
    /// The restart policy that the node applies while it has no session with a manager.
    pub restart: Policy,
    /// Addresses, in its own namespace, that have to accept connections before it receives traffic.
    pub ready_at: Vec<SocketAddr>,
    /// Where routers connect to it, which has to accept connections too. Port 0: the one that its image exposes.
    pub routed_at: Option<HttpEndpoint>,
    /// The requests that it has to answer at `routed_at`.
    pub http_probe: Option<HttpProbe>,
    /// Whether the managers know that it serves. It is then not asked again after a restart of the daemon.
    pub has_passed_probe: bool,
    /// The timeout for these probes; `None`: the task receives traffic at once.
    pub ready_within: Option<Duration>,
    /// The managers know that its process was started.
    pub was_started: bool,
    /// The task belongs to a job.
    pub is_job: bool,
}

impl TaskContainer {
    /// [`Self::routed_at`] with its port. `None` also if that needs the image, and `record` does not expose exactly one
    /// TCP port.
    fn http_endpoint(&self, record: &LocalContainer) -> Option<HttpEndpoint> {
        let mut endpoint = self.routed_at.clone()?;
        if endpoint.address.port() == 0 {
            let mut exposed = record.exposed_ports.iter().filter(|port| port.protocol() == Protocol::Tcp);
            let only = exposed.next().filter(|_| exposed.next().is_none())?;
            endpoint.address.set_port(only.target_port.try_into().ok()?);
        }
        Some(endpoint)
    }

    /// A container of which only the task's id is known.
    pub fn unknown(task_id: &TaskId) -> Self {
        Self {
            task_id: task_id.to_owned(),
            desired: Desired::Gone,
            container: LocalContainer { id: task_container_id(task_id), ..LocalContainer::default() },
            exclusive: Exclusive::new(),
            invalid: None,
            restart: Policy::default(),
            ready_at: Vec::new(),
            routed_at: None,
            http_probe: None,
            has_passed_probe: false,
            ready_within: None,
            was_started: false,
            is_job: false,
        }
    }

    /// See [`Policy::after_interruption`]. A job keeps its success, because another run could do harm.
    pub(crate) fn after_interruption(&self, exit: Exit) -> Exit {
        if self.is_job || self.desired != Desired::Running { exit } else { self.restart.after_interruption(exit) }
    }
}

/// The functions of the agent that the engine calls.
pub trait Agent: Send + Sync + 'static {
    /// Receives the newest status of a task. Must not block.
    fn report(&self, task_id: &TaskId, status: TaskStatus);
    /// The id of the ingress network, and the addresses there of the regular tasks that serve the same route.
    fn siblings(&self, task_id: &TaskId) -> Option<(String, Vec<HttpEndpoint>)>;
    /// Starts TLS with a task as routers do.
    fn tls_connector(&self, is_http2: bool) -> Option<tokio_rustls::TlsConnector>;
    /// `None`: an earlier daemon has dealt with the last reboot of the machine.
    fn reboot(&self) -> Option<skep_lifecycle::Reboot> {
        None
    }
    /// Discards the status of a removed task.
    fn forget(&self, task_id: &TaskId);
    /// Brings the image of a container to this node, if it is not here.
    fn image<'a>(&'a self, spec: &'a ContainerSpec) -> Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>;
    /// Describes why the image transfer is delayed, if there is an unusual reason.
    fn image_waits_for(&self, spec: &ContainerSpec) -> Option<String>;
    /// Waits for a limited time until the newest assignments let a task start, and have its secrets and configs.
    fn await_start<'a>(&'a self, task_id: &'a TaskId) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>>;
    /// The files of a task's secrets and configs.
    ///
    /// # Errors
    /// This node lacks one of them, or a template is not valid.
    fn files(&self, task_id: &TaskId) -> Result<Vec<InjectedFile>>;
}

/// The channels that pass each task's desired state to its supervisor.
type Wanted = HashMap<OwnedTaskId, watch::Sender<Arc<TaskContainer>>>;

/// The supervisors of one swarm's tasks.
pub(crate) struct Supervisors<S> {
    steps: Arc<S>,
    observer: Arc<dyn Observer>,
    connected: watch::Receiver<Option<String>>,
    wanted: Arc<Mutex<Wanted>>,
    tasks: TaskTracker,
    context: Arc<TaskContext>,
}

impl<S: Steps + TaskSteps> Supervisors<S> {
    /// `connected`: the manager with which a session is open.
    fn new(
        steps: Arc<S>,
        agent: Arc<dyn Agent>,
        observer: Arc<dyn Observer>,
        connected: watch::Receiver<Option<String>>,
    ) -> Self {
        let context = Arc::new(TaskContext {
            agent,
            permits: Permits::new(std::thread::available_parallelism().map_or(1, usize::from)),
            reservations: Reservations::default(),
            sandboxes: watch::Sender::default(),
            stop: CancellationToken::new(),
        });
        Self { steps, observer, connected, wanted: Arc::default(), tasks: TaskTracker::new(), context }
    }

    /// Starts supervisors for new tasks, and marks tasks that are no longer assigned for removal.
    fn reconcile(&self, tasks: &[Arc<TaskContainer>]) {
        let ids: BTreeSet<_> = tasks.iter().map(|task| &task.task_id).collect();
        let mut wanted = self.wanted.lock();
        for (_, sender) in wanted.iter().filter(|(id, _)| !ids.contains(id)) {
            let gone = |task: &mut Arc<TaskContainer>| {
                let changed = task.desired != Desired::Gone;
                if changed {
                    Arc::make_mut(task).desired = Desired::Gone;
                }
                changed
            };
            sender.send_if_modified(gone);
        }
        for task in tasks {
            match wanted.get(&task.task_id) {
                Some(sender) => {
                    sender.send_if_modified(|entry| update(entry, task));
                }
                None => {
                    let TaskContainer { task_id, desired, container, .. } = task.as_ref();
                    tracing::info!(task.id = %task_id, container.id = container.id, ?desired, "the task is assigned to this node");
                    self.supervise(&mut wanted, Arc::clone(task));
                }
            }
        }
    }

    /// Starts supervisors that remove unassigned tasks of an earlier daemon. Returns false if the tasks could not be
    /// listed.
    async fn remove_leftovers(&self) -> bool {
        let left = match self.steps.leftovers().await {
            Ok(left) => left,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to list the tasks from before the daemon restart; retrying at the next task update"
                );
                return false;
            }
        };
        for id in left {
            let mut wanted = self.wanted.lock();
            if !wanted.contains_key(&id) {
                tracing::info!(task.id = %id, "container of a task that is assigned no more: removing it");
                self.supervise(&mut wanted, Arc::new(TaskContainer::unknown(&id)));
            }
        }
        true
    }

    /// Whether no task is left.
    fn idle(&self) -> bool {
        self.wanted.lock().is_empty()
    }

    /// Ends the supervisors; containers go on.
    async fn stop_supervisors(&self, within: Duration) {
        self.context.stop.cancel();
        self.tasks.close();
        if tokio::time::timeout(within, self.tasks.wait()).await.is_err() {
            tracing::warn!(tasks = self.tasks.len(), "timed out while waiting for task supervisors to stop");
        }
    }

    fn supervise(&self, wanted: &mut Wanted, task: Arc<TaskContainer>) {
        let id = task.task_id.clone();
        let goal = Goal::new(Owner::Task(id.clone()), task.desired);
        let entry = Arc::new(ContainerEntry::new(goal.owner.clone(), task.container.clone()));
        let span = tracing::info_span!(parent: None, "task", task.id = %id, container.name = task.container.name);
        let (sender, receiver) = watch::channel(task);
        wanted.insert(id.clone(), sender);
        let mut link = ManagerLink::new(receiver, self.connected.clone(), Arc::clone(&self.context));
        let executor = Executor::new(Arc::clone(&self.steps), Arc::clone(&self.observer), Arc::clone(&entry));
        let (steps, context, all) = (Arc::clone(&self.steps), Arc::clone(&self.context), Arc::clone(&self.wanted));
        let life = async move {
            let Some(facts) = link.find(steps.as_ref(), &entry).await else { return };
            let supervisor = Supervisor::new(executor, Lifecycle { goal, facts }, Some(link), context.stop.clone());
            if supervisor.run().await == Ended::Gone {
                tracing::info!("the task is removed from this node");
                context.agent.forget(&id);
                all.lock().remove(&id);
            }
        };
        self.tasks.spawn(life.instrument(span));
    }
}

/// Updates the desired container. The desired state only moves forward. Returns whether something has changed.
fn update(current: &mut Arc<TaskContainer>, new: &Arc<TaskContainer>) -> bool {
    if Arc::ptr_eq(current, new) {
        return false;
    }
    let desired = new.desired.max(current.desired);
    let next = if desired == new.desired {
        Arc::clone(new)
    } else {
        Arc::new(TaskContainer { desired, ..TaskContainer::clone(new) })
    };
    let changed = **current != *next;
    *current = next;
    changed
}

/// The tasks of the swarm that this node is in.
pub struct Tasks {
    supervisors: Supervisors<NodeSteps>,
}

impl Containers {
    /// Runs the containers of tasks, from now until [`Tasks::stop_supervisors`]. `connected`: the manager with which a
    /// session is open; without one the node restarts containers by itself.
    ///
    /// Call inside a Tokio runtime.
    pub fn tasks(&self, agent: Arc<dyn Agent>, connected: watch::Receiver<Option<String>>) -> Tasks {
        let steps = Arc::new(NodeSteps(self.clone()));
        let supervisors = Supervisors::new(steps, agent, Arc::clone(&self.0.observer), connected);
        // Namespaces that an earlier daemon left are wanted until their supervisors say otherwise.
        supervisors.context.sandboxes.send_replace(self.0.networks.node.task_sandboxes());
        Tasks { supervisors }
    }
}

impl Tasks {
    /// Sets the desired containers, and removes those that are no longer in `tasks`. For containers of an earlier
    /// daemon, see [`Tasks::remove_leftovers`].
    pub fn reconcile(&self, tasks: &[Arc<TaskContainer>]) {
        self.supervisors.reconcile(tasks);
    }

    /// Removes the containers of tasks that an earlier daemon left and that are not wanted. `false`: they could not be
    /// listed.
    pub async fn remove_leftovers(&self) -> bool {
        self.supervisors.remove_leftovers().await
    }

    /// Whether no task is left.
    pub fn idle(&self) -> bool {
        self.supervisors.idle()
    }

    /// Tasks whose network namespace is open: their networks have to be connected.
    pub fn sandboxes(&self) -> watch::Receiver<Vec<OwnedTaskId>> {
        self.supervisors.context.sandboxes.subscribe()
    }

    /// Ends the supervisors within a time; containers go on.
    pub async fn stop_supervisors(&self, within: Duration) {
        self.supervisors.stop_supervisors(within).await;
        self.supervisors.steps.0.forget_tasks();
    }
}

#[cfg(test)]
mod tests;
