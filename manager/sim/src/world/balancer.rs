//! Where the balancer and the router of one machine send requests. They know only the assignments that have arrived.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_plan::assignment::{network_items, networks_of};
use skep_proto::id::{NetworkId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::ServiceEndpoint;
use skep_proto::v1::assignment::Kind;
use skep_state::State;

use crate::managers::INGRESS;

#[derive(Default)]
pub(crate) struct Balancer {
    /// The state from which the assignments were made.
    pub(super) applied: State,
    /// The ids of the tasks to which the router sends requests that take time.
    routed: BTreeSet<String>,
    /// The tasks that the router has dropped, each with the end of its last request.
    draining: BTreeMap<String, UnixTime>,
}

impl Balancer {
    /// `request_time`: how long each request through this router takes. There is always one that has just begun.
    pub(super) fn apply(&mut self, state: State, request_time: Duration, now: UnixTime) {
        self.applied = state;
        self.draining.retain(|_, end| *end > now);
        let routed = if request_time.is_zero() { BTreeSet::new() } else { self.routed_tasks() };
        for dropped in self.routed.difference(&routed) {
            self.draining.insert(dropped.clone(), now + request_time);
        }
        self.routed = routed;
    }

    /// Whether new connections on a network may go to a task.
    pub(crate) fn sends_to(&self, task_id: &str, network: &NetworkId, node: &str) -> bool {
        networks_of(&self.applied, NodeId::new(node)).contains(network)
            && self.ready_endpoints(network).any(|endpoint| endpoint.task_id == task_id)
    }

    pub(crate) fn has_open_request(&self, task_id: &str, now: UnixTime) -> bool {
        self.routed.contains(task_id) || self.busy_tasks(now).any(|id| id == task_id)
    }

    /// The dropped tasks that still answer a request.
    pub(super) fn busy_tasks(&self, now: UnixTime) -> impl Iterator<Item = &String> {
        self.draining.iter().filter(move |(_, end)| **end > now).map(|(id, _)| id)
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = UnixTime> {
        self.draining.values().copied()
    }

    fn routed_tasks(&self) -> BTreeSet<String> {
        let routed = self.ready_endpoints(NetworkId::new(INGRESS)).filter(|endpoint| endpoint.http_port.is_some());
        routed.map(|endpoint| endpoint.task_id).collect()
    }

    fn ready_endpoints(&self, network: &NetworkId) -> impl Iterator<Item = ServiceEndpoint> {
        network_items(&self.applied, network).into_iter().filter_map(|item| match item.kind? {
            Kind::Endpoint(endpoint) if endpoint.ready => Some(endpoint),
            _ => None,
        })
    }
}
