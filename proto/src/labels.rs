//! Typed access to the values that messages store as labels, or that the Engine API shows as labels.
//!
//! The order of a drain and the timeout for disconnected nodes are fields, which clients read and write as labels.

use std::time::Duration;

use skep_common::labels::{
    Autoscaling, DISCONNECTED_TIMEOUT, DRAIN, DrainOrder, HttpSettings, Labels, Period, ROUTER, VERSION_OF,
};

use crate::time;
use crate::v1::{Annotations, ClusterSpec, HttpListeners, NodeSpec, Replicated, ServiceSpec, service_spec::Mode};

/// The label of a secret or config that a user has removed while tasks needed it.
const REMOVED: &str = "io.skep.removed";

impl ServiceSpec {
    /// The value of [`Task::http_port`](crate::v1::Task) for tasks of this specification.
    pub fn task_http_port(&self) -> Option<u32> {
        HttpSettings::port(&self.annotations().labels).map(u32::from)
    }

    /// The value of [`Task::http_listeners`](crate::v1::Task) for tasks of this specification.
    pub fn task_http_listeners(&self) -> Option<Box<HttpListeners>> {
        let (ports, tls) = HttpSettings::listeners(&self.annotations().labels);
        let other_ports: Vec<u32> = ports.into_iter().map(u32::from).collect();
        (tls || !other_ports.is_empty()).then(|| Box::new(HttpListeners { other_ports, tls }))
    }

    /// How routers treat the requests of the service. `None`: they don't connect to it.
    pub fn http(&self) -> Option<HttpSettings> {
        HttpSettings::read(&self.annotations().labels)
    }

    /// The number of replicas. `None`: the service is global, or a job.
    pub fn replicas(&self) -> Option<u64> {
        if let Some(Mode::Replicated(replicated)) = self.mode { Some(replicated.replicas) } else { None }
    }

    /// Makes the service a replicated one with this number of replicas.
    pub fn set_replicas(&mut self, replicas: u64) {
        self.mode = Some(Mode::Replicated(Replicated { replicas }));
    }

    /// How the number of replicas follows the load. `None`: it is fixed.
    pub fn autoscaling(&self) -> Option<Autoscaling> {
        Autoscaling::read(&self.annotations().labels)
    }
}

impl NodeSpec {
    /// Whether the node is to run a router. `None`: the settings of the swarm decide.
    pub fn wants_router(&self) -> Option<bool> {
        ROUTER.read(&self.annotations().labels)
    }

    /// Whether a drain stops tasks after their successors run.
    pub fn drains_start_first(&self) -> bool {
        self.drain_start_first || DRAIN.read(&self.annotations().labels) == Some(DrainOrder::StartFirst)
    }

    /// Sets the order of a drain.
    pub fn set_drain_start_first(&mut self, is_set: bool) {
        self.move_labels_to_fields();
        self.drain_start_first = is_set;
    }

    /// Replaces labels by their fields.
    pub fn move_labels_to_fields(&mut self) {
        if let Some(annotations) = &mut self.annotations {
            self.drain_start_first |= DRAIN.take(&mut annotations.labels) == Some(DrainOrder::StartFirst);
        }
    }

    /// The labels for clients, with those for fields: clients send them back in an update.
    pub fn shown_labels(&self) -> Labels {
        let mut labels = self.annotations().labels.clone();
        if self.drain_start_first {
            DRAIN.set(&mut labels, DrainOrder::StartFirst);
        }
        labels
    }
}

impl ClusterSpec {
    /// How long a node may be disconnected before its tasks are replaced.
    pub fn disconnected_timeout(&self) -> Duration {
        let of_label = || DISCONNECTED_TIMEOUT.read(&self.annotations().labels).0;
        self.disconnected_timeout_ns.map_or_else(of_label, time::duration)
    }

    /// Sets that timeout.
    pub fn set_disconnected_timeout(&mut self, timeout: Duration) {
        self.move_labels_to_fields();
        self.disconnected_timeout_ns = Some(time::duration_ns(timeout));
    }

    /// Replaces labels by their fields.
    pub fn move_labels_to_fields(&mut self) {
        if let Some(Annotations { labels, .. }) = &mut self.annotations
            && DISCONNECTED_TIMEOUT.text(labels).is_some()
        {
            self.disconnected_timeout_ns = Some(time::duration_ns(DISCONNECTED_TIMEOUT.take(labels).0));
        }
    }

    /// The labels for clients, with those for fields: clients send them back in an update.
    pub fn shown_labels(&self) -> Labels {
        let mut labels = self.annotations().labels.clone();
        if let Some(timeout_ns) = self.disconnected_timeout_ns {
            DISCONNECTED_TIMEOUT.set(&mut labels, Period(time::duration(timeout_ns)));
        }
        labels
    }
}

/// Versions of secrets and configs. When the data changes, the cluster keeps the former object for the tasks that use
/// it.
impl Annotations {
    /// Whether the object is a former version.
    pub fn is_former_version(&self) -> bool {
        VERSION_OF.text(&self.labels).is_some()
    }

    /// The name that all versions of the object have for users.
    pub fn name_of_versions(&self) -> &str {
        VERSION_OF.text(&self.labels).unwrap_or(&self.name)
    }

    /// Makes the object a former version, which is named after its id.
    pub fn mark_former(&mut self, id: &str) {
        self.labels.remove(REMOVED);
        VERSION_OF.set(&mut self.labels, std::mem::replace(&mut self.name, id.to_owned()));
    }

    /// Makes the object a former version that a user has removed.
    pub fn mark_removed(&mut self, id: &str) {
        if !self.is_former_version() {
            self.mark_former(id);
        }
        self.labels.insert(REMOVED.to_owned(), String::new());
    }

    /// Whether a user has removed this former version, so that it stays only for the tasks that need it.
    pub fn is_removed(&self) -> bool {
        self.labels.contains_key(REMOVED)
    }

    /// Gives a former version its name back.
    pub fn mark_current(&mut self) {
        self.labels.remove(REMOVED);
        self.name = VERSION_OF.take(&mut self.labels).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_means_the_same_as_its_label_and_is_shown_as_that() {
        let annotations = |name: &str, value: &str| {
            Some(Annotations { labels: [(name.to_owned(), value.to_owned())].into(), ..Annotations::default() })
        };
        let stored = NodeSpec { annotations: annotations("skep.drain", "start-first"), ..NodeSpec::default() };
        let mut node = stored.clone();
        node.move_labels_to_fields();
        assert!(stored.drains_start_first() && node.drains_start_first() && node.annotations().labels.is_empty());
        assert_eq!(node.shown_labels(), stored.annotations().labels);

        let stored = ClusterSpec { annotations: annotations("skep.node.disconnected", "5m"), ..ClusterSpec::default() };
        let mut cluster = stored.clone();
        cluster.move_labels_to_fields();
        assert!(cluster.annotations().labels.is_empty());
        assert_eq!(cluster.shown_labels(), stored.annotations().labels);
        let seconds = [stored, cluster, ClusterSpec::default()].map(|spec| spec.disconnected_timeout().as_secs());
        assert_eq!(seconds, [300, 300, 60]);
    }
}
