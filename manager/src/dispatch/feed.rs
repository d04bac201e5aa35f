//! Computes the messages that sessions send, once for all sessions: the differences between two applied states, and the
//! complete description of a network for a node that joins it.
//!
//! In a large cluster, a difference goes only to the sessions that it affects. The queue of a session is limited. If it
//! is full, the subscription ends, and the session sends a complete assignment. The dispatcher runs [`Feed::run`];
//! sessions subscribe.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use skep_common::debounce::Debounce;
use skep_plan::assignment::{self, Delta, Scope};
use skep_proto::id::{NetworkId, NodeId, OwnedNetworkId, OwnedNodeId};
use skep_proto::v1::RemovedNode;
use skep_state::State;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::generations::GenerationTracker;
use crate::liveness::Liveness;
use crate::store::{Store, View};

/// The number of states that a session may be behind. Enough for the time in which one message waits for a slow worker
/// (`session::SEND_DEADLINE`), except in very busy clusters.
const BACKLOG: usize = 1024;

/// An applied state, and the difference from the previous one. A session must not keep it: it holds the memory of
/// replaced objects.
#[derive(Debug)]
pub(super) struct Published {
    pub(super) view: View,
    pub(super) delta: Delta,
    /// The addresses of the managers that take sessions.
    pub(super) managers: Arc<[String]>,
    /// The nodes that were removed since the previous state.
    pub(super) removed: Vec<RemovedNode>,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Feed {
    store: Arc<Store>,
    newest: Mutex<Newest>,
    /// See [`Feed::index`].
    index: AtomicU64,
}

#[derive(Debug)]
struct Newest {
    published: Arc<Published>,
    /// Cache of [`assignment::encoded_network`]. Entries are removed when the network changes.
    networks: BTreeMap<(OwnedNetworkId, Scope), Vec<Bytes>>,
    subscribers: HashMap<OwnedNodeId, Vec<Subscriber>>,
}

/// A session. A node has two while its older one ends.
#[derive(Debug)]
struct Subscriber {
    steps: mpsc::Sender<Arc<Published>>,
    generations: Arc<Mutex<GenerationTracker>>,
}

impl Feed {
    pub(super) fn new(store: Arc<Store>) -> Self {
        let view = store.view();
        let published = Published { managers: managers(&view), view, delta: Delta::default(), removed: Vec::new() };
        let newest = Newest { published: Arc::new(published), networks: BTreeMap::new(), subscribers: HashMap::new() };
        Self { store, newest: Mutex::new(newest), index: AtomicU64::new(0) }
    }

    /// Publishes each new state until `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, liveness: Arc<Liveness>, stop: CancellationToken) {
        let mut last = Arc::<State>::default();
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

    /// The log index up to which all states are in the queues of the sessions that they affect.
    pub(super) fn index(&self) -> u64 {
        self.index.load(Ordering::Acquire)
    }

    /// The newest state, and a receiver of the later ones that affect a node. `generations` learns of each.
    pub(super) fn subscribe(
        &self,
        node_id: &NodeId,
        generations: &Arc<Mutex<GenerationTracker>>,
    ) -> (Arc<Published>, mpsc::Receiver<Arc<Published>>) {
        let (mut newest, (steps, receiver)) = (self.advance(), mpsc::channel(BACKLOG));
        generations.lock().record_queued(newest.published.view.index);
        let of_node = newest.subscribers.entry(node_id.to_owned()).or_default();
        of_node.retain(|subscriber| !subscriber.steps.is_closed());
        of_node.push(Subscriber { steps, generations: Arc::clone(generations) });
        (Arc::clone(&newest.published), receiver)
    }

    /// The complete description of a network in a published state, encoded.
    pub(super) fn network(&self, view: &View, id: &NetworkId, scope: Scope) -> Vec<Bytes> {
        let encode = || assignment::encoded_network(&view.state, id, scope);
        let mut newest = self.newest.lock();
        if newest.published.view.index != view.index {
            drop(newest);
            return encode();
        }
        newest.networks.entry((id.to_owned(), scope)).or_insert_with(encode).clone()
    }

    /// Publishes the newest state, unless that is done already.
    fn advance(&self) -> MutexGuard<'_, Newest> {
        let mut newest = self.newest.lock();
        let (view, last) = (self.store.view(), Arc::clone(&newest.published));
        if view.index == last.view.index {
            return newest;
        }
        // New sessions need only the state, not the delta.
        let is_unused = newest.subscribers.is_empty();
        let has_session = |id: &NodeId| newest.subscribers.contains_key(id);
        let delta =
            if is_unused { Delta::default() } else { Delta::for_nodes(&last.view.state, &view.state, &has_session) };
        let removed = view.state.removed_since(&last.view.state);
        let published = Arc::new(Published { managers: managers(&view), view, delta, removed });
        let state = &published.view.state;
        // The delta describes the part of the ingress network only while the cluster is large.
        if is_unused || assignment::is_small(state) != assignment::is_small(&last.view.state) {
            newest.networks.clear();
        }
        published.delta.networks().for_each(|key| drop(newest.networks.remove(key)));
        newest.networks.retain(|(id, _), _| state.network(id).is_some());
        // The other sessions acknowledge the state with their next heartbeats.
        let is_urgent = assignment::is_small(state) && published.delta.is_awaited();
        let is_for_all = is_urgent || published.managers != last.managers || !published.removed.is_empty();
        match published.delta.audience().filter(|_| !is_for_all) {
            Some(nodes) => nodes.iter().for_each(|id| {
                newest.subscribers.get_mut(id).into_iter().for_each(|of_node| offer(of_node, &published));
            }),
            None => newest.subscribers.retain(|_, of_node| {
                offer(of_node, &published);
                !of_node.is_empty()
            }),
        }
        self.index.store(published.view.index, Ordering::Release);
        newest.published = published;
        newest
    }
}

/// Adds a state to the queues of a node's sessions. Ends the subscriptions whose queues are full or closed.
fn offer(subscribers: &mut Vec<Subscriber>, published: &Arc<Published>) {
    subscribers.retain(|subscriber| {
        subscriber.generations.lock().record_queued(published.view.index);
        subscriber.steps.try_send(Arc::clone(published)).is_ok()
    });
}

/// Sessions don't use the tunnel, so that its restart costs no lease.
fn managers(view: &View) -> Arc<[String]> {
    let addresses = view.state.managers().filter_map(|node| Some(node.manager.as_ref()?.address.clone()));
    addresses.filter(|address| skep_common::tunnel::socket_address(address).is_none()).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use prost::Message;
    use skep_plan::assignment::NodeAssignments;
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
        steps: &mut mpsc::Receiver<Arc<Published>>,
    ) -> Vec<AssignmentChange> {
        let published = std::iter::from_fn(|| steps.try_recv().ok());
        let changes = published.map(|published| {
            node.update(&published.view.state, &published.delta, |id, scope| feed.network(&published.view, id, scope))
        });
        changes.flatten().collect()
    }

    #[test]
    fn in_a_large_cluster_a_change_wakes_only_the_sessions_that_it_affects() {
        let store = Arc::new(Store::default());
        let feed = Feed::new(Arc::clone(&store));
        apply(
            &store,
            1,
            (0..100).map(|number| Action::put(Node { id: format!("n{number}"), ..Node::default() })).collect(),
        );
        let mut sessions = ["n1", "n2"].map(|node| {
            let generations = Arc::<Mutex<GenerationTracker>>::default();
            let (_, steps) = feed.subscribe(NodeId::new(node), &generations);
            generations.lock().record_sent(1);
            generations.lock().record_applied(1);
            (steps, generations)
        });
        apply(&store, 2, vec![Action::new(NodeChange { id: "n1".into(), drain: true, ..NodeChange::default() })]);
        drop(feed.advance());
        let seen = sessions
            .each_mut()
            .map(|(steps, generations)| (steps.try_recv().is_ok(), generations.lock().record_published(feed.index())));
        assert_eq!(seen, [(true, 1), (false, 2)]);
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
            let (published, steps) = feed.subscribe(NodeId::new(node), &Arc::default());
            let mut assignments = NodeAssignments::new(NodeId::new(node));
            let complete =
                assignments.complete(&published.view.state, |id, scope| feed.network(&published.view, id, scope));
            (assignments, steps, complete)
        });
        let addresses =
            |change: &AssignmentChange| change.networks.iter().map(|network| network.as_ptr()).collect::<Vec<_>>();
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
