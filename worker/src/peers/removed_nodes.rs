//! The nodes that were removed from the cluster. Their certificates stay valid until they expire, so this node refuses
//! their calls. The list comes from the managers, and is stored for a restart without a manager.

use std::collections::BTreeMap;
use std::path::PathBuf;

use prost::Message;
use skep_common::record;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1;
use tokio::sync::watch;

/// The most nodes in the list; managers keep fewer. The node whose certificates expire first is forgotten.
const MAX_NODES: usize = 50_000;

#[derive(Debug)]
pub(crate) struct RemovedNodes {
    file: PathBuf,
    /// When the certificates of each node have expired.
    until: watch::Sender<BTreeMap<OwnedNodeId, UnixTime>>,
}

impl RemovedNodes {
    /// Loads the list of an earlier daemon.
    pub(crate) fn load(file: PathBuf) -> Self {
        let parse = |content: &[u8]| v1::RemovedNodes::decode(content);
        let stored = record::read(&file, parse).unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "the stored list of removed nodes is damaged; waiting for a manager");
            None
        });
        let until =
            stored.unwrap_or_default().nodes.into_iter().map(|node| (node.id().to_owned(), node.until())).collect();
        Self { file, until: watch::Sender::new(until) }
    }

    /// Adds nodes, and forgets those whose certificates have expired at `now`.
    pub(crate) fn add(&self, nodes: Vec<v1::RemovedNode>, now: UnixTime) {
        let mut until = self.until.borrow().clone();
        until.extend(nodes.into_iter().map(|node| (node.id().to_owned(), node.until())));
        until.retain(|_, until| *until >= now);
        while until.len() > MAX_NODES {
            let first = until.iter().min_by_key(|(_, until)| **until).map(|(id, _)| id.clone());
            first.map(|id| until.remove(&id));
        }
        if until == *self.until.borrow() {
            return;
        }
        let node =
            |(id, until): (&OwnedNodeId, &UnixTime)| v1::RemovedNode { id: id.to_string(), until_ns: until.as_ns() };
        let list = v1::RemovedNodes { nodes: until.iter().map(node).collect() };
        self.until.send_replace(until);
        if let Err(error) = record::write(&self.file, &list.encode_to_vec()) {
            tracing::warn!(%error, file = %self.file.display(), "the list of removed nodes can't be stored");
        }
    }

    pub(crate) fn contains(&self, node_id: &NodeId) -> bool {
        self.until.borrow().contains_key(node_id)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<OwnedNodeId, UnixTime>> {
        self.until.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_nodes_are_known_until_their_certificates_expire_and_after_a_restart() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("removed-nodes");
        let removed = RemovedNodes::load(file.clone());
        let node = |id: &str, until_ns| v1::RemovedNode { id: id.into(), until_ns };
        let known = |removed: &RemovedNodes| ["a", "b", "c"].map(|id| removed.contains(NodeId::new(id)));
        removed.add(vec![node("a", 10), node("b", 20)], UnixTime::from_ns(5));
        assert_eq!(known(&removed), [true, true, false]);
        removed.add(vec![node("c", 30)], UnixTime::from_ns(15));
        assert_eq!(known(&removed), [false, true, true]);
        assert_eq!(known(&RemovedNodes::load(file)), [false, true, true]);
        Ok(())
    }
}
