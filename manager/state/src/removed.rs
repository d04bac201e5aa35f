//! Nodes that were removed from the cluster and may still have a valid certificate. Certificates can't be revoked, so
//! managers refuse the calls of these nodes.

use std::time::Duration;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Cluster, RemovedNode};

/// Maximum number of removed nodes, so that they fit into one record of a snapshot. If there are more, the node whose
/// certificate expires first is deleted. Calls that require a node of the cluster still refuse it.
const MAX_NODES: usize = 20_000;

/// Added to the lifetime: a manager whose clock is ahead may have signed a certificate shortly after the removal.
const MARGIN: Duration = Duration::from_hours(1);

/// The removed nodes. Each is kept until its certificates have expired.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovedNodes {
    /// Node id -> time after which the node has no valid certificate.
    until: OrdMap<OwnedNodeId, UnixTime>,
    by_time: OrdSet<(UnixTime, OwnedNodeId)>,
    /// The longest certificate lifetime that this cluster ever had: a node may have received its certificate
    /// before the setting was changed.
    lifetime: Duration,
}

impl RemovedNodes {
    /// Updates the longest certificate lifetime.
    pub(crate) fn update_settings(&mut self, cluster: &Cluster) {
        self.lifetime = self.lifetime.max(cluster.certificate_lifetime());
    }

    /// Adds a node that is removed at `at`, and deletes nodes whose certificates have expired by then.
    pub(crate) fn add(&mut self, id: &NodeId, at: UnixTime) {
        self.insert(id.to_owned(), at + self.lifetime + MARGIN);
        while let Some((until, id)) =
            self.by_time.get_min().filter(|(until, _)| *until < at || self.until.len() > MAX_NODES)
        {
            let first = (*until, id.clone());
            self.until.remove(&first.1);
            self.by_time.remove(&first);
        }
        debug_assert!(self.until.len() <= MAX_NODES, "the list of removed nodes grows without a limit");
    }

    fn insert(&mut self, id: OwnedNodeId, until: UnixTime) {
        if let Some(old) = self.until.insert(id.clone(), until) {
            self.by_time.remove(&(old, id.clone()));
        }
        self.by_time.insert((until, id));
        debug_assert_eq!(self.until.len(), self.by_time.len(), "both indexes hold the same nodes");
    }

    pub(crate) fn contains(&self, id: &NodeId) -> bool {
        self.until.contains_key(id)
    }

    /// The nodes that were removed after this time. It may lack some if the lifetime has grown since.
    pub(crate) fn after(&self, time: UnixTime) -> impl Iterator<Item = &NodeId> {
        let earliest = time + self.lifetime + MARGIN;
        self.by_time.iter().rev().take_while(move |(until, _)| *until > earliest).map(|(_, id)| &**id)
    }

    /// The nodes that `before` does not contain.
    pub(crate) fn since(&self, before: &Self) -> Vec<RemovedNode> {
        let added = before.until.diff(&self.until).filter_map(|item| match item {
            DiffItem::Add(id, until) | DiffItem::Update { new: (id, until), .. } => Some((id, until)),
            DiffItem::Remove(..) => None,
        });
        added.map(|(id, until)| RemovedNode { id: id.to_string(), until_ns: until.as_ns() }).collect()
    }

    /// All removed nodes by id, and the longest certificate lifetime.
    pub(crate) fn to_list(&self) -> (Vec<RemovedNode>, Duration) {
        let node = |(id, until): (&OwnedNodeId, &UnixTime)| RemovedNode { id: id.to_string(), until_ns: until.as_ns() };
        (self.until.iter().map(node).collect(), self.lifetime)
    }

    pub(crate) fn from_list(list: Vec<RemovedNode>, lifetime: Duration) -> Self {
        let mut removed = Self { lifetime, ..Self::default() };
        list.into_iter().for_each(|node| removed.insert(node.id.into(), UnixTime::from_ns(node.until_ns)));
        removed
    }
}

#[cfg(test)]
mod tests {
    use skep_proto::v1::ClusterSpec;

    use super::*;

    fn day(number: u64) -> UnixTime {
        UnixTime::EPOCH + Duration::from_hours(24 * number)
    }

    fn with_life(days: u64) -> Cluster {
        let spec = ClusterSpec { certificate_expiry_ns: day(days).as_ns(), ..ClusterSpec::default() };
        Cluster { spec: Some(spec), ..Cluster::default() }
    }

    #[test]
    fn removed_nodes_are_kept_until_their_certificates_have_expired() {
        let mut removed = RemovedNodes::default();
        removed.update_settings(&with_life(10));
        // Certificates of ten days are still in use.
        removed.update_settings(&with_life(1));
        removed.add(NodeId::new("a"), day(0));
        removed.add(NodeId::new("b"), day(9));
        assert!(removed.contains(NodeId::new("a")) && removed.contains(NodeId::new("b")));
        removed.add(NodeId::new("c"), day(10));
        assert!(removed.contains(NodeId::new("a")), "its certificate may have been signed a moment after the removal");
        removed.add(NodeId::new("d"), day(11));
        assert!(!removed.contains(NodeId::new("a")) && removed.contains(NodeId::new("b")));
        let (list, life) = removed.to_list();
        assert_eq!(list.iter().map(|node| node.id.as_str()).collect::<Vec<_>>(), ["b", "c", "d"]);
        assert_eq!(RemovedNodes::from_list(list.clone(), life).to_list(), (list, life));
    }

    #[test]
    fn removed_nodes_are_bounded() {
        let mut removed = RemovedNodes::default();
        removed.update_settings(&with_life(1));
        (0..=MAX_NODES).for_each(|number| {
            removed.add(
                NodeId::new(&format!("node-{number}")),
                UnixTime::from_ns(i64::try_from(number).unwrap_or_default()),
            )
        });
        assert_eq!(removed.until.len(), MAX_NODES);
        assert!(
            !removed.contains(NodeId::new("node-0")) && removed.contains(NodeId::new(&format!("node-{MAX_NODES}")))
        );
    }
}
