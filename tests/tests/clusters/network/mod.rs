//! Overlay networks, names and published ports.

pub(crate) mod addresses;
pub(crate) mod firewall;
pub(crate) mod growth;
pub(crate) mod hosts;
pub(crate) mod mesh;
pub(crate) mod names;
pub(crate) mod nat;
pub(crate) mod networks;
pub(crate) mod port_addresses;
pub(crate) mod ports;
pub(crate) mod reachability;
