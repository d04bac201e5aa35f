//! Adds the swarm's events to those of the node while it is a manager.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use skep_proto::v1::{ClusterEvent, EventAction, ObjectKind, WatchEventsRequest};

use super::hub::{Event, EventHub, EventKind, Scope};
use crate::swarm_handle::{Follower, Swarm};

/// Delay before the next attempt to open a manager's event stream.
const RETRY_DELAY: Duration = Duration::from_millis(250);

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

/// Publishes the swarm's events on this node until the daemon stops. Run it as one task per node. While the node is not
/// a manager, it sleeps.
pub async fn follow_cluster(swarm: Swarm, hub: Arc<EventHub>) {
    let Follower { follows, wake } = &swarm.follower;
    let mut published = Published::default();
    let follow = async {
        follows.send_replace(Some(false));
        loop {
            swarm.cluster.until_manager().await;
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
        // Records have no events of their own.
        ObjectKind::Cluster
        | ObjectKind::Stack
        | ObjectKind::StackRevision
        | ObjectKind::Volume
        | ObjectKind::ImageName
        | ObjectKind::Routing
        | ObjectKind::HostCertificate
        | ObjectKind::AccessToken
        | ObjectKind::StackGrants
        | ObjectKind::AuditEntry
        | ObjectKind::NotificationTarget
        | ObjectKind::StackSource
        | ObjectKind::NodeFacts
        | ObjectKind::ServiceFailures => EventKind::Swarm,
        ObjectKind::Node => EventKind::Node,
        ObjectKind::Service => EventKind::Service,
        ObjectKind::Task => EventKind::Task,
        ObjectKind::Network => EventKind::Network,
        ObjectKind::Secret => EventKind::Secret,
        ObjectKind::Config => EventKind::Config,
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
    Event { at_ns: event.at_ns, kind, action: action.to_owned(), id: event.id, attributes, scope: Scope::Swarm }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!((event.kind.name(), event.action.as_str(), event.scope), ("node", "update", Scope::Swarm));
        assert_eq!(event.attributes["name"], "host");
        assert_eq!(event.attributes["state.new"], "ready");
    }
}
