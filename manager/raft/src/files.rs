//! Opens the directory of a manager, whose log and snapshots share one file.

use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::log::crypt::Cipher;
use crate::log::disk_storage::DiskStorage;
use crate::log::error::DiskError;
use crate::log::store::{Closer, LogStore};
use crate::snapshot::SnapshotStore;

/// Opens the log and the snapshots in `dir`, checks them, and starts the log's writer.
pub(crate) fn open(dir: &Path, key: [u8; 32]) -> Result<(LogStore, Closer, SnapshotStore)> {
    let (storage, loaded) = DiskStorage::open(dir, Arc::new(Cipher::new(key).map_err(Error::storage)?))?;
    let snapshots = SnapshotStore::open(Arc::clone(&storage.file)).map_err(|error| Error::snapshot(&error))?;
    let (log, closer) = LogStore::start(Arc::new(storage), loaded).map_err(|error| DiskError::of(dir, error))?;
    Ok((log, closer, snapshots))
}
