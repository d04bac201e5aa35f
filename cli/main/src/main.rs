//! `skep`: the binary. It joins the command line (`skep-cli`), the daemon and their helper processes. On macOS and
//! Windows, it is only a client.
//!
//! Nearly every change rebuilds this crate, so keep it small.
#![forbid(unsafe_code)]

#[cfg(not(target_os = "linux"))]
mod client;
#[cfg(target_os = "linux")]
mod daemon;
#[cfg(target_os = "linux")]
mod helpers;

use std::process::ExitCode;

#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: skep_runtime::Allocator = skep_runtime::Allocator;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    helpers::run().unwrap_or_else(|| skep_cli::run(&daemon::WithDaemon))
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    skep_cli::run(&client::ClientOnly)
}
