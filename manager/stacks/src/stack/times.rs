//! What a round of deployments needs besides the replicated state.

use skep_proto::time::UnixTime;

/// The times of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundTimes {
    /// The current time.
    pub now: UnixTime,
    /// When this leader was elected. The time before does not count against a service: nodes may have had nobody to
    /// report to.
    pub elected_at: UnixTime,
    /// See [`skep_domain::nodes::reported_until`].
    pub reported_until: UnixTime,
    /// How far the routers have followed the log.
    pub applied_by_routers: skep_domain::routing::AppliedRoutes,
}
