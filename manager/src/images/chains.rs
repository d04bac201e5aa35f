//! Arranges the nodes that receive an image at the same time in chains. Each passes on what it has got so far, so every link carries the
//! image once in each direction, and the last node has it soon after the first.

use std::collections::BTreeMap;

use skep_proto::id::{NodeId, OwnedNodeId};

/// The most nodes in a chain. Each delays the next one by a chunk, and may be slow.
const MAX_LENGTH: u32 = 64;

/// The transfers of one image.
#[derive(Debug, Default)]
pub(super) struct Chains {
    receivers: BTreeMap<OwnedNodeId, ChainPosition>,
    /// The number of receivers to which a node sends; never zero.
    senders: BTreeMap<OwnedNodeId, u32>,
}

#[derive(Debug)]
struct ChainPosition {
    /// `None`: the registry.
    source: Option<OwnedNodeId>,
    /// 1 for the first receiver of a chain.
    position: u32,
}

impl Chains {
    /// Records that a node gets the image from its registry.
    pub(super) fn pull(&mut self, node: &NodeId) {
        self.end(node);
        self.receivers.insert(node.to_owned(), ChainPosition { source: None, position: 1 });
    }

    /// Chooses the source of a node: the holder or receiver that sends to the fewest others. A receiver keeps its source.
    /// If it `is_retry`, it gets a holder: other receivers may depend on it, and the fault may have come along the chain.
    pub(super) fn join(&mut self, node: &NodeId, holders: &[OwnedNodeId], is_retry: bool) -> Option<OwnedNodeId> {
        let link = self.receivers.get(node);
        if let Some(source) = link.and_then(|link| link.source.clone()).filter(|_| !is_retry) {
            return Some(source);
        }
        let is_new = !is_retry && link.is_none();
        let relays = self.receivers.iter().filter(|(_, link)| is_new && link.position < MAX_LENGTH);
        let sources = holders.iter().map(|id| (id, 0)).chain(relays.map(|(id, link)| (id, link.position)));
        let load = |id: &OwnedNodeId| self.senders.get(id).copied().unwrap_or_default();
        let (source, before) = sources.min_by_key(|(id, position)| (load(id), *position))?;
        let source = source.clone();
        self.end(node);
        *self.senders.entry(source.clone()).or_default() += 1;
        self.receivers.insert(node.to_owned(), ChainPosition { source: Some(source.clone()), position: before + 1 });
        Some(source)
    }

    /// Records that a node no longer receives the image.
    pub(super) fn end(&mut self, node: &NodeId) {
        let Some(source) = self.receivers.remove(node).and_then(|link| link.source) else { return };
        match self.senders.get_mut(&source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.senders.remove(&source)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn no_node_sends_twice_until_a_chain_is_full() {
        let (mut chains, holders) = (Chains::default(), [OwnedNodeId::from("n0")]);
        let mut join = |n: u32| chains.join(NodeId::new(&format!("n{n}")), &holders, false).unwrap().to_string();
        for n in 1..=MAX_LENGTH {
            assert_eq!(join(n), format!("n{}", n - 1));
        }
        assert_eq!([join(100), join(101)], ["n0", "n100"]);
        assert_eq!(join(5), "n4");
        assert_eq!(chains.join(NodeId::new("n5"), &holders, true).unwrap().as_str(), "n0", "n64 waits for n5");
        (0..200).for_each(|n| chains.end(NodeId::new(&format!("n{n}"))));
        assert!(chains.receivers.is_empty() && chains.senders.is_empty());
    }
}
