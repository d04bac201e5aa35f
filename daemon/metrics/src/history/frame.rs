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
}

impl Frame {
    /// Becomes the average of both. A service that one of them lacks has used nothing in that time.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.weight = self.weight.saturating_add(other.weight);
        let share = other.weight as f32 / self.weight.max(1) as f32;
        self.node.approach(&other.node, share);
        for name in other.services.keys() {
            if !self.services.contains_key(name) {
                self.services.insert(name.clone(), ServiceFrame::default());
            }
        }
        for (name, metrics) in &mut self.services {
            metrics.approach(&other.services.get(name).copied().unwrap_or_default(), share);
        }
    }

    /// Removes the services with the least memory and requests until the encoded frame has at most `limit` bytes.
    pub(crate) fn shrink_to(&mut self, limit: usize) {
        // A request per second counts like a megabyte.
        let size = |metrics: &ServiceFrame| metrics.memory + metrics.requests * 1e6;
        while self.encoded_len() > limit && !self.services.is_empty() {
            let mut services: Vec<_> = std::mem::take(&mut self.services).into_iter().collect();
            services.sort_by(|(_, a), (_, b)| size(b).total_cmp(&size(a)));
            services.truncate(services.len() * 19 / 20);
            self.services.extend(services);
        }
    }
}
