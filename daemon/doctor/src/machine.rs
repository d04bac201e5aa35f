//! The record that the checks examine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::SystemTime;

use ipnet::Ipv4Net;
use skep_netdrv::firewall::Obstacle;

/// The observed state of a machine. `None`: the value could not be read, usually because that needs root.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// Whether the checks ran as root.
    pub is_root: bool,
    /// The version of the kernel, and the features that it lacks.
    pub kernel: Kernel,
    /// Version of the control groups, with the controllers that can limit containers.
    pub cgroups: Option<(CgroupVersion, BTreeSet<String>)>,
    /// Ports that the daemon needs and that are in use.
    pub used_ports: Vec<UsedPort>,
    /// The firewall; `None` without root's rights.
    pub firewall: Option<Firewall>,
    /// The network link that the default route uses.
    pub uplink: Option<Uplink>,
    /// The state of the system clock.
    pub clock: Clock,
    /// The routes of other programs, without default routes.
    pub routes: Vec<HostRoute>,
    /// The file system of the data directory.
    pub disk: Option<Disk>,
    /// How much memory the machine has.
    pub memory: Memory,
}

/// The kernel's version and what it lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kernel {
    /// The release that the kernel reports, such as `6.1.0-44-amd64`.
    pub release: String,
    /// Features that the kernel refused, with its error messages. `None`: they could not be tried without root's
    /// rights.
    pub missing: Option<BTreeMap<Feature, String>>,
}

/// A kernel feature that Skep uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Containers have network namespaces of their own.
    Namespaces,
    /// The kernel filters the system calls of containers.
    Seccomp,
    /// Linux bridges connect the containers of a node.
    Bridge,
    /// Pairs of virtual Ethernet links connect namespaces.
    Veth,
    /// VXLAN carries the packets of overlay networks between nodes.
    Vxlan,
    /// nftables filters packets.
    Nftables,
    /// nftables translates addresses, for published ports.
    Nat,
    /// The kernel tracks connections, so that replies are translated back.
    ConnectionTracking,
    /// nftables selects the task that receives a connection.
    Numgen,
    /// nftables filters the frames that leave through a link.
    Egress,
    /// The ingress hook of netdev tables.
    Ingress,
    /// nftables filters the frames of containers at their bridge.
    BridgeFilter,
    /// The kernel encrypts networks with WireGuard.
    WireGuard,
    /// A program can send and receive packets through a TUN device.
    Tun,
}

/// Version of the control groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CgroupVersion {
    /// Each controller has a hierarchy of its own.
    V1,
    /// All controllers share one hierarchy.
    V2,
}

/// The transport protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// The port accepts TCP connections.
    Tcp,
    /// The port receives UDP datagrams.
    Udp,
}

/// A port that another program uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsedPort {
    /// The port number.
    pub port: u16,
    /// The transport protocol that the program uses on this port.
    pub protocol: Protocol,
    /// Name and process id of the program, if it was found.
    pub program: Option<(String, u32)>,
}

/// The packet filters of other programs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Firewall {
    /// What they drop of the packets of containers and of other nodes.
    pub obstacles: Vec<Obstacle>,
    /// Rules of `iptables-legacy` exist. Only their default for forwarded packets is checked.
    pub has_legacy_rules: bool,
}

/// A link to other machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    /// The name of the link, such as `eth0`.
    pub name: String,
    /// The MTU of the link in bytes.
    pub mtu: u32,
}

/// The state of the system clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clock {
    /// The time of the check.
    pub now: SystemTime,
    /// The newest change of a file of Skep. A clock that shows an earlier time has gone back.
    pub newest_file: Option<SystemTime>,
    /// Whether the clock is synchronised with a time server.
    pub is_synchronized: Option<bool>,
}

/// A route of another program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// The subnet that the route leads to.
    pub destination: Ipv4Net,
    /// The name of the link that the route uses.
    pub link: String,
    /// Whether the route sends packets to a gateway. Managers know the subnets of links only.
    pub has_gateway: bool,
}

/// The file system that contains the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The data directory, which may not exist yet.
    pub directory: PathBuf,
    /// The type of the file system, such as `ext4`.
    pub kind: String,
    /// The size of the file system in bytes.
    pub total: u64,
    /// How many bytes are free.
    pub free: u64,
    /// Free and all inodes; zero on file systems without a limit.
    pub inodes: (u64, u64),
    /// Why containers can't have their root file system there. `None`: they can, or it was not tried.
    pub overlay_error: Option<String>,
}

/// How much memory the machine has, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Memory {
    /// How much memory is installed.
    pub total: u64,
    /// The memory that is available without swapping.
    pub available: u64,
}
