//! Results of the last backups of each volume, in one file each.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_common::record;
use skep_proto::v1::DataVersion;

/// Results that are kept for each volume.
const MAX_RUNS: usize = 10;
/// Characters of an error that are kept.
const MAX_ERROR: usize = 1000;

/// The result of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    /// When it began, in Unix nanoseconds.
    pub started_ns: i64,
    /// When it ended, in Unix nanoseconds.
    pub ended_ns: i64,
    /// Where the repository is.
    pub target: String,
    /// The id of the snapshot. Empty if the backup failed.
    pub snapshot: String,
    /// Why it failed. With a snapshot: what failed afterwards.
    pub error: String,
    /// Size of the files in bytes.
    pub size: u64,
    /// Bytes that were added to the repository.
    pub added: u64,
    /// Whether a user has started it, and not the schedule.
    pub on_request: bool,
    /// When the scheduler asked for it, by the scheduler's clock. 0: it did not, or an earlier version made it.
    pub scheduled_ns: i64,
    /// The version of the volume in the snapshot.
    #[serde(with = "stored_version")]
    pub data_version: Option<DataVersion>,
}

/// A data version as three numbers.
mod stored_version {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};
    use skep_proto::v1::DataVersion;

    #[allow(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(super) fn serialize<S: Serializer>(version: &Option<DataVersion>, to: S) -> Result<S::Ok, S::Error> {
        version.map(|DataVersion { identity, epoch, generation }| [identity, epoch, generation]).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Option<DataVersion>, D::Error> {
        let numbers = Option::<[u64; 3]>::deserialize(from)?;
        Ok(numbers.map(|[identity, epoch, generation]| DataVersion { identity, epoch, generation }))
    }
}

/// The last backups of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The last backup that created a snapshot.
    pub last_good: Option<Run>,
    /// The recent backups, oldest first.
    pub runs: Vec<Run>,
    /// The command that has to follow a backup which has begun. The next daemon runs it if this one is killed.
    pub(crate) pending: Option<PendingCommand>,
}

/// The command after a backup, as long as it has not run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PendingCommand {
    pub command: String,
    /// The id of the container in which the backup's commands run.
    pub container_id: String,
    /// The user's choice of a container or service, which finds a successor of that container.
    pub container: String,
    /// Where the repository is.
    pub target: String,
}

impl History {
    /// When the last backup began. A scheduled one counts by the scheduler's clock: by a clock that is behind, it would
    /// still be due.
    pub(crate) fn last_attempt_ns(&self) -> Option<i64> {
        self.runs.last().map(|run| if run.scheduled_ns == 0 { run.started_ns } else { run.scheduled_ns })
    }

    /// The last scheduled backup to a target, if it has an error and no backup to that target has succeeded since. A
    /// user who requests a backup sees its error, so that is no failure of the schedule.
    pub(crate) fn scheduled_failure(&self, target: &str) -> Option<&Run> {
        let counts = |run: &&Run| run.target == target && (!run.on_request || run.error.is_empty());
        self.runs.iter().rfind(counts).filter(|run| !run.error.is_empty())
    }

    pub(crate) fn add(&mut self, mut run: Run) {
        run.error = run.error.chars().take(MAX_ERROR).collect();
        if !run.snapshot.is_empty() {
            self.last_good = Some(run.clone());
        }
        self.runs.push(run);
        self.runs.drain(..self.runs.len().saturating_sub(MAX_RUNS));
    }
}

/// The histories of all volumes.
#[derive(Debug)]
pub(crate) struct Histories {
    dir: PathBuf,
    all: Mutex<BTreeMap<String, History>>,
}

impl Histories {
    /// Reads the directory, which is created if it is missing. Damaged files count as missing.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut all = BTreeMap::new();
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
            match record::read(&path, record::json) {
                Ok(history) => drop(all.insert(name.to_owned(), history.unwrap_or_default())),
                Err(error) => tracing::warn!(
                    volume = name, %error,
                    "failed to read the volume's backup history; the backups themselves are not affected"
                ),
            }
        }
        Ok(Self { dir: dir.to_owned(), all: Mutex::new(all) })
    }

    pub(crate) fn get(&self, volume: &str) -> Option<History> {
        self.all.lock().get(volume).cloned()
    }

    /// Changes the history of a volume, and blocks until it is on disk. Only the work that has made the volume busy
    /// calls this.
    pub(crate) fn change(&self, volume: &str, change: impl FnOnce(&mut History)) -> io::Result<()> {
        let content = {
            let mut all = self.all.lock();
            let history = all.entry(volume.to_owned()).or_default();
            change(history);
            serde_json::to_vec(history)?
        };
        record::write_durably(&self.dir.join(volume), None, &content)
    }

    /// Removes the results of volumes that do not exist any more.
    pub(crate) fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.all.lock().retain(|volume, _| {
            let keep = exists(volume);
            if !keep && let Err(error) = std::fs::remove_file(self.dir.join(volume)) {
                tracing::warn!(volume, %error, "failed to remove the volume's backup history");
            }
            keep
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_scheduled_failure_lasts_until_a_backup_to_its_target_succeeds() {
        let mut history = History::default();
        for (on_request, target, error, expected) in [
            (true, "a", "wrong password", None),
            (false, "a", "full", Some("full")),
            (true, "b", "", Some("full")),
            (true, "a", "interrupted", Some("full")),
            (true, "a", "", None),
        ] {
            history.add(Run { on_request, target: target.into(), error: error.into(), ..Run::default() });
            assert_eq!(history.scheduled_failure("a").map(|run| run.error.as_str()), expected, "{target}: {error}");
        }
    }

    #[test]
    fn the_last_good_backup_is_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let histories = Histories::open(dir.path()).unwrap();
        let add = |run| histories.change("data", |history| history.add(run)).unwrap();
        let data_version = Some(DataVersion { identity: u64::MAX, epoch: 2, generation: 3 });
        let good = Run { started_ns: 1, snapshot: "a".into(), data_version, ..Run::default() };
        add(good.clone());
        for started_ns in 2..20 {
            add(Run { started_ns, error: "full".into(), ..Run::default() });
        }
        let histories = Histories::open(dir.path()).unwrap();
        let found = histories.get("data").unwrap();
        assert_eq!((found.runs.len(), found.last_attempt_ns()), (MAX_RUNS, Some(19)));
        assert_eq!(found.last_good, Some(good));
        histories.retain(|_| false);
        assert_eq!((histories.get("data"), std::fs::read_dir(dir.path()).unwrap().count()), (None, 0));
    }
}
