//! Encrypted tunnels between nodes, with WireGuard: in the kernel if it supports WireGuard, otherwise in a separate
//! process that continues when the daemon stops.
//!
//! VXLAN devices of encrypted networks send from a network namespace whose only link is the tunnel. So unencrypted
//! packets can't leave or enter, even if the tunnel does not work.
//!
//! With the encrypted data path, each node has a tunnel address, and WireGuard learns from its packets where it is. The
//! process probes the direct paths, which also keeps them open through NAT, and reports those that fail. The leader
//! then chooses a relay. With the plain data path, nodes have the same addresses inside and outside of the tunnel, and
//! nothing is probed.
//!
//! [`run`] is the main function of the tunnel's process. The network driver uses [`Client`] to start it, to
//! configure the peers, and to keep it healthy.
//!
//! # Walk: a relayed path
//!
//! Two nodes behind different NATs exchange a packet.
//!
//! 1. The leader gives each node a tunnel address, which is its VTEP (`manager/plan/src/cluster/paths.rs`). It tries to
//!    connect to each new node, and marks these two as behind NAT (`manager/src/nodes/reachability.rs`).
//! 2. The tunnel's process probes each direct path (`netdrv/paths/src/probes.rs`), and the worker reports the peers
//!    that don't answer.
//! 3. The leader chooses a manager as the pair's relay. Both nodes send the packets for the other's tunnel address to
//!    that manager (`netdrv/paths/src/routes.rs`), whose kernel forwards them. They keep probing the direct path.
//! 4. Calls between their daemons, and Raft's if they are managers, take the same path, with mutual TLS
//!    (`daemon/src/identity/dial.rs`). Calls to a node that is not behind NAT don't use the tunnel.

#![forbid(unsafe_code)]

mod client;
mod device;
mod endpoints;
mod gso;
mod kernel;
mod key;
mod peers;
mod process;
mod settings;
mod tunnel;

pub use client::{Client, Error};
pub use key::Key;
pub use process::run;
pub use settings::{Own, Settings};
pub use skep_net_paths::{Nat, Peer};
