//! Executes the steps of a task on this node: fetches the image, and creates and removes the network namespace and the
//! container.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use skep_common::error_chain;
use skep_image::Image;
use skep_lifecycle::{Container, Exclusive, Exit, Failure, Health, Phase, Sandbox, TaskFacts};
use skep_netdrv::{Namespace, NamespaceError};
use skep_proto::time::{timestamp_ns, unix_ns};
use skep_proto::v1::{ContainerSpec, LocalContainer, LocalNetworkMode, MountType, PortConfig, Protocol, PublishMode};
use skep_runtime::State;
use tokio::sync::watch;

use super::{Agent, Process, Steps, TaskContainer, task_container_id};
use crate::container::health::HEALTH_LABEL;
use crate::container::run::HOST_NETWORK;
use crate::container::state::RunState;
use crate::container::{spec, streams};
use crate::engine::Engine;
use crate::error::Error;
use crate::is_local;
use crate::network::attach::host_port;
use crate::network::listeners;
use crate::volumes::{self, VOLUMES_LABEL};

/// How long a container may take to answer on one of its own addresses. Usually it takes microseconds; a firewall in the
/// container may leave it without an answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long one step of a container may take: more than the runtime allows itself.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Label of the runtime's record that lists the task's exclusive resources, one per line.
const EXCLUSIVE_LABEL: &str = "io.skep.exclusive";

/// Internal labels, which users do not see.
const OWN_LABELS: [&str; 5] = [spec::IMAGE_LABEL, spec::MOUNTED_LABEL, HEALTH_LABEL, VOLUMES_LABEL, EXCLUSIVE_LABEL];

/// The steps of the tasks of one swarm.
pub(super) struct NodeSteps {
    engine: Engine,
    agent: Arc<dyn Agent>,
    /// Tasks whose network namespace is open.
    sandboxes: watch::Sender<Vec<String>>,
    /// Images that were found for tasks that wait for their container.
    images: Mutex<HashMap<String, Image>>,
    /// Containers whose health is checked once they run, with the labels that say how.
    unchecked: Mutex<HashMap<String, (Arc<LocalContainer>, Labels)>>,
}

type Labels = Vec<(String, String)>;

impl NodeSteps {
    pub(super) fn new(engine: Engine, agent: Arc<dyn Agent>, sandboxes: watch::Sender<Vec<String>>) -> Self {
        Self { engine, agent, sandboxes, images: Mutex::default(), unchecked: Mutex::default() }
    }

    fn unchecked(&self) -> MutexGuard<'_, HashMap<String, (Arc<LocalContainer>, Labels)>> {
        // The map is still valid after a panic.
        self.unchecked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn forget_tasks(&self) {
        self.engine.forget_tasks();
    }

    /// Records the exit of a container's process.
    async fn ended(&self, id: &str, exit: &Result<skep_runtime::Exit, skep_runtime::Error>) {
        self.engine.0.checks.stop(id);
        self.engine.0.volumes.ended(id);
        match exit {
            Ok(exit) => {
                if let Ok(entry) = self.engine.find(id) {
                    entry.exited(exit.clone());
                }
            }
            Err(skep_runtime::Error::NotFound(_)) => self.engine.forget(id, true).await,
            Err(_) => {}
        }
    }

    /// Registers an existing container with the engine. `labels`: the labels of the runtime's record.
    async fn register_task(
        &self,
        task: &TaskContainer,
        labels: Labels,
        created_ns: i64,
        restarts: u64,
        life: RunState,
    ) {
        let image = labels.iter().find(|(name, _)| name == spec::IMAGE_LABEL).map(|(_, image)| image.clone());
        let mut container =
            LocalContainer { image_id: image.unwrap_or_default(), created_ns, restarts, ..task.container.clone() };
        // An image that was removed by force has left no record of its volumes and ports.
        let image = self.engine.image(&container.image_id).await.map(|image| image.config).unwrap_or_default();
        container.exposed_ports = image.exposed_ports.iter().filter_map(|port| exposed(port)).collect();
        let wanted = container.spec.get_or_insert_default();
        wanted.mounts = volumes::all_mounts(&container.id, wanted, &image.volumes);
        let shown = labels.into_iter().filter(|(name, _)| !OWN_LABELS.contains(&name.as_str()));
        wanted.labels = shown.collect();
        self.engine.register_task(&task.task_id, container, life);
    }

    fn images(&self) -> MutexGuard<'_, HashMap<String, Image>> {
        // The map is still valid after a panic.
        self.images.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sandbox_path(&self, task_id: &str) -> PathBuf {
        self.engine.network().sandboxes().join(task_id)
    }

    fn sandbox_opened(&self, task_id: &str) {
        self.sandboxes.send_if_modified(|open| {
            let news = !open.iter().any(|id| id == task_id);
            if news {
                open.push(task_id.to_owned());
            }
            news
        });
    }

    /// Returns the image of a task. Fetches it, and mounted images, if this node lacks them.
    async fn wanted_image(&self, task: &TaskContainer) -> Result<Image, Failure> {
        let spec = task.container.spec.clone().unwrap_or_default();
        for mount in spec.mounts.iter().filter(|mount| mount.r#type() == MountType::Image) {
            let (image, registry_auth) = (mount.source.clone(), spec.registry_auth.clone());
            self.fetched(&ContainerSpec { image, registry_auth, ..ContainerSpec::default() }).await?;
        }
        self.fetched(&spec).await
    }

    async fn fetched(&self, spec: &ContainerSpec) -> Result<Image, Failure> {
        let name = skep_proto::image::pinned(spec);
        match self.engine.image(&name).await {
            Err(Error::NotFound { .. }) => {}
            found => return found.map_err(|error| rejected(error.to_string())),
        }
        let hint = "push it to a registry, or load it: skep image load --input ARCHIVE";
        self.agent
            .image(spec)
            .await
            .map_err(|why| rejected(format!("No such image: {}: {why}; {hint}", spec.image)))?;
        self.image(&name).await
    }

    async fn image(&self, reference: &str) -> Result<Image, Failure> {
        self.engine.image(reference).await.map_err(|error| match error {
            Error::NotFound { .. } => {
                rejected(format!("{error}; load it on this node: skep image load --input ARCHIVE"))
            }
            error => rejected(error.to_string()),
        })
    }

    /// Builds the runtime's specification of a task's container.
    async fn spec(&self, task: &TaskContainer, image: &Image) -> Result<skep_runtime::ContainerSpec, Failure> {
        let files = self.agent.files(&task.task_id).await.map_err(rejected)?;
        let netns = if is_on_host_network(task) { HOST_NETWORK.into() } else { self.sandbox_path(&task.task_id) };
        let mut container = task.container.clone();
        for at in &mut container.networks {
            if let Some((address, _)) = self.engine.node_address_of_task(&task.task_id, &at.network_id) {
                at.address = address;
            }
        }
        let wanted = container.spec.get_or_insert_default();
        wanted.mounts = volumes::all_mounts(&container.id, wanted, &image.config.volumes);
        self.engine.create_volumes(&container.id, wanted.mounts.clone()).await.map_err(failure)?;
        let mut spec = self.engine.runtime_spec(&container, image, Some(netns)).await.map_err(failure)?;
        spec.filesystem.files = files;
        let volumes: Vec<String> = volumes::names_of(&container.spec.unwrap_or_default().mounts).collect();
        if !volumes.is_empty() {
            spec.labels.push((VOLUMES_LABEL.to_owned(), volumes.join(",")));
        }
        if !task.exclusive.is_empty() {
            let items: Vec<&str> = task.exclusive.iter().map(String::as_str).collect();
            spec.labels.push((EXCLUSIVE_LABEL.to_owned(), items.join("\n")));
        }
        if spec.labels.iter().any(|(name, _)| name == HEALTH_LABEL) {
            let told = (Arc::new(task.container.clone()), spec.labels.clone());
            self.unchecked().insert(task.container.id.clone(), told);
        }
        Ok(spec)
    }
}

impl Steps for NodeSteps {
    async fn find(&self, task: &TaskContainer) -> Result<(TaskFacts, Process), Failure> {
        let task_id = task.task_id.as_str();
        let id = task_container_id(task_id);
        let runtime = self.engine.runtime();
        let mut facts = TaskFacts::default();
        let mut process = Process::default();
        let state = runtime.state(&id).await;
        let state = state.map_err(|e| failed(format!("the container can't be read: {}", error_chain(&e))))?;
        facts.container = match &state {
            State::Created => Container::Created,
            State::Running { pid, started_at } => {
                process = Process { pid: *pid, started_ns: started_at.map_or(0, timestamp_ns) };
                Container::Running
            }
            State::Exited(exit) => {
                // The container may have ended between the start of the daemon and the start of the worker.
                self.engine.0.volumes.ended(&id);
                Container::Exited(ended(exit.clone()))
            }
            State::Missing => Container::Absent,
        };
        match Namespace::open(&self.sandbox_path(task_id)) {
            Ok(_) => {
                facts.sandbox = if facts.container == Container::Absent { Sandbox::Open } else { Sandbox::Attached };
                self.sandbox_opened(task_id);
            }
            Err(NamespaceError::NotFound { .. }) => {}
            // A file without a namespace, as a crash or a reboot leaves it.
            Err(NamespaceError::NotANamespace { .. }) => self.close_sandbox(task_id).await?,
            Err(error) => return Err(failed(format!("network namespace: {}", error_chain(&error)))),
        }
        facts.image = facts.container != Container::Absent;
        if let Ok(record) = runtime.inspect(&id).await {
            // A task that is no longer assigned has no name, and is not registered.
            if !task.container.name.is_empty() {
                self.register_task(
                    task,
                    record.labels.clone(),
                    timestamp_ns(record.created_at),
                    record.restarts,
                    life(state),
                )
                .await;
            }
            facts.restarts = record.restarts;
            let label = |wanted: &str| record.labels.iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
            if let Some(volumes) = label(VOLUMES_LABEL) {
                self.engine.0.volumes.register_use(&id, volumes.split(',').map(str::to_owned));
            }
            if facts.container == Container::Running && self.engine.0.checks.health(&id).is_none() {
                let container = LocalContainer { id: id.clone(), ..LocalContainer::default() };
                self.engine.check_health(&Arc::new(container), &record.labels);
            }
            if record.spec.namespaces.net.is_some_and(|path| path == Path::new(HOST_NETWORK)) {
                facts.sandbox = Sandbox::Attached;
            }
        }
        facts.stop_sent = runtime.asked_to_stop(&id);
        Ok((facts, process))
    }

    async fn ensure_image(&self, task: &TaskContainer) -> Result<(), Failure> {
        if let Some(why) = &task.invalid {
            return Err(rejected(why.clone()));
        }
        let image = self.wanted_image(task).await?;
        self.images().insert(task.task_id.clone(), image);
        Ok(())
    }

    async fn open_sandbox(&self, task: &TaskContainer) -> Result<(), Failure> {
        let network = self.engine.network();
        // Checks the ports first: once the task is attached, it receives their traffic.
        let ports: Vec<_> = task.container.ports.iter().filter_map(host_port).map(|(_, port)| port).collect();
        for port in &ports {
            if let Some(owner) = network.local_publisher(port.protocol, port.published) {
                let (number, protocol) = (port.published, port.protocol.name());
                return Err(failed(format!(
                    "address already in use: port {number}/{protocol} is published by {owner}"
                )));
            }
        }
        if !ports.is_empty() {
            let ports: Vec<_> = ports.iter().map(|port| (port.protocol, port.published)).collect();
            let taken = tokio::task::spawn_blocking(move || listeners::taken(ports)).await.unwrap_or_default();
            if let Some(taken) = taken.first() {
                return Err(failed(format!("address already in use: {taken}; stop that, or publish another port")));
            }
        }
        if is_on_host_network(task) {
            return Ok(());
        }
        self.engine.join_node_networks(&task.task_id, &task.container.networks).map_err(failure)?;
        network.driver().open_sandbox(&task.task_id).await.map_err(|e| failed(format!("network namespace: {e}")))?;
        self.sandbox_opened(&task.task_id);
        Ok(())
    }

    async fn await_networks(&self, task: &TaskContainer) -> Result<(), Failure> {
        if is_on_host_network(task) {
            return Ok(());
        }
        self.engine.network().attached(&task.task_id).await.map_err(failure)
    }

    async fn create(&self, task: &TaskContainer) -> Result<(), Failure> {
        let found = self.images().get(&task.task_id).cloned();
        let image = match found {
            Some(image) => image,
            // An earlier daemon has fetched the image.
            None => self.wanted_image(task).await?,
        };
        let spec = self.spec(task, &image).await?;
        let created = timed("creating the container", self.engine.runtime().create(&spec)).await;
        self.images().remove(&task.task_id);
        created?;
        self.register_task(task, spec.labels, unix_ns(SystemTime::now()), 0, RunState::default()).await;
        Ok(())
    }

    async fn recreate(&self, task: &TaskContainer) -> Result<(), Failure> {
        let runtime = self.engine.runtime();
        let record = runtime.inspect(&task.container.id).await;
        let labels = record.map_err(|e| failed(format!("the container can't be read: {}", error_chain(&e))))?.labels;
        // The name may refer to another image by now.
        let image = labels.into_iter().find(|(name, _)| name == spec::IMAGE_LABEL).map(|(_, image)| image);
        let image = image.ok_or_else(|| failed("the container's record does not name its image".to_owned()))?;
        let spec = self.spec(task, &self.image(&image).await?).await?;
        timed("creating the container again", runtime.renew(&spec)).await?;
        if let Ok(entry) = self.engine.find(&task.container.id) {
            self.engine.change(&entry, |record| record.restarts += 1).map_err(failure)?;
        }
        Ok(())
    }

    async fn start(&self, task_id: &str) -> Result<Process, Failure> {
        let id = task_container_id(task_id);
        let entry = self.engine.find(&id).ok();
        if let Some(entry) = &entry {
            streams::connect(self.engine.runtime(), &id, entry.take_waiting()).await;
        }
        let started = timed("starting the container", self.engine.runtime().start(&id)).await?;
        let process = Process { pid: started.pid, started_ns: started.started_at.map_or(0, timestamp_ns) };
        if let Some(entry) = &entry {
            entry.started(process.pid, process.started_ns);
        }
        if let Some((container, labels)) = self.unchecked().remove(&id) {
            self.engine.check_health(&container, &labels);
        }
        Ok(process)
    }

    async fn is_ready(&self, task: &TaskContainer) -> bool {
        if task.ready_at.is_empty() {
            return true;
        }
        let (path, addresses) = (self.sandbox_path(&task.task_id), task.ready_at.clone());
        let look = move || {
            let namespace = Namespace::open(&path)?;
            for address in addresses {
                if !namespace.accepts_tcp(address, PROBE_TIMEOUT)? {
                    return Ok(false);
                }
            }
            Ok::<_, NamespaceError>(true)
        };
        match tokio::task::spawn_blocking(look).await {
            Ok(Ok(ready)) => ready,
            Ok(Err(error)) => {
                tracing::debug!(task.id = task.task_id, error = error_chain(&error), "the readiness probe failed");
                false
            }
            Err(_) => false,
        }
    }

    fn health(&self, task_id: &str) -> Option<watch::Receiver<Health>> {
        self.engine.0.checks.health(&task_container_id(task_id))
    }

    async fn wait(&self, task_id: &str) -> Result<Exit, Failure> {
        let id = task_container_id(task_id);
        let exit = self.engine.runtime().wait(&id).await;
        self.ended(&id, &exit).await;
        exit_or_gone(exit)
    }

    async fn stop_signal(&self, task_id: &str) -> Option<i32> {
        let record = self.engine.runtime().inspect(&task_container_id(task_id)).await.ok()?;
        Some(record.spec.stop_signal())
    }

    async fn stop(&self, task: &TaskContainer) -> Result<Exit, Failure> {
        let exit = self.engine.runtime().stop(&task.container.id, spec::grace(&task.container)).await;
        self.ended(&task.container.id, &exit).await;
        exit_or_gone(exit)
    }

    async fn close_sandbox(&self, task_id: &str) -> Result<(), Failure> {
        self.images().remove(task_id);
        self.sandboxes.send_if_modified(|open| {
            let before = open.len();
            open.retain(|id| id != task_id);
            open.len() != before
        });
        let closed = self.engine.network().driver().close_sandbox(task_id).await;
        closed.map_err(|e| failed(format!("network namespace: {e}")))?;
        self.engine.leave_node_networks(task_id);
        self.engine.release_task_connections(task_id);
        Ok(())
    }

    async fn remove(&self, task_id: &str) -> Result<(), Failure> {
        let id = task_container_id(task_id);
        self.unchecked().remove(&id);
        self.engine.0.checks.stop(&id);
        self.engine.0.volumes.ended(&id);
        timed("removing the container", self.engine.runtime().remove(&id)).await?;
        self.engine.forget(&id, true).await;
        Ok(())
    }

    async fn leftovers(&self) -> Result<Vec<String>, Failure> {
        let runtime = self.engine.runtime();
        let mut left = Vec::new();
        for id in runtime.list().await.map_err(|e| failed(error_chain(&e)))? {
            // A container without a task label may belong to a user, and is kept.
            if let Ok(record) = runtime.inspect(&id).await {
                left.extend(record.labels.into_iter().find(|(name, _)| name == spec::TASK_LABEL).map(|(_, task)| task));
            }
        }
        if let Ok(entries) = std::fs::read_dir(self.engine.network().sandboxes()) {
            left.extend(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
        }
        // The sandboxes of users' containers are named after the container id.
        left.retain(|id| !is_local(id));
        Ok(left)
    }

    async fn in_use(&self) -> Result<BTreeMap<String, Exclusive>, Failure> {
        let runtime = self.engine.runtime();
        let mut used = BTreeMap::new();
        for id in runtime.list().await.map_err(|e| failed(error_chain(&e)))? {
            // The supervisor removes an unreadable container.
            let Ok(record) = runtime.inspect(&id).await else { continue };
            let label = |wanted: &str| record.labels.iter().find(|(name, _)| name == wanted).map(|(_, value)| value);
            let (Some(task), Some(items)) = (label(spec::TASK_LABEL), label(EXCLUSIVE_LABEL)) else { continue };
            let ended = matches!(runtime.state(&id).await, Ok(State::Exited(_) | State::Missing));
            if !ended || self.sandbox_path(task).exists() {
                used.insert(task.clone(), items.lines().map(str::to_owned).collect());
            }
        }
        Ok(used)
    }
}

/// Converts the runtime's state of a container.
fn life(state: State) -> RunState {
    let (phase, exit) = match state {
        State::Running { pid, started_at } => {
            (Phase::Running { pid, started_ns: started_at.map_or(0, timestamp_ns) }, None)
        }
        State::Exited(exit) => (Phase::Exited, Some(exit)),
        State::Created | State::Missing => (Phase::Created, None),
    };
    RunState { phase, exit, ..RunState::default() }
}

/// A port that an image exposes, such as `80/tcp`.
fn exposed(port: &str) -> Option<PortConfig> {
    let (number, protocol) = port.split_once('/')?;
    let protocol = Protocol::from_str_name(&format!("PROTOCOL_{}", protocol.to_uppercase()))?;
    let (protocol, mode) = (protocol.into(), PublishMode::Host.into());
    Some(PortConfig { protocol, target_port: number.parse().ok()?, mode, ..PortConfig::default() })
}

fn is_on_host_network(task: &TaskContainer) -> bool {
    task.container.network_mode() == LocalNetworkMode::Host
}

fn failed(message: String) -> Failure {
    Failure { message, rejected: false }
}

/// A failure that a second attempt on this node would not avoid.
fn rejected(message: String) -> Failure {
    Failure { message, rejected: true }
}

fn failure(error: Error) -> Failure {
    Failure { rejected: matches!(error, Error::Invalid(_)), message: error.to_string() }
}

fn ended(exit: skep_runtime::Exit) -> Exit {
    let at_ns = timestamp_ns(exit.finished_at);
    Exit { code: exit.code, oom_killed: exit.oom_killed, error: exit.error, at_ns }
}

/// Treats a missing container as exited.
fn exit_or_gone(exit: Result<skep_runtime::Exit, skep_runtime::Error>) -> Result<Exit, Failure> {
    match exit {
        Ok(exit) => Ok(ended(exit)),
        Err(skep_runtime::Error::NotFound(_)) => {
            let error = Some("the container is gone: somebody removed it".to_owned());
            Ok(Exit { code: 255, error, ..Exit::default() })
        }
        Err(error) => Err(failed(error_chain(&error))),
    }
}

/// Formats an error. The cause comes first, since lists of tasks show only the beginning.
fn explained(what: &str, error: &skep_runtime::Error) -> String {
    match error {
        // Without the container's id, which users of services do not know.
        skep_runtime::Error::Failed { reason, .. } => format!("{reason} ({what})"),
        other => format!("{} ({what})", error_chain(other)),
    }
}

async fn timed<T>(what: &str, step: impl Future<Output = Result<T, skep_runtime::Error>>) -> Result<T, Failure> {
    match tokio::time::timeout(STEP_TIMEOUT, step).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => Err(failed(explained(what, &error))),
        Err(_) => Err(failed(format!("{what} took longer than {} s", STEP_TIMEOUT.as_secs()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_begins_with_its_cause() {
        let error =
            skep_runtime::Error::Failed { id: "0123".to_owned(), reason: "mount source /x: no such file".to_owned() };
        assert_eq!(
            explained("creating the container", &error),
            "mount source /x: no such file (creating the container)"
        );
    }
}
