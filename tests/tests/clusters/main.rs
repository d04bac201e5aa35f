//! Tests of whole clusters, in one binary with a module per subject. `cargo nextest run -p skep-tests mesh::` runs one
//! module.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]

mod applications;
mod data;
mod documentation;
mod engine;
mod lab;
mod machines;
mod messages;
mod monitoring;
mod network;
mod routes;
mod services;
mod survival;
mod trust;
mod versions;
