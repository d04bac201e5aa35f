//! The router: one process on each node that serves HTTP and HTTPS, and passes requests to tasks by host name and path.
//!
//! The daemon opens the ports and sends a [`RouterConfig`] ([`supervise`]). The process ([`run`]) has no privileges and
//! can't open files. It continues with its last configuration while no daemon runs.
//!
//! `rules` makes all decisions about a request, and is pure. `serve` talks to clients, `tasks` to tasks, and `control`
//! connects the daemon with the process.
//!
//! # Walk: a host name
//!
//! 1. The label `skep.http` is validated (`manager/domain/src/routing/claims.rs`). The service's tasks join the ingress
//!    network, and each keeps the ports that it was created with.
//! 2. The leader gets the certificates that are due (`manager/domain/src/routing/certificates.rs`). An order is in the
//!    state before the CA validates it (`manager/src/certificates/acme.rs`).
//! 3. Nodes with a router receive all routes, keys and challenges. They acknowledge a generation when kernel and router
//!    have it (`worker/src/router/mod.rs`); stops of tasks, orders and deployments wait for that.
//! 4. The router accepts on the node's ports, and connects from the namespace of the ingress balancer, to routed tasks
//!    only (`netdrv/plan/src/build/router.rs`).
//! 5. It queues requests while a service has no task (`router/src/tasks/balancer.rs`). Failing routes and the results
//!    of replays (`router/replay/src/lib.rs`) become facts of its node.
//! 6. `manager/domain/src/routing/report.rs` tells lists, conditions and deployments whether a route is healthy.

#![forbid(unsafe_code)]

mod config;
mod control;
mod limits;
mod quota;
mod rules;
mod serve;
mod tasks;
#[cfg(test)]
mod tests;
mod tls_provider;
mod traffic;

pub use config::{
    Challenge, Confidential, ForwardAuth, HostPath, KeyPair, MAX_FAILING_ROUTES, MAX_REPORTS, RouterConfig,
    RouterStatus, Site, TrafficState, Verification, service_of, site_of_port,
};
pub use control::process::{COMMAND, USER, run};
pub use control::supervisor::{Error, Places, Wanted, stop, supervise};
pub use skep_resolver::Host;
pub use tasks::task_connector;
pub use traffic::{LATENCY_BOUNDS, ServiceTraffic, Traffic, TrafficTotals};
