//! Default values of specifications and cluster settings.

use std::sync::Arc;
use std::time::Duration;

use skep_proto::time::{duration, duration_ns};
use skep_proto::v1::{Cluster, FailureAction, RestartPolicy, Service, UpdateConfig, UpdateOrder};
use skep_state::State;

/// Number of ended tasks that are kept for each slot.
const HISTORY: u32 = 5;
/// Period of a node's heartbeat. A node is down after three missed heartbeats.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// Delay before an ended task is replaced.
pub const RESTART_DELAY: Duration = Duration::from_secs(5);
/// Monitoring period of updated tasks.
pub const MONITOR: Duration = Duration::from_secs(5);
/// Time between the stop signal and `SIGKILL`.
pub const STOP_GRACE: Duration = Duration::from_secs(10);
/// Maximum number of tasks on a node: each has a port on the gateway bridge, and a bridge has at most 1,023 ports.
pub const TASKS_PER_NODE: u32 = 1000;
/// The most placement preferences of a token's service, and of the services that share a new volume. The scheduler
/// keeps a table for each.
pub const MAX_PREFERENCES: usize = 8;
/// VXLAN port.
const DATA_PATH_PORT: u32 = 4789;

fn cluster(state: &State) -> Arc<Cluster> {
    state.cluster().unwrap_or_default()
}

/// The number of tasks that each slot keeps, including ended ones.
pub fn task_history(state: &State) -> usize {
    cluster(state).spec().task_history_limit.unwrap_or(HISTORY) as usize
}

/// The period of heartbeats. It is longer than the configured one if the managers would get over 2,500 heartbeats a
/// second.
pub fn heartbeat(state: &State) -> Duration {
    time_for_all_nodes(state, 2500).max(configured_heartbeat(state))
}

fn time_for_all_nodes(state: &State, nodes_per_second: usize) -> Duration {
    // In steps, so that a join rarely changes the timeouts of all nodes.
    Duration::from_millis(500) * u32::try_from(state.node_count() * 2 / nodes_per_second).unwrap_or(u32::MAX)
}

/// The time over which nodes spread their attempts to open a session. Zero below 3,000 nodes.
pub fn session_spread(state: &State) -> Duration {
    time_for_all_nodes(state, 2000).saturating_sub(HEARTBEAT)
}

/// The period of heartbeats in a small cluster. In each cluster, it is the measure for how late a heartbeat may be.
pub fn configured_heartbeat(state: &State) -> Duration {
    let period = duration(cluster(state).spec().heartbeat_ns);
    if period.is_zero() { HEARTBEAT } else { period }
}

pub(crate) fn disconnected(state: &State) -> Duration {
    cluster(state).spec().disconnected_timeout()
}

/// The UDP port of VXLAN traffic.
pub fn data_path_port(state: &State) -> u32 {
    let port = cluster(state).data_path_port;
    if port == 0 { DATA_PATH_PORT } else { port }
}

/// Whether all overlay networks use the tunnel.
pub fn is_encrypted(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| cluster.is_encrypted())
}

/// The time between the end of a task and the start of its replacement.
pub fn restart_delay(policy: &RestartPolicy) -> Duration {
    policy.delay_ns.map_or(RESTART_DELAY, duration)
}

/// The time between the stop signal and `SIGKILL`.
pub fn stop_grace(service: &Service) -> Duration {
    service.spec().task().container().stop_grace_period_ns.map_or(STOP_GRACE, duration)
}

/// The configuration of updates. Default: one task at a time, and a pause after a failure.
pub fn update(config: Option<&UpdateConfig>) -> UpdateConfig {
    let mut config = config.cloned().unwrap_or_else(|| UpdateConfig {
        parallelism: 1,
        delay_ns: 0,
        failure_action: FailureAction::Pause.into(),
        monitor_ns: duration_ns(MONITOR),
        max_failure_ratio: 0.0,
        order: UpdateOrder::StopFirst.into(),
    });
    if config.monitor_ns <= 0 {
        config.monitor_ns = duration_ns(MONITOR);
    }
    config
}

/// How many times longer than the configured one the period of heartbeats is, rounded down. 1 unless the cluster is
/// large.
pub fn slowdown(state: &State) -> u32 {
    let ratio = heartbeat(state).as_millis() / configured_heartbeat(state).as_millis().max(1);
    u32::try_from(ratio).unwrap_or(u32::MAX).max(1)
}
