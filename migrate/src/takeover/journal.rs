//! Records what was taken over, so that it can be undone. Written before each step, and removed after `--undo`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_common::record;

use crate::{Error, Result};

/// Name of the file in the data directory of Skep.
const FILE: &str = "migrated.json";

/// What `skep migrate` has changed on this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Journal {
    /// The data directory of Docker's engine.
    pub engine: PathBuf,
    /// The volumes whose content was moved.
    pub volumes: Vec<MovedVolume>,
    /// Names of the networks that were created.
    pub networks: Vec<String>,
    /// Ids of the containers that were created.
    pub containers: Vec<String>,
    /// Whether this node created a swarm.
    pub swarm: bool,
}

/// A volume that was given to Skep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedVolume {
    /// The name of the volume.
    pub name: String,
    /// The directory in which Docker stored the content.
    pub original: PathBuf,
    /// The directory in which Skep stores the content.
    pub current: PathBuf,
    /// The move has begun, and may have been interrupted.
    #[serde(default)]
    pub pending: bool,
}

impl Journal {
    /// Reads the journal in the data directory of Skep. `None`: nothing was taken over.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn read(data_dir: &Path) -> Result<Option<Self>> {
        let path = data_dir.join(FILE);
        let mut journal: Option<Self> = record::read(&path, record::json).map_err(Error::io("read", &path))?;
        if let Some(journal) = &mut journal {
            // An interrupted move counts as done only if Docker's directory no longer exists.
            journal.volumes.retain_mut(|volume| !std::mem::take(&mut volume.pending) || !volume.original.exists());
        }
        Ok(journal)
    }

    /// Writes the journal to the disk.
    ///
    /// # Errors
    /// The disk is full or fails.
    pub fn write(&self, data_dir: &Path) -> Result<()> {
        let path = data_dir.join(FILE);
        let text = serde_json::to_vec_pretty(self).map_err(|error| Error::damaged(&path, error.to_string()))?;
        record::write_durably(&path, None, &text).map_err(Error::io("write", &path))
    }

    /// Removes the journal, because everything was undone.
    ///
    /// # Errors
    /// The file can't be removed.
    pub fn remove(data_dir: &Path) -> Result<()> {
        let path = data_dir.join(FILE);
        skep_common::file::remove_durably(&path).map_err(Error::io("remove", &path))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_interrupted_move_counts_only_if_it_took_place() {
        let dir = tempfile::tempdir().unwrap();
        for (pending, original, counts) in [(true, ".", false), (true, "moved", true), (false, ".", true)] {
            let volume = MovedVolume { original: dir.path().join(original), pending, ..MovedVolume::default() };
            Journal { volumes: vec![volume], ..Journal::default() }.write(dir.path()).unwrap();
            let found = Journal::read(dir.path()).unwrap().unwrap().volumes;
            assert_eq!(!found.is_empty(), counts, "{pending}, {original}");
        }
    }
}
