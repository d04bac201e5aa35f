//! Tests of complete managers on loopback.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod managers;
mod members;
mod sessions;
