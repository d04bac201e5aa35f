//! The steps that only tasks have, and the parts of common steps that read a task's assignment.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_common::{Hinted, error_chain};
use skep_image::reference::by_source;
use skep_image::{Image, ImageConfig, host_architecture};
use skep_lifecycle::{Answer, Answers, Container, Desired, Exclusive, Facts, Sandbox};
use skep_net_plan::NodePort;
use skep_netdrv::{Namespace, NamespaceError};
use skep_proto::id::OwnedTaskId;
use skep_proto::time::timestamp_ns;
use skep_proto::v1::{ContainerSpec, LocalContainer, Mount, MountType};
use skep_runtime::State;

use super::{AssignedTask, TaskContainer, admission, http_probe};
use crate::container::Containers;
use crate::container::health::HEALTH_LABEL;
use crate::container::runtime_spec::{HOST_NETWORK, missing_path};
use crate::container::spec;
use crate::container::state::ContainerEntry;
use crate::container::supervisor::steps::{NodeSteps, StepFuture, Steps as _};
use crate::error::{Error, Result};
use crate::is_local;
use crate::network::attach::host_port;
use crate::network::bridges::check_own;
use crate::network::listeners;
use crate::volumes::{self, VOLUMES_LABEL};

/// How long a container may take to answer on one of its own addresses. Usually it takes microseconds; a firewall in
/// the container may leave it without an answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// How many other tasks are asked, because one of them may be broken.
const MAX_SIBLINGS: usize = 2;
/// How long they may take. It is long, because their silence excuses any error of the new task.
const SIBLING_TIMEOUT: Duration = Duration::from_secs(15);
/// How often they are asked within that time. An occasional failure must not excuse a broken version.
const SIBLING_ATTEMPTS: usize = 4;

/// Label of the runtime's record that lists the task's exclusive resources, one per line.
const EXCLUSIVE_LABEL: &str = "io.skep.exclusive";

/// Internal labels, which users do not see.
const OWN_LABELS: [&str; 5] = [spec::IMAGE_LABEL, spec::MOUNTED_LABEL, HEALTH_LABEL, VOLUMES_LABEL, EXCLUSIVE_LABEL];

/// How many of its published ports a task has to serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredPorts {
    /// Each one, until the readiness timeout.
    All,
    /// At least one, afterwards: many services publish a port that they do not use. For a routed task, all ports of
    /// its routes.
    Any,
}

/// The effects that only tasks need.
pub(crate) trait TaskSteps: Send + Sync + 'static {
    /// Reads the current state of a task's container and sandbox.
    fn find(&self, entry: &Arc<ContainerEntry>, task: &AssignedTask) -> impl StepFuture<Facts>;
    /// Fetches the images of a task if this node lacks them, and checks what does not depend on its predecessor.
    fn ensure_image(&self, entry: &ContainerEntry, task: &AssignedTask) -> impl StepFuture<()>;
    /// Waits for a limited time until the volumes, secrets and configs of a task can be used. The creation of its
    /// container reports those that can't.
    fn await_data(&self, task: &AssignedTask) -> impl Future<Output = ()> + Send;
    /// Probes once whether the process accepts connections on the required ports.
    fn is_ready(
        &self,
        entry: &ContainerEntry,
        task: &TaskContainer,
        required: RequiredPorts,
    ) -> impl Future<Output = bool> + Send;
    /// Where the process listens instead of on its ports.
    fn other_listener(
        &self,
        entry: &ContainerEntry,
        task: &TaskContainer,
        pid: i32,
    ) -> impl Future<Output = Option<SocketAddr>> + Send;
    /// Sends the task its HTTP probe, and waits for the answers for at most `limit`.
    fn ask(&self, entry: &ContainerEntry, task: &AssignedTask, limit: Duration)
    -> impl Future<Output = Answers> + Send;
    /// The best answers of other tasks of its service to the same probe, for the ports at which one can be asked.
    fn ask_siblings(&self, task: &AssignedTask) -> impl Future<Output = Answers> + Send;
    /// Lists the tasks that have a container or network namespace on this node.
    fn leftovers(&self) -> impl StepFuture<Vec<OwnedTaskId>>;
    /// The exclusive resources of tasks that have not ended.
    fn in_use(&self) -> impl StepFuture<BTreeMap<OwnedTaskId, Exclusive>>;
}

impl TaskSteps for NodeSteps {
    async fn find(&self, entry: &Arc<ContainerEntry>, task: &AssignedTask) -> Result<Facts> {
        let (containers, runtime, id) = (&self.0, &self.0.0.runtime, &entry.record().id);
        let state = match runtime.state(id).await {
            // The process may never have started. So it counts as running only if the task has to end, and then gets
            // its signals.
            silent @ Err(skep_runtime::Error::Unresponsive(_)) if task.container.desired > Desired::Running => silent,
            state => Ok(state.map_err(|error| Error::failed("failed to read the container's state", &error))?),
        };
        let stored = runtime.inspect(id).await.ok();
        let image_id = stored.as_ref().and_then(|stored| spec::label(&stored.labels, spec::IMAGE_LABEL));
        // An image that was removed by force has left no record of its volumes and ports.
        let image = match image_id {
            Some(id) => containers.image(id).await.map(|image| image.config).unwrap_or_default(),
            None => ImageConfig::default(),
        };
        entry.set_record(LocalContainer {
            image_id: image_id.unwrap_or_default().to_owned(),
            restarts: stored.as_ref().map_or(0, |stored| stored.restarts),
            ..containers.task_record(&task.container, &image)
        });
        let mut facts = containers.adopt(entry, state, task.container.was_started).await;
        let is_paused = facts.container == Container::Running && runtime.is_paused(id);
        entry.run_state.send_modify(|run_state| run_state.is_paused = is_paused);
        match Namespace::open(&containers.0.networks.node.sandboxes().join(entry.sandbox_id())) {
            Ok(_) => {
                facts.sandbox = if facts.container == Container::Absent { Sandbox::Open } else { Sandbox::Attached };
                task.set_sandbox_open(true);
            }
            Err(NamespaceError::NotFound { .. }) => {}
            // A file without a namespace, as a crash or a reboot leaves it.
            Err(NamespaceError::NotANamespace(_)) => self.close_sandbox(entry, Some(task)).await?,
            Err(error) => return Err(Error::failed("network namespace", &error)),
        }
        if let Some(stored) = stored {
            containers.register_task(entry, &stored.labels, timestamp_ns(stored.created_at));
            if let Some(volumes) = spec::label(&stored.labels, VOLUMES_LABEL) {
                containers.0.volumes.register_use(id, volumes.split(',').map(str::to_owned));
            }
            if stored.spec.namespaces.net.is_some_and(|path| path == Path::new(HOST_NETWORK)) {
                facts.sandbox = Sandbox::Attached;
            }
        }
        if facts.exit().is_some() {
            self.remove_temporary_files(entry).await;
        }
        // Without its namespace, the machine has restarted, and shims also store the exits that its shutdown causes.
        if let Some(exit) = facts.exit().filter(|_| !facts.sandbox.is_open()) {
            facts.container = Container::Exited(task.container.after_interruption(exit.clone()));
        }
        (facts.image, facts.stop_ordered) = (facts.container != Container::Absent, runtime.asked_to_stop(id));
        // The container has exited while no daemon ran.
        facts.end_unreported = facts.exit().is_some() && facts.sandbox.is_open();
        let TaskContainer { was_started, is_job, desired, restart, .. } = *task.container;
        if let Some(reboot) = task.agent().reboot().filter(|_| was_started && !is_job && desired == Desired::Running) {
            facts = facts.after_reboot(reboot, restart);
        }
        Ok(facts)
    }

    async fn ensure_image(&self, entry: &ContainerEntry, task: &AssignedTask) -> Result<()> {
        if let Some(why) = &task.container.invalid {
            return Err(Error::Invalid(why.clone()));
        }
        let spec = task.container.container.spec.clone().unwrap_or_default();
        for mount in spec.mounts.iter().filter(|mount| mount.r#type() == MountType::Image) {
            let (image, registry_auth, labels) =
                (skep_proto::image::pinned_source(mount), spec.registry_auth.clone(), spec.labels.clone());
            self.0
                .fetch_image(task, &ContainerSpec { image, registry_auth, labels, ..ContainerSpec::default() })
                .await?;
        }
        let image = self.0.fetch_image(task, &spec).await?;
        admission::check_architecture(&spec.image, &image.architecture, host_architecture(), admission::has_emulator)
            .map_err(|why| Error::Invalid(why.into()))?;
        let needs_port = task.container.routed_at.as_ref().is_some_and(|at| at.address.port() == 0);
        admission::check_image(&spec, &image.config, needs_port).map_err(|why| Error::Invalid(why.into()))?;
        self.0.check_paths(spec).await?;
        // The id is kept, because the name may refer to another image when the container is created or renewed.
        entry.set_record(LocalContainer { image_id: image.id, ..task.container.container.clone() });
        Ok(())
    }

    async fn await_data(&self, task: &AssignedTask) {
        let volumes = task.container.container.spec.iter().flat_map(|spec| volumes::names_of(&spec.mounts));
        self.0.0.volumes.wait_until_thawed(&Vec::from_iter(volumes)).await;
        // Last, because that wait also ends if another node has got the volumes. The task would create empty ones.
        task.agent().await_start(&task.container.task_id).await;
    }

    async fn is_ready(&self, entry: &ContainerEntry, task: &TaskContainer, required: RequiredPorts) -> bool {
        let (addresses, needed) = match (required, task.http_endpoint(&entry.record()).map(|at| at.addresses())) {
            (RequiredPorts::Any, Some(routed)) => (routed, RequiredPorts::All),
            (_, routed) => (task.ready_at.iter().copied().chain(routed.into_iter().flatten()).collect(), required),
        };
        if addresses.is_empty() {
            return true;
        }
        let path = self.0.0.networks.node.sandboxes().join(task.task_id.as_str());
        let probe = move || {
            let namespace = Namespace::open(&path)?;
            for address in addresses {
                match (needed, namespace.accepts_tcp(address, PROBE_TIMEOUT)?) {
                    (RequiredPorts::All, false) => return Ok(false),
                    (RequiredPorts::Any, true) => return Ok(true),
                    (RequiredPorts::All, true) | (RequiredPorts::Any, false) => {}
                }
            }
            Ok::<_, NamespaceError>(needed == RequiredPorts::All)
        };
        match tokio::task::spawn_blocking(probe).await {
            Ok(Ok(ready)) => ready,
            Ok(Err(error)) => {
                tracing::debug!(task.id = %task.task_id, error = error_chain(&error), "the readiness probe failed");
                // That does not show that the ports are closed.
                required == RequiredPorts::Any
            }
            Err(_) => false,
        }
    }

    async fn other_listener(&self, entry: &ContainerEntry, task: &TaskContainer, pid: i32) -> Option<SocketAddr> {
        let wanted = task.http_endpoint(&entry.record()).map_or_else(|| task.ready_at.clone(), |at| at.addresses());
        tokio::task::spawn_blocking(move || http_probe::other_listener(pid, &wanted)).await.ok()?
    }

    async fn ask(&self, entry: &ContainerEntry, task: &AssignedTask, limit: Duration) -> Answers {
        let (agent, task) = (task.agent(), &task.container);
        let Some((probe, endpoint)) = task.http_probe.as_ref().zip(task.http_endpoint(&entry.record())) else {
            return Answers::new();
        };
        let namespace = self.0.0.networks.node.sandboxes().join(task.task_id.as_str());
        let answers = http_probe::ask(agent, namespace, endpoint, probe, limit).await;
        answers.into_iter().map(|(port, answer)| (port, answer.unwrap_or(Answer::Silence))).collect()
    }

    async fn ask_siblings(&self, task: &AssignedTask) -> Answers {
        let siblings = || {
            let probe = task.container.http_probe.as_ref()?;
            let (network, addresses) = task.agent().siblings(&task.container.task_id)?;
            // Tasks can't reach each other on that network.
            Some((probe, self.0.0.networks.node.driver().balancer(&network)?, addresses))
        };
        let Some((probe, namespace, addresses)) = siblings() else { return Answers::new() };
        let (mut probe, deadline) = (probe.clone(), Instant::now() + SIBLING_TIMEOUT);
        let mut best = Answers::new();
        for _ in 0..SIBLING_ATTEMPTS {
            let limit = deadline.saturating_duration_since(Instant::now());
            let ask = |endpoint| http_probe::ask(task.agent(), namespace.clone(), endpoint, &probe, limit);
            let replies = futures::future::join_all(addresses.iter().take(MAX_SIBLINGS).cloned().map(ask)).await;
            for (port, answer) in replies.into_iter().flatten().filter_map(|(port, answer)| Some((port, answer?))) {
                let known = best.entry(port).or_insert(answer);
                *known = std::cmp::max_by_key(*known, answer, |answer| answer.quality());
            }
            if best.values().all(|answer| answer.is_alive()) || Instant::now() >= deadline {
                break;
            }
            // The release may have changed the protocol.
            probe.h2c ^= best.values().any(|answer| *answer == Answer::Silence);
        }
        best
    }

    async fn leftovers(&self) -> Result<Vec<OwnedTaskId>> {
        let runtime = &self.0.0.runtime;
        let mut left = Vec::new();
        for id in runtime.list().await.map_err(|error| Error::Failed(error_chain(&error)))? {
            // A container without a task label may belong to a user, and is kept.
            if let Ok(record) = runtime.inspect(&id).await {
                left.extend(spec::label(&record.labels, spec::TASK_LABEL).map(str::to_owned));
            }
        }
        if let Ok(entries) = std::fs::read_dir(self.0.0.networks.node.sandboxes()) {
            left.extend(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
        }
        // The sandboxes of users' containers are named after the container id.
        Ok(left.into_iter().filter(|id| !is_local(id)).map(OwnedTaskId::from).collect())
    }

    async fn in_use(&self) -> Result<BTreeMap<OwnedTaskId, Exclusive>> {
        let runtime = &self.0.0.runtime;
        let mut used = BTreeMap::new();
        for id in runtime.list().await.map_err(|error| Error::Failed(error_chain(&error)))? {
            // The supervisor removes an unreadable container.
            let Ok(record) = runtime.inspect(&id).await else { continue };
            let label = |name| spec::label(&record.labels, name);
            let (Some(task), Some(items)) = (label(spec::TASK_LABEL), label(EXCLUSIVE_LABEL)) else { continue };
            let ended = matches!(runtime.state(&id).await, Ok(State::Exited(_) | State::Missing));
            if !ended || self.0.0.networks.node.sandboxes().join(task).exists() {
                used.insert(task.into(), items.lines().map(str::to_owned).collect());
            }
        }
        Ok(used)
    }
}

impl Containers {
    /// Returns an image, and fetches it if this node lacks it or one of its layers. Each error rejects the task.
    async fn fetch_image(&self, task: &AssignedTask, spec: &ContainerSpec) -> Result<Image> {
        let name = skep_proto::image::pinned(spec);
        let mut found = self.image(by_source(&name)).await;
        let is_missing = match &found {
            Ok(image) => {
                let (store, id) = (Arc::clone(&self.0.images), image.id.clone());
                tokio::task::spawn_blocking(move || store.layers(&id).is_err()).await?
            }
            Err(error) => matches!(error, Error::NotFound { .. }),
        };
        if is_missing {
            task.agent().image(spec).await.map_err(|why| Error::Invalid(why.to_string()))?;
            found = self.image(by_source(&name)).await;
        }
        found.map_err(|error| match error {
            Error::NotFound { .. } => {
                Error::Invalid(format!("No such image: {name}; load it on this node: skep image load --input ARCHIVE"))
            }
            error => Error::Invalid(error.to_string()),
        })
    }

    /// Refuses a task that needs a path which this node lacks.
    async fn check_paths(&self, mut spec: ContainerSpec) -> Result<()> {
        self.protect_directories(spec.mounts.iter_mut());
        let required = spec.required_paths();
        let missing = admission::missing_paths(required.iter().map(|required| required.path.clone()).collect()).await;
        required.iter().find(|required| missing.contains(&required.path)).map_or(Ok(()), |path| Err(missing_path(path)))
    }

    /// Keeps the node from creating directories that earlier tasks have used. An empty one would hide that their data
    /// is gone, for example with a disk that is not mounted.
    fn protect_directories<'a>(&self, mounts: impl Iterator<Item = &'a mut Mount>) {
        for mount in mounts {
            mount.create_source &= !self.0.volumes.claim(&mount.source).has_data;
        }
    }

    /// Checks the host-mode ports of a task, and allocates the addresses that this node chooses. The managers have
    /// allocated all other addresses.
    pub(crate) async fn allocate_for_task(&self, task: &TaskContainer, has_sandbox: bool) -> Result<()> {
        // Checks the ports first: once the task is attached, it receives their traffic.
        let mut ports = Vec::new();
        for config in &task.container.ports {
            let Some((_, port)) = host_port(config) else { continue };
            // A service can list an address of each node.
            let own = config.addresses().filter(|address| check_own(address.iter().copied()).is_ok());
            let own: Vec<_> = own.map(|address| port.on(address)).collect();
            if own.is_empty() {
                let (number, addresses) = (port.published, config.host_ips.join(" or "));
                let text =
                    format!("port {number} can't be published on {addresses}: this node does not have that address");
                return Err(Error::Failed(Hinted::new(text, "limit the service to its node with a constraint").into()));
            }
            ports.extend(own);
        }
        for &NodePort { protocol, port: number, .. } in &ports {
            if let Some(owner) = self.0.networks.node.local_publisher(protocol, number) {
                let port = format!("port {number}/{}", protocol.name());
                return Err(Error::Failed(format!("address already in use: {port} is published by {owner}")));
            }
        }
        if !ports.is_empty()
            && let Some(taken) = tokio::task::spawn_blocking(move || listeners::taken(ports)).await?.first()
        {
            return Err(Error::Failed(format!("address already in use: {taken}; stop that, or publish another port")));
        }
        if has_sandbox { self.0.networks.join_node_networks(&task.task_id, &task.container.networks) } else { Ok(()) }
    }

    /// The container of a task with the volumes and ports of its image, and with the changes that users have made.
    fn task_record(&self, task: &TaskContainer, image: &ImageConfig) -> LocalContainer {
        let mut record = task.container.clone();
        record.exposed_ports = admission::exposed_ports(image).collect();
        let spec = record.spec.get_or_insert_default();
        spec.mounts = volumes::all_mounts(&record.id, spec, &image.volumes);
        self.0.task_changes.apply(&mut record);
        record
    }

    /// Builds the runtime's specification of a task's container, and creates its volumes.
    pub(crate) async fn task_spec(
        &self,
        entry: &ContainerEntry,
        task: &AssignedTask,
        image: &Image,
        netns: Option<PathBuf>,
    ) -> Result<skep_runtime::ContainerSpec> {
        let TaskContainer { task_id, exclusive, .. } = task.container.as_ref();
        let files = task.agent().files(task_id)?;
        // A renewed container keeps its record.
        if entry.record().created_ns == 0 {
            entry.set_record(LocalContainer {
                image_id: image.id.clone(),
                ..self.task_record(&task.container, &image.config)
            });
        }
        let mut container = LocalContainer::clone(&entry.record());
        for at in &mut container.networks {
            if let Some((given, _)) = self.0.networks.node_address_of_task(task_id, at) {
                at.address = given.address;
            }
        }
        self.protect_directories(container.spec.iter_mut().flat_map(|spec| &mut spec.mounts));
        let mut mounts = container.spec.as_ref().map(|spec| spec.mounts.clone()).unwrap_or_default();
        let service = container.name.split('.').next().unwrap_or_default();
        let owning_service = (!container.spec.as_ref().is_some_and(ContainerSpec::is_idle)).then_some(service);
        volumes::mark_for_task(&container.id, owning_service, &mut mounts);
        let volumes: Vec<String> = volumes::names_of(&mounts).collect();
        let has_own_processes = container.spec.as_ref().is_none_or(|spec| spec.pid_mode.is_empty());
        if has_own_processes {
            self.0.volumes.place_new_volumes(&mounts).await;
        }
        self.0.volumes.create_for_task(&container.id, service, mounts).await?;
        let mut spec = self.runtime_spec(&container, image, netns).await?;
        spec.filesystem.files = files;
        spec.log.keep = self.0.runtime.kept_logs().of_task(&spec.resources.service, task_id.as_str());
        if !volumes.is_empty() {
            spec.labels.push((VOLUMES_LABEL.to_owned(), volumes.join(",")));
        }
        if !exclusive.is_empty() {
            let items: Vec<&str> = exclusive.iter().map(String::as_str).collect();
            spec.labels.push((EXCLUSIVE_LABEL.to_owned(), items.join("\n")));
        }
        Ok(spec)
    }

    /// Adds the container of a task to the register, once the runtime has it. `labels`: those of the runtime's record.
    pub(crate) fn register_task(&self, entry: &Arc<ContainerEntry>, labels: &[(String, String)], created_ns: i64) {
        let mut record = LocalContainer { created_ns, ..LocalContainer::clone(&entry.record()) };
        // A task that is no longer assigned has no name, and is not listed.
        if !record.name.is_empty() {
            let shown = labels.iter().filter(|(name, _)| !OWN_LABELS.contains(&name.as_str()));
            record.spec.get_or_insert_default().labels = shown.cloned().collect();
            entry.set_record(record);
            self.containers().insert(entry.record().id.clone(), Arc::clone(entry));
        }
    }
}
