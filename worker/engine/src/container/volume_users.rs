//! What depends on both containers and volumes: who uses a volume, and when anonymous volumes are removed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use skep_lifecycle::{Owner, Phase};
use skep_proto::id::TaskId;

use crate::container::state::ContainerInfo;
use crate::container::{Containers, spec};
use crate::error::{Error, Result};
use crate::volumes::{ANONYMOUS_LABEL, VOLUMES_LABEL, task_container_of};

impl Containers {
    /// Removes the containers of ended tasks with their writable layers, and returns their number. Their logs are kept.
    /// Those with an anonymous volume stay, because it would go with them.
    ///
    /// `is_reported`: whether the managers know the end of a task. Until then, the container is its only record.
    pub async fn remove_ended_tasks(&self, is_reported: impl Fn(&TaskId) -> bool) -> usize {
        let volumes = self.0.volumes.list();
        let mut removed = 0;
        for ContainerInfo { owner, record, run_state } in self.list() {
            let Owner::Task(task_id) = &owner else { continue };
            let has_ended = run_state.phase == Phase::Exited && is_reported(task_id);
            let has_volume =
                || volumes.iter().any(|volume| task_container_of(volume).is_some_and(|id| *id == record.id));
            if has_ended && !has_volume() && self.remove(&record.id, false, false).await.is_ok() {
                removed += 1;
            }
        }
        removed
    }

    /// The containers that have a volume and run.
    pub fn running_users(&self, volume: &str) -> Vec<ContainerInfo> {
        let users = self.0.volumes.users(volume).into_iter();
        users
            .filter_map(|id| self.inspect(&id).ok())
            .filter(|container| container.run_state.phase.is_running())
            .collect()
    }

    /// The directory of a volume that is to be copied to another node.
    ///
    /// # Errors
    /// It can't move, or is used by something that the managers can't stop. With `is_last`, tasks count too.
    pub fn outgoing_volume(&self, name: &str, is_last: bool) -> Result<PathBuf> {
        let volumes = &self.0.volumes;
        if !volumes.find(name)?.options.is_empty() {
            let text = format!("volume {name} has driver options, so its data can't be moved to another node");
            return Err(Error::conflict(text, "create it on the other node, and use \"skep volume move --adopt\""));
        }
        let opened = volumes.opened_by(name);
        let running = self.running_users(name).into_iter().map(|container| container.record.id.clone());
        for id in opened.into_iter().chain(running) {
            let user = match self.inspect(&id) {
                Ok(container) if container.owner.is_task() && !is_last => continue,
                Ok(container) => format!("container {}", container.record.name),
                // The container of a task is listed once it is created.
                Err(_) if skep_proto::id::is_container_id(&id) && !is_last => continue,
                Err(_) => id,
            };
            let hint = "only tasks of services move with a volume; stop it or let it end, then move the volume again";
            return Err(Error::conflict(format!("volume {name} is in use by {user}"), hint));
        }
        Ok(volumes.mountpoint(name))
    }

    /// Lets a copy be removed that only exited tasks have. They are kept for their logs, and their successors have the
    /// volume of another node.
    pub fn release_copy(&self, name: &str) {
        let volumes = &self.0.volumes;
        let has_exited = |id: &String| {
            self.inspect(id).is_ok_and(|user| user.owner.is_task() && user.run_state.phase == Phase::Exited)
        };
        let users = volumes.users(name);
        if volumes.claims().is_some() && !volumes.claim(name).has_data && users.iter().all(has_exited) {
            volumes.remove_users(name, &users);
        }
    }

    /// Call before the content of a volume is replaced: a running container would continue to write to the old content.
    ///
    /// # Errors
    /// `Conflict` if a container with this volume runs.
    pub fn require_no_running_user(&self, volume: &str) -> Result<()> {
        let users = self.running_users(volume);
        if users.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = users.iter().map(|user| user.record.name.as_str()).collect();
        let message = format!("volume {volume} is in use by {}", names.join(", "));
        Err(Error::conflict(message, "stop these containers first, or scale their service to 0"))
    }

    /// Adds what helps to the refusal to remove a volume, if only the containers of ended tasks have it. They are kept
    /// for their logs.
    pub fn explain_use(&self, volume: &str, refusal: Error) -> Error {
        let ended_task = |id: &String| {
            let user = self.inspect(id).ok()?;
            (user.owner.is_task() && !user.run_state.phase.is_running()).then(|| user.record.name.clone())
        };
        let names: Option<Vec<String>> = self.0.volumes.users(volume).iter().map(ended_task).collect();
        match (refusal, names) {
            (Error::Conflict(message), Some(names)) if !names.is_empty() => {
                let hint = "only stopped tasks use it; if no service needs its data, remove them first";
                Error::conflict(message, format!("{hint}: skep rm {}", names.join(" ")))
            }
            (refusal, _) => refusal,
        }
    }

    /// Protects the volumes of tasks that an earlier daemon has started. A worker adopts these tasks later, or not at
    /// all while the manager is locked or its identity is damaged. Removes the anonymous volumes of tasks that have no
    /// container.
    pub(crate) async fn recover_task_volumes(&self) {
        let runtime = &self.0.runtime;
        for id in runtime.list().await.unwrap_or_default().into_iter().filter(|id| self.find(id).is_err()) {
            let Ok(record) = runtime.inspect(&id).await else { continue };
            let Some(names) = spec::label(&record.labels, VOLUMES_LABEL) else { continue };
            let names: BTreeSet<String> = names.split(',').map(str::to_owned).collect();
            if matches!(runtime.state(&id).await, Ok(skep_runtime::State::Running { .. })) {
                self.0.volumes.register_running(&id, names.clone());
            }
            self.0.volumes.register_use(&id, names);
        }
        // The earlier daemon was killed before it had created the container, or after it had removed it.
        for volume in self.0.volumes.list() {
            if let Some(id) = task_container_of(&volume)
                && matches!(runtime.inspect(id).await, Err(skep_runtime::Error::NotFound(_)))
            {
                self.0.volumes.remove_anonymous(&volume).await;
            }
        }
    }

    /// Notes that a container was removed. `anonymous`: its anonymous volumes are removed too.
    pub async fn forget_volumes(&self, container: &str, anonymous: bool) {
        for name in self.0.volumes.forget(container) {
            if anonymous
                && let Ok(volume) = self.0.volumes.find(&name)
                && volume.labels.contains_key(ANONYMOUS_LABEL)
                // `rm --volumes` of a container with `--volumes-from` does not take the volume from its task.
                && task_container_of(&volume).is_none_or(|id| id == container || self.find(id).is_err())
            {
                self.0.volumes.remove_anonymous(&volume).await;
            }
        }
    }
}
