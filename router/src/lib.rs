//! The router: one process on each node that serves HTTP and HTTPS, and passes requests to tasks by host name and path.
//!
//! The daemon opens the ports and sends a [`RouterConfig`] ([`supervise`]). The process ([`run`]) has no privileges and
//! can't open files. It continues with its last configuration while no daemon runs.
//!
//! `rules` makes all decisions about a request, and is pure. `serve` talks to clients, `tasks` to tasks, and `control`
//! connects the daemon with the process.

#![forbid(unsafe_code)]

mod config;
mod control;
mod limits;
mod rules;
mod serve;
mod tasks;
#[cfg(test)]
mod tests;
mod traffic;

pub use config::{Challenge, Confidential, ForwardAuth, HostPath, KeyPair, RouterConfig, RouterStatus, Site};
pub use control::process::{COMMAND, USER, run};
pub use control::supervisor::{Error, Places, Wanted, stop, supervise};
pub use skep_resolver::Host;
pub use traffic::{LATENCY_BOUNDS, Traffic, TrafficTotals};
