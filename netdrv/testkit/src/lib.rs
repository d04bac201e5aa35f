//! Networks for tests: hosts and a client on one switch, each in its own namespace; servers that return their name and
//! the client's address; and checks that a test left nothing behind.
//!
//! Tests must not change the namespace that they run in. The namespaces here have no names, so the kernel removes them
//! when their last file descriptor is closed, even after a crash. Not part of the product.
#![forbid(unsafe_code)]

mod absence;
mod client;
mod sctp;
mod server;
mod topology;
mod wait;

pub use absence::{Canary, leftovers, nothing_left, unique_prefix};
pub use client::{answers, http_get, sctp_get, udp_ask};
pub use sctp::has_sctp;
pub use server::{Answer, Server};
pub use topology::{Node, Topology, UNDERLAY_PREFIX};
pub use wait::{ANSWER_TIMEOUT, DEADLINE, eventually, until};
