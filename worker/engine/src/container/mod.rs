//! The register of this node's containers, which belong to users or to tasks.
//!
//! Each container has a [`supervisor`], which starts, stops and restarts it. [`requests`] passes users' requests to the
//! supervisor. All other operations hold the container's lock while they change it.

pub(crate) mod build;
mod check;
pub(crate) mod cpus;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod health;
mod image_names;
mod log_driver;
pub(crate) mod logs;
pub(crate) mod networking;
pub(crate) mod processes;
mod recover;
pub(crate) mod runtime_spec;
pub mod spec;
pub(crate) mod state;
mod stream_thread;
pub(crate) mod streams;
pub(crate) mod supervisor;
pub(crate) mod tasks;
pub(crate) mod update;
mod volume_users;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use skep_image::{Image, Store};
use skep_lifecycle::{Health, Lifecycle, Owner, Phase, Refusal, Request, RequestAction, answer};
use skep_proto::time::unix_ns;
use skep_proto::v1::{LocalContainer, MountType};
use skep_runtime::{Attach, LogReader, Runtime};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::container::tasks::TaskChanges;
use crate::error::{Error, Result};
use crate::events::{Action, Event, Observer};
use crate::network::dns::NodeDns;
use crate::network::networks::Networks;
use crate::records::Records;
use crate::volumes::Volumes;
use crate::{names, new_id, volumes};
use state::{ContainerEntry, ContainerInfo, RunState};
use streams::Attachment;

/// Maximum number of users' containers on a node. Each container needs a supervisor, and lists have no pages.
const MAX_CONTAINERS: usize = 10_000;

/// The signal that a process can't catch.
const SIGKILL: i32 = 9;

/// The containers of this node. A handle: clones are the same containers.
#[derive(Clone)]
pub struct Containers(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) images: Arc<Store>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) task_changes: TaskChanges,
    pub(crate) volumes: Volumes,
    pub(crate) checks: health::Checks,
    pub(crate) execs: exec::Execs,
    pub(crate) records: Records<LocalContainer>,
    /// Ids of containers whose records are damaged, until [`Containers::recover`].
    pub(crate) lost: Mutex<Vec<String>>,
    /// The containers of users and of tasks, by id.
    pub(crate) containers: Mutex<BTreeMap<String, Arc<ContainerEntry>>>,
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) dns: watch::Sender<Arc<NodeDns>>,
    pub(crate) jobs: Jobs,
}

/// The supervisors, and other background tasks.
#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl std::fmt::Debug for Containers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Containers").finish_non_exhaustive()
    }
}

/// What [`Containers::wait`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// The container does not run, or its run ends and its restart policy applies.
    NotRunning,
    /// Its next run has ended.
    NextExit,
    /// It is removed.
    Removed,
}

impl Containers {
    pub(crate) fn containers(&self) -> MutexGuard<'_, BTreeMap<String, Arc<ContainerEntry>>> {
        self.0.containers.lock()
    }

    pub(crate) fn all(&self) -> Vec<Arc<ContainerEntry>> {
        self.containers().values().cloned().collect()
    }

    /// All containers.
    pub fn list(&self) -> Vec<ContainerInfo> {
        self.all().iter().map(|entry| entry.info()).collect()
    }

    /// Finds a container by id, name or unique id prefix.
    ///
    /// # Errors
    /// `NotFound`, or `Invalid` if the prefix is ambiguous.
    pub fn inspect(&self, reference: &str) -> Result<ContainerInfo> {
        self.find(reference).map(|entry| entry.info())
    }

    /// Like `find`, but refuses the container of a task: only its service can change it.
    pub(crate) fn find_of_user(&self, reference: &str) -> Result<Arc<ContainerEntry>> {
        let entry = self.find(reference)?;
        self.answer(&entry, Request::Change)?;
        Ok(entry)
    }

    /// Like `find`, but refuses a container that does not run.
    pub(crate) fn find_running(&self, reference: &str) -> Result<Arc<ContainerEntry>> {
        let entry = self.find(reference)?;
        match entry.phase() {
            Phase::Running { .. } => Ok(entry),
            Phase::Restarting => Err(refused(&entry.record(), Refusal::Restarting)),
            Phase::Created | Phase::Exited | Phase::Removed => Err(refused(&entry.record(), Refusal::NotRunning)),
        }
    }

    /// Decides how to handle a request in the container's current state.
    pub(crate) fn answer(&self, entry: &ContainerEntry, request: Request) -> Result<RequestAction> {
        let record = entry.record();
        let is_paused = self.0.runtime.is_paused(&record.id);
        answer(&entry.owner, entry.phase(), is_paused, request).map_err(|refusal| refused(&record, refusal))
    }

    pub(crate) fn find(&self, reference: &str) -> Result<Arc<ContainerEntry>> {
        let reference = reference.trim_start_matches('/');
        let containers = self.containers();
        let by_name = || containers.values().find(|entry| entry.record().name == reference);
        if let Some(found) = containers.get(reference).or_else(by_name) {
            return Ok(Arc::clone(found));
        }
        let mut matching = containers.iter().filter(|(id, _)| !reference.is_empty() && id.starts_with(reference));
        match (matching.next(), matching.next()) {
            (Some((_, found)), None) => Ok(Arc::clone(found)),
            (Some(_), Some(_)) => {
                Err(Error::Invalid(format!("container {reference} is ambiguous; give more characters of the id")))
            }
            _ => Err(Error::container(reference)),
        }
    }

    pub(crate) async fn image(&self, reference: &str) -> Result<Image> {
        let (store, name) = (Arc::clone(&self.0.images), reference.to_owned());
        let look = move || store.resolve(&name).inspect(|image| store.use_image(&image.id));
        match spawn_blocking(look).await? {
            Ok(image) => Ok(image),
            Err(skep_image::Error::NotFound(_)) => Err(Error::NotFound { kind: "image", name: reference.to_owned() }),
            Err(error) => Err(Error::failed(&format!("image {reference}"), &error)),
        }
    }

    /// Creates a container without starting it, and returns its id. Sets the id, times and image id of the record.
    ///
    /// # Errors
    /// The image, a network or the name is invalid. Nothing is created then.
    pub async fn create(&self, mut record: LocalContainer) -> Result<String> {
        let wanted = record.spec.get_or_insert_default();
        let image = self.listed_image(&wanted.image).await?;
        let process = spec::process(wanted, &image.config)?;
        record.id = new_id();
        wanted.mounts = volumes::all_mounts(&record.id, wanted, &image.config.volumes);
        for (name, value) in image.config.inherited_labels() {
            wanted.labels.entry(name).or_insert(value);
        }
        for mount in wanted.mounts.iter_mut().filter(|mount| mount.r#type() == MountType::Image) {
            // Not as `NotFound`: clients would pull the container's own image.
            let missing = |error| match error {
                Error::NotFound { name, .. } => Error::Invalid(format!("No such image: {name}")),
                other => other,
            };
            mount.image_id = self.listed_image(&mount.source).await.map_err(missing)?.id;
        }
        check::container(&record, &image)?;
        self.check_references(&record)?;
        self.check_directory(&record, &image, &process.cwd).await?;
        record.image_id = image.id;
        record.command = process.args;
        record.created_ns = unix_ns(SystemTime::now());
        self.find_networks(&mut record)?;
        let id = record.id.clone();
        let mounts = record.spec.as_ref().map(|spec| spec.mounts.clone()).unwrap_or_default();
        self.0.volumes.require_not_moved(&mounts)?;
        let kept = self.0.volumes.create_for(&id, mounts).await.and_then(|()| self.register(record));
        match kept {
            Ok(entry) => {
                self.emit(&entry.record(), Action::Create);
                self.supervise(entry, Lifecycle::of_new_user_container());
            }
            Err(error) => {
                self.forget_volumes(&id, true).await;
                return Err(error);
            }
        }
        Ok(id)
    }

    /// Registers a user's container. Its name must be unique.
    pub(crate) fn register(&self, mut record: LocalContainer) -> Result<Arc<ContainerEntry>> {
        let mut containers = self.containers();
        let taken = |name: &str| containers.values().find(|other| other.record().name == name).cloned();
        if record.name.is_empty() {
            record.name = names::random(|name| taken(name).is_some());
        } else {
            names::check("container", &record.name)?;
        }
        if let Some(other) = taken(&record.name) {
            return Err(Error::Conflict(format!(
                "Conflict. The container name \"/{}\" is already in use by container \"{}\". You have to remove (or \
                     rename) that container to be able to reuse that name.",
                record.name,
                other.record().id
            )));
        }
        if containers.values().filter(|entry| entry.owner == Owner::User).count() >= MAX_CONTAINERS {
            return Err(Error::conflict(format!("this node has {MAX_CONTAINERS} containers"), "remove some first"));
        }
        self.0.records.save(&record.id, &record)?;
        let entry = Arc::new(ContainerEntry::new(Owner::User, record));
        containers.insert(entry.record().id.clone(), Arc::clone(&entry));
        Ok(entry)
    }

    /// Unregisters the containers of all tasks, after their supervisors have stopped.
    pub(crate) fn forget_tasks(&self) {
        self.containers().retain(|_, entry| entry.owner == Owner::User);
    }

    /// The directory that keeps the log of a task's container.
    async fn kept_log(&self, id: &str) -> Option<std::path::PathBuf> {
        self.0.runtime.inspect(id).await.ok()?.spec.log.keep
    }

    /// Removes the container of a task from the runtime, and keeps its log.
    ///
    /// # Errors
    /// As [`skep_runtime::Runtime::remove`].
    pub async fn remove_of_task(&self, id: &str) -> std::result::Result<(), skep_runtime::Error> {
        match self.kept_log(id).await {
            Some(kept) => self.0.runtime.remove_keeping_log(id, kept).await,
            None => self.0.runtime.remove(id).await,
        }
    }

    /// Removes a container that does not run from the runtime and the register. `volumes`: also removes its anonymous
    /// volumes.
    pub(crate) async fn discard(&self, entry: &ContainerEntry, volumes: bool) -> Result<()> {
        let LocalContainer { id, name, .. } = &*entry.record();
        let removed = match entry.owner == Owner::User {
            true => self.0.runtime.remove(id).await,
            false => self.remove_of_task(id).await,
        };
        removed.map_err(|error| Error::failed(&format!("container {name} can't be removed"), &error))?;
        // The record goes last: if the daemon is killed in between, the next one repeats an automatic removal.
        self.forget_volumes(id, volumes).await;
        self.0.records.remove(id)?;
        self.0.execs.forget(id);
        self.0.checks.forget(id);
        self.containers().remove(id);
        drop(entry.take_waiting_clients());
        entry.run_state.send_modify(|run_state| run_state.phase = Phase::Removed);
        Ok(())
    }

    /// Gives a container another name.
    ///
    /// # Errors
    /// A name that is not valid or in use.
    pub async fn rename(&self, reference: &str, name: &str) -> Result<()> {
        names::check("container", name)?;
        let entry = self.find_of_user(reference)?;
        let _lock = entry.lock().await;
        let old_name = {
            let all = self.containers();
            if let Some(other) = all.values().find(|other| other.record().name == name) {
                let id = &other.record().id;
                return Err(Error::Conflict(format!("the name \"/{name}\" is already in use by container \"{id}\"")));
            }
            let mut record = LocalContainer::clone(&entry.record());
            let old_name = std::mem::replace(&mut record.name, name.to_owned());
            self.0.records.save(&record.id, &record)?;
            entry.set_record(record);
            old_name
        };
        let record = entry.record();
        if entry.phase().is_running() && entry.has_own_network() {
            // Updates the container's DNS name.
            self.set_networks(&entry.owner, &record)?;
        }
        self.emit(&record, Action::Rename { old_name });
        Ok(())
    }

    /// Waits for a condition. Returns the exit code of the last run, and the error if the container could not be
    /// started.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn wait(&self, reference: &str, condition: WaitCondition) -> Result<(i32, String)> {
        let entry = self.find(reference)?;
        let mut run_state = entry.run_state.subscribe();
        let ends = run_state.borrow().ends;
        let met = |run_state: &RunState| match condition {
            WaitCondition::NotRunning => !run_state.phase.is_active() || run_state.ends > ends,
            WaitCondition::NextExit => run_state.ends > ends || run_state.phase == Phase::Removed,
            WaitCondition::Removed => run_state.phase == Phase::Removed,
        };
        let last = run_state.wait_for(met).await.map_err(|_| Error::container(reference))?;
        Ok((last.exit.as_ref().map_or(0, |exit| exit.code), last.error.clone()))
    }

    /// The output of a container.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn logs(&self, reference: &str) -> Result<LogReader> {
        Ok(self.0.runtime.logs(&self.find(reference)?.record().id))
    }

    /// Connects to the streams of a container: of its current run from now on, or else of its next one.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn attach(&self, reference: &str, wanted: Attach) -> Result<Attachment> {
        let entry = self.find(reference)?;
        let _lock = entry.lock().await;
        let record = entry.record();
        self.answer(&entry, Request::Attach)?;
        self.emit(&record, Action::Attach);
        if !entry.phase().is_running() {
            return Ok(Attachment::waiting(Arc::clone(&entry), wanted));
        }
        match self.0.runtime.attach(&record.id, wanted).await {
            Ok(stream) => Ok(Attachment::connected_to(stream, Arc::clone(&entry))),
            // The container has just exited.
            Err(skep_runtime::Error::NotRunning(_)) => Ok(Attachment::waiting(Arc::clone(&entry), wanted)),
            Err(error) => Err(Error::failed("failed to attach to the container's input and output", &error)),
        }
    }

    /// The health of a container that has a check.
    pub fn health(&self, container_id: &str) -> Option<Health> {
        let now = self.0.checks.health(container_id).map(|health| health.borrow().clone());
        now.or_else(|| self.0.checks.last(container_id))
    }

    /// Starts the health check of a running container, if it has one.
    pub(crate) fn check_health(&self, entry: &ContainerEntry) {
        let Some(check) = entry.health_check() else { return };
        let (containers, record) = (self.clone(), entry.record());
        let changed = move |status| containers.emit(&record, Action::Health(status));
        self.0.checks.start(&self.0.runtime, &entry.record().id, check, changed);
    }

    /// Ends the health check of a container whose process has exited, and unmounts its volumes.
    pub(crate) fn release_after_exit(&self, entry: &ContainerEntry) {
        let id = &entry.record().id;
        match entry.owner {
            Owner::User => self.0.checks.end(id),
            // Otherwise each task that an update has replaced would be listed as unhealthy.
            Owner::Task(_) => self.0.checks.forget(id),
        }
        self.0.volumes.ended(id);
    }

    /// Changes a container's record, on disk first. For a task, only the networks and limits that users have set are
    /// stored.
    pub(crate) fn change(&self, entry: &ContainerEntry, change: impl FnOnce(&mut LocalContainer)) -> Result<()> {
        let before = entry.record();
        let mut record = LocalContainer::clone(&before);
        change(&mut record);
        if record != *before {
            match entry.owner {
                Owner::User => self.0.records.save(&record.id, &record)?,
                Owner::Task(_) => self.0.task_changes.save(&before, &record)?,
            }
            entry.set_record(record);
        }
        Ok(())
    }

    pub(crate) fn emit(&self, container: &Arc<LocalContainer>, action: Action) {
        self.0.observer.event(Event::now(Arc::clone(container), action));
    }
}

/// Converts a refusal to the error text that Docker's clients expect.
fn refused(record: &LocalContainer, refusal: Refusal) -> Error {
    let (id, name) = (&record.id, &record.name);
    Error::Conflict(match refusal {
        Refusal::Removed => return Error::container(name),
        Refusal::OfTask => format!("container {name} {refusal}"),
        Refusal::InUse(_) => format!("cannot remove container \"/{name}\": container {refusal}"),
        Refusal::Paused("start") => "cannot start a paused container, try unpause instead".to_owned(),
        Refusal::Paused(_) => format!("Container {name} {refusal}"),
        Refusal::NotRunning | Refusal::Restarting | Refusal::AlreadyPaused | Refusal::NotPaused => {
            format!("Container {id} {refusal}")
        }
    })
}
