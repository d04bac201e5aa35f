//! Autolock: encrypts or decrypts the secrets of a manager on disk, according to the settings of the swarm.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use skep_common::timer;
use skep_manager::Manager;

use super::Member;
use crate::data_dir::seal::{self, Key};
use crate::data_dir::swarm_record;

/// How often a worker checks whether it has become a manager, and how often a failed change is tried again.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a quorum to confirm that this manager has the current state.
const READ_BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// The unlock key in this manager's state, which may be old. Empty if autolock is off; `None` if the manager has no
/// state yet.
fn unlock_key(manager: &Manager) -> Option<Vec<u8>> {
    manager.store().view().state.cluster().map(|cluster| cluster.unlock_key.to_vec())
}

/// The current unlock key, confirmed by a quorum.
async fn current_unlock_key(manager: &Manager) -> Option<Vec<u8>> {
    manager.raft().read_barrier(READ_BARRIER_TIMEOUT).await.ok()?;
    unlock_key(manager)
}

impl Member {
    /// Applies each change of the swarm's unlock key.
    pub(super) async fn autolock_loop(self: Arc<Self>) {
        let mut applied_key = None;
        loop {
            let manager = self.manager();
            // Subscribed before the state is read, so that no change is missed.
            let applied = manager.as_ref().map(|manager| manager.store().changed());
            let seen = manager.as_deref().map_or_else(|| Some(Vec::new()), unlock_key);
            if applied_key != seen {
                let wanted = match &manager {
                    Some(manager) => current_unlock_key(manager).await,
                    None => seen,
                };
                if let Some(wanted) = wanted {
                    match self.apply_unlock_key(wanted.as_slice().try_into().ok()) {
                        Ok(()) => applied_key = Some(wanted),
                        Err(error) => {
                            let error = format!("{error:#}");
                            tracing::error!(error, "the unlock key can't be applied on this manager; retrying");
                        }
                    }
                }
            }
            let next_check = timer::aligned(timer::epoch(), Instant::now(), CHECK_INTERVAL).into();
            match applied {
                Some(mut applied) => drop(tokio::time::timeout_at(next_check, applied.changed()).await),
                None => tokio::time::sleep_until(next_check).await,
            }
        }
    }

    /// `None` means that autolock is off: the secrets on disk are stored unencrypted.
    fn apply_unlock_key(&self, unlock_key: Option<Key>) -> Result<()> {
        let (data_dir, seal) = (&self.config.data_dir, self.identity.seal());
        let Some(unlock_key) = unlock_key else {
            if let Some(node_key) = seal.key() {
                seal::open(data_dir, &node_key)?;
                self.set_seal_key(None)?;
            }
            return Ok(seal::forget(data_dir)?);
        };
        let node_key = seal.key().unwrap_or_else(rand::random);
        // Store the key before anything is encrypted with it: otherwise, a crash would lose the key.
        seal::lock(data_dir, &node_key, &unlock_key)?;
        self.set_seal_key(Some(node_key))
    }

    fn set_seal_key(&self, key: Option<Key>) -> Result<()> {
        let (data_dir, seal) = (&self.config.data_dir, self.identity.seal());
        let data_key = swarm_record::data_key(data_dir, seal)?;
        seal.set(key);
        swarm_record::save_data_key(data_dir, &data_key, seal)?;
        Ok(self.identity.save_again()?)
    }
}
