//! Computes the messages that sessions send, once for all sessions: the differences between two applied states, and the
//! complete description of a network for a node that joins it.
//!
//! The queue of differences is limited. A session that is too slow gets `Lagged`, and sends a complete assignment. The
//! dispatcher runs [`Feed::run`]; sessions subscribe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use skep_common::debounce::Debounce;
use skep_plan::assignment::{self, Delta};
use skep_proto::id::{NetworkId, OwnedNetworkId};
use skep_state::State;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::nodes::liveness::Liveness;
use crate::store::{Store, View};

/// The number of states that a session may be behind. Enough for the time in which one message waits for a slow worker
/// (`session::SEND_DEADLINE`), except in very busy clusters.
const BACKLOG: usize = 1024;

/// An applied state, and the difference from the previous one.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) view: View,
    pub(super) delta: Delta,
    /// The addresses of all managers.
    pub(super) managers: Arc<[String]>,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Feed {
    store: Arc<Store>,
    newest: Mutex<Newest>,
    steps: broadcast::Sender<Arc<Published>>,
}

#[derive(Debug)]
struct Newest {
    published: Arc<Published>,
    /// Cache of [`assignment::encoded_network`] by network id. Entries are removed when the network changes.
    networks: BTreeMap<OwnedNetworkId, Vec<Bytes>>,
}

impl Feed {
    pub(super) fn new(store: Arc<Store>) -> Self {
        let view = store.view();
        let published = Published { managers: managers(&view), view, delta: Delta::default() };
        let newest = Newest { published: Arc::new(published), networks: BTreeMap::new() };
        Self { store, newest: Mutex::new(newest), steps: broadcast::Sender::new(BACKLOG) }
    }

    /// Publishes each new state until `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, liveness: Arc<Liveness>, stop: CancellationToken) {
        let mut last = State::default();
        let mut applied = self.store.applied();
        let mut debounce = Debounce::default();
        loop {
            let started = Instant::now();
            applied.borrow_and_update();
            let state = self.advance().published.view.state.clone();
            liveness.follow(started, &state.since(&last).nodes);
            last = state;
            debounce.finished(started, Instant::now());
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                () = stop.cancelled() => return,
            }
            tokio::time::sleep_until(debounce.next_run(Instant::now()).into()).await;
        }
    }

    /// The newest state, and a receiver of all later ones.
    pub(super) fn subscribe(&self) -> (Arc<Published>, broadcast::Receiver<Arc<Published>>) {
        let newest = self.advance();
        (Arc::clone(&newest.published), self.steps.subscribe())
    }

    /// The complete description of a network in a published state, encoded.
    pub(super) fn network(&self, view: &View, id: &NetworkId) -> Vec<Bytes> {
        let mut newest = self.newest.lock();
        if newest.published.view.index != view.index {
            return assignment::encoded_network(&view.state, id);
        }
        newest.networks.entry(id.to_owned()).or_insert_with(|| assignment::encoded_network(&view.state, id)).clone()
    }

    /// Publishes the newest state, unless that is done already.
    fn advance(&self) -> MutexGuard<'_, Newest> {
        let mut newest = self.newest.lock();
        let view = self.store.view();
        let last = &newest.published;
        if view.index == last.view.index {
            return newest;
        }
        // New sessions need only the state, not the delta.
        let delta = if self.steps.receiver_count() == 0 {
            Delta::default()
        } else {
            Delta::between(&last.view.state, &view.state)
        };
        let published = Arc::new(Published { managers: managers(&view), view, delta });
        if self.steps.send(Arc::clone(&published)).is_err() {
            newest.networks.clear();
        }
        published.delta.networks().for_each(|(id, _)| drop(newest.networks.remove(id)));
        newest.networks.retain(|id, _| published.view.state.network(id).is_some());
        newest.published = published;
        newest
    }
}

fn managers(view: &View) -> Arc<[String]> {
    view.state.managers().filter_map(|n| n.manager.as_ref().map(|m| m.address.clone())).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prost::Message;
    use skep_plan::assignment::NodeAssignments;
    use skep_proto::id::NodeId;
    use skep_proto::v1::{
        Action, Annotations, AssignmentChange, Command, Network, NetworkSpec, Node, NodeAttachment, NodeChange,
    };

    use super::*;
    use crate::raft::StateMachine;

    fn attached(id: &str, address: &str) -> Node {
        let attachment = NodeAttachment { network_id: "mesh".into(), address: address.into() };
        Node { id: id.into(), attachments: vec![attachment], ..Node::default() }
    }

    fn apply(store: &Store, index: u64, actions: Vec<Action>) {
        store.apply(index, &Command { at_ns: 1, actions, ..Command::default() }.encode_to_vec()).unwrap();
    }

    /// The messages that a session sends for all published states.
    fn follow(
        feed: &Feed,
        node: &mut NodeAssignments,
        steps: &mut broadcast::Receiver<Arc<Published>>,
    ) -> Vec<AssignmentChange> {
        let published = std::iter::from_fn(|| steps.try_recv().ok());
        let changes = published.map(|p| node.update(&p.view.state, &p.delta, |id| feed.network(&p.view, id)));
        changes.flatten().collect()
    }

    #[test]
    fn a_change_of_a_network_is_encoded_once_for_all_sessions() {
        let store = Arc::new(Store::default());
        let feed = Feed::new(Arc::clone(&store));
        let annotations = Some(Annotations::named("ingress"));
        let spec = Some(NetworkSpec { annotations, ingress: true, ..NetworkSpec::default() });
        let mesh = Network { id: "mesh".into(), subnet: "10.0.0.0/24".into(), spec, ..Network::default() };
        let nodes = [attached("a", "10.0.0.2"), attached("b", "10.0.0.3"), Node { id: "c".into(), ..Node::default() }];
        apply(&store, 1, vec![Action::put(mesh)]);
        apply(&store, 2, nodes.into_iter().map(Action::put).collect());
        let mut sessions = ["a", "b", "c"].map(|node| {
            let (published, steps) = feed.subscribe();
            let mut assignments = NodeAssignments::new(NodeId::new(node));
            let complete = assignments.complete(&published.view.state, |id| feed.network(&published.view, id));
            (assignments, steps, complete)
        });
        let addresses = |change: &AssignmentChange| change.networks.iter().map(|n| n.as_ptr()).collect::<Vec<_>>();
        let complete = sessions.each_ref().map(|(_, _, complete)| addresses(complete));
        assert_eq!((complete[0].len(), complete[2].len()), (1, 0), "only nodes on the network get its description");
        assert_eq!(complete[0], complete[1]);
        let moved = NodeAttachment { network_id: "mesh".into(), address: "10.0.0.9".into() };
        let change = NodeChange { id: "b".into(), attachments: vec![moved], ..NodeChange::default() };
        apply(&store, 3, vec![Action::new(change)]);
        drop(feed.advance());
        let sent = sessions.each_mut().map(|(node, steps, _)| follow(&feed, node, steps));
        assert!(sent[2].is_empty());
        assert_eq!((sent[0].len(), sent[0][0].networks.len()), (1, 1));
        assert_eq!(addresses(&sent[0][0]), addresses(&sent[1][0]), "both sessions share the same memory");
    }
}
