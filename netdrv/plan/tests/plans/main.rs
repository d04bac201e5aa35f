//! The plans of a node, and their effect on a model of the kernel.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod common;
mod properties;
mod tables;
