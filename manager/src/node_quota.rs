//! Limits how much of a manager one worker can use: its unfinished calls, and its entries in the managers' log. Without
//! these limits, one worker could fill the manager's memory, or the queue that carries the reports of all nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use skep_proto::id::{NodeId, OwnedNodeId};
use tonic::Status;

/// The most calls of a node whose messages are being read. A worker has up to 128 streams of logs.
const MAX_CALLS: usize = 256;
/// What a change costs. A node can sustain 500 statuses, 20 attachments or 2 registrations per second.
pub(crate) const STATUS: Duration = Duration::from_millis(2);
pub(crate) const ATTACHMENT: Duration = Duration::from_millis(50);
pub(crate) const REGISTRATION: Duration = Duration::from_millis(500);
/// A departure changes up to 1,000 tasks.
pub(crate) const DEPARTURE: Duration = Duration::from_secs(2);
/// What a message costs that changes nothing. Each new session repeats all statuses.
pub(crate) const KNOWN_STATUS: Duration = Duration::from_micros(100);
pub(crate) const KNOWN_REGISTRATION: Duration = Duration::from_millis(50);
/// What it costs to ask which images are in use: the manager looks at all services.
pub(crate) const USED_IMAGES: Duration = Duration::from_millis(100);
/// What it costs to ask who has chosen an image. A new node asks for all of its images at once.
pub(crate) const IMAGE_TRUST: Duration = Duration::from_millis(10);
/// The cost of the changes that a node can make at once: 10,000 statuses.
const BURST: Duration = Duration::from_secs(20);

/// What storing facts of this size costs: a node can sustain 4 changes or 64 KiB per second.
pub(crate) fn facts(bytes: usize) -> Duration {
    Duration::from_millis(250) + Duration::from_secs(1) * u32::try_from(bytes).unwrap_or(u32::MAX) / (64 << 10)
}

/// The usage of each node. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Quotas(Arc<Mutex<HashMap<OwnedNodeId, Quota>>>);

#[derive(Debug)]
struct Quota {
    /// Each unfinished call has a clone.
    calls: Arc<()>,
    /// When the cost of the node's changes so far has expired.
    paid_at: Instant,
}

/// Counts as an unfinished call until it is dropped.
#[derive(Debug, Clone)]
pub(crate) struct CallPermit {
    _call: Arc<()>,
}

impl Quotas {
    fn with<T>(&self, node_id: &NodeId, now: Instant, change: impl FnOnce(&mut Quota) -> T) -> T {
        let mut nodes = self.0.lock();
        // Idle nodes are forgotten before the map grows.
        if nodes.len() == nodes.capacity() && !nodes.contains_key(node_id) {
            nodes.retain(|_, quota| quota.paid_at > now || Arc::strong_count(&quota.calls) > 1);
        }
        change(nodes.entry(node_id.to_owned()).or_insert_with(|| Quota { calls: Arc::default(), paid_at: now }))
    }

    /// Admits a call of a node.
    pub(crate) fn begin_call(&self, node_id: &NodeId, now: Instant) -> Result<CallPermit, Status> {
        self.with(node_id, now, |quota| match Arc::strong_count(&quota.calls) {
            ..=MAX_CALLS => Ok(CallPermit { _call: Arc::clone(&quota.calls) }),
            _ => Err(Status::resource_exhausted(format!("node {node_id} has {MAX_CALLS} unfinished calls; try again"))),
        })
    }

    /// Admits changes of a node. Refused changes cost nothing.
    pub(crate) fn spend(&self, node_id: &NodeId, cost: Duration, now: Instant) -> Result<(), Status> {
        self.with(node_id, now, |quota| {
            let paid_at = quota.paid_at.max(now) + cost;
            if paid_at > now + BURST {
                return Err(Status::resource_exhausted(format!(
                    "node {node_id} exceeded its rate limit for changes; try again"
                )));
            }
            quota.paid_at = paid_at;
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_exceeds_its_quota_does_not_limit_another_one() {
        let (quotas, now) = (Quotas::default(), Instant::now());
        assert_eq!((0..100).filter(|_| quotas.spend(NodeId::new("a"), REGISTRATION, now).is_ok()).count(), 40);
        let calls: Vec<_> = (0..1000).filter_map(|_| quotas.begin_call(NodeId::new("a"), now).ok()).collect();
        assert_eq!(calls.len(), MAX_CALLS);
        assert!(
            quotas.spend(NodeId::new("b"), REGISTRATION, now).is_ok()
                && quotas.begin_call(NodeId::new("b"), now).is_ok()
        );
        drop(calls);
        assert!(
            quotas.spend(NodeId::new("a"), REGISTRATION, now + REGISTRATION).is_ok()
                && quotas.begin_call(NodeId::new("a"), now).is_ok()
        );
    }
}
