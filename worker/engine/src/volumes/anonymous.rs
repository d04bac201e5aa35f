//! Keeps the anonymous volumes to which tasks have written. The next task gets an empty one, as in Docker Swarm; the
//! managers learn of the former one, and warn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use skep_lifecycle::volume::keeps_anonymous;
use skep_proto::time::{NS_PER_SECOND, duration, unix_ns};
use skep_proto::v1::LocalVolume;
use tokio::task::spawn_blocking;

use super::{Volumes, task_container_of};

/// The name of the service for whose task an anonymous volume was created.
pub(super) const SERVICE_LABEL: &str = "io.skep.task-service";

impl Volumes {
    /// Finds the data that ended tasks have left, and removes what has expired.
    pub async fn review_anonymous(&self) {
        let this = self.clone();
        let closed = move || {
            let open = this.open_names();
            let all =
                this.list().into_iter().filter(|other| service_of(other).is_some() && !open.contains(&other.name));
            all.map(|volume| (this.users(&volume.name).is_empty(), volume)).collect::<Vec<_>>()
        };
        for (is_unused, volume) in spawn_blocking(closed).await.unwrap_or_default() {
            if is_unused && volume.left_ns != 0 {
                self.remove_anonymous(&volume).await;
            } else if self.note_examined(&volume.name) {
                self.left_since(&volume).await;
            }
        }
    }

    /// Whether an anonymous volume stays although its container is gone.
    pub(super) async fn outlives_task(&self, volume: &LocalVolume) -> bool {
        if service_of(volume).is_none() {
            return false;
        }
        let Some(left_ns) = self.left_since(volume).await else { return false };
        let all = self.list();
        let older =
            all.iter().filter(|other| (1..left_ns).contains(&other.left_ns) && service_of(other) == service_of(volume));
        keeps_anonymous(duration((unix_ns(SystemTime::now()) - left_ns).max(0)), older.count())
    }

    /// When the volume was first found with data of its ended task. `None`: it has at most the files of the image.
    async fn left_since(&self, volume: &LocalVolume) -> Option<i64> {
        if volume.left_ns != 0 {
            return Some(volume.left_ns);
        }
        let usage = self.usage(&volume.name).await.ok()?;
        // The times of files are rounded down to seconds.
        if usage.size == 0 || usage.changed.as_ns() < volume.created_ns - NS_PER_SECOND {
            return None;
        }
        let (this, name, now_ns) = (self.clone(), volume.name.clone(), unix_ns(SystemTime::now()));
        if let Ok(Err(error)) = spawn_blocking(move || this.change(&name, |volume| volume.left_ns = now_ns)).await {
            tracing::warn!(volume = volume.name, %error, "failed to update the volume's metadata");
        }
        Some(now_ns)
    }

    /// The anonymous volumes with data of ended tasks, each with the name of its service.
    pub(super) fn left(&self, open: &BTreeSet<String>) -> BTreeMap<String, String> {
        let left = self.list().into_iter().filter(|volume| volume.left_ns != 0 && !open.contains(&volume.name));
        left.filter_map(|volume| Some((volume.name.clone(), service_of(&volume)?.clone()))).collect()
    }
}

/// A volume with options has its content elsewhere, and its removal deletes nothing.
fn service_of(volume: &LocalVolume) -> Option<&String> {
    volume.labels.get(SERVICE_LABEL).filter(|_| volume.options.is_empty() && task_container_of(volume).is_some())
}
