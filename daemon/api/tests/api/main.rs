//! The API in front of a fake swarm.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod api_fake;
mod requests;
mod server;
mod validation;
