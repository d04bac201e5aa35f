//! The register of this node's containers, which belong to users or to tasks.
//!
//! Users' containers are created, started and restarted here. The containers of tasks are registered by their
//! supervisors (see [`crate::tasks`]); a user can inspect, stop and pause them, and connect them to networks. Changes
//! of one container are serialised. The supervisor of a run ends with the daemon; the container runs on, and
//! [`Engine::recover`] of the next daemon finds it.

pub(crate) mod build;
mod check;
mod damaged;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod health;
mod log_driver;
pub(crate) mod logs;
mod mounted;
mod port_forward;
pub(crate) mod processes;
pub(crate) mod processors;
mod recover;
mod resolver;
pub(crate) mod run;
pub mod spec;
pub(crate) mod state;
pub(crate) mod streams;
pub(crate) mod update;

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use skep_image::Image;
use skep_lifecycle::{Health, Owner, Phase, Refusal, Request, RequestAction, answer};
use skep_proto::time::unix_ns;
use skep_proto::v1::{LocalContainer, LocalNetworkMode, MountType};
use skep_runtime::{Attach, Exit, LogReader};
use tokio::task::spawn_blocking;

use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::events::{Action, Event};
use crate::network::attach;
use crate::network::node::Local;
use crate::{names, new_id, volumes};
use state::{ContainerEntry, ContainerInfo, RunState};
use streams::Attachment;

/// Maximum number of users' containers on a node. Each running container needs a supervisor, and lists have no pages.
const MAX_CONTAINERS: usize = 10_000;

/// What [`Engine::wait`] waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The container does not run, or its run ends and its restart policy applies.
    NotRunning,
    /// Its next run has ended.
    NextExit,
    /// It is removed.
    Removed,
}

impl Engine {
    fn containers(&self) -> MutexGuard<'_, BTreeMap<String, Arc<ContainerEntry>>> {
        // The map is still valid after a panic.
        self.0.containers.lock().unwrap_or_else(PoisonError::into_inner)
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
        let image = self.image(&wanted.image).await?;
        let process = spec::process(wanted, &image.config)?;
        record.id = new_id();
        wanted.mounts = volumes::all_mounts(&record.id, wanted, &image.config.volumes);
        for (name, value) in &image.config.labels {
            wanted.labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
        for mount in wanted.mounts.iter_mut().filter(|mount| mount.r#type() == MountType::Image) {
            // Not as `NotFound`: clients would pull the container's own image.
            let missing = |error| match error {
                Error::NotFound { name, .. } => Error::Invalid(format!("No such image: {name}")),
                other => other,
            };
            mount.image_id = self.image(&mount.source).await.map_err(missing)?.id;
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
        let kept = self.create_volumes(&id, mounts).await.and_then(|()| self.register(record));
        match kept {
            Ok(record) => self.emit(&record, Action::Create),
            Err(error) => {
                self.forget_volumes(&id, true).await;
                return Err(error);
            }
        }
        Ok(id)
    }

    /// Registers a user's container. Its name must be unique.
    pub(crate) fn register(&self, mut record: LocalContainer) -> Result<Arc<LocalContainer>> {
        {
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
                return Err(Error::Conflict(format!(
                    "this node has {MAX_CONTAINERS} containers\nHint: remove some first"
                )));
            }
            self.0.records.save(&record.id, &record)?;
            let created = Arc::new(ContainerEntry::new(Owner::User, record, RunState::default()));
            let record = created.record();
            containers.insert(record.id.clone(), created);
            Ok(record)
        }
    }

    /// Registers the container of a task, or replaces its entry.
    pub(crate) fn register_task(&self, task_id: &str, mut record: LocalContainer, life: RunState) {
        self.0.task_connections.add_to(&mut record);
        let id = record.id.clone();
        self.containers().insert(id, Arc::new(ContainerEntry::new(Owner::Task(task_id.to_owned()), record, life)));
    }

    /// Unregisters the containers of all tasks, after their supervisors have stopped.
    pub(crate) fn forget_tasks(&self) {
        self.containers().retain(|_, entry| entry.owner == Owner::User);
    }

    /// Starts a container.
    ///
    /// # Errors
    /// `Unchanged` if the container runs already, or the reason why it can't start.
    pub async fn start(&self, reference: &str) -> Result<()> {
        let entry = self.find_of_user(reference)?;
        let _lock = entry.lock.lock().await;
        if self.answer(&entry, Request::Start)? == RequestAction::Unchanged {
            return Err(Error::Unchanged(entry.record().id.clone()));
        }
        entry.life.send_modify(|life| life.delay = None);
        self.change(&entry, |record| (record.wanted, record.restarts, record.lost_ns) = (true, 0, 0))?;
        self.launch(&entry).await
    }

    /// Restarts a container for its restart policy, unless it was started or removed meanwhile.
    pub(crate) async fn start_again(&self, entry: &Arc<ContainerEntry>) -> Result<()> {
        let _lock = entry.lock.lock().await;
        if matches!(entry.phase(), Phase::Running { .. } | Phase::Removed) || self.0.jobs.stop.is_cancelled() {
            return Ok(());
        }
        self.change(entry, |record| (record.wanted, record.restarts, record.lost_ns) = (true, record.restarts + 1, 0))?;
        self.launch(entry).await
    }

    /// Stops a container: `signal`, and a kill after `grace`. By default both are the container's own.
    ///
    /// # Errors
    /// `Unchanged` if it does not run.
    pub async fn stop(&self, reference: &str, signal: Option<i32>, grace: Option<Duration>) -> Result<()> {
        let entry = self.find(reference)?;
        let _lock = self.lock_within(&entry, grace.unwrap_or_else(|| spec::grace(&entry.record()))).await;
        self.end(&entry, signal, grace).await?;
        self.emit(&entry.record(), Action::Stop);
        Ok(())
    }

    /// Takes the container's lock. Another request may hold it while it waits for the container to stop. After `timeout`
    /// the container is killed, so that this request can go on.
    async fn lock_within<'a>(&self, entry: &'a ContainerEntry, timeout: Duration) -> tokio::sync::MutexGuard<'a, ()> {
        if let Ok(lock) = tokio::time::timeout(timeout, entry.lock.lock()).await {
            return lock;
        }
        let id = entry.record().id.clone();
        if let Err(error) = self.0.runtime.signal(&id, SIGKILL).await {
            tracing::debug!(container.id = id, %error, "there is nothing to kill");
        }
        entry.lock.lock().await
    }

    /// Stops a container if it runs, and starts it. A task's container is only stopped: the service's restart policy decides
    /// what follows.
    ///
    /// # Errors
    /// Those of [`Engine::start`].
    pub async fn restart(&self, reference: &str, signal: Option<i32>, grace: Option<Duration>) -> Result<()> {
        let entry = self.find(reference)?;
        if matches!(self.answer(&entry, Request::Restart)?, RequestAction::StopOnly | RequestAction::Unchanged) {
            return self.stop(reference, signal, grace).await;
        }
        let _lock = entry.lock.lock().await;
        let auto_remove = entry.record().auto_remove;
        // This exit must not trigger the automatic removal.
        self.change(&entry, |record| record.auto_remove = false)?;
        let ended = self.end(&entry, signal, grace).await;
        self.change(&entry, |record| record.auto_remove = auto_remove)?;
        match &ended {
            Ok(()) | Err(Error::Unchanged(_)) => {}
            Err(_) => return ended,
        }
        if ended.is_ok() {
            self.emit(&entry.record(), Action::Stop);
        }
        entry.life.send_modify(|life| life.delay = None);
        self.change(&entry, |record| (record.wanted, record.restarts, record.lost_ns) = (true, 0, 0))?;
        self.launch(&entry).await?;
        self.emit(&entry.record(), Action::Restart);
        Ok(())
    }

    /// Ends a container's process. The caller holds the container's lock.
    async fn end(&self, entry: &Arc<ContainerEntry>, signal: Option<i32>, grace: Option<Duration>) -> Result<()> {
        let record = entry.record();
        match entry.phase() {
            Phase::Running { .. } => {}
            Phase::Restarting => {
                self.change(entry, |record| record.wanted = false)?;
                entry.life.send_modify(|life| life.phase = Phase::Exited);
                return Ok(());
            }
            Phase::Created | Phase::Exited | Phase::Removed => return Err(Error::Unchanged(record.id.clone())),
        }
        self.change(entry, |record| record.wanted = false)?;
        if let Some(signal) = signal.or(self.stop_signal(&record.id).await) {
            self.emit(&record, Action::Kill { signal });
        }
        let grace = grace.unwrap_or_else(|| spec::grace(&record));
        let exit = match self.0.runtime.stop_with(&record.id, signal, grace).await {
            Ok(exit) => {
                // It did not end within the grace period.
                if exit.signal == Some(SIGKILL) && !exit.oom_killed {
                    self.emit(&record, Action::Kill { signal: SIGKILL });
                }
                exit
            }
            Err(error @ skep_runtime::Error::NotFound(_)) => lost_exit(&error),
            Err(error) => return Err(Error::failed(&format!("container {} can't be stopped", record.name), &error)),
        };
        match entry.owner {
            Owner::User => drop(self.record_exit(entry, exit).await),
            // The task's supervisor also sees the exit, and cleans up.
            Owner::Task(_) => entry.exited(exit),
        }
        Ok(())
    }

    /// Sends a signal to a container's process. SIGKILL and the stop signal also prevent restarts. Waits for the exit
    /// only after SIGKILL.
    ///
    /// # Errors
    /// `Conflict` if the container does not run.
    pub async fn kill(&self, reference: &str, signal: i32) -> Result<()> {
        let entry = self.find(reference)?;
        let record = entry.record();
        let answer = self.answer(&entry, Request::Kill);
        let answer = answer.map_err(|error| Error::Conflict(format!("Cannot kill container: {reference}: {error}")))?;
        if answer == RequestAction::StopFirst {
            let _lock = entry.lock.lock().await;
            if entry.phase() == Phase::Restarting {
                return self.end(&entry, None, None).await;
            }
        }
        if signal == SIGKILL || Some(signal) == self.stop_signal(&record.id).await {
            self.change(&entry, |record| record.wanted = false)?;
        }
        let (mut life, ends) = (entry.life.subscribe(), entry.life.borrow().ends);
        self.0.runtime.signal(&record.id, signal).await.map_err(|e| Error::failed("cannot kill container", &e))?;
        self.emit(&record, Action::Kill { signal });
        if signal == SIGKILL {
            let ended = life.wait_for(|life| life.ends > ends || life.phase == Phase::Removed);
            if tokio::time::timeout(KILL_TIMEOUT, ended).await.is_err() {
                let name = &record.name;
                return Err(Error::Failed(format!(
                    "container {name} was killed, but runs on: see the node's kernel log"
                )));
            }
        }
        Ok(())
    }

    async fn stop_signal(&self, id: &str) -> Option<i32> {
        self.0.runtime.inspect(id).await.ok().map(|record| record.stop_signal)
    }

    /// Removes a container with its log and writable layer. `force`: kills a running container first. `volumes`: also
    /// removes its anonymous volumes.
    ///
    /// # Errors
    /// `Conflict` if it runs.
    pub async fn remove(&self, reference: &str, force: bool, volumes: bool) -> Result<()> {
        let entry = self.find(reference)?;
        let _lock = if force { self.lock_within(&entry, FORCED_LOCK_TIMEOUT).await } else { entry.lock.lock().await };
        match self.answer(&entry, Request::Remove { force })? {
            RequestAction::Proceed | RequestAction::Unchanged => {}
            RequestAction::StopFirst => self.end(&entry, None, Some(Duration::ZERO)).await?,
            // The managers still want to know how it ended.
            RequestAction::StopOnly => return self.end(&entry, None, Some(Duration::ZERO)).await,
        }
        // With automatic removal, the container was removed when it exited.
        if entry.phase() == Phase::Removed { Ok(()) } else { self.discard(&entry, volumes).await }
    }

    /// Removes a container that does not run. The caller holds the container's lock.
    pub(crate) async fn discard(&self, entry: &Arc<ContainerEntry>, volumes: bool) -> Result<()> {
        let record = entry.record();
        let failed = |e: skep_runtime::Error| Error::failed(&format!("container {} can't be removed", record.name), &e);
        self.0.runtime.remove(&record.id).await.map_err(failed)?;
        match entry.owner {
            Owner::User => {
                self.0.records.remove(&record.id)?;
                self.forget(&record.id, volumes).await;
                self.emit(&record, Action::Destroy);
            }
            // The supervisor emits the event when the task is removed.
            Owner::Task(_) => self.forget(&record.id, true).await,
        }
        Ok(())
    }

    /// Forgets a container that the runtime has removed.
    pub(crate) async fn forget(&self, id: &str, volumes: bool) {
        self.forget_volumes(id, volumes).await;
        self.0.execs.forget(id);
        self.0.checks.forget(id);
        let entry = self.containers().remove(id);
        if let Some(entry) = entry {
            drop(entry.take_waiting());
            entry.life.send_modify(|life| life.phase = Phase::Removed);
        }
    }

    /// Gives a container another name.
    ///
    /// # Errors
    /// A name that is not valid or in use.
    pub async fn rename(&self, reference: &str, name: &str) -> Result<()> {
        names::check("container", name)?;
        let entry = self.find_of_user(reference)?;
        let _lock = entry.lock.lock().await;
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
        if entry.phase().is_running() && record.network_mode() == LocalNetworkMode::Bridge {
            // Updates the container's DNS name.
            let restore = |local: &mut Local| attach::restore(local, &record, &self.0.networks);
            self.0.network.set_local(|local, _| restore(local))?;
        }
        self.emit(&record, Action::Rename { old_name });
        Ok(())
    }

    /// Waits for a condition. Returns the exit code of the last run, and the error if the container could not be
    /// started.
    ///
    /// # Errors
    /// `NotFound`.
    pub async fn wait(&self, reference: &str, condition: Condition) -> Result<(i32, String)> {
        let entry = self.find(reference)?;
        let mut life = entry.life.subscribe();
        let ends = life.borrow().ends;
        let met = |life: &RunState| match condition {
            Condition::NotRunning => !life.phase.is_active() || life.ends > ends,
            Condition::NextExit => life.ends > ends || life.phase == Phase::Removed,
            Condition::Removed => life.phase == Phase::Removed,
        };
        let last = life.wait_for(met).await.map_err(|_| Error::container(reference))?;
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
        let _lock = entry.lock.lock().await;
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
            Err(error) => Err(Error::failed("the container's streams can't be opened", &error)),
        }
    }

    // ---- health -------------------------------------------------------------------------------------------------

    /// The health of a container that has a check.
    pub fn health(&self, container_id: &str) -> Option<Health> {
        let now = self.0.checks.health(container_id).map(|health| health.borrow().clone());
        now.or_else(|| self.0.checks.last(container_id))
    }

    /// Starts the health check that is stored in a container's labels, if there is one.
    pub(crate) fn check_health(&self, container: &Arc<LocalContainer>, labels: &[(String, String)]) {
        let check = labels.iter().find(|(name, _)| name == health::HEALTH_LABEL);
        let Some(check) = check.and_then(|(_, text)| serde_json::from_str(text).ok()) else { return };
        let (engine, told) = (self.clone(), Arc::clone(container));
        let changed = move |status| engine.emit(&told, Action::Health(status));
        self.0.checks.start(&self.0.runtime, &container.id, check, changed);
    }

    /// Changes a container's record, on disk first. For a task, only the networks that a user has connected are stored.
    pub(crate) fn change(&self, entry: &ContainerEntry, change: impl FnOnce(&mut LocalContainer)) -> Result<()> {
        let before = entry.record();
        let mut record = LocalContainer::clone(&before);
        change(&mut record);
        if record != *before {
            match entry.owner {
                Owner::User => self.0.records.save(&record.id, &record)?,
                Owner::Task(_) => self.0.task_connections.save(&record)?,
            }
            entry.set_record(record);
        }
        Ok(())
    }

    pub(crate) fn emit(&self, container: &Arc<LocalContainer>, action: Action) {
        let at_ns = unix_ns(SystemTime::now());
        self.0.observer.event(Event { at_ns, container: Arc::clone(container), action });
    }
}

/// How long a forced removal waits for another change of the container.
const FORCED_LOCK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a container that was killed may take to end: the kernel first finishes what its processes do.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// SIGKILL.
const SIGKILL: i32 = 9;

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

/// The exit status for a container that the runtime can't find.
pub(crate) fn lost_exit(error: &skep_runtime::Error) -> Exit {
    Exit {
        code: 255,
        signal: None,
        oom_killed: false,
        started_at: None,
        finished_at: Timestamp::now(),
        error: Some(error.to_string()),
    }
}
