//! Whether a running container is ready for traffic.

use std::net::SocketAddr;

/// Whether a running process accepts connections on the ports that its service publishes, and answers at its route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Readiness {
    /// It does not accept connections yet, so the balancers send it none.
    #[default]
    Pending,
    /// It accepts connections, or its service does not require that.
    Ready,
    /// Its time is over, and it fails its probes. The managers decide whether it receives traffic anyway.
    Failing(FailedCheck),
    /// The health check failed, and the balancers must remove the task.
    Unhealthy,
    /// The health check failed, and the balancers have had time to remove the task. It can be stopped.
    Deregistered,
}

/// How a task fails its probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedCheck {
    /// None of its ports accepts connections. It may listen at this address instead.
    ClosedPorts(Option<SocketAddr>),
    /// It answers with this status of HTTP.
    Error(u16),
    /// It does not answer.
    Silence,
    /// It serves only HTTPS, and its service does not say so.
    OnlyTls,
}
