//! The node's events: a bounded history and a live stream. The daemon publishes the node's own events;
//! [`crate::follow_cluster`] adds the swarm's events while the node is a manager.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures::StreamExt;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::broadcast;
use tokio_stream::wrappers::BroadcastStream;

use crate::backends::BoxStream;
use crate::protocol::clock;

/// Number of events in the history, the same as in Docker.
const HISTORY_LEN: usize = 256;

/// Number of events that are buffered for a subscriber. A subscriber that falls further behind is disconnected.
const SUBSCRIBER_BUFFER: usize = 1024;

/// The scope of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// The event is about an object of this node, such as a container.
    #[default]
    Local,
    /// The event is about an object of the swarm, such as a service.
    Swarm,
}

/// The kind of object that an event is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// A container of this node.
    #[default]
    Container,
    /// An image of this node.
    Image,
    /// A volume of this node.
    Volume,
    /// The build cache of this node.
    Builder,
    /// The daemon of this node.
    Daemon,
    /// A network of this node or of the swarm.
    Network,
    /// The settings of the swarm.
    Swarm,
    /// A node of the swarm.
    Node,
    /// A service.
    Service,
    /// A task.
    Task,
    /// A secret.
    Secret,
    /// A config.
    Config,
}

impl EventKind {
    /// The `Type` of an event, and the value of the filter `type`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Volume => "volume",
            Self::Builder => "builder",
            Self::Daemon => "daemon",
            Self::Network => "network",
            Self::Swarm => "swarm",
            Self::Node => "node",
            Self::Service => "service",
            Self::Task => "task",
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }
}

/// One entry of the stream that `GET /events` returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// Unix nanoseconds.
    pub at_ns: i64,
    /// The kind of the object.
    pub kind: EventKind,
    /// `create`, `start`, `die`, `load`, …
    pub action: String,
    /// Id of the object.
    pub id: String,
    /// Attributes of the object; nearly always with `name`.
    pub attributes: BTreeMap<String, String>,
    /// Whether the object belongs to this node or to the swarm.
    pub scope: Scope,
}

impl Event {
    /// An event of an object of this node, which happens now.
    pub fn now<K: Into<String>, V: Into<String>>(
        kind: EventKind,
        action: &str,
        id: &str,
        attributes: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let attributes = attributes.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Self {
            at_ns: clock::now_ns(),
            kind,
            action: action.to_owned(),
            id: id.to_owned(),
            attributes,
            scope: Scope::Local,
        }
    }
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

    /// The stored events, oldest first, then all new ones. The stream ends if its reader is too slow.
    pub(crate) fn subscribe(&self) -> BoxStream<Event> {
        let history = self.history.lock();
        // Subscribe under the lock, so that no event is lost or duplicated between the history and the stream.
        let live = BroadcastStream::new(self.sender.subscribe());
        let past: Vec<Event> = history.iter().cloned().collect();
        drop(history);
        let live = live
            .take_while(|event| std::future::ready(event.is_ok()))
            .filter_map(|event| std::future::ready(event.ok()));
        Box::pin(futures::stream::iter(past).chain(live))
    }

    /// The stored events, oldest first.
    pub(crate) fn past_events(&self) -> Vec<Event> {
        self.history.lock().iter().cloned().collect()
    }

    /// Publishes an event.
    pub fn publish(&self, event: Event) {
        let mut history = self.history.lock();
        if history.len() == HISTORY_LEN {
            history.pop_front();
        }
        history.push_back(event.clone());
        // An error means that there are no subscribers.
        let _ = self.sender.send(event);
    }

    /// Publishes that unused objects of a kind were removed. `reclaimed`: bytes.
    pub(crate) fn pruned(&self, kind: EventKind, reclaimed: u64) {
        self.publish(Event::now(kind, "prune", "", [("reclaimed", reclaimed.to_string())]));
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
}
