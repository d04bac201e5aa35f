//! Tests of the Raft group with managers on loopback, including their failures.
#![allow(
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr
)]

mod chaos;
mod cluster;
mod full;
mod kill;
mod members;
mod support;
