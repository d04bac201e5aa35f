//! The averages of one period, as they are stored. The units are those of [`skep_model::history`]. Pure.

use std::collections::BTreeMap;

use prost::Message;

/// Declares a message of metrics that can be averaged. A tag must never get another meaning.
macro_rules! metrics {
    ($($(#[$doc:meta])* $name:ident { $($field:ident = $tag:literal),+ })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Message)]
        pub(crate) struct $name {
            $(#[prost(float, tag = $tag)] pub(crate) $field: f32,)+
        }

        impl $name {
            /// Moves each metric by the part `share` of its distance to `other`.
            fn approach(&mut self, other: &Self, share: f32) {
                $(self.$field += (other.$field - self.$field) * share;)+
            }
        }
    )*};
}

metrics! {
    /// The metrics of the whole node.
    NodeFrame {
        cpu = "1", cpus = "2", memory = "3", memory_total = "4", disk = "5", disk_total = "6", received = "7", sent = "8"
    }
    /// The sums of a service on this node.
    ServiceFrame {
        tasks = "1", cpu = "2", memory = "3", received = "4", sent = "5", requests = "6", errors = "7", waiting = "8"
    }
    /// The requests of a route at this node's router.
    RouteFrame { requests = "1", client_errors = "2", errors = "3", waiting = "4" }
}

/// The averages of one period.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Frame {
    /// The start of the period in Unix seconds.
    #[prost(uint64, tag = "1")]
    pub(crate) start: u64,
    /// The number of measurements.
    #[prost(uint32, tag = "2")]
    pub(crate) weight: u32,
    #[prost(message, required, tag = "3")]
    pub(crate) node: NodeFrame,
    /// By name.
    #[prost(btree_map = "string, message", tag = "4")]
    pub(crate) services: BTreeMap<String, ServiceFrame>,
    /// By [`Self::route_key`].
    #[prost(btree_map = "string, message", tag = "5")]
    pub(crate) routes: BTreeMap<String, RouteFrame>,
}

impl Frame {
    /// The name of a service has no space, so all keys of a service begin with that of the empty route.
    pub(crate) fn route_key(service: &str, route: &str) -> String {
        format!("{service} {route}")
    }

    /// Becomes the average of both. A service or route that one of them lacks has used nothing in that time.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.weight = self.weight.saturating_add(other.weight);
        let share = other.weight as f32 / self.weight.max(1) as f32;
        self.node.approach(&other.node, share);
        merge_each(&mut self.services, &other.services, |own, other| own.approach(other, share));
        merge_each(&mut self.routes, &other.routes, |own, other| own.approach(other, share));
    }

    /// Removes the least used routes, and then the services with the least memory and requests, until the encoded frame
    /// has at most `limit` bytes.
    pub(crate) fn shrink_to(&mut self, limit: usize) {
        while self.encoded_len() > limit && !self.routes.is_empty() {
            // An error counts like a thousand requests.
            remove_smallest(&mut self.routes, |route| route.requests + route.errors * 1e3);
        }
        while self.encoded_len() > limit && !self.services.is_empty() {
            // A request per second counts like a megabyte.
            remove_smallest(&mut self.services, |service| service.memory + service.requests * 1e6);
        }
    }
}

fn merge_each<T: Copy + Default>(
    own: &mut BTreeMap<String, T>,
    other: &BTreeMap<String, T>,
    merge: impl Fn(&mut T, &T),
) {
    for name in other.keys() {
        if !own.contains_key(name) {
            own.insert(name.clone(), T::default());
        }
    }
    for (name, metrics) in own {
        merge(metrics, &other.get(name).copied().unwrap_or_default());
    }
}

/// Removes a twentieth of the entries, and at least one.
fn remove_smallest<T>(entries: &mut BTreeMap<String, T>, size: impl Fn(&T) -> f32) {
    let mut sorted: Vec<_> = std::mem::take(entries).into_iter().collect();
    sorted.sort_by(|(_, a), (_, b)| size(b).total_cmp(&size(a)));
    sorted.truncate(sorted.len() * 19 / 20);
    entries.extend(sorted);
}
