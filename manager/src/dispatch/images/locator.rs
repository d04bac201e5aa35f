//! The leader's memory of which nodes have an image, and which node pulls it from the registry. Pure: the time is an
//! argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use skep_proto::id::{NodeId, OwnedNodeId};

use super::chains::{Chains, LEAD_TIMEOUT};

/// How long nodes may take to answer that they have an image.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);
/// A node that pulls an image repeats its request within this time. Otherwise another node may pull the image.
const PULL_LEASE: Duration = Duration::from_secs(15);
/// Nodes that have not answered are asked again after this time, because messages may be lost.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
/// A node that did not have an image is asked again after this time.
const MISSING_TTL: Duration = Duration::from_secs(15);
/// An image that no node has requested for this time is forgotten.
const IMAGE_TTL: Duration = Duration::from_secs(120);
/// Size limit of the memory, in images.
const MAX_IMAGES: usize = 1000;
/// The number of holders in an answer.
const HOLDERS_RETURNED: usize = 3;
/// The number of holders that are remembered for one image.
const MAX_HOLDERS: usize = 100;

/// The answer to a node that needs an image.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LocatorReply {
    /// Copy the image from one of these nodes. The first one may still be receiving it.
    Holders(Vec<OwnedNodeId>),
    /// Pull the image from the registry.
    Fetch,
    /// Repeat the request soon. The caller must ask all nodes whether they have the image.
    AskNodes,
    /// Repeat the request soon.
    Wait,
    /// Repeat the request until these nodes have answered whether they have the image. `ask`: the caller must ask them
    /// now.
    AwaitNodes { nodes: Vec<OwnedNodeId>, ask: bool },
    /// Neither the registry nor a node has the image.
    NotFound,
}

#[derive(Debug, Default)]
pub(super) struct ImageLocator {
    /// The images by digest.
    images: BTreeMap<String, ImageLocation>,
}

#[derive(Debug)]
struct ImageLocation {
    /// Nodes that have the image.
    holders: Vec<OwnedNodeId>,
    chains: Chains,
    /// The node that pulls the image from the registry, and when its lease ends.
    puller: Option<(OwnedNodeId, Instant)>,
    /// When each node began its first pull.
    first_pulls: BTreeMap<OwnedNodeId, Instant>,
    /// When all nodes were asked for the image. Only nodes that have it answer.
    asked: Option<Instant>,
    /// When all nodes were asked to answer even if they do not have the image.
    asked_for_answer: Option<Instant>,
    /// Nodes that do not have the image, and when they reported this.
    missing: BTreeMap<OwnedNodeId, Instant>,
    last_used: Instant,
}

impl ImageLocation {
    /// The holders that `node` can try. They stay holders for other nodes, because `failed` may be a lie.
    fn holders_for(&self, node: &NodeId, failed: &[OwnedNodeId]) -> Vec<OwnedNodeId> {
        debug_assert!(self.holders.len() <= MAX_HOLDERS, "nodes can fill the memory with reports of one image");
        let usable = self.holders.iter().filter(|holder| **holder != node && !failed.contains(holder));
        usable.cloned().collect()
    }

    /// Gives `node` its place in a chain. If its source is a holder, the reply adds other holders as fallbacks.
    /// Otherwise the node asks again after a failure, so that a fault in a chain does not send all nodes to one holder.
    fn sources_for(&mut self, now: Instant, node: &NodeId, failed: &[OwnedNodeId]) -> Option<LocatorReply> {
        let mut holders = self.holders_for(node, failed);
        let source = self.chains.join(now, node, &holders, failed)?;
        let is_holder = holders.contains(&source);
        holders.retain(|holder| is_holder && *holder != source);
        Some(LocatorReply::Holders([source].into_iter().chain(holders).take(HOLDERS_RETURNED).collect()))
    }
}

impl ImageLocator {
    /// Where `node` can get an image. `failed`: the nodes from which it could not copy the image.
    pub(super) fn locate(&mut self, now: Instant, digest: &str, node: &NodeId, failed: &[OwnedNodeId]) -> LocatorReply {
        let image = self.image(now, digest);
        if let Some(sources) = image.sources_for(now, node, failed) {
            return sources;
        }
        match image.asked {
            None => {
                image.asked = Some(now);
                return LocatorReply::AskNodes;
            }
            Some(at) if now.duration_since(at) < ANSWER_TIMEOUT => return LocatorReply::Wait,
            Some(_) => {}
        }
        if image.first_pulls.get(node).is_some_and(|began| now.duration_since(*began) > LEAD_TIMEOUT) {
            return LocatorReply::Fetch;
        }
        if image.puller.as_ref().is_some_and(|(puller, until)| *puller != node && *until > now) {
            return LocatorReply::Wait;
        }
        image.first_pulls.entry(node.to_owned()).or_insert(now);
        image.puller = Some((node.to_owned(), now + PULL_LEASE));
        image.chains.pull(now, node);
        LocatorReply::Fetch
    }

    /// Where `node` can get an image that it could not pull from the registry. `ready`: the nodes that can be asked.
    pub(super) fn locate_elsewhere<'a>(
        &mut self,
        now: Instant,
        digest: &str,
        node: &NodeId,
        failed: &[OwnedNodeId],
        ready: impl Iterator<Item = &'a NodeId>,
    ) -> LocatorReply {
        let image = self.image(now, digest);
        image.puller.take_if(|(puller, _)| *puller == node);
        let ready: BTreeSet<&NodeId> = ready.collect();
        image.holders.retain(|holder| ready.contains(&**holder));
        // Without a holder, no chain has a beginning.
        if !image.holders_for(node, failed).is_empty()
            && let Some(sources) = image.sources_for(now, node, failed)
        {
            return sources;
        }
        image.chains.end(node);
        image.missing.retain(|_, at| now.duration_since(*at) < MISSING_TTL);
        let may_have_it =
            |id: &&NodeId| *id != node && !image.missing.contains_key(*id) && !failed.iter().any(|failed| failed == id);
        let nodes: Vec<OwnedNodeId> = ready.into_iter().filter(may_have_it).map(NodeId::to_owned).collect();
        let ask = image.asked_for_answer.is_none_or(|at| now.duration_since(at) >= ASK_INTERVAL);
        // Holders that have failed are asked too: they may not have the image any more.
        if nodes.is_empty() && (failed.is_empty() || !ask) {
            return LocatorReply::NotFound;
        }
        if ask {
            image.asked_for_answer = Some(now);
        }
        LocatorReply::AwaitNodes { nodes, ask }
    }

    /// Records that a node has an image, or that it does not have it and could not pull it.
    pub(super) fn report(&mut self, now: Instant, digest: &str, node: &NodeId, present: bool) {
        // Reports about images that no node needs would displace the others.
        if !self.images.contains_key(digest) {
            return;
        }
        let image = self.image(now, digest);
        image.puller.take_if(|(puller, _)| *puller == node);
        image.holders.retain(|holder| *holder != node);
        image.missing.remove(node);
        if !present {
            image.missing.insert(node.to_owned(), now);
            return image.chains.miss(node);
        }
        image.chains.end(node);
        if image.holders.len() < MAX_HOLDERS {
            image.holders.push(node.to_owned());
        }
    }

    fn image(&mut self, now: Instant, digest: &str) -> &mut ImageLocation {
        self.images.retain(|_, image| now.duration_since(image.last_used) < IMAGE_TTL);
        if self.images.len() >= MAX_IMAGES && !self.images.contains_key(digest) {
            let oldest = self.images.iter().min_by_key(|(_, image)| image.last_used).map(|(digest, _)| digest.clone());
            oldest.map(|oldest| self.images.remove(&oldest));
        }
        debug_assert!(
            self.images.len() < MAX_IMAGES || self.images.contains_key(digest),
            "there is no room for another image"
        );
        let new = || ImageLocation {
            holders: Vec::new(),
            chains: Chains::default(),
            puller: None,
            first_pulls: BTreeMap::new(),
            asked: None,
            asked_for_answer: None,
            missing: BTreeMap::new(),
            last_used: now,
        };
        let image = self.images.entry(digest.to_owned()).or_insert_with(new);
        image.last_used = now;
        image
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &NodeId = NodeId::new("a");
    const B: &NodeId = NodeId::new("b");
    const C: &NodeId = NodeId::new("c");
    const D: &NodeId = NodeId::new("d");
    const HOSTILE: &NodeId = NodeId::new("hostile");

    #[test]
    fn one_node_pulls_an_image_and_the_others_copy_it_from_that_node() {
        let (mut locator, start) = (ImageLocator::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let holders = |nodes: &[&str]| LocatorReply::Holders(nodes.iter().map(|node| (*node).into()).collect());
        assert_eq!(locator.locate(at(0), "x", A, &[]), LocatorReply::AskNodes);
        assert_eq!(locator.locate(at(100), "x", B, &[]), LocatorReply::Wait);
        assert_eq!(locator.locate(at(500), "x", B, &[]), LocatorReply::Fetch);
        assert_eq!(locator.locate(at(600), "x", A, &[]), holders(&["b"]), "while it pulls");
        assert_eq!(locator.locate(at(700), "x", C, &[]), holders(&["a"]));
        assert_eq!(locator.locate(at(800), "x", C, &["a".into()]), LocatorReply::Wait, "for the whole image");
        assert_eq!(locator.locate(at(5000), "x", B, &[]), LocatorReply::Fetch, "the puller keeps its lease");
        locator.report(at(6000), "x", B, true);
        locator.report(at(6200), "x", A, true);
        assert_eq!(locator.locate(at(6300), "x", C, &["a".into()]), holders(&["b"]));
        assert_eq!(locator.locate(at(6400), "x", D, &[]), holders(&["a", "b"]), "b sends already");
        assert_eq!(locator.locate(at(6500), "x", D, &["a".into()]), holders(&["c"]), "a has failed for c, too");
    }

    #[test]
    fn another_node_pulls_the_image_if_the_first_one_is_lost_or_fails() {
        let (mut locator, start) = (ImageLocator::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(locator.locate(at(0), "x", A, &[]), LocatorReply::AskNodes);
        assert_eq!(locator.locate(at(1), "x", A, &[]), LocatorReply::Fetch);
        let failed = [A.to_owned()];
        assert_eq!(locator.locate(at(15), "x", B, &failed), LocatorReply::Wait);
        assert_eq!(locator.locate(at(17), "x", B, &failed), LocatorReply::Fetch);
        locator.report(at(18), "x", B, false);
        assert_eq!(locator.locate(at(19), "x", C, &failed), LocatorReply::Fetch);
        assert_eq!(locator.locate(at(200), "x", D, &[]), LocatorReply::AskNodes, "the image was forgotten");
    }

    #[test]
    fn an_image_without_a_registry_is_not_found_only_after_all_nodes_have_answered() {
        let (mut locator, start) = (ImageLocator::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let wait = |nodes: &[&str], ask| LocatorReply::AwaitNodes {
            nodes: nodes.iter().map(|node| (*node).into()).collect(),
            ask,
        };
        let ready = || [A, B, C].into_iter();
        let locate = |locator: &mut ImageLocator, seconds| locator.locate_elsewhere(at(seconds), "x", A, &[], ready());
        assert_eq!(locate(&mut locator, 0), wait(&["b", "c"], true));
        locator.report(at(1), "x", C, false);
        assert_eq!(locate(&mut locator, 1), wait(&["b"], false));
        assert_eq!(locate(&mut locator, 6), wait(&["b"], true), "the message may have been lost");
        locator.report(at(7), "x", B, false);
        assert_eq!(locate(&mut locator, 7), LocatorReply::NotFound);
        assert_eq!(locate(&mut locator, 17), wait(&["c"], true), "the node may have the image now");
        locator.report(at(18), "x", B, true);
        assert_eq!(locate(&mut locator, 18), LocatorReply::Holders(vec!["b".into()]));
        let failed = ["b".into()];
        let answer = locator.locate_elsewhere(at(18), "x", A, &failed, [A, B].into_iter());
        assert_eq!(answer, LocatorReply::NotFound);
    }

    #[test]
    fn a_node_can_not_keep_an_image_from_the_others() {
        let (mut locator, start) = (ImageLocator::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for seconds in 0..140 {
            locator.locate(at(seconds), "x", HOSTILE, &[]);
        }
        assert_eq!(locator.locate(at(140), "x", A, &[]), LocatorReply::Fetch, "the endless pull does not count");
        locator.report(at(141), "x", A, true);
        locator.locate(at(142), "x", HOSTILE, &["a".into()]);
        for n in 0..2 * MAX_IMAGES {
            locator.report(at(143), &n.to_string(), HOSTILE, true);
        }
        assert_eq!(locator.locate(at(144), "x", B, &[]), LocatorReply::Holders(vec!["a".into()]));
    }

    #[test]
    fn a_node_that_copies_from_an_endless_pull_begins_its_own() {
        let (mut locator, start) = (ImageLocator::default(), Instant::now());
        let mut round =
            |seconds| [HOSTILE, A, B].map(|node| locator.locate(start + Duration::from_secs(seconds), "x", node, &[]));
        let from = |node: &NodeId| LocatorReply::Holders(vec![node.to_owned()]);
        round(0);
        for seconds in 1..120 {
            assert_eq!(round(seconds), [LocatorReply::Fetch, from(HOSTILE), from(A)]);
        }
        round(120);
        assert_eq!(round(140), [LocatorReply::Fetch, LocatorReply::Fetch, from(A)]);
    }

    #[test]
    fn the_numbers_of_images_and_holders_are_limited() {
        let (mut locator, now) = (ImageLocator::default(), Instant::now());
        for n in 0..2 * MAX_IMAGES {
            locator.locate(now + Duration::from_millis(n as u64), &n.to_string(), A, &[]);
        }
        locator.locate(now, "x", A, &[]);
        for n in 0..2 * MAX_HOLDERS {
            locator.report(now, "x", NodeId::new(&n.to_string()), true);
        }
        assert_eq!((locator.images.len(), locator.images["x"].holders.len()), (MAX_IMAGES, MAX_HOLDERS));
    }
}
