//! Converts networks: those of the swarm, and the local ones of each node.

use std::collections::BTreeMap;
use std::hash::Hasher;

use bollard_stubs::models;
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use skep_proto::id::{NetworkId, OwnedNetworkId};
use skep_proto::network::subnet_of;
use skep_proto::v1;

use super::{Error, lossless, map_in, map_out, some_map, some_text, write};
use crate::protocol::clock::rfc3339;

/// The swarm's networks by id.
pub type Networks = BTreeMap<OwnedNetworkId, v1::Network>;

/// A task's addresses on a network, with prefix lengths as in `10.0.4.2/24`, IPv4 first.
pub(super) fn with_prefix(networks: &Networks, network_id: &NetworkId, address: &str) -> Vec<String> {
    let network = networks.get(network_id);
    let subnet = |network: &v1::Network| subnet_of(&network.subnet, &network.more_subnets, address);
    let ipv6 = network.and_then(|network| network.ipv6.as_ref());
    let shown = skep_proto::network::shown(ipv6, &network.map(subnet).unwrap_or_default(), address);
    // The network was just removed. Assume the most common prefix length.
    if shown.is_empty() { vec![format!("{address}/24")] } else { shown.iter().map(ToString::to_string).collect() }
}

/// The driver of the swarm's networks.
const OVERLAY: &str = "overlay";

/// Driver option in which clients expect a network's VNI.
const VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// Removes the IPv6 subnets of a request that does not enable IPv6, which Docker accepts and does not use. Returns a
/// warning for each.
pub(crate) fn take_unused_ipv6(model: &mut models::NetworkCreateRequest) -> Vec<String> {
    let configs = model.ipam.as_mut().and_then(|ipam| ipam.config.as_mut());
    let Some(configs) = configs.filter(|_| model.enable_ipv6 != Some(true)) else { return Vec::new() };
    let is_ipv6 = |subnet: &String| subnet.parse::<ipnet::Ipv6Net>().is_ok();
    let unused = configs.extract_if(.., |config| config.subnet.as_ref().is_some_and(is_ipv6));
    unused.filter_map(|config| config.subnet).map(|subnet| format!("{subnet} has no effect without --ipv6")).collect()
}

/// Converts a request for a network of the swarm.
///
/// # Errors
/// An unsupported driver or field, or an invalid value.
pub fn request_in(mut model: models::NetworkCreateRequest) -> Result<v1::NetworkSpec, Error> {
    if model.name.is_empty() {
        return Err(Error::value("Name", "give the network a name"));
    }
    if model.scope.as_deref() == Some("swarm") && matches!(model.driver.as_deref(), None | Some("" | "default")) {
        model.driver = Some("bridge".to_owned());
    }
    let given = write(&model);
    let driver = model.driver.unwrap_or_default();
    let config_from = model.config_from.and_then(|config| config.network).unwrap_or_default();
    if driver != OVERLAY && !["bridge", "macvlan", "ipvlan"].contains(&driver.as_str()) {
        return Err(Error::value(
            "Driver",
            format!("unknown driver {driver:?}; use bridge, overlay, macvlan or ipvlan"),
        ));
    }
    let spec = v1::NetworkSpec {
        annotations: super::annotations(Some(model.name), model.labels),
        driver: Some(v1::Driver { name: driver, options: map_in(model.options) }),
        ipam: model.ipam.map(ipam_in),
        internal: model.internal.unwrap_or(false),
        attachable: model.attachable.unwrap_or(false),
        ingress: model.ingress.unwrap_or(false),
        ipv6: model.enable_ipv6.unwrap_or(false),
        ipv6_only: model.enable_ipv4 == Some(false),
        config_from,
    };
    lossless::check(&given, &write(&request_model(&spec)))?;
    Ok(spec)
}

fn driver_of(spec: &v1::NetworkSpec) -> String {
    spec.driver.as_ref().map_or(OVERLAY, |driver| driver.name.as_str()).to_owned()
}

fn request_model(spec: &v1::NetworkSpec) -> models::NetworkCreateRequest {
    let annotations = spec.annotations.clone().unwrap_or_default();
    models::NetworkCreateRequest {
        name: annotations.name,
        driver: Some(driver_of(spec)),
        config_from: Some(models::ConfigReference { network: some_text(&spec.config_from) }),
        scope: Some("swarm".to_owned()),
        internal: Some(spec.internal),
        attachable: Some(spec.attachable),
        ingress: Some(spec.ingress),
        ipam: spec.ipam.as_ref().map(ipam_out),
        enable_ipv4: Some(!spec.ipv6_only),
        enable_ipv6: Some(spec.ipv6),
        options: spec.driver.as_ref().and_then(|driver| some_map(&driver.options)),
        labels: some_map(&annotations.labels),
        ..Default::default()
    }
}

fn ipam_in(model: models::Ipam) -> v1::Ipam {
    let config = |config: models::IpamConfig| v1::IpamConfig {
        subnet: config.subnet.unwrap_or_default(),
        range: config.ip_range.unwrap_or_default(),
        gateway: config.gateway.unwrap_or_default(),
        reserved: map_in(config.auxiliary_addresses),
    };
    v1::Ipam {
        driver: model.driver.unwrap_or_default(),
        options: map_in(model.options),
        configs: model.config.unwrap_or_default().into_iter().map(config).collect(),
    }
}

fn ipam_out(ipam: &v1::Ipam) -> models::Ipam {
    let config = |config: &v1::IpamConfig| models::IpamConfig {
        subnet: some_text(&config.subnet),
        ip_range: some_text(&config.range),
        gateway: some_text(&config.gateway),
        auxiliary_addresses: some_map(&config.reserved),
    };
    models::Ipam {
        driver: Some(if ipam.driver.is_empty() { "default".to_owned() } else { ipam.driver.clone() }),
        options: some_map(&ipam.options),
        config: Some(ipam.configs.iter().map(config).collect()),
    }
}

/// The IPAM configuration of a network's IPv6 subnet. `subnet`, `gateway`: those for IPv4.
fn ipv6_config(ipv6: &v1::Ipv6, subnet: &str, gateway: &str) -> models::IpamConfig {
    let gateway = skep_proto::network::shown_with(Some(ipv6), subnet, gateway, &ipv6.gateway);
    models::IpamConfig {
        subnet: Some(ipv6.prefix.clone()),
        gateway: gateway.last().map(|gateway| gateway.addr().to_string()),
        ip_range: some_text(&ipv6.range),
        auxiliary_addresses: some_map(&ipv6.reserved),
    }
}

/// A network of the swarm as in `GET /networks/{id}`.
pub fn network_out(network: &v1::Network) -> Value {
    let spec = network.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.clone().unwrap_or_default();
    let mut options = spec.driver.as_ref().map(|driver| driver.options.clone()).unwrap_or_default();
    if network.vni != 0 {
        options.insert(VNI_OPTION.to_owned(), network.vni.to_string());
    }
    let mut ipam = ipam_out(spec.ipam.as_ref().unwrap_or(&v1::Ipam::default()));
    let is_ipv4 = |config: &&models::IpamConfig| config.subnet.as_ref().is_none_or(|subnet| !subnet.contains(':'));
    let in_force = models::IpamConfig {
        subnet: some_text(&network.subnet),
        gateway: some_text(&network.gateway),
        ..ipam.config.iter().flatten().find(is_ipv4).cloned().unwrap_or_default()
    };
    let ipv6 = network.ipv6.as_ref().map(|ipv6| ipv6_config(ipv6, &network.subnet, &network.gateway));
    let has_ipv4 = !spec.ipv6_only && !network.subnet.is_empty();
    // For additional subnets, the request may have left out the gateway. Those of a network that has grown are not in
    // the request.
    let mut requested = ipam.config.iter().flatten().filter(is_ipv4).skip(1);
    let more = network.more_subnets.iter().filter_map(|subnet| subnet.parse::<Ipv4Net>().ok()).map(|gateway| {
        let (subnet, gateway) = (Some(gateway.trunc().to_string()), Some(gateway.addr().to_string()));
        models::IpamConfig { subnet, gateway, ..requested.next().cloned().unwrap_or_default() }
    });
    let ipv4 = [in_force].into_iter().filter(|_| has_ipv4).chain(more);
    ipam.config = Some(ipv4.chain(ipv6).collect());
    let mut value = write(&models::NetworkInspect {
        name: Some(annotations.name),
        id: Some(network.id.clone()),
        created: Some(rfc3339(network.meta.as_ref().map_or(0, |meta| meta.created_ns))),
        scope: Some("swarm".to_owned()),
        driver: Some(driver_of(&spec)),
        enable_ipv4: Some(!spec.ipv6_only),
        enable_ipv6: Some(spec.ipv6),
        ipam: Some(ipam),
        internal: Some(spec.internal),
        attachable: Some(spec.attachable),
        ingress: Some(spec.ingress),
        config_from: Some(models::ConfigReference { network: Some(spec.config_from.clone()) }),
        config_only: Some(false),
        containers: Some(Default::default()),
        options: Some(map_out(&options)),
        labels: Some(map_out(&annotations.labels)),
        ..Default::default()
    });
    // Some clients require this member.
    if let Some(ipam) = value.get_mut("IPAM").and_then(Value::as_object_mut) {
        ipam.entry("Options").or_insert(Value::Null);
    }
    value
}

/// A network of the swarm as a worker knows it. The members that only managers know are left out.
pub(crate) fn assigned_network_out(assigned: v1::NetworkAssignment) -> Value {
    let v1::NetworkAssignment { id, name, vni, subnet, ingress, internal, driver_options, ipv6, more_subnets } =
        assigned;
    let spec = v1::NetworkSpec {
        annotations: super::annotations(Some(name), None),
        driver: Some(v1::Driver { name: OVERLAY.to_owned(), options: driver_options }),
        internal,
        ingress,
        ipv6: ipv6.is_some(),
        ipv6_only: ipv6.as_ref().is_some_and(|ipv6| ipv6.only),
        ..v1::NetworkSpec::default()
    };
    // An assignment repeats the first subnet among the further ones.
    let more_subnets = more_subnets.into_iter().skip(1).collect();
    let network = v1::Network { id, spec: Some(spec), vni, subnet, ipv6, more_subnets, ..v1::Network::default() };
    let mut value = network_out(&network);
    if let Some(members) = value.as_object_mut() {
        members.retain(|name, _| !["Attachable", "Created", "Labels"].contains(&name.as_str()));
    }
    value
}

/// A predefined network that exists on each node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNetwork {
    /// Name.
    pub name: String,
    /// `bridge`, `host` or `null`.
    pub driver: &'static str,
    /// Subnet in CIDR notation and gateway, if the network has addresses.
    pub subnet: Option<(String, String)>,
    /// Creation time, Unix nanoseconds.
    pub created_ns: i64,
}

/// The id of a predefined network, derived from its name, which is unique on a node.
pub fn predefined_network_id(name: &str) -> String {
    // A hash with the length of other ids. It needs no cryptographic strength.
    (0_u64..4)
        .map(|seed| {
            let key = 0xcbf2_9ce4_8422_2325_u64 ^ seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut hasher = fnv::FnvHasher::with_key(key);
            hasher.write(name.as_bytes());
            format!("{:016x}", hasher.finish())
        })
        .collect()
}

impl LocalNetwork {
    /// The network's id.
    pub fn id(&self) -> String {
        predefined_network_id(&self.name)
    }

    /// The network as in `GET /networks/{id}`.
    pub fn out(&self) -> Value {
        let config: Vec<Value> =
            self.subnet.iter().map(|(subnet, gateway)| json!({ "Subnet": subnet, "Gateway": gateway })).collect();
        json!({
            "Name": self.name, "Id": self.id(), "Created": rfc3339(self.created_ns), "Scope": "local",
            "Driver": self.driver, "EnableIPv4": true, "EnableIPv6": false,
            "IPAM": { "Driver": "default", "Options": null, "Config": config },
            "Internal": false, "Attachable": false, "Ingress": false,
            "ConfigFrom": { "Network": "" }, "ConfigOnly": false,
            "Containers": {}, "Options": {}, "Labels": {},
        })
    }
}

/// The options of a network that have no effect. Docker accepts them for bridge networks.
pub fn ignored_options(new: &skep_engine::NewNetwork) -> impl Iterator<Item = &String> {
    let is_direct = !new.driver.is_empty() || new.config_only;
    new.options.keys().filter(move |name| match name.as_str() {
        "com.docker.network.driver.mtu" => false,
        "parent" | "macvlan_mode" | "ipvlan_mode" => !is_direct,
        name => !(new.driver.is_empty() && skep_engine::is_bridge_option(name)),
    })
}

/// Converts a request for a bridge network of this node; `None` if the request is for a network of the swarm.
///
/// # Errors
/// An invalid value, or a field that bridge networks do not support.
pub fn bridge_in(model: &models::NetworkCreateRequest) -> Result<Option<skep_engine::NewNetwork>, Error> {
    let mut model = model.clone();
    let driver = match model.driver.as_deref() {
        None | Some("" | "default" | "bridge") => "",
        Some(direct @ ("macvlan" | "ipvlan")) => direct,
        // A configuration belongs to its node, whatever driver it is for.
        _ if model.config_only == Some(true) => "",
        _ => return Ok(None),
    };
    if model.scope.as_deref() == Some("swarm") {
        return Ok(None);
    }
    let value = |field: &str, text: &str| Error::value(field, format!("invalid value {text:?}"));
    let mut new = skep_engine::NewNetwork {
        driver: driver.to_owned(),
        name: std::mem::take(&mut model.name),
        internal: model.internal.take().unwrap_or(false),
        attachable: model.attachable.take().unwrap_or(false),
        labels: super::map_in(model.labels.take()),
        options: super::map_in(model.options.take()),
        config_only: model.config_only.take().unwrap_or(false),
        config_from: model.config_from.take().and_then(|config| config.network).unwrap_or_default(),
        ..Default::default()
    };
    // The engine validates the other options.
    if let Some(name) = ignored_options(&new).find(|_| !new.driver.is_empty()) {
        return Err(Error::Unsupported { field: format!("Options.{name}"), value: new.options[name].clone() });
    }
    let ipam = model.ipam.take().unwrap_or_default();
    new.ipam_options = map_in(ipam.options);
    let configs = ipam.config.unwrap_or_default().into_iter();
    let is_v6 = |config: &models::IpamConfig| config.subnet.as_ref().is_some_and(|subnet| subnet.contains(':'));
    let (v6, v4): (Vec<_>, Vec<_>) = configs.partition(is_v6);
    let (mut configs, mut v6) = (v4.into_iter(), v6.into_iter());
    new.addresses.ipv6 = ipv6_in((model.enable_ipv4, model.enable_ipv6), v6.next())?;
    if let Some(config) = configs.next() {
        let parse = |text: String| text.parse().map_err(|_| value("IPAM.Config.Subnet", &text));
        new.addresses.subnet = config.subnet.map(parse).transpose()?;
        let parse = |text: String| text.parse().map_err(|_| value("IPAM.Config.Gateway", &text));
        new.addresses.gateway = config.gateway.map(parse).transpose()?;
        new.addresses.reserved = config.auxiliary_addresses.unwrap_or_default().into_iter().collect();
        let parse = |text: String| text.parse().map_err(|_| value("IPAM.Config.IPRange", &text));
        new.addresses.range = config.ip_range.filter(|range| !range.is_empty()).map(parse).transpose()?;
    }
    if configs.next().is_some() || v6.next().is_some() {
        return Err(Error::value("IPAM.Config", "a network of one node has one subnet for IPv4 and one for IPv6"));
    }
    (model.enable_ipv4, model.enable_ipv6) = (None, None);
    // These fields have no meaning for a bridge network.
    (model.driver, model.scope) = (None, None);
    super::lossless::check(&super::write(&model), &Value::Null)?;
    Ok(Some(new))
}

/// The IPv6 prefix of a local network, from the `EnableIPv4` and `EnableIPv6` fields and the IPv6 subnet's
/// configuration.
fn ipv6_in(
    (ipv4, ipv6): (Option<bool>, Option<bool>),
    config: Option<models::IpamConfig>,
) -> Result<Option<v1::Ipv6>, Error> {
    let (only, config) = (ipv4 == Some(false), config.unwrap_or_default());
    let prefix = config.subnet.unwrap_or_default();
    if ipv6 != Some(true) {
        if only {
            return Err(Error::value("EnableIPv4", "a network needs IPv4 or IPv6: enable one of them"));
        }
        // `take_unused_ipv6` has left only an invalid one.
        if !prefix.is_empty() {
            return Err(Error::value("IPAM.Config.Subnet", format!("invalid value {prefix:?}")));
        }
        return Ok(None);
    }
    // The engine validates the addresses.
    let (gateway, range) = (config.gateway.unwrap_or_default(), config.ip_range.unwrap_or_default());
    Ok(Some(v1::Ipv6 { prefix, only, gateway, range, reserved: map_in(config.auxiliary_addresses) }))
}

/// A bridge network as in `GET /networks/{id}`.
pub fn bridge_out(network: &v1::LocalNetwork) -> Value {
    let (address, prefix) = network.gateway.split_once('/').unwrap_or((&network.gateway, "32"));
    let subnet: Option<skep_net_plan::Ipv4Net> = network.gateway.parse().ok();
    let subnet = subnet.map_or_else(|| format!("{address}/{prefix}"), |subnet| subnet.trunc().to_string());
    let mut config = json!({ "Subnet": subnet, "Gateway": address });
    if !network.range.is_empty() {
        config["IPRange"] = json!(network.range);
    }
    if !network.reserved.is_empty() {
        config["AuxiliaryAddresses"] = json!(network.reserved);
    }
    let driver = match network.driver.as_str() {
        "" if network.config_only => "null",
        "" => "bridge",
        driver => driver,
    };
    let only = network.ipv6.as_ref().is_some_and(|ipv6| ipv6.only);
    let ipv6 = network.ipv6.as_ref().map(|ipv6| write(&ipv6_config(ipv6, &network.gateway, address)));
    let configs: Vec<Value> = [config].into_iter().filter(|_| !only).chain(ipv6).collect();
    json!({
        "Name": network.name, "Id": network.id, "Created": rfc3339(network.created_ns), "Scope": "local",
        "Driver": driver, "EnableIPv4": !only,
        "EnableIPv6": network.ipv6.is_some(),
        "IPAM": { "Driver": "default", "Options": some_map(&network.ipam_options), "Config": configs },
        "Internal": network.internal, "Attachable": network.attachable, "Ingress": false,
        "ConfigFrom": { "Network": "" }, "ConfigOnly": network.config_only,
        "Containers": {}, "Options": network.options, "Labels": network.labels,
    })
}
