//! Checks this machine with the daemon's settings: for `skep doctor`, and at the start of the daemon.

use std::net::SocketAddr;

use skep_doctor::{Finding, NeededPort, Protocol, Settings, Severity};
use skep_net_plan::Ipv4Net;
use skep_proto::v1::DataPath;

use crate::config::{self, Config, Options};
use crate::node_ports::{self, DataPorts};
use crate::{addresses, new_cluster};

/// The MTU of bridge networks without another one in the settings.
const BRIDGE_MTU: u32 = 1500;
const BRIDGE_MTU_OPTION: &str = "com.docker.network.driver.mtu";

/// Checks whether this machine can run a daemon with these options.
pub fn examine(options: &Options) -> Result<Vec<Finding>, config::Error> {
    Ok(skep_doctor::examine(&settings(&config::load(options)?)))
}

/// Logs the problems of this machine. Blocks for some milliseconds.
pub(crate) fn log(config: &Config) {
    for finding in skep_doctor::examine(&settings(config)) {
        let Finding { check, message, advice, .. } = &finding;
        if finding.severity >= Severity::Warning {
            tracing::warn!(check, advice, "{message}");
        }
    }
}

fn settings(config: &Config) -> Settings {
    let listen = config.swarm.listen.parse::<SocketAddr>().map_or(addresses::PORT, |address| address.port());
    let assignments = skep_worker::stored_assignments(&config.run_dir);
    let configured = DataPorts::new(config.swarm.data_path_port, config.swarm.data_path_mode == DataPath::Encrypted);
    let data = assignments.node().map_or(configured, DataPorts::assigned);
    let mut inbound = node_ports::of(listen, data, None);
    if assignments.node().is_some_and(node_ports::is_behind_nat) {
        inbound.ports.clear();
    }
    // Both UDP ports must be free, because the swarm can change its data path.
    let mut ports = vec![
        NeededPort { port: listen, protocol: Protocol::Tcp, purpose: "for managers" },
        NeededPort { port: skep_worker::images::PORT, protocol: Protocol::Tcp, purpose: "for other nodes" },
        NeededPort { port: data.vxlan, protocol: Protocol::Udp, purpose: "for plain overlay networks" },
        NeededPort { port: data.tunnel(), protocol: Protocol::Udp, purpose: "for encrypted overlay networks" },
    ];
    ports.extend(config.api.tcp.iter().map(|address| NeededPort {
        port: address.port(),
        protocol: Protocol::Tcp,
        purpose: "for clients",
    }));
    let gateway = config.gateway_subnet.parse::<Ipv4Net>().ok().map(|subnet| ("gateway-subnet", subnet));
    let default = config.networks.default_gateway.map(|subnet| ("bip", subnet));
    let mtu = config.networks.options.get(BRIDGE_MTU_OPTION).and_then(|mtu| mtu.parse().ok());
    Settings {
        data_dir: config.data_dir.clone(),
        ports,
        node_ports: inbound,
        manage_firewall: config.manage_firewall,
        subnets: gateway.into_iter().chain(default).collect(),
        overlay_pool: new_cluster::DEFAULT_POOL.parse().unwrap_or_default(),
        bridge_mtu: mtu.unwrap_or(BRIDGE_MTU),
    }
}
