//! Encrypted tunnels between nodes, with WireGuard: in the kernel if it supports WireGuard, otherwise in a separate
//! process that continues when the daemon stops.
//!
//! VXLAN devices of encrypted networks send from a network namespace whose only link is the tunnel. So unencrypted
//! packets can't leave or enter, even if the tunnel does not work. Nodes have the same addresses inside and outside of
//! the tunnel.
//!
//! [`run`] is the main function of the tunnel's process. The network driver uses [`Client`] to start it, to
//! configure the peers, and to keep it healthy.

#![forbid(unsafe_code)]

mod client;
mod device;
mod gso;
mod kernel;
mod key;
mod peers;
mod process;
mod settings;

pub use client::{Client, Error};
pub use key::Key;
pub use process::run;
pub use settings::{Own, Peer, Settings};
