//! The network, the published ports and the name resolution of a new container.

use anyhow::{Result, ensure};
use skep_model::docker::{
    ContainerCreateBody, EndpointIpamConfig, EndpointSettings, NetworkingConfig, PortBinding, PortMap,
};

use crate::flags::parse;

#[derive(Debug, clap::Args)]
pub(super) struct NetworkFlags {
    /// Publish a container's port(s) to the host
    #[arg(short, long)]
    publish: Vec<String>,
    /// Publish all exposed ports to random ports
    #[arg(short = 'P', long)]
    publish_all: bool,
    /// Expose a port or a range of ports
    #[arg(long)]
    expose: Vec<String>,
    /// Connect a container to a network
    #[arg(long, alias = "net", default_value = "default")]
    network: String,
    /// Add network-scoped alias for the container
    #[arg(long)]
    network_alias: Vec<String>,
    /// IPv4 address (e.g., 172.30.100.104)
    #[arg(long, default_value = "")]
    ip: String,
    /// IPv6 address (e.g., 2001:db8::33)
    #[arg(long, default_value = "")]
    ip6: String,
    /// Container MAC address (e.g., 92:d0:c6:0a:29:33)
    #[arg(long, default_value = "")]
    mac_address: String,
    /// Container host name
    #[arg(short = 'h', long, default_value = "")]
    hostname: String,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Container NIS domain name
    #[arg(long, default_value = "")]
    domainname: String,
    /// Add a custom host-to-IP mapping (host:ip)
    #[arg(long)]
    add_host: Vec<String>,
    /// Add link to another container (format: "name:alias")
    #[arg(long, value_name = "NAME:ALIAS")]
    link: Vec<String>,
    /// Set custom DNS servers
    #[arg(long)]
    dns: Vec<String>,
    /// Set DNS options
    #[arg(long)]
    dns_option: Vec<String>,
    /// Set custom DNS search domains
    #[arg(long, value_parser = parse::search_domain)]
    dns_search: Vec<String>,
}

impl NetworkFlags {
    pub(super) fn apply(self, body: &mut ContainerCreateBody) -> Result<()> {
        let mut bindings = PortMap::new();
        self.publish.iter().try_for_each(|port| publish(port, &mut bindings))?;
        let mut exposed: Vec<String> = bindings.keys().cloned().collect();
        for text in &self.expose {
            let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            exposed.extend(parse::port_range(ports)?.map(|port| format!("{port}/{protocol}")));
        }
        exposed.sort();
        exposed.dedup();
        body.exposed_ports = Some(exposed);
        body.hostname = Some(self.hostname);
        body.domainname = Some(self.domainname);
        if !self.network_alias.is_empty()
            || [&self.ip, &self.ip6, &self.mac_address].iter().any(|address| !address.is_empty())
        {
            let addresses =
                EndpointIpamConfig { ipv4_address: Some(self.ip), ipv6_address: Some(self.ip6), link_local_ips: None };
            let endpoint = EndpointSettings {
                aliases: Some(self.network_alias),
                mac_address: Some(self.mac_address),
                ipam_config: Some(addresses),
                ..EndpointSettings::default()
            };
            let endpoints_config = Some([(self.network.clone(), endpoint)].into());
            body.networking_config = Some(NetworkingConfig { endpoints_config });
        }
        let host = body.host_config.get_or_insert_default();
        host.port_bindings = Some(bindings);
        host.publish_all_ports = Some(self.publish_all);
        host.network_mode = Some(self.network);
        host.extra_hosts = Some(self.add_host);
        host.links = Some(self.link);
        host.dns = Some(self.dns);
        host.dns_options = Some(self.dns_option);
        host.dns_search = Some(self.dns_search);
        Ok(())
    }
}

/// Adds the bindings for `80`, `8080:80/udp`, `127.0.0.1:8080:80` or `8000-8002:80-82`.
fn publish(text: &str, bindings: &mut PortMap) -> Result<()> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let mut parts = ports.rsplitn(3, ':');
    let [targets, published, address] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let targets = parse::port_range(targets)?;
    // Without a port, or with 0, the node selects one.
    let published: Vec<String> = match published {
        "" | "0" => vec![published.to_owned(); targets.len()],
        range => parse::port_range(range)?.map(|port| port.to_string()).collect(),
    };
    ensure!(published.len() == targets.len(), "invalid port {text:?}: both ranges must have the same length");
    for (target, published) in targets.zip(published) {
        let host_ip = Some(address.trim_matches(['[', ']']).to_owned());
        let list = bindings.entry(format!("{target}/{protocol}")).or_default().get_or_insert_default();
        list.push(PortBinding { host_ip, host_port: Some(published) });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ports_are_refused() {
        for text in ["x", "0x50", "80-81:80", "70000:80", "1:2:3:4:5x"] {
            assert!(publish(text, &mut PortMap::new()).is_err(), "{text}");
        }
    }
}
