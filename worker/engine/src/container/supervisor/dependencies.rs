//! What a user's container needs for its start besides this node: the managers for networks of the swarm, and other
//! containers whose namespaces it joins or to which it is linked. A restart by the restart policy waits for them,
//! because no user would see its error.

use skep_proto::NamespaceMode;
use skep_proto::v1::{LocalContainer, LocalNetworkMode};

use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::error::Error;

impl Containers {
    /// Waits until this node has a session with a manager, and until the containers that are going to restart have done
    /// so. It does not wait for what will not come: the start then fails with the reason. `inspect` shows what the
    /// container waits for.
    ///
    /// The wait has no deadline: it holds no lock, and each request for the container ends it.
    pub(crate) async fn await_dependencies(&self, entry: &ContainerEntry) {
        let record = entry.record();
        let show = |reason: String| entry.run_state.send_modify(|run_state| run_state.error = reason);
        for name in needed_containers(&record) {
            let Ok(other) = self.find(name) else { continue };
            let mut run_state = other.run_state.subscribe();
            if other.record().id != record.id && run_state.borrow().awaits_restart() {
                show(format!("waiting for container {} to start", other.record().name));
                drop(run_state.wait_for(|run_state| !run_state.awaits_restart()).await);
            }
        }
        if let Some(first) = record.swarm_networks.first() {
            show(format!("waiting for a manager to attach the container to network {}", first.network));
            self.0.networks.node.await_session().await;
        }
    }

    /// The error of a start that needs the container `other`, which does not run.
    pub(crate) fn not_running(&self, other: &str, message: String) -> Error {
        let comes_back = self.find(other).is_ok_and(|other| {
            let run_state = other.run_state.borrow();
            // The supervisor may not have noticed the exit yet.
            run_state.awaits_restart() || run_state.phase.is_running()
        });
        if comes_back { Error::Unavailable(message) } else { Error::Conflict(message) }
    }
}

/// The ids or names of the containers that have to run when this one starts.
fn needed_containers(record: &LocalContainer) -> Vec<&str> {
    let network = (record.network_mode() == LocalNetworkMode::Container).then_some(record.network_container.as_str());
    let modes = record.spec.iter().flat_map(|spec| [&spec.pid_mode, &spec.ipc_mode, &spec.uts_mode]);
    let shared = modes.filter_map(|mode| NamespaceMode::of(mode).container());
    let linked = record.links.iter().map(|link| link.split_once(':').map_or(link.as_str(), |(name, _)| name));
    network.into_iter().chain(shared).chain(linked).collect()
}
