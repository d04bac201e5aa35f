//! Converts parts of a container's state to the API's form.

use std::collections::BTreeMap;

use skep_engine::{Health, Phase, RunState};
use skep_proto::network::shown;
use skep_proto::v1::{Ipv6, LocalAttachment, LocalContainer, LocalNetwork};

use super::{ContainerNetwork, ContainerState, ContainerStatus, NetworkUse};
use crate::convert::network::predefined_network_id;

/// A network that gives no address.
pub(super) fn plain_network(name: &str) -> ContainerNetwork {
    ContainerNetwork { name: name.to_owned(), id: predefined_network_id(name), ..ContainerNetwork::default() }
}

/// A container's attachment to a bridge network. It has an address only while the container runs.
pub(super) fn local_network(network: &LocalNetwork, attachment: &LocalAttachment, running: bool) -> ContainerNetwork {
    let gateway: Option<skep_net_plan::Ipv4Net> = network.gateway.parse().ok();
    let allocated = if running { attachment.address.clone() } else { String::new() };
    let gateways = if running { shown(network.ipv6.as_ref(), &network.gateway, &host(gateway)) } else { Vec::new() };
    let of_gateway =
        |v6: bool| gateways.iter().find(|net| net.addr().is_ipv6() == v6).map(|net| net.addr().to_string());
    let (address, ipv6_address) = addresses(network.ipv6.as_ref(), &network.gateway, &allocated);
    ContainerNetwork {
        name: network.name.clone(),
        id: network.id.clone(),
        mac: if attachment.mac.is_empty() { mac(&allocated) } else { attachment.mac.clone() },
        prefix_len: gateway.filter(|_| running).map_or(0, |subnet| subnet.prefix_len()),
        gateway: of_gateway(false).unwrap_or_default(),
        ipv6_gateway: of_gateway(true).unwrap_or_default(),
        address,
        ipv6_address,
        wanted_address: attachment.wanted_address.clone(),
        aliases: attachment.aliases.clone(),
        links: attachment.links.clone(),
        link_local_addresses: attachment.link_local_addresses.clone(),
        driver_options: attachment.driver_options.clone(),
    }
}

fn host(gateway: Option<skep_net_plan::Ipv4Net>) -> String {
    gateway.map(|gateway| gateway.addr().to_string()).unwrap_or_default()
}

/// The IPv4 address of a container, and its IPv6 address with the prefix length. Empty: it has none.
pub(super) fn addresses(ipv6: Option<&Ipv6>, subnet: &str, allocated: &str) -> (String, String) {
    let (mut v4, mut v6) = (String::new(), String::new());
    for address in shown(ipv6, subnet, allocated) {
        if address.addr().is_ipv4() {
            v4 = address.addr().to_string();
        } else {
            v6 = address.to_string();
        }
    }
    (v4, v6)
}

/// The Ethernet address of a container with this address; empty without one.
pub(super) fn mac(address: &str) -> String {
    let mac = address.parse::<std::net::Ipv4Addr>().map(|ip| skep_common::Mac::of(ip).to_string());
    mac.unwrap_or_default()
}

/// The traffic counters of a process's network namespace, without loopback.
pub(super) fn network_use(pid: i32) -> BTreeMap<String, NetworkUse> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap_or_default();
    let link = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        let part = |from: usize| numbers.get(from..from + 4)?.try_into().ok();
        Some((name.trim().to_owned(), NetworkUse { received: part(0)?, sent: part(8)? }))
    };
    text.lines().filter_map(link).filter(|(name, _)| name != "lo").collect()
}

/// CPU time of the whole machine so far: what `docker stats` divides by.
pub(super) fn system_cpu_ns() -> u64 {
    // USER_HZ is 100 on every architecture that Linux runs containers on.
    const NS_PER_TICK: u64 = 10_000_000;
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1).take(8);
    fields.filter_map(|f| f.parse::<u64>().ok()).sum::<u64>().saturating_mul(NS_PER_TICK)
}

/// The state of a container.
pub(super) fn status(
    record: &LocalContainer,
    life: &RunState,
    paused: bool,
    health: Option<Health>,
    execs: Vec<String>,
) -> ContainerStatus {
    let mut status = ContainerStatus {
        created_ns: record.created_ns,
        restarts: record.restarts,
        error: life.error.clone(),
        health,
        execs,
        ..ContainerStatus::default()
    };
    if let Some(exit) = &life.exit {
        status.exit_code = exit.code;
        status.oom_killed = exit.oom_killed;
        status.started_ns = exit.started_ns;
        status.finished_ns = exit.at_ns;
    }
    match life.phase {
        Phase::Created => status.state = ContainerState::Created,
        Phase::Running { pid, started_ns } => {
            status.state = if paused { ContainerState::Paused } else { ContainerState::Running };
            (status.pid, status.started_ns, status.exit_code) = (pid, started_ns, 0);
        }
        Phase::Restarting => status.state = ContainerState::Restarting,
        Phase::Exited | Phase::Removed => status.state = ContainerState::Exited,
    }
    status
}
