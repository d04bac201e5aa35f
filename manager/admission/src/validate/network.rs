//! Validates a new network, and chooses its subnet, gateway and VNI.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{Ipv4Net, Ipv6Net};
use skep_common::labels::Object;
use skep_common::{Hinted, Ipv6Range, Subnet};
use skep_domain::allocate;
use skep_proto::id::{NetworkId, ServiceId};
use skep_proto::v1::{Annotations, Driver, IpamConfig, Ipv6, Network, NetworkSpec, Service};
use skep_state::subnet::{parse_address, parse_subnet, subnets_of};
use skep_state::{Owner, State, UsePeriod};

use super::error::{Error, invalid};
use super::fields::{MAX_NAME, annotations, check_name};
use super::labels;
use super::usage::{User, check_unused, users};

/// Names of networks that exist on each node.
const RESERVED: [&str; 5] = ["bridge", "default", "docker_gwbridge", "host", "none"];
/// Maximum number of subnets of a network.
const MAX_SUBNETS: usize = 16;
/// Maximum prefix length of a subnet. Smaller subnets have no addresses for tasks.
const MAX_PREFIX: u8 = 29;

/// The reason why services can't use a network that exists on each node. `None` for other names.
pub fn only_overlay(name: &str) -> Option<Hinted> {
    let why = "it exists on a single node, and services need overlay networks";
    RESERVED.contains(&name).then(|| Hinted::new(why, "create one, or omit the network"))
}

/// Ranges that can't be used for networks (RFC 6890).
const SPECIAL_RANGES: [(Ipv4Net, &str); 4] = [
    (Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8), "unspecified"),
    (Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8), "loopback"),
    (Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16), "link-local"),
    (Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3), "multicast or reserved"),
];

/// The ingress network of a new cluster. It gets the first subnet of the default pool, 10.0.0.0/24.
pub fn default_ingress() -> NetworkSpec {
    NetworkSpec {
        annotations: Some(Annotations::named("ingress")),
        driver: Some(Driver { name: "overlay".to_owned(), ..Driver::default() }),
        ingress: true,
        ..NetworkSpec::default()
    }
}

/// Validates a new network and chooses its fixed properties.
pub fn network(state: &State, mut spec: NetworkSpec, id: &NetworkId) -> Result<Network, Error> {
    let name = annotations(spec.annotations.as_ref())?.name.clone();
    labels::check(Object::Network, &spec.annotations().labels, &[])?;
    check_name("Name", &name, MAX_NAME, "-_.")?;
    if only_overlay(&name).is_some() {
        return Err(invalid(
            "Name",
            Hinted::new(format!("{name} is the name of a predefined network"), "choose another name"),
        ));
    }
    let named = |network: &Network| network.name() == name;
    if state.networks().any(|network| !network.removing && named(network)) {
        return Err(Error::NameInUse { kind: "network with name", name });
    }
    let driver = spec.driver.get_or_insert_default();
    if driver.name.is_empty() {
        "overlay".clone_into(&mut driver.name);
    }
    if driver.name != "overlay" {
        return configured_by_nodes(spec, id);
    }
    if !spec.config_from.is_empty() {
        return Err(invalid("ConfigFrom", "an overlay network has one subnet for all nodes: leave it out"));
    }
    if spec.ipv6_only && !spec.ipv6 {
        return Err(invalid("EnableIPv4", "a network needs IPv4 or IPv6: enable one of them"));
    }
    if spec.internal && spec.ingress {
        return Err(invalid("Internal", "an ingress network can't be internal: published ports enter through it"));
    }
    if spec.ingress {
        if let Some(other) = state.ingress() {
            return Err(invalid(
                "Ingress",
                format!("there is an ingress network already ({}): remove it first", other.id),
            ));
        }
        if spec.attachable {
            return Err(invalid("Ingress", "an ingress network can't be attachable"));
        }
    }
    skep_proto::network::mtu(&spec.driver().options).map_err(|why| invalid("Options", why.to_string()))?;
    let (config, more, ipv6_config) = ipam(&spec)?;
    let plan = allocate::plan_network(state, &config, &more).map_err(|error| match error {
        allocate::NetworkError::Overlap { removing: true, .. } => Error::UsersStopping(error.to_string()),
        error => invalid("IPAM.Config", error.with_hint()),
    })?;
    check_inside(&config, plan.subnet)?;
    more.iter().zip(&plan.more).try_for_each(|(config, subnet)| check_inside(config, subnet.trunc()))?;
    let ipv6 = if spec.ipv6 { Some(ipv6(state, id, &spec, &ipv6_config, &plan)?) } else { None };
    Ok(network_of(id, spec, plan, ipv6))
}

/// Checks that a host with these networks can join the cluster.
pub fn joining(state: &State, networks: &[String]) -> Result<(), Error> {
    allocate::can_join(state, networks).map_err(|error| Error::InUse(error.with_hint()))
}

/// Validates a network for which each node has a different subnet.
fn configured_by_nodes(spec: NetworkSpec, id: &NetworkId) -> Result<Network, Error> {
    let driver = spec.driver().name.as_str();
    if !["bridge", "macvlan", "ipvlan"].contains(&driver) {
        let why = format!("`{driver}` is not supported in a swarm: use overlay, bridge, macvlan or ipvlan");
        return Err(invalid("Driver", why));
    }
    if spec.config_from.is_empty() {
        let why = format!(
            "a {driver} network of a swarm takes subnet and options from a network of each node: create one there with \
             --config-only, and name it here with --config-from"
        );
        return Err(invalid("ConfigFrom", why));
    }
    if spec.ingress || spec.attachable || spec.ipv6 || !spec.ipam().configs.is_empty() {
        let why = "--ingress, --attachable, --ipv6 and subnets are not possible with --config-from: leave them out";
        return Err(invalid("ConfigFrom", why));
    }
    Ok(Network { id: id.to_string(), spec: Some(spec), ..Network::default() })
}

/// Chooses the IPv6 prefix of a new network.
fn ipv6(
    state: &State,
    id: &NetworkId,
    spec: &NetworkSpec,
    config: &IpamConfig,
    plan: &allocate::NetworkPlan,
) -> Result<Ipv6, Error> {
    let wrong = |text: String| invalid("IPAM.Config.Subnet", text);
    let mut range =
        Ipv6Range::of_network(id.as_str(), &config.subnet, plan.subnet).map_err(|error| wrong(error.to_string()))?;
    let prefix = range.prefix();
    let others =
        state.networks().filter_map(|network| Some((network, network.ipv6.as_ref()?.prefix.parse::<Ipv6Net>().ok()?)));
    for (network, other) in others {
        if other.contains(&prefix) || prefix.contains(&other) {
            let name = network.name();
            let why = format!("{prefix} overlaps with {other} of network {name}");
            return Err(wrong(Hinted::new(why, "choose another prefix").into()));
        }
    }
    let mut ipv6 = Ipv6 { prefix: prefix.to_string(), only: spec.ipv6_only, ..Ipv6::default() };
    if !config.range.is_empty() {
        range = config.range.parse().ok().and_then(|part| range.within(part)).ok_or_else(|| {
            let longest = 96 + plan.subnet.prefix_len();
            let why =
                format!("`{}` is not a range in {prefix} with a prefix length of at most {longest}", config.range);
            invalid("IPAM.Config.IPRange", why)
        })?;
        ipv6.range.clone_from(&config.range);
    }
    if !config.gateway.is_empty() {
        let gateway = usable_ipv6("IPAM.Config.Gateway", &config.gateway, prefix)?;
        // Nodes derive the default gateway themselves.
        if plan.gateway.parse().map(|ipv4| range.address(ipv4)) != Ok(gateway) {
            ipv6.gateway = gateway.to_string();
        }
    }
    for (name, address) in &config.reserved {
        ipv6.reserved.insert(name.clone(), usable_ipv6("IPAM.Config.AuxiliaryAddresses", address, prefix)?.to_string());
    }
    Ok(ipv6)
}

fn usable_ipv6(field: &str, text: &str, prefix: Ipv6Net) -> Result<Ipv6Addr, Error> {
    let address =
        text.parse().ok().filter(|address: &Ipv6Addr| prefix.contains(address) && *address != prefix.network());
    address.ok_or_else(|| invalid(field, format!("`{text}` is not a usable address in {prefix}")))
}

fn network_of(id: &NetworkId, spec: NetworkSpec, plan: allocate::NetworkPlan, ipv6: Option<Ipv6>) -> Network {
    Network {
        id: id.to_string(),
        spec: Some(spec),
        vni: plan.vni,
        subnet: plan.subnet.to_string(),
        gateway: plan.gateway,
        more_subnets: plan.more.iter().map(ToString::to_string).collect(),
        ipv6,
        ..Network::default()
    }
}

/// The configurations of the first IPv4 subnet, of further ones, and of IPv6 addresses.
fn ipam(spec: &NetworkSpec) -> Result<(IpamConfig, Vec<IpamConfig>, IpamConfig), Error> {
    let Some(ipam) = &spec.ipam else { return Ok(Default::default()) };
    if !matches!(ipam.driver.as_str(), "" | "default") {
        return Err(invalid("IPAM.Driver", format!("`{}` is not supported: use default", ipam.driver)));
    }
    let (v6, v4): (Vec<_>, Vec<_>) = ipam.configs.iter().cloned().partition(|config| config.subnet.contains(':'));
    if v6.len() > 1 || (v4.len() > 1 && (spec.ipv6 || spec.ingress)) {
        let why = "only an overlay network without IPv6, which is not the ingress network, can have several subnets: give one";
        return Err(invalid("IPAM.Config", why));
    }
    if v4.len() > MAX_SUBNETS {
        return Err(invalid("IPAM.Config", format!("a network can have at most {MAX_SUBNETS} subnets")));
    }
    let v6 = v6.into_iter().next().unwrap_or_default();
    if !v6.subnet.is_empty() && !spec.ipv6 {
        return Err(invalid("IPAM.Config.Subnet", format!("{} is for IPv6: give --ipv6 too", v6.subnet)));
    }
    let mut v4 = v4.into_iter().map(ipv4_config).collect::<Result<Vec<_>, _>>()?.into_iter();
    let first = v4.next().unwrap_or_default();
    let more: Vec<IpamConfig> = v4.collect();
    if !more.is_empty() && (first.subnet.is_empty() || more.iter().any(|config| config.subnet.is_empty())) {
        return Err(invalid("IPAM.Config.Subnet", "with several IPAM configurations, each one must specify a subnet"));
    }
    Ok((first, more, v6))
}

fn ipv4_config(config: IpamConfig) -> Result<IpamConfig, Error> {
    if config.subnet.is_empty() {
        if config.gateway.is_empty() && config.range.is_empty() && config.reserved.is_empty() {
            return Ok(config);
        }
        return Err(invalid(
            "IPAM.Config.Subnet",
            "a subnet is required when gateway, range or reserved addresses are given",
        ));
    }
    let subnet = parse_subnet(&config.subnet).map_err(|error| invalid("IPAM.Config.Subnet", format!("{error}")))?;
    if subnet.prefix_len() > MAX_PREFIX {
        return Err(invalid("IPAM.Config.Subnet", format!("{subnet} is too small: /{MAX_PREFIX} is the smallest")));
    }
    if subnet.prefix_len() < 8 {
        return Err(invalid("IPAM.Config.Subnet", format!("{subnet} is too large: /8 is the largest")));
    }
    for (kept, what) in SPECIAL_RANGES {
        if kept.overlaps(&subnet) {
            return Err(invalid("IPAM.Config.Subnet", format!("{subnet} holds {what} addresses: give another one")));
        }
    }
    Ok(config)
}

fn check_inside(config: &IpamConfig, subnet: Ipv4Net) -> Result<(), Error> {
    let inside = |field: &str, text: &str| match text.parse::<Ipv4Addr>() {
        Ok(address) if subnet.contains(&address) && address != subnet.network() && address != subnet.broadcast() => {
            Ok(())
        }
        _ => Err(invalid(field, format!("`{text}` is not a usable address in {subnet}"))),
    };
    if !config.gateway.is_empty() {
        inside("IPAM.Config.Gateway", &config.gateway)?;
    }
    for address in config.reserved.values() {
        inside("IPAM.Config.AuxiliaryAddresses", address)?;
    }
    if !config.range.is_empty() {
        let range = parse_subnet(&config.range).map_err(|error| invalid("IPAM.Config.IPRange", format!("{error}")))?;
        if !subnet.contains(&range) {
            return Err(invalid("IPAM.Config.IPRange", format!("{range} does not lie in {subnet}")));
        }
    }
    Ok(())
}

/// Checks that a container can get an address on a network.
///
/// # Errors
/// The network is full, and can't get another subnet.
pub fn free_address(state: &State, network: &Network) -> Result<(), Error> {
    allocate::lack_of_addresses(state, network.id()).map_or(Ok(()), |why| Err(Error::InUse(why.to_string())))
}

/// Checks the address that a user chose for a container; empty: any address. A restarted container may still own the
/// address.
pub(super) fn check_address(state: &State, network: &Network, address: &str, container: &str) -> Result<(), Error> {
    const FIELD: &str = "IPAMConfig.IPv4Address";
    if address.is_empty() {
        return Ok(());
    }
    let name = network.name();
    let parsed = address.parse::<Ipv4Addr>().ok();
    let usable = |subnet: &Ipv4Net, address: &Ipv4Addr| {
        subnet.contains(address) && *address != subnet.network() && *address != subnet.broadcast()
    };
    let Some(parsed) = parsed.filter(|address| subnets_of(network).any(|subnet| usable(&subnet, address))) else {
        let subnets: Vec<String> = subnets_of(network).map(|subnet| subnet.to_string()).collect();
        let why = format!("`{address}` is not a usable address of network {name}, which has {}", subnets.join(" and "));
        return Err(invalid(FIELD, why));
    };
    if allocate::reserved_addresses(network).any(|reserved| reserved == u32::from(parsed)) {
        return Err(invalid(
            FIELD,
            Hinted::new(format!("{address} is reserved in network {name}"), "choose another address"),
        ));
    }
    check_free(state, network, parsed.into(), address, container)
}

/// Like [`check_address`], for IPv6.
pub(super) fn check_ipv6_address(
    state: &State,
    network: &Network,
    address: &str,
    container: &str,
) -> Result<(), Error> {
    const FIELD: &str = "IPAMConfig.IPv6Address";
    if address.is_empty() {
        return Ok(());
    }
    let name = network.name();
    let Some((ipv6, prefix)) = network.ipv6.as_ref().and_then(|ipv6| Some((ipv6, ipv6.prefix.parse().ok()?))) else {
        return Err(invalid(
            FIELD,
            Hinted::new(format!("network {name} has no IPv6 addresses"), "create it with --ipv6"),
        ));
    };
    let parsed = usable_ipv6(FIELD, address, prefix)?;
    let derived_from = allocate::derived_from(network, address);
    let is_gateway =
        ipv6.gateway.is_empty() && derived_from.is_some() && derived_from == parse_address(&network.gateway);
    if is_gateway || ipv6.reserved.values().chain([&ipv6.gateway]).any(|other| other.parse() == Ok(parsed)) {
        let why = format!("{address} is reserved in network {name}");
        return Err(invalid(FIELD, Hinted::new(why, "choose another address")));
    }
    let has_it = |service: &&Arc<Service>| {
        let mut networks = service.spec().task().networks.iter();
        service.attached_container() != Some(container)
            && networks.any(|other| other.target == network.id && other.ipv6_address.parse() == Ok(parsed))
    };
    match (state.services().find(has_it), derived_from) {
        (Some(other), _) => Err(in_use(network, address, &user(state, other.id()))),
        (None, Some(ipv4)) => check_free(state, network, ipv4, address, container),
        (None, None) => Ok(()),
    }
}

/// Checks that only this container owns an IPv4 address. `address`: the address that the user chose.
fn check_free(state: &State, network: &Network, ipv4: u32, address: &str, container: &str) -> Result<(), Error> {
    let holder = match state.address_owner(network.id(), ipv4) {
        None => return Ok(()),
        Some(Owner::Node(id)) => format!("node {id}"),
        Some(Owner::Service(id)) => user(state, id),
        Some(Owner::Task(id)) => {
            let service = state.task(id).map(|task| task.service_id().to_owned()).unwrap_or_default();
            if state.service(&service).is_some_and(|service| service.attached_container() == Some(container)) {
                return Ok(());
            }
            user(state, &service)
        }
    };
    Err(in_use(network, address, &holder))
}

fn in_use(network: &Network, address: &str, holder: &str) -> Error {
    let why = format!("{address} is in use on network {} by {holder}", network.name());
    Error::InUse(Hinted::new(why, "choose another address").into())
}

/// The name of a service for messages, or of the container whose attachment it represents.
fn user(state: &State, service_id: &ServiceId) -> String {
    let Some(service) = state.service(service_id) else { return format!("service {service_id}") };
    User::of(state, &service).described()
}

/// Checks that the network is not in use.
pub fn network_removal(state: &State, network: &Network) -> Result<(), Error> {
    let mut users = users(state, UsePeriod::WhileRunning, |task| {
        task.networks.iter().any(|attachment| attachment.target == network.id)
    });
    if network.spec().ingress {
        let publishes = |service: &&Arc<Service>| !service.removing && allocate::uses_ingress(service.spec());
        users.extend(state.services().filter(publishes).map(|service| User::of(state, service)));
    }
    users.extend(
        state
            .services()
            .filter(|service| service.removing && has_address(service, network.id()))
            .map(|service| User::of(state, service)),
    );
    users.sort();
    users.dedup();
    check_unused(&users, User::described, |users| format!("network {} is in use by {users}", network.name()))
}

/// Whether the service has a virtual IP address on the network. A service that is being removed keeps it until the
/// planner removes the service, one round after its last task has ended.
fn has_address(service: &Service, network: &NetworkId) -> bool {
    service
        .endpoint()
        .virtual_ips
        .iter()
        .any(|virtual_ip| virtual_ip.network_id() == network && !virtual_ip.address.is_empty())
}
