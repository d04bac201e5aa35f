//! The backups of volumes. Models one repository that all machines can read.

use skep_plan::moves::recovery::{ListedRepository, ListedSnapshot};

use super::disk::VolumeCopy;

/// Each snapshot with the id of its volume. The position is the id of the snapshot.
#[derive(Debug, Default)]
pub(crate) struct Repository(Vec<(String, VolumeCopy)>);

impl Repository {
    pub(super) fn add(&mut self, volume_id: &str, snapshot: VolumeCopy) {
        self.0.push((volume_id.to_owned(), snapshot));
    }

    pub(crate) fn find(&self, id: &str) -> Option<&VolumeCopy> {
        self.0.get(id.parse::<usize>().ok()?).map(|(_, snapshot)| snapshot)
    }

    /// The snapshots of a volume with their ids.
    pub(crate) fn snapshots_of(&self, volume_id: &str) -> impl Iterator<Item = (String, &VolumeCopy)> {
        let own = self.0.iter().enumerate().filter(move |(_, (id, _))| id == volume_id);
        own.map(|(position, (_, snapshot))| (position.to_string(), snapshot))
    }

    /// What a recovery learns. The times run backwards, so that a choice by the clock is wrong.
    pub(crate) fn list(&self, volume_id: &str) -> ListedRepository {
        let listed = |(id, snapshot): (String, &VolumeCopy)| ListedSnapshot {
            id,
            started_ns: i64::MAX - snapshot.current_at.as_ns(),
            version: snapshot.data_version,
        };
        let snapshots = Ok(self.snapshots_of(volume_id).map(listed).collect());
        ListedRepository { volume: volume_id.to_owned(), target: "/backup".to_owned(), is_of_swarm: false, snapshots }
    }
}
