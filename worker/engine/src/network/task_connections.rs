//! Networks to which a user connects the running container of a task, in addition to the networks of its service.
//!
//! Connecting and disconnecting work as for users' containers. This module only stores the connections, because the container of a
//! task has no record on disk. They end with the task: its successor has the networks of the service only. The limits of
//! `docker update` are stored in the same record.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use skep_common::Hinted;
use skep_lifecycle::Owner;
use skep_proto::v1::{ContainerSpec, LocalContainer};

use crate::container::spec;
use crate::container::state::ContainerEntry;
use crate::engine::Engine;
use crate::error::{Error, Result};
use crate::network::attach;
use crate::network::node::Local;
use crate::records::Records;
use crate::{is_local, task_container_id};

/// The results of [`added_by_user`], by container id.
#[derive(Debug)]
pub(crate) struct TaskConnections {
    records: Records<LocalContainer>,
    by_container: Mutex<BTreeMap<String, LocalContainer>>,
}

impl TaskConnections {
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let (records, stored) = Records::<LocalContainer>::open(dir.join("task-connections"), |record| &record.id)?;
        stored.lost.iter().try_for_each(|id| records.remove(id))?;
        let by_container = Mutex::new(stored.found.into_iter().map(|record| (record.id.clone(), record)).collect());
        Ok(Self { records, by_container })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, LocalContainer>> {
        // The map is still valid after a panic.
        self.by_container.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the connections of a task's container. Does nothing before [`Engine::prepare_network_change`].
    pub(crate) fn save(&self, container: &LocalContainer) -> Result<()> {
        let added = added_by_user(container);
        if self.lock().get(&added.id).is_some_and(|stored| *stored != added) {
            self.records.save(&added.id, &added)?;
            self.lock().insert(added.id.clone(), added);
        }
        Ok(())
    }

    /// Adds the stored connections to a container that has the networks of its service only.
    pub(crate) fn add_to(&self, container: &mut LocalContainer) {
        if let Some(stored) = self.lock().get(&container.id) {
            container.networks.extend_from_slice(&stored.networks);
            container.swarm_networks.clone_from(&stored.swarm_networks);
            // Only `docker update` gives the container of a task a `HostConfig`.
            if !stored.host_config.is_empty() {
                container.host_config.clone_from(&stored.host_config);
                container.resources = stored.resources;
                container.spec.get_or_insert_default().fine_limits =
                    stored.spec.as_ref().and_then(|spec| spec.fine_limits.clone());
            }
        }
    }

    /// Whether a connection uses the attachment that this hidden service represents.
    pub(crate) fn uses_attachment(&self, service_id: &str) -> bool {
        self.lock().values().flat_map(|stored| &stored.swarm_networks).any(|at| at.service_id == service_id)
    }
}

/// Reduces the container of a task to its DNS names, its limits and the networks that a user has connected.
pub(crate) fn added_by_user(container: &LocalContainer) -> LocalContainer {
    LocalContainer {
        id: container.id.clone(),
        name: container.name.clone(),
        spec: Some(ContainerSpec {
            hostname: spec::hostname(container),
            fine_limits: container.spec.as_ref().and_then(|spec| spec.fine_limits.clone()),
            ..ContainerSpec::default()
        }),
        resources: container.resources,
        host_config: container.host_config.clone(),
        networks: container.networks.iter().filter(|at| is_local(&at.network_id)).cloned().collect(),
        swarm_networks: container.swarm_networks.clone(),
        ..LocalContainer::default()
    }
}

/// The error for a change of a task's networks that only its service can make.
pub(crate) fn needs_service_update(container: &LocalContainer, network: &str) -> Error {
    let text =
        format!("container {} belongs to a task, and its service decides about network {network}", container.name);
    Error::Conflict(Hinted::new(text, "use `skep service update` with --network-add or --network-rm").into())
}

impl Engine {
    /// Call before a user changes the networks or limits of a container, with the container's lock. Refuses a task that does not run.
    pub(crate) fn prepare_network_change(&self, entry: &ContainerEntry) -> Result<()> {
        let Owner::Task(task_id) = &entry.owner else { return Ok(()) };
        let record = entry.record();
        self.find_running(&record.id)?;
        self.0.task_connections.lock().insert(record.id.clone(), added_by_user(&record));
        self.0.network.set_local(|local, _| local.task_ids.insert(record.id.clone(), task_id.clone()));
        Ok(())
    }

    /// Releases the connections of a task whose network namespace is gone. Works in the background, because a request may hold
    /// the container's lock for a long time.
    pub(crate) fn release_task_connections(&self, task_id: &str) {
        let (engine, id) = (self.clone(), task_container_id(task_id));
        let entry = self.find(&id).ok();
        self.0.jobs.tasks.spawn(async move {
            let _lock = match &entry {
                Some(entry) => Some(entry.lock.lock().await),
                None => None,
            };
            let Some(stored) = engine.0.task_connections.lock().remove(&id) else { return };
            engine.0.network.set_local(|local, _| attach::detach(local, &id));
            engine.0.network.forget_unused_later();
            if let Some(entry) = &entry {
                entry.set_record(LocalContainer { swarm_networks: Vec::new(), ..LocalContainer::clone(&entry.record()) });
            }
            for attachment in stored.swarm_networks.into_iter().filter(|at| !at.service_id.is_empty()) {
                engine.release_attachment(attachment.service_id);
            }
            if let Err(error) = engine.0.task_connections.records.remove(&id) {
                tracing::warn!(container.id = id, %error, "the record of the task's connections stays until the daemon restarts");
            }
        });
    }

    /// Restores the connections of tasks whose network namespaces still exist, and deletes the other records.
    pub(crate) fn recover_task_connections(&self, local: &mut Local) {
        let tasks = self.0.network.task_sandboxes().into_iter().map(|task_id| (task_container_id(&task_id), task_id));
        let mut tasks: BTreeMap<String, String> = tasks.collect();
        let connections = &self.0.task_connections;
        connections.lock().retain(|id, stored| {
            let Some(task_id) = tasks.remove(id) else {
                drop(connections.records.remove(id));
                return false;
            };
            local.task_ids.insert(id.clone(), task_id);
            if let Err(error) = attach::restore(local, stored, &self.0.networks) {
                tracing::error!(container.id = id, %error, "the networks that a user connected can't be restored");
            }
            true
        });
    }
}
