//! Checks whether a machine can be a node: kernel, control groups, ports, firewalls of other programs, clock, routes,
//! disk and memory.
//!
//! [`Machine::read`] collects a record. That takes milliseconds, but up to two minutes for each call of iptables-legacy
//! while another program has its lock. [`findings::of`] is pure: it turns the record into findings, each with a
//! severity and what to do. `skep doctor` prints them, and the daemon logs them at its start.
#![forbid(unsafe_code)]

pub mod findings;
mod machine;
mod read;

use std::path::PathBuf;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use skep_netdrv::firewall::NodePorts;

pub use machine::{
    CgroupVersion, Clock, Disk, Feature, Firewall, HostRoute, Kernel, Machine, Memory, Protocol, Uplink, UsedPort,
};

/// The prefix length of the widest route that overlay networks avoid. Wider routes are summaries, such as all of
/// 10.0.0.0/8, and would forbid most subnets that stack files name.
pub const WIDEST_AVOIDED_ROUTE: u8 = 16;

/// A port on which the daemon listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeededPort {
    /// Its number.
    pub port: u16,
    /// Transport protocol.
    pub protocol: Protocol,
    /// A phrase for messages: `for managers`.
    pub purpose: &'static str,
}

/// The settings of the daemon that the checks depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The directory for persistent state.
    pub data_dir: PathBuf,
    /// The ports that the daemon needs.
    pub ports: Vec<NeededPort>,
    /// Those of them that other nodes need.
    pub node_ports: NodePorts,
    /// Whether the daemon adds rules for its links to a firewall.
    pub manage_firewall: bool,
    /// The configured subnets of this node, by the names of their settings.
    pub subnets: Vec<(&'static str, Ipv4Net)>,
    /// Where overlay networks get their subnets from.
    pub overlay_pool: Ipv4Net,
    /// The MTU of bridge networks in bytes.
    pub bridge_mtu: u32,
}

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The check has found no problem.
    Ok,
    /// Skep works, with a limitation.
    Note,
    /// Something may fail now or later.
    Warning,
    /// The node can't work.
    Error,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The area of the check, such as `kernel`.
    pub check: &'static str,
    /// The severity.
    pub severity: Severity,
    /// The description of the finding.
    pub message: String,
    /// What to do; empty if nothing needs to be done.
    pub advice: String,
}

/// Reads this machine's state and examines it.
#[must_use]
pub fn examine(settings: &Settings) -> Vec<Finding> {
    findings::of(&Machine::read(settings), settings)
}
