//! Test support: a single manager in this process.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use skep_proto::v1::Action;
use tempfile::TempDir;

use crate::Manager;

pub(crate) struct NoPeers;

impl crate::dialer::Dialer for NoPeers {}

impl skep_raft::Dialer for NoPeers {
    fn channel(&self, address: &str) -> std::io::Result<tonic::transport::Channel> {
        Err(std::io::Error::other(format!("this test has no manager at {address}")))
    }
}

/// The configuration of a manager with its files in `dir`.
pub(crate) fn config(dir: &TempDir) -> crate::Config {
    crate::Config {
        dir: dir.path().join("raft"),
        node_id: "m".into(),
        raft_id: 1,
        has_log: false,
        address: "127.0.0.1:1".into(),
        former_raft_ids: Vec::new(),
        key: [7; 32],
    }
}

/// Starts the only manager of a cluster. `first` creates the first objects. Returns the manager's directory too.
pub(crate) async fn start_single_manager(first: Vec<Action>) -> (TempDir, Manager) {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::start(config(&dir), Arc::new(NoPeers)).await.unwrap();
    manager.bootstrap(first).await.unwrap();
    (dir, manager)
}
