//! What a node decides about its encrypted paths to other nodes: which of them work ([`probes`]), and which peer
//! carries the packets of which address ([`routes`]).
//!
//! Pure: the tunnel's process (`skep-tunnel`) and the simulator send the probes, and call these decisions.

#![forbid(unsafe_code)]

mod peer;
pub mod probes;
pub mod routes;

pub use peer::{Nat, Peer, PublicKey, probe_address};
