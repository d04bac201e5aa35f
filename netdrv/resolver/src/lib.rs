//! The DNS resolver that containers reach at 127.0.0.11: one process for each node, which outlives the daemon.
//!
//! The daemon opens the sockets in each container's namespace, and passes them to the process with the names. The process
//! has no privileges and can't open files. It answers with the last names that it received, also while no daemon runs.
//!
//! The next daemon fetches the sockets from the process. If it is another program, it passes them to a new process, and
//! only then stops the old one. The sockets stay open all the time, so no query is lost.
//!
//! [`run`] is the main function of the process. The network driver uses [`Client`]. [`reply()`] makes all decisions about
//! a query, and is pure.

#![forbid(unsafe_code)]

mod client;
mod control;
mod process;
mod reply;
mod serve;
mod upstream;

pub use client::{Client, Error, Host};
pub use process::run;
pub use reply::{Reply, reply};
