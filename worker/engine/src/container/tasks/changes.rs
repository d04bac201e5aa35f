//! Stores the networks and limits that users give to the running container of a task, because such a container has no
//! record on disk. The changes end with the task: its successor has the networks and limits of the service.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_lifecycle::Owner;
use skep_proto::id::{OwnedTaskId, ServiceId};
use skep_proto::v1::LocalContainer;
use tracing::Instrument as _;

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::error::Result;
use crate::network::attach::{self, changeable_part};
use crate::network::local::Local;
use crate::records::Records;
use crate::task_container_id;

/// The results of [`changeable_part`] for the tasks that users have changed, by container id.
#[derive(Debug)]
pub(crate) struct TaskChanges {
    records: Records<LocalContainer>,
    by_container: Mutex<BTreeMap<String, LocalContainer>>,
}

impl TaskChanges {
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        // The directory keeps its name from earlier versions, although it also has limits.
        let (records, stored) = Records::<LocalContainer>::open(dir.join("task-connections"), |record| &record.id)?;
        stored.lost.iter().try_for_each(|id| records.remove(id))?;
        let by_container = Mutex::new(stored.found.into_iter().map(|record| (record.id.clone(), record)).collect());
        Ok(Self { records, by_container })
    }

    /// Stores a change of a task's container, if it affects the changeable part.
    pub(crate) fn save(&self, before: &LocalContainer, after: &LocalContainer) -> Result<()> {
        let changed = changeable_part(after);
        if changed != changeable_part(before) {
            self.records.save(&changed.id, &changed)?;
            self.by_container.lock().insert(changed.id.clone(), changed);
        }
        Ok(())
    }

    /// Applies the stored changes to a container that is as its service describes it.
    pub(super) fn apply(&self, container: &mut LocalContainer) {
        if let Some(stored) = self.by_container.lock().get(&container.id) {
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

    /// Whether a task uses the attachment that this hidden service represents. Also works before the task is
    /// registered.
    pub(crate) fn uses_attachment(&self, service_id: &ServiceId) -> bool {
        self.by_container
            .lock()
            .values()
            .flat_map(|stored| &stored.swarm_networks)
            .any(|at| at.service_id() == service_id)
    }

    fn remove(&self, id: &str) {
        let stored = self.by_container.lock().remove(id);
        if let Some(Err(error)) = stored.map(|_| self.records.remove(id)) {
            tracing::warn!(
                container.id = id, %error,
                "failed to remove the task's saved settings; the next daemon start removes them"
            );
        }
    }
}

impl Containers {
    /// Discards the changes of a task whose network namespace is gone. Works in the background, because a request may
    /// hold the container's lock for a long time.
    pub(crate) fn discard_task_changes(&self, entry: &Arc<ContainerEntry>) {
        let (containers, entry) = (self.clone(), Arc::clone(entry));
        let discard = async move {
            let _lock = entry.lock().await;
            containers.release_local_addresses(&entry.record().id);
            containers.leave_swarm_networks(&entry);
            entry.set_record(LocalContainer { swarm_networks: Vec::new(), ..LocalContainer::clone(&entry.record()) });
            containers.0.task_changes.remove(&entry.record().id);
        };
        self.0.jobs.tasks.spawn(discard.in_current_span());
    }

    /// Restores the networks that users have connected to tasks. Deletes the records of tasks without a network
    /// namespace.
    pub(crate) fn recover_task_changes(&self, local: &mut Local) {
        let tasks =
            self.0.networks.node.task_sandboxes().into_iter().map(|task_id| (task_container_id(&task_id), task_id));
        let mut tasks: BTreeMap<String, OwnedTaskId> = tasks.collect();
        let all = self.0.task_changes.by_container.lock().clone();
        for (id, stored) in all {
            let Some(task_id) = tasks.remove(&id) else {
                self.0.task_changes.remove(&id);
                continue;
            };
            if let Err(error) = attach::restore(local, &Owner::Task(task_id.clone()), &stored, &self.0.networks.local) {
                tracing::error!(
                    task.id = %task_id, %error,
                    "failed to reconnect the task to the networks added with \"docker network connect\""
                );
            }
        }
    }
}
