//! Drivers of several nodes in network namespaces, with real packets between real servers.
//!
//! Needs root. Without it, the tests print UNTESTED.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout)]

mod bridge;
mod clients;
mod common;
mod confinement;
mod drift;
mod forged;
mod half_close;
mod ipv6;
mod machine;
mod matrix;
mod mesh;
mod names;
mod restart;
mod rules;
mod underlay;
