//! Arranges the nodes that receive an image at the same time in chains. Each passes on what it has got so far, so every
//! link carries the image once in each direction, and the last node has it soon after the first.
//!
//! A slow node delays all nodes after it, and the leader does not know which node is slow. So the order rotates: after
//! a timeout, the first node moves to the end of its chain. If all links have the same speed, this costs little time. A
//! slow node becomes the first when the nodes before it have finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_proto::id::{NodeId, OwnedNodeId};

/// The most nodes in a chain. Each delays the next one by a chunk, and may be slow.
const MAX_LENGTH: u32 = 64;
/// After more failed sources, a node copies from a holder, because a hostile node can join each new chain.
const MAX_FAILURES_IN_CHAIN: usize = 2;
/// For this long, other nodes wait for the first node of a chain. It may never finish.
pub(super) const LEAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The transfers of one image.
#[derive(Debug, Default)]
pub(super) struct Chains {
    receivers: BTreeMap<OwnedNodeId, ChainPosition>,
    /// The receivers to which a node sends; never empty.
    followers: BTreeMap<OwnedNodeId, BTreeSet<OwnedNodeId>>,
}

#[derive(Debug, Clone)]
struct ChainPosition {
    /// `None`: the registry.
    source: Option<OwnedNodeId>,
    /// 1 for the first receiver of a chain. Higher than that of the source.
    position: u32,
    /// Until then, the receiver keeps its source. The source can't postpone this.
    review: Instant,
    /// How many sources had failed for the receiver when it was appended.
    failures: usize,
}

impl Chains {
    /// Records that a node gets the image from its registry.
    pub(super) fn pull(&mut self, now: Instant, node: &NodeId) {
        if self.receivers.get(node).is_none_or(|link| link.source.is_some()) {
            self.lead(now, node, None);
        }
    }

    /// Chooses the source of a node, which asks again while it receives. `holders` lacks the sources that have `failed`
    /// for it. `None`: no node is worth waiting for.
    pub(super) fn join(
        &mut self,
        now: Instant,
        node: &NodeId,
        holders: &[OwnedNodeId],
        failed: &[OwnedNodeId],
    ) -> Option<OwnedNodeId> {
        match self.receivers.get(node).cloned() {
            Some(ChainPosition { source: Some(source), position, review, .. }) if !failed.contains(&source) => {
                if now < review || self.is_inside_chain(&source, position) {
                    return Some(source);
                }
                self.overtake(now, node, &source, holders)
            }
            None if failed.is_empty() => self.append(now, node, holders, failed),
            _ if holders.is_empty() => None,
            _ => self.append(now, node, holders, failed),
        }
    }

    /// Records that a node does not have the image. This ends a pull from the registry. A node that copies keeps its
    /// position.
    pub(super) fn miss(&mut self, node: &NodeId) {
        if self.receivers.get(node).is_some_and(|link| link.source.is_none()) {
            self.end(node);
        }
    }

    /// Records that a node no longer receives the image.
    pub(super) fn end(&mut self, node: &NodeId) {
        let Some(source) = self.receivers.remove(node).and_then(|link| link.source) else { return };
        if self.followers.get_mut(&source).is_some_and(|followers| followers.remove(node) && followers.is_empty()) {
            self.followers.remove(&source);
        }
    }

    /// Gives a receiver the holder or receiver that sends to the fewest others. A fault may come along a chain, so the
    /// nodes for which a source has failed form new chains among themselves. If they all turned to a holder, it would
    /// be too slow for each of them.
    fn append(
        &mut self,
        now: Instant,
        node: &NodeId,
        holders: &[OwnedNodeId],
        failed: &[OwnedNodeId],
    ) -> Option<OwnedNodeId> {
        let (dependents, failures) = (self.dependents(node), failed.len());
        let is_open = |link: &ChainPosition| {
            link.position < MAX_LENGTH
                && (link.source.is_some() || now < link.review)
                && (failures..=MAX_FAILURES_IN_CHAIN).contains(&link.failures)
        };
        let relays = self.receivers.iter().filter(|(id, link)| is_open(link) && !dependents.contains(*id));
        let relays = relays.filter(|(id, _)| !failed.contains(id)).map(|(id, link)| (id, link.position));
        let sources = holders.iter().map(|id| (id, 0)).chain(relays);
        let (source, before) = sources.min_by_key(|(id, position)| (self.load(id), *position))?;
        let source = source.clone();
        self.link(now, node, Some(&source), before + 1);
        self.receivers.get_mut(node).into_iter().for_each(|link| link.failures = failures);
        Some(source)
    }

    /// A node, and all that get the image through it.
    fn dependents(&self, node: &NodeId) -> BTreeSet<OwnedNodeId> {
        let (mut found, mut open) = (BTreeSet::new(), vec![node.to_owned()]);
        while let Some(node) = open.pop() {
            if found.insert(node.clone()) {
                open.extend(self.followers.get(&node).into_iter().flatten().cloned());
            }
        }
        found
    }

    /// Makes `node` the first of its chain, with another holder than before if one is as free. `source` goes to the end
    /// if it still receives.
    fn overtake(
        &mut self,
        now: Instant,
        node: &NodeId,
        source: &OwnedNodeId,
        holders: &[OwnedNodeId],
    ) -> Option<OwnedNodeId> {
        let origin = self.receivers.get(source).map_or(Some(source), |first| first.source.as_ref());
        let rank = |holder: &&OwnedNodeId| {
            let is_origin = Some(*holder) == origin;
            (self.load(holder).saturating_sub(is_origin.into()), is_origin)
        };
        let holder = holders.iter().min_by_key(rank)?;
        if holder == source {
            return Some(holder.clone());
        }
        self.lead(now, node, Some(holder));
        if self.receivers.get(source).is_some_and(|first| first.source.is_some()) {
            self.end(source);
            let (last, position) = self.last_after(node);
            self.link(now, source, Some(&last), position.saturating_add(1));
        }
        Some(holder.clone())
    }

    /// Makes a node the first of a chain, for the whole [`LEAD_TIMEOUT`].
    fn lead(&mut self, now: Instant, node: &NodeId, source: Option<&OwnedNodeId>) {
        self.link(now, node, source, 1);
        for follower in self.followers.get(node).into_iter().flatten() {
            self.receivers.get_mut(follower).into_iter().for_each(|link| link.review = now + LEAD_TIMEOUT);
        }
    }

    fn link(&mut self, now: Instant, node: &NodeId, source: Option<&OwnedNodeId>, position: u32) {
        debug_assert!(source.is_none_or(|source| *source != node), "a node would wait for itself");
        let failures = self.receivers.get(node).map_or(0, |link| link.failures);
        self.end(node);
        if let Some(source) = source {
            self.followers.entry(source.clone()).or_default().insert(node.to_owned());
        }
        let link = ChainPosition { source: source.cloned(), position, review: now + LEAD_TIMEOUT, failures };
        self.receivers.insert(node.to_owned(), link);
    }

    /// Whether a node before `position` gets the image from another receiver.
    fn is_inside_chain(&self, node: &NodeId, position: u32) -> bool {
        let link = self.receivers.get(node).filter(|link| link.position < position);
        link.and_then(|link| link.source.as_ref()).is_some_and(|source| self.receivers.contains_key(source))
    }

    /// The last receiver of the chain that `first` leads, and its position.
    fn last_after(&self, first: &NodeId) -> (OwnedNodeId, u32) {
        let next = |(node, position): &(OwnedNodeId, u32)| {
            let follower = self.followers.get(node)?.first()?;
            Some((follower.clone(), self.receivers.get(follower)?.position)).filter(|(_, later)| later > position)
        };
        let start = (first.to_owned(), 1);
        std::iter::successors(Some(start.clone()), next).last().unwrap_or(start)
    }

    fn load(&self, node: &NodeId) -> usize {
        self.followers.get(node).map_or(0, BTreeSet::len)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn nodes(numbers: &[u32]) -> Vec<OwnedNodeId> {
        numbers.iter().map(|number| format!("n{number}").as_str().into()).collect()
    }

    fn join(chains: &mut Chains, now: Instant, node: u32, holders: &[u32], failed: &[u32]) -> u32 {
        let source = chains.join(now, &nodes(&[node])[0], &nodes(holders), &nodes(failed)).unwrap();
        source.as_str()[1..].parse().unwrap()
    }

    #[test]
    fn no_node_sends_twice_until_a_chain_is_full() {
        let (chains, now) = (&mut Chains::default(), Instant::now());
        for n in 1..=MAX_LENGTH {
            assert_eq!(join(chains, now, n, &[0], &[]), n - 1);
        }
        assert_eq!([100, 101, 5].map(|number| join(chains, now, number, &[0], &[])), [0, 100, 4]);
        assert_eq!(join(chains, now, 5, &[0], &[4]), 0, "n64 waits for n5");
        (0..200).for_each(|number| chains.end(&nodes(&[number])[0]));
        assert!(chains.receivers.is_empty() && chains.followers.is_empty());
    }

    #[test]
    fn the_nodes_after_a_silent_one_form_a_new_chain_without_a_cycle() {
        let (chains, now) = (&mut Chains::default(), Instant::now());
        for n in 1..=6 {
            join(chains, now, n, &[0], &[]);
        }
        chains.miss(&nodes(&[3])[0]);
        assert_eq!(join(chains, now, 3, &[0], &[]), 2, "it does not have the image yet");
        assert_eq!([4, 2, 6, 3, 5].map(|number| join(chains, now, number, &[0], &[number - 1])), [0, 4, 2, 6, 3]);
        chains.end(&nodes(&[6])[0]);
        assert_eq!(join(chains, now, 6, &[0], &[]), 1, "n5 waits for n6");
        assert_eq!(join(chains, now, 5, &[0], &[1, 3, 4]), 0);
    }

    #[test]
    fn a_slow_node_goes_to_the_end_of_its_chain() {
        let (chains, start) = (&mut Chains::default(), Instant::now());
        let sources = |chains: &mut Chains, now, holders: &[u32]| {
            [3, 2, 4, 1].map(|number| join(chains, now, number, holders, &[]))
        };
        for n in 1..=4 {
            join(chains, start, n, &[0], &[]);
        }
        assert_eq!(sources(chains, start + LEAD_TIMEOUT / 2, &[0]), [2, 1, 3, 0]);
        assert_eq!(sources(chains, start + LEAD_TIMEOUT, &[0]), [2, 0, 3, 4], "n0, n2, n3, n4, n1");
        assert_eq!(sources(chains, start + LEAD_TIMEOUT * 3 / 2, &[0]), [2, 0, 3, 4]);
        assert_eq!(sources(chains, start + LEAD_TIMEOUT * 2, &[0, 9]), [9, 1, 3, 4], "n0 may be the slow one");
        chains.end(&nodes(&[3])[0]);
        assert_eq!(join(chains, start + LEAD_TIMEOUT * 3, 4, &[3, 0], &[]), 0, "n3 claims to have the image");
    }
}
