//! Two processes of a node that carry traffic and outlive the daemon: the DNS resolver that containers reach at
//! 127.0.0.11, and the proxy for IPv6 clients of published ports.
//!
//! The daemon opens the listening sockets, and passes each to a process with its work. The processes have no privileges
//! and can't open files. They continue with the last work and names that they received, also while no daemon runs.
//!
//! The next daemon fetches the sockets from a process. If it is another binary, it passes them to a new process, and
//! only then stops the old one. The sockets stay open all the time, so no query or connection is lost.
//!
//! [`run`] is the main function of the processes. The network driver uses [`Client`]. [`reply()`] makes all decisions
//! about a DNS query, and is pure.

#![forbid(unsafe_code)]

mod client;
mod control;
pub mod detached;
mod process;
mod proxy;
mod reply;
mod serve;
mod upstream;

pub use client::{Client, Error};
pub use control::QueryCounts;
pub use detached::Host;
pub use process::{Role, run};
pub use proxy::PROXY_OWNER;
pub use reply::{Reply, reply};
