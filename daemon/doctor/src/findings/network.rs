//! Findings about ports, firewalls, MTU and addresses.

use ipnet::Ipv4Net;
use skep_netdrv::firewall::Obstacle;

use super::{finding, or_ok};
use crate::Severity::{Error, Note, Warning};
use crate::{Finding, Firewall, HostRoute, Protocol, Settings, Uplink, UsedPort};

/// VXLAN adds 50 bytes to each packet, and IPv6 needs packets of 1280 bytes.
const SMALLEST_MTU: u32 = 1280 + 50;

pub(super) fn ports(used: &[UsedPort], settings: &Settings) -> Vec<Finding> {
    let protocol = |protocol: Protocol| if protocol == Protocol::Tcp { "tcp" } else { "udp" };
    let problems = used.iter().map(|used| {
        let wanted = settings.ports.iter().find(|needed| needed.port == used.port && needed.protocol == used.protocol);
        let purpose = wanted.map_or("", |needed| needed.purpose);
        let (program, advice) = match &used.program {
            Some((name, pid)) if name == "dockerd" => {
                let advice = "Docker is in a swarm here. To take that swarm over, begin with: skep migrate --check";
                (format!("{name}, process {pid}"), advice)
            }
            Some((name, pid)) => (format!("{name}, process {pid}"), "Stop that program, or let it use another port."),
            None => ("another program".to_owned(), "Stop the program that uses it (ss -tulpn lists them)."),
        };
        let port = format!("{}/{}", used.port, protocol(used.protocol));
        finding("ports", Error, format!("port {port}, {purpose}, is used by {program}"), advice)
    });
    let mut all: Vec<String> =
        settings.ports.iter().map(|needed| format!("{}/{}", needed.port, protocol(needed.protocol))).collect();
    let last = all.pop().unwrap_or_default();
    or_ok("ports", problems.collect(), format!("{} and {last} are free or used by Skep", all.join(", ")))
}

pub(super) fn firewall(firewall: &Firewall) -> Vec<Finding> {
    let mut problems: Vec<Finding> = firewall.obstacles.iter().map(dropped_packets).collect();
    if firewall.has_legacy_rules {
        let message = "iptables-legacy has rules, and Skep can't check whether they block the ports between nodes";
        let advice = "See that they accept the ports of other nodes: iptables-legacy -S";
        problems.push(finding("firewall", Note, message, advice));
    }
    or_ok("firewall", problems, "no other program drops packets that Skep needs")
}

fn dropped_packets(Obstacle { message, advice, awaits_daemon }: &Obstacle) -> Finding {
    match awaits_daemon {
        true => finding("firewall", Note, format!("{message}, until the daemon has added its rules"), ""),
        false => finding("firewall", Warning, message, advice),
    }
}

pub(super) fn mtu(uplink: Option<&Uplink>, settings: &Settings) -> Vec<Finding> {
    let Some(Uplink { name, mtu }) = uplink else {
        let message = "the machine has no default route: containers reach only its own networks";
        return vec![finding("mtu", Note, message, "")];
    };
    let mut problems = Vec::new();
    if *mtu < SMALLEST_MTU {
        let message = format!("{name} has an MTU of {mtu}: IPv6 in overlay networks needs {SMALLEST_MTU}");
        problems.push(finding("mtu", Warning, message, "Use a link with a larger MTU between the nodes."));
    }
    if *mtu < settings.bridge_mtu {
        let message = format!(
            "{name} has an MTU of {mtu}, and bridge networks have {}: connections to some servers can hang",
            settings.bridge_mtu
        );
        let advice = format!(
            "Write into /etc/skep/skep.toml: default-network-opts = {{ \"com.docker.network.driver.mtu\" = \"{mtu}\" }}"
        );
        problems.push(finding("mtu", Warning, message, advice));
    }
    or_ok("mtu", problems, format!("{name} has an MTU of {mtu}"))
}

pub(super) fn addresses(routes: &[HostRoute], settings: &Settings) -> Vec<Finding> {
    let mut problems = Vec::new();
    for (name, subnet) in &settings.subnets {
        // A route inside of the subnet is an error. A route to a larger range still works for addresses outside of the
        // subnet.
        let taken = routes.iter().find(|route| subnet.contains(&route.destination));
        let hidden = || routes.iter().find(|route| route.destination.contains(subnet));
        let (route, severity) = match (taken, hidden()) {
            (Some(route), _) => (route, Error),
            (None, Some(route)) => (route, Warning),
            (None, None) => continue,
        };
        let message = format!(
            "{name} {} overlaps with the route to {} through {}",
            subnet.trunc(),
            route.destination,
            route.link
        );
        let advice = format!("Write another subnet into /etc/skep/skep.toml: {name} = \"…\"");
        problems.push(finding("addresses", severity, message, advice));
    }
    let is_behind_gateway = |route: &&HostRoute| {
        let is_avoided = !route.has_gateway || route.destination.prefix_len() >= crate::WIDEST_AVOIDED_ROUTE;
        !is_avoided && overlap(settings.overlay_pool, route.destination)
    };
    if let Some(route) = routes.iter().find(is_behind_gateway) {
        let message = format!(
            "the machine reaches {} through {}, and new overlay networks may overlap with this range",
            route.destination, route.link
        );
        let advice = "Choose a free range when you create the swarm: skep swarm init --default-addr-pool 10.200.0.0/16";
        problems.push(finding("addresses", Warning, message, advice));
    }
    or_ok("addresses", problems, "no route overlaps with the subnets of containers")
}

/// Whether two ranges have common addresses.
fn overlap(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}
