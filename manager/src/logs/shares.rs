//! Keeps the readers of one stack from taking all log streams of a manager or a node.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use skep_proto::id::{OwnedNodeId, ServiceId};
use skep_state::State;
use tonic::Status;

/// Three quarters of the streams that a manager has.
const MAX_OF_STACK: usize = 192;
/// Three quarters of the streams that a node sends.
const MAX_ON_NODE: usize = 96;

/// The open streams of all stacks.
#[derive(Debug, Default)]
pub(crate) struct LogShares(Mutex<Vec<Weak<CountedStream>>>);

/// A stream, which counts until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedStream {
    stack: String,
    nodes: BTreeSet<OwnedNodeId>,
}

impl LogShares {
    /// Counts a stream of a service from `nodes`. `None` for a service of no stack.
    pub(crate) fn take(
        &self,
        state: &State,
        service_id: Option<&ServiceId>,
        nodes: BTreeSet<OwnedNodeId>,
    ) -> Result<Option<Arc<CountedStream>>, Status> {
        let Some(service) = service_id.and_then(|id| state.service(id)) else { return Ok(None) };
        let Some(stack) = service.spec().annotations().stack() else { return Ok(None) };
        self.count(stack, nodes).map(Some).ok_or_else(|| {
            Status::resource_exhausted(format!("stack {stack} has too many open log streams; close some of them"))
        })
    }

    fn count(&self, stack: &str, nodes: BTreeSet<OwnedNodeId>) -> Option<Arc<CountedStream>> {
        let mut open = self.0.lock();
        open.retain(|stream| stream.strong_count() > 0);
        let own: Vec<_> = open.iter().filter_map(Weak::upgrade).filter(|stream| stream.stack == stack).collect();
        let is_full = |id: &OwnedNodeId| own.iter().filter(|stream| stream.nodes.contains(id)).count() >= MAX_ON_NODE;
        if own.len() >= MAX_OF_STACK || nodes.iter().any(is_full) {
            return None;
        }
        let stream = Arc::new(CountedStream { stack: stack.to_owned(), nodes });
        open.push(Arc::downgrade(&stream));
        Some(stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_leaves_log_streams_for_others() {
        let shares = LogShares::default();
        let open = |stack: &str, node: &str| -> Vec<_> {
            (0..300).filter_map(|_| shares.count(stack, BTreeSet::from([OwnedNodeId::from(node)]))).collect()
        };
        let streams = [open("shop", "a"), open("shop", "b"), open("shop", "c"), open("blog", "a")];
        assert_eq!(streams.map(|opened| opened.len()), [96, 96, 0, 96]);
        assert_eq!(open("shop", "c").len(), 96, "after the others were closed");
    }
}
