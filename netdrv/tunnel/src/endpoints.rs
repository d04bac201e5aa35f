//! Stores where the peers were last seen, for the next process. It could not reach a node behind NAT otherwise until
//! that node has noticed the restart.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use skep_common::record;
use skep_net_paths::PublicKey;

pub(crate) type Endpoints = BTreeMap<PublicKey, SocketAddr>;

/// The file, and its content.
pub(crate) struct StoredEndpoints {
    path: PathBuf,
    stored: Endpoints,
}

impl StoredEndpoints {
    /// A missing or damaged file counts as empty.
    pub(crate) fn load(path: PathBuf) -> Self {
        let pairs: Option<Vec<(PublicKey, SocketAddr)>> = record::read(&path, record::json).unwrap_or_default();
        Self { path, stored: pairs.into_iter().flatten().collect() }
    }

    pub(crate) fn get(&self, key: &PublicKey) -> Option<SocketAddr> {
        self.stored.get(key).copied()
    }

    /// Replaces the content. After a failure, the next call tries again.
    pub(crate) fn store(&mut self, endpoints: Endpoints) {
        if endpoints == self.stored {
            return;
        }
        let Ok(content) = serde_json::to_vec(&Vec::from_iter(&endpoints)) else { return };
        if record::write(&self.path, &content).is_ok() {
            self.stored = endpoints;
        }
    }
}
