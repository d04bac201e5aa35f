//! Networks, the names that services have in them, and published ports.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::docker::{
    EndpointPortConfig, EndpointPortConfigProtocolEnum as Protocol, EndpointPortConfigPublishModeEnum as PublishMode,
    Ipam, IpamConfig, NetworkAttachmentConfig, NetworkCreateRequest,
};

use super::{Converter, given, options};
use crate::NewPort;
use crate::error::{Problem, Result};
use crate::load::short;
use crate::model::{
    ComposeFile, ComposeNetwork, ComposePort, ComposeService, NetworkSubnet, PortProtocol, PortPublishMode, TextMap,
    split_link,
};

/// The start of the options of the bridge driver.
const BRIDGE_OPTION: &str = "com.docker.network.bridge.";
/// Networks that each node has. Containers have no names in them.
const PREDEFINED: [&str; 2] = ["host", "bridge"];

/// The names that `links` give to services, by the keys of the service and of the network.
pub(super) type LinkNames<'a> = BTreeMap<(&'a str, &'a str), BTreeSet<&'a str>>;

/// A link with a name of its own becomes an alias in the networks that both services share. All services there can
/// resolve it, so it must not be the name of a third one.
pub(super) fn link_names(file: &ComposeFile) -> Result<LinkNames<'_>> {
    let mut owners: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (key, service) in &file.services {
        for (network, settings) in &service.networks {
            for name in settings.aliases.iter().chain([key, &service.container_name]) {
                owners.entry((network, name)).or_default().insert(key);
            }
        }
    }
    let mut names = LinkNames::new();
    for (key, service) in &file.services {
        let error = |problem: Problem| problem.at(format!("services.{key}.links"));
        for (other, name) in service.links.iter().map(|link| split_link(link)) {
            let Some(linked) = file.services.get(other) else { continue };
            let shared: Vec<&String> =
                service.networks.keys().filter(|network| linked.networks.contains_key(*network)).collect();
            if shared.is_empty() {
                return Err(error(Problem::Unsupported("linked services need a common network")));
            }
            for network in shared.into_iter().filter(|_| name != other) {
                let owners = owners.entry((network, name)).or_default();
                if !owners.is_empty() && !owners.contains(other) {
                    return Err(error(Problem::NameInUse(name.to_owned())));
                }
                owners.insert(other);
                names.entry((other, network)).or_default().insert(name);
            }
        }
    }
    Ok(names)
}

impl Converter<'_> {
    pub(super) fn network(&mut self, key: &str, network: &ComposeNetwork) -> Result<()> {
        match network.driver.as_str() {
            "" | "overlay" => {}
            "bridge" => self.note("driver", "the bridge becomes an overlay network, which connects the nodes"),
            _ => {
                let advice = "a stack creates overlay networks; create this one with `skep network create`, and mark it as external";
                return Err(Problem::Unsupported(advice).at("driver"));
            }
        }
        let subnet = |subnet: &NetworkSubnet| IpamConfig {
            subnet: given(subnet.subnet.clone()),
            ip_range: given(subnet.ip_range.clone()),
            gateway: given(subnet.gateway.clone()),
            auxiliary_addresses: options(&subnet.aux_addresses),
        };
        let has_ipv6 = network.enable_ipv6 == Some(true);
        let (subnets, unused): (Vec<_>, Vec<_>) =
            network.ipam.config.iter().partition(|config| has_ipv6 || !config.subnet.contains(':'));
        if !unused.is_empty() {
            self.ignore("ipam.config", "the network uses its IPv6 subnet only with `enable_ipv6: true`");
        }
        let ipam = given(Ipam {
            driver: given(network.ipam.driver.clone()).filter(|driver| driver != "default"),
            config: given(subnets.into_iter().map(subnet).collect()),
            options: options(&network.ipam.options),
        });
        let request = NetworkCreateRequest {
            name: self.name(key, &network.name, false)?,
            driver: Some("overlay".to_owned()),
            options: options(&self.overlay_options(&network.driver_opts)?),
            labels: Some(self.labels(&network.labels)),
            internal: Some(network.internal),
            attachable: Some(network.attachable),
            enable_ipv4: network.enable_ipv4,
            enable_ipv6: Some(has_ipv6),
            ipam: ipam.map(|ipam| Ipam { driver: ipam.driver.clone().or_else(|| Some("default".to_owned())), ..ipam }),
            ..NetworkCreateRequest::default()
        };
        self.document.networks.push(request);
        Ok(())
    }

    /// The options without those of bridges. Most of these restrict the traffic, which an overlay network would not do.
    fn overlay_options(&mut self, all: &TextMap) -> Result<TextMap> {
        let mut kept = TextMap::new();
        for (name, value) in all {
            let key = format!("driver_opts.{name}");
            match (name.strip_prefix(BRIDGE_OPTION), value.as_str()) {
                (None, _) => drop(kept.insert(name.clone(), value.clone())),
                (Some("enable_icc" | "enable_ip_masquerade"), "true" | "1")
                | (Some("host_binding_ipv4"), "0.0.0.0") => {}
                (Some("name"), _) => self.ignore(&key, "an overlay network has no bridge among the links of the node"),
                (Some(_), _) => {
                    let advice =
                        "it is for bridges; use `internal`, addresses in `ports`, or the label skep.allow-callers";
                    return Err(Problem::Unsupported(advice).at(key));
                }
            }
        }
        Ok(kept)
    }

    /// The networks of a service, with its names in them.
    pub(super) fn attachments(&mut self, key: &str, service: &ComposeService) -> Result<Vec<NetworkAttachmentConfig>> {
        if !service.network_mode.is_empty() {
            return Ok(vec![self.network_mode(service)?]);
        }
        let mut attachments = Vec::new();
        for (network, settings) in &service.networks {
            let undefined = || Problem::Undefined { kind: "network", name: network.clone() }.at("networks");
            let defined = self.file.networks.get(network).ok_or_else(undefined)?;
            let target = self.name(network, &defined.name, defined.external)?;
            let linked = self.links.get(&(key, network.as_str())).into_iter().flatten().copied();
            let mut aliases = settings.aliases.clone();
            for name in [key, &service.container_name].into_iter().chain(linked) {
                if !name.is_empty() && !aliases.iter().any(|alias| alias == name) {
                    self.files.budget.spend(name.len())?;
                    aliases.push(name.to_owned());
                }
            }
            attachments.push(NetworkAttachmentConfig {
                aliases: (!PREDEFINED.contains(&target.as_str())).then_some(aliases),
                target: Some(target),
                driver_opts: options(&settings.driver_opts),
            });
        }
        Ok(attachments)
    }

    fn network_mode(&mut self, service: &ComposeService) -> Result<NetworkAttachmentConfig> {
        let refused = |problem: Problem| Err(problem.at("network_mode"));
        let target = match service.network_mode.as_str() {
            _ if !service.networks.is_empty() => return refused(Problem::Contradicts("networks")),
            "none" => {
                return refused(Problem::Unsupported("give the service a network of its own with `internal: true`"));
            }
            mode if mode.contains(':') => {
                return refused(Problem::Unsupported(
                    "tasks can't share a network namespace; connect both to a network",
                ));
            }
            "default" => "bridge",
            network => network,
        };
        if !service.container_name.is_empty() {
            self.ignore("container_name", "with network_mode, services have no names");
        }
        Ok(NetworkAttachmentConfig { target: Some(target.to_owned()), ..NetworkAttachmentConfig::default() })
    }

    pub(super) fn ports(&mut self, service: &ComposeService) -> Result<Vec<NewPort>> {
        if service.network_mode != "host" {
            let is_internal = |key: &String| self.file.networks.get(key).is_some_and(|network| network.internal);
            if !service.ports.is_empty() && !service.networks.is_empty() && service.networks.keys().all(is_internal) {
                self.note("ports", "they are published although all networks of the service are internal; Compose would not publish them");
            }
            return service.ports.iter().map(|port| self.port(port)).collect();
        }
        // With the node's network, Compose publishes nothing either. An address would suggest a limit that does not
        // exist.
        if service.ports.iter().any(|port| !["", "0.0.0.0", "::"].contains(&port.host_ip.as_str())) {
            return Err(
                Problem::Contradicts("network_mode: host, where the container chooses its own addresses").at("ports")
            );
        }
        if !service.ports.is_empty() {
            self.ignore("ports", "with network_mode: host, the program opens the ports of the node itself");
        }
        Ok(Vec::new())
    }

    fn port(&mut self, port: &ComposePort) -> Result<NewPort> {
        if port.target == 0 {
            return Err(Problem::Expected("the port of the container").at("ports.target"));
        }
        let published = short::range(if port.published.is_empty() { "0" } else { &port.published });
        let published =
            published.ok_or_else(|| Problem::invalid("port", &port.published, "8080").at("ports.published"))?;
        if published.len() > 1 {
            self.note("ports", format!("of the range {}, port {} is published", port.published, published.start()));
        }
        let address = given(port.host_ip.as_str()).map(skep_common::labels::ports::address).transpose();
        let config = EndpointPortConfig {
            name: None,
            target_port: Some(port.target.into()),
            published_port: Some((*published.start()).into()),
            protocol: Some(match port.protocol {
                None | Some(PortProtocol::Tcp) => Protocol::TCP,
                Some(PortProtocol::Udp) => Protocol::UDP,
                Some(PortProtocol::Sctp) => Protocol::SCTP,
            }),
            publish_mode: Some(if port.mode == Some(PortPublishMode::Host) {
                PublishMode::HOST
            } else {
                PublishMode::INGRESS
            }),
        };
        let invalid = |_| Problem::invalid("address", &port.host_ip, "127.0.0.1 or ::1").at("ports.host_ip");
        Ok(NewPort { config, address: address.map_err(invalid)? })
    }
}
