//! The node's events: a bounded history and a live stream. The daemon publishes the node's own events; [`follow_cluster`]
//! adds the swarm's events while the node is a manager.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use skep_proto::v1::{ClusterEvent, EventAction, ObjectKind, WatchEventsRequest};
use tokio::sync::{Notify, broadcast, watch};
use tokio_stream::wrappers::BroadcastStream;

use crate::Swarm;
use crate::facilities::BoxStream;

/// Number of events in the history, the same as in Docker.
const HISTORY_LEN: usize = 256;

/// Number of events that are buffered for a subscriber. A subscriber that falls further behind is disconnected.
const SUBSCRIBER_BUFFER: usize = 1024;

/// Delay before the next attempt to open a manager's event stream.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long the response to `swarm init` waits until the event stream is open.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// The scope of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The event is about an object of this node, such as a container.
    #[default]
    Local,
    /// The event is about an object of the swarm, such as a service.
    Swarm,
}

/// One entry of the stream that `GET /events` returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// Unix nanoseconds.
    pub at_ns: i64,
    /// `container`, `image`, `network`, `node`, `service`, `secret`, `config`, `daemon`.
    pub kind: String,
    /// `create`, `start`, `die`, `load`, …
    pub action: String,
    /// Id of the object.
    pub id: String,
    /// Attributes of the object; nearly always with `name`.
    pub attributes: BTreeMap<String, String>,
    /// Whether the object belongs to this node or to the swarm.
    pub scope: Scope,
}

/// A bounded history of events, and their subscribers.
#[derive(Debug)]
pub struct EventHub {
    history: Mutex<VecDeque<Event>>,
    sender: broadcast::Sender<Event>,
}

impl Default for EventHub {
    fn default() -> Self {
        Self {
            history: Mutex::new(VecDeque::with_capacity(HISTORY_LEN)),
            sender: broadcast::channel(SUBSCRIBER_BUFFER).0,
        }
    }
}

impl EventHub {
    /// Creates a hub without events.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Locks the history.
    fn history(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.history.lock()
    }

    /// The stored events, oldest first, then all new ones. The stream ends if its reader is too slow.
    pub(crate) fn subscribe(&self) -> BoxStream<Event> {
        let history = self.history();
        // Subscribe under the lock, so that no event is lost or duplicated between the history and the stream.
        let live = BroadcastStream::new(self.sender.subscribe());
        let past: Vec<Event> = history.iter().cloned().collect();
        drop(history);
        let live =
            live.take_while(|event| std::future::ready(event.is_ok())).filter_map(|e| std::future::ready(e.ok()));
        Box::pin(futures::stream::iter(past).chain(live))
    }

    /// The stored events, oldest first.
    pub(crate) fn past_events(&self) -> Vec<Event> {
        self.history().iter().cloned().collect()
    }

    /// Publishes an event.
    pub fn publish(&self, event: Event) {
        let mut history = self.history();
        if history.len() == HISTORY_LEN {
            history.pop_front();
        }
        history.push_back(event.clone());
        // An error means that there are no subscribers.
        let _ = self.sender.send(event);
    }
}

/// Lets requests wait until the node receives the swarm's events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Follower {
    /// Whether the event stream is open; `None` while [`follow_cluster`] is not running.
    follows: Arc<watch::Sender<Option<bool>>>,
    /// Makes [`follow_cluster`] retry now.
    wake: Arc<Notify>,
}

impl Follower {
    /// Waits until the event stream of a swarm that the node has just joined is open, so that a client receives all events
    /// that happen after the response.
    pub(crate) async fn catch_up(&self) {
        let mut follows = self.follows.subscribe();
        if follows.borrow().is_some() {
            self.wake.notify_one();
            let _ = tokio::time::timeout(FOLLOW_TIMEOUT, follows.wait_for(|follows| *follows == Some(true))).await;
        }
    }
}

/// How far the swarm's events are published. A manager that joins the group again applies the log a second time.
#[derive(Clone, Copy, Debug, Default)]
struct Published {
    index: u64,
    at_ns: i64,
}

impl Published {
    fn add(&mut self, event: &ClusterEvent) {
        self.index = self.index.max(event.index);
        self.at_ns = self.at_ns.max(event.at_ns);
    }

    /// Another swarm, which the node has joined since, has lower indexes, but later times.
    fn includes(&self, event: &ClusterEvent) -> bool {
        event.index <= self.index && event.at_ns <= self.at_ns
    }
}

/// Publishes the swarm's events on this node until the daemon stops. Run it as one task per node. While the node is not a
/// manager, it retries.
pub async fn follow_cluster(swarm: Swarm, hub: Arc<EventHub>) {
    let Follower { follows, wake } = &swarm.follower;
    let mut published = Published::default();
    let follow = async {
        follows.send_replace(Some(false));
        loop {
            if let Some(control) = swarm.cluster.control()
                && let Ok(events) = control.watch_events(swarm.call(WatchEventsRequest {})).await
            {
                let mut events = events.into_inner();
                follows.send_replace(Some(true));
                let before = published;
                while let Some(Ok(event)) = events.next().await {
                    if !before.includes(&event) {
                        published.add(&event);
                        hub.publish(from_cluster(event));
                    }
                }
            }
            follows.send_replace(Some(false));
            tokio::select! { () = tokio::time::sleep(RETRY_DELAY) => {}, () = wake.notified() => {} }
        }
    };
    swarm.ending.run_until_cancelled(follow).await;
}

/// Converts an event of the swarm to the Engine API's types and actions.
fn from_cluster(event: ClusterEvent) -> Event {
    let kind = match event.kind() {
        ObjectKind::Cluster => "swarm",
        ObjectKind::Node => "node",
        ObjectKind::Service => "service",
        ObjectKind::Task => "task",
        ObjectKind::Network => "network",
        ObjectKind::Secret => "secret",
        ObjectKind::Config => "config",
    };
    let action = match event.action() {
        EventAction::Create => "create",
        EventAction::Update => "update",
        EventAction::Remove => "remove",
    };
    let mut attributes: BTreeMap<String, String> = event.attributes;
    if !event.name.is_empty() {
        attributes.insert("name".to_owned(), event.name);
    }
    Event {
        at_ns: event.at_ns,
        kind: kind.to_owned(),
        action: action.to_owned(),
        id: event.id,
        attributes,
        scope: Scope::Swarm,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: usize) -> Event {
        Event { id: id.to_string(), ..Event::default() }
    }

    #[tokio::test]
    async fn history_is_bounded_and_sent_first() {
        let hub = EventHub::new();
        for id in 0..HISTORY_LEN + 10 {
            hub.publish(event(id));
        }
        let listener = hub.subscribe();
        hub.publish(event(9999));
        let got: Vec<_> = listener.take(HISTORY_LEN + 1).collect().await;
        assert_eq!(got.first(), Some(&event(10)));
        assert_eq!(got.last(), Some(&event(9999)));
        assert_eq!(hub.past_events().len(), HISTORY_LEN);
    }

    #[tokio::test]
    async fn a_slow_subscriber_is_disconnected() {
        let hub = EventHub::new();
        let listener = hub.subscribe();
        for id in 0..SUBSCRIBER_BUFFER * 3 {
            hub.publish(event(id));
        }
        drop(hub);
        assert!(listener.count().await < SUBSCRIBER_BUFFER * 3);
    }

    #[test]
    fn a_repeated_log_repeats_no_events() {
        let event = |index, at_ns| ClusterEvent { index, at_ns, ..ClusterEvent::default() };
        let mut published = Published::default();
        published.add(&event(7, 70));
        published.add(&event(8, 69));
        for (index, at_ns, included, what) in [
            (7, 70, true, "published"),
            (3, 30, true, "older"),
            (9, 60, false, "new, by a leader whose clock is behind"),
            (2, 200, false, "of another swarm"),
        ] {
            assert_eq!(published.includes(&event(index, at_ns)), included, "{what}");
        }
    }

    #[test]
    fn swarm_events_use_the_names_of_the_api() {
        let event = from_cluster(ClusterEvent {
            at_ns: 5,
            kind: ObjectKind::Node.into(),
            action: EventAction::Update.into(),
            id: "n1".to_owned(),
            name: "host".to_owned(),
            attributes: BTreeMap::from([("state.new".to_owned(), "ready".to_owned())]),
            index: 1,
        });
        assert_eq!((event.kind.as_str(), event.action.as_str(), event.scope), ("node", "update", Scope::Swarm));
        assert_eq!(event.attributes["name"], "host");
        assert_eq!(event.attributes["state.new"], "ready");
    }
}
