//! Containers with real namespaces, cgroups and overlays, and a busybox image that is created on the fly.
//!
//! Needs root. Each test uses its own names, and removes everything even if it fails.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout)]

mod cgroup_limits;
mod crash;
mod devices;
mod exec;
mod fixture;
mod hostile;
mod hostile_exec;
mod isolation;
mod kernel_paths;
mod lifecycle;
mod limits;
mod races;
mod users;
mod vm;
