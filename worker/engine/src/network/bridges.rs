//! Networks of this node (bridge, macvlan, ipvlan and `--config-only`): the default one, which always exists, and those
//! that users create.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use skep_common::{Ipv6Range, Subnet};
use skep_net_plan::{Bridge, Direct, Ipv4Net, Ipv6Net, IpvlanMode, MacvlanMode, Network, Sharing};
use skep_proto::time::unix_ns;
use skep_proto::v1::{Ipv6, LocalNetwork};

use crate::error::{Error, Result};
use crate::names;
use crate::network::address::{free_address, free_in_range, free_subnet};
use crate::network::bridge_options;
use crate::network::local::Local;
use crate::network::record::{DEFAULT_NETWORK, NewNetwork, gateway_of, shown_ipv6};
use crate::network::settings::{NetworkSettings, Pool};
use crate::new_id;
use crate::records::Records;

/// Names that users can't give to a network.
const RESERVED: [&str; 6] = ["default", "host", "none", "null", "ingress", "container"];
/// Name of Docker's gateway bridge, which users create with their own subnet before they join a swarm.
const DOCKERS_GATEWAY: &str = "docker_gwbridge";
/// The default MTU.
const MTU: u32 = 1500;
/// Maximum number of networks of one node. Each needs a subnet, and the default pool has 31.
const MAX_NETWORKS: usize = 256;

/// The networks that exist on this node alone.
#[derive(Debug)]
pub(crate) struct LocalNetworks {
    records: Records<LocalNetwork>,
    table: Mutex<NetworkTable>,
    /// Subnets that no network may take.
    reserved: Vec<Ipv4Net>,
    settings: NetworkSettings,
}

#[derive(Debug, Default)]
struct NetworkTable {
    networks: BTreeMap<String, Arc<LocalNetwork>>,
    /// The last address given in each network, by id.
    last: BTreeMap<String, Ipv4Addr>,
}

impl LocalNetworks {
    /// Reads the networks of the node, and creates the default one if it is missing.
    pub(crate) fn open(dir: &Path, reserved: Vec<Ipv4Net>, settings: NetworkSettings) -> Result<Self> {
        let (records, stored) = Records::<LocalNetwork>::open(dir.join("networks"), |network| &network.id)?;
        for id in stored.lost {
            tracing::error!(
                network.id = id,
                "the network's metadata was lost; create the network again, and reconnect its containers"
            );
            records.remove(&id)?;
        }
        let networks = stored.found.into_iter().map(|network| (network.id.clone(), Arc::new(network))).collect();
        let table = Mutex::new(NetworkTable { networks, ..NetworkTable::default() });
        let all = Self { records, table, reserved, settings };
        if all.find(DEFAULT_NETWORK).is_err() {
            all.add(all.settings.default_network(None), &BTreeMap::new())?;
        }
        Ok(all)
    }

    pub(crate) fn list(&self) -> Vec<Arc<LocalNetwork>> {
        self.table.lock().networks.values().cloned().collect()
    }

    /// Finds a network by id, name or unique id prefix.
    pub(crate) fn find(&self, reference: &str) -> Result<Arc<LocalNetwork>> {
        let table = self.table.lock();
        let by_name = || table.networks.values().find(|network| network.name == reference);
        if let Some(network) = table.networks.get(reference).or_else(by_name) {
            return Ok(Arc::clone(network));
        }
        let mut matching =
            table.networks.values().filter(|network| !reference.is_empty() && network.id.starts_with(reference));
        match (matching.next(), matching.next()) {
            (Some(network), None) => Ok(Arc::clone(network)),
            (Some(_), Some(_)) => Err(Error::Invalid(format!("network {reference} is ambiguous"))),
            _ => Err(Error::network(reference)),
        }
    }

    /// Creates a network. `links`: links of the node that Skep did not create, by name; true for bridges.
    pub(crate) fn create(&self, new: NewNetwork, links: &BTreeMap<String, bool>) -> Result<Arc<LocalNetwork>> {
        names::check_network(&new.name)?;
        if RESERVED.contains(&new.name.as_str()) {
            return Err(Error::Invalid(format!("the name {:?} is reserved; choose another one", new.name)));
        }
        if new.name == DOCKERS_GATEWAY {
            let text = "this name is reserved for Docker's gateway bridge; to change the subnet of Skep's own, set gateway-subnet \
                        in /etc/skep/skep.toml";
            return Err(Error::Invalid(text.to_owned()));
        }
        self.add(new, links)
    }

    fn add(&self, mut new: NewNetwork, links: &BTreeMap<String, bool>) -> Result<Arc<LocalNetwork>> {
        if !new.config_from.is_empty() {
            self.configure(&mut new)?;
        }
        let mut table = self.table.lock();
        if table.networks.values().any(|network| network.name == new.name) {
            return Err(Error::Conflict(format!("network with name {} already exists", new.name)));
        }
        if table.networks.len() >= MAX_NETWORKS {
            return Err(Error::conflict(format!("this node already has {MAX_NETWORKS} networks"), "remove one first"));
        }
        let network = Arc::new(self.record(&table, new, links, None)?);
        if let Network::Direct(direct) = shown(&network)? {
            check_parent(&direct.parent)?;
        }
        self.records.save(&network.id, &network)?;
        table.networks.insert(network.id.clone(), Arc::clone(&network));
        Ok(network)
    }

    /// The record of a new network, or of one that replaces another.
    fn record(
        &self,
        table: &NetworkTable,
        mut new: NewNetwork,
        links: &BTreeMap<String, bool>,
        replaced: Option<&LocalNetwork>,
    ) -> Result<LocalNetwork> {
        let others = || table.networks.values().filter(|other| replaced.is_none_or(|replaced| replaced.id != other.id));
        let is_bridge = new.driver.is_empty() && !new.config_only;
        if is_bridge {
            for (name, value) in &self.settings.options {
                new.options.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        let link = bridge_options::link_name(&new.options).filter(|_| is_bridge);
        let existing_bridge = link.map(|link| self.check_link(others(), links, link)).transpose()?.unwrap_or(false);
        let gateways = others().filter(|network| !network.config_only && !new.config_only);
        let gateways = gateways.filter_map(|network| network.gateway.parse().ok());
        // Macvlan and ipvlan networks use the subnet of a node's link, and so do networks on an existing bridge.
        let own = interfaces();
        let links = own.iter().filter(|(name, _)| is_bridge && link != Some(name.as_str()));
        let links = links.map(|(_, subnet)| *subnet);
        // The Linux bridge of the replaced network may still exist.
        let old = replaced.and_then(|replaced| replaced.gateway.parse().ok());
        let links = links.filter(|subnet| Some(*subnet) != old);
        let taken: Vec<Ipv4Net> = gateways.chain(self.reserved.iter().copied()).chain(links).collect();
        // If an existing bridge has an address in the subnet, that is the gateway.
        let on_bridge = own.iter().filter(|(name, _)| existing_bridge && link == Some(name.as_str()));
        let on_bridge: Vec<Ipv4Addr> = on_bridge.map(|(_, subnet)| subnet.addr()).collect();
        let in_subnet = |address: &&Ipv4Addr| new.addresses.subnet.is_some_and(|subnet| subnet.contains(*address));
        let address = new.addresses.gateway.or_else(|| on_bridge.iter().find(in_subnet).copied());
        let gateway = gateway(new.addresses.subnet, address, &taken, &self.settings.pools)?;
        if let Some(range) = new.addresses.range.filter(|range| !gateway.contains(range)) {
            return Err(Error::Invalid(format!("range {range} is not in subnet {}", gateway.trunc())));
        }
        let id = replaced.map_or_else(new_id, |replaced| replaced.id.clone());
        let prefixes = others().filter(|network| !network.config_only && !new.config_only);
        let prefixes = prefixes.filter_map(|network| Some((network.name.as_str(), network.ipv6.as_ref()?)));
        Ok(LocalNetwork {
            ipv6: new.addresses.ipv6.map(|wanted| ipv6(&id, wanted, gateway, prefixes)).transpose()?,
            id,
            name: new.name,
            created_ns: replaced.map_or_else(|| unix_ns(SystemTime::now()), |replaced| replaced.created_ns),
            gateway: gateway.to_string(),
            internal: new.internal,
            attachable: new.attachable,
            ipam_options: new.ipam_options,
            isolated: !bridge_options::connected(&new.options)?,
            mtu: bridge_options::mtu(&new.options)?.unwrap_or(MTU),
            labels: new.labels,
            options: new.options,
            driver: new.driver,
            range: new.addresses.range.map(|range| range.to_string()).unwrap_or_default(),
            reserved: new.addresses.reserved,
            config_only: new.config_only,
            existing_bridge,
            existing_gateway: on_bridge.contains(&gateway.addr()),
        })
    }

    /// Whether the node has the Linux bridge that a user names for a network.
    fn check_link<'a>(
        &self,
        mut others: impl Iterator<Item = &'a Arc<LocalNetwork>>,
        links: &BTreeMap<String, bool>,
        link: &str,
    ) -> Result<bool> {
        let has_it =
            |other: &&Arc<LocalNetwork>| !other.config_only && bridge_options::link_name(&other.options) == Some(link);
        if let Some(other) = others.find(has_it) {
            return Err(Error::Conflict(format!("bridge {link} is already used by network {}", other.name)));
        }
        match links.get(link) {
            Some(false) => Err(Error::Conflict(format!("network interface {link} of this node is not a bridge"))),
            found => Ok(found.is_some()),
        }
    }

    /// Applies changed settings to the default network. Fails if `in_use` says that a container runs on it.
    pub(crate) fn renew_default(&self, in_use: impl Fn(&str) -> bool) -> Result<()> {
        let mut table = self.table.lock();
        let Some(old) = table.networks.values().find(|network| network.name == DEFAULT_NETWORK).cloned() else {
            return Ok(());
        };
        let new = self.record(&table, self.settings.default_network(Some(&old)), &BTreeMap::new(), Some(&old))?;
        if new == *old {
            return Ok(());
        }
        if in_use(&old.id) {
            let text = "its settings have changed: stop its containers and restart the daemon to apply them";
            return Err(Error::Conflict(text.to_owned()));
        }
        shown(&new)?;
        self.records.save(&new.id, &new)?;
        table.last.remove(&new.id);
        table.networks.insert(new.id.clone(), Arc::new(new));
        Ok(())
    }

    /// Copies the subnet and options from the `--config-from` network.
    fn configure(&self, new: &mut NewNetwork) -> Result<()> {
        let config = self.find(&new.config_from)?;
        if !config.config_only || new.addresses.subnet.is_some() {
            let text = format!(
                "--config-from {}: name a network that was created with --config-only, and leave out --subnet",
                config.name
            );
            return Err(Error::Invalid(text));
        }
        let gateway = gateway_of(&config)?;
        (new.addresses.subnet, new.addresses.gateway) = (Some(gateway.trunc()), Some(gateway.addr()));
        (new.addresses.range, new.addresses.reserved) = (config.range.parse().ok(), config.reserved.clone());
        new.addresses.ipv6 = config.ipv6.clone().or(new.addresses.ipv6.take());
        new.internal = config.internal;
        new.options.extend(config.options.clone());
        Ok(())
    }

    /// Adds networks whose Linux bridge has a name that a user chose. These bridges exist without containers, too.
    pub(crate) fn add_named_bridges(&self, local: &mut Local) {
        for network in self.list().iter().filter(|network| !network.config_only) {
            if let Ok(shown) = shown(network)
                && shown.bridge().is_some_and(Bridge::is_named)
            {
                local.networks.insert(network.id.clone(), Arc::new(shown));
            }
        }
    }

    pub(crate) fn remove(&self, id: &str) -> Result<()> {
        let mut table = self.table.lock();
        self.records.remove(id)?;
        table.networks.remove(id);
        table.last.remove(id);
        Ok(())
    }

    /// Allocates an address for a container. `taken`: the addresses in use. `wanted`: the user's choice, or empty.
    /// `last`: the address of the container's last run, or empty.
    pub(crate) fn address(
        &self,
        network: &LocalNetwork,
        taken: &BTreeSet<Ipv4Addr>,
        [wanted, last]: [&str; 2],
    ) -> Result<Ipv4Addr> {
        let gateway = gateway_of(network)?;
        // Containers must not get an address that the node has on an existing bridge.
        let own = if network.existing_bridge { interfaces() } else { Vec::new() };
        let taken = &taken.iter().copied().chain(own.iter().map(|(_, subnet)| subnet.addr())).collect();
        if !wanted.is_empty() {
            if network.name == DEFAULT_NETWORK {
                let text = "user specified IP address is supported on user defined networks only";
                return Err(Error::Invalid(text.to_owned()));
            }
            return chosen(network, &gateway, taken, wanted);
        }
        // A restarted container gets its last address, unless another container uses it.
        if let Ok(last) = chosen(network, &gateway, taken, last) {
            return Ok(last);
        }
        let reserved = network.reserved.values().filter_map(|address| address.parse().ok());
        let taken = &taken.iter().copied().chain(reserved).collect();
        if let Ok(range) = network.range.parse::<Ipv4Net>() {
            return free_in_range(&gateway, &range, taken);
        }
        let mut table = self.table.lock();
        let newest = table.last.get(&network.id).copied().unwrap_or(gateway.host());
        let address = free_address(&gateway, taken, newest)?;
        table.last.insert(network.id.clone(), address);
        Ok(address)
    }
}

/// Refuses a network whose parent link does not exist.
pub(crate) fn check_parent(parent: &str) -> Result<()> {
    let links = procfs::net::dev_status().unwrap_or_default();
    let exists = |wanted: &str| links.contains_key(wanted);
    // A missing VLAN link of an existing parent is created for the first container.
    if exists(parent) || skep_netdrv::vlan_parts(parent).is_some_and(|(below, _)| exists(below)) {
        return Ok(());
    }
    Err(Error::Invalid(format!("this node has no network interface {parent}")))
}

/// The address that a user wants for a container.
fn chosen(network: &LocalNetwork, gateway: &Ipv4Net, taken: &BTreeSet<Ipv4Addr>, wanted: &str) -> Result<Ipv4Addr> {
    let address: Ipv4Addr =
        wanted.parse().map_err(|_| Error::Invalid(format!("invalid address {wanted:?}: give an IPv4 address")))?;
    let inside = gateway.contains(&address) && address != gateway.network() && address != gateway.broadcast();
    if !inside {
        return Err(Error::Invalid(format!(
            "address {address} is not a usable one of network {} ({})",
            network.name,
            gateway.trunc()
        )));
    }
    if address == gateway.host() || taken.contains(&address) {
        return Err(Error::Conflict(format!("address {address} of network {} is already in use", network.name)));
    }
    Ok(address)
}

/// The address of a new bridge, with its prefix length.
fn gateway(wanted: Option<Ipv4Net>, address: Option<Ipv4Addr>, taken: &[Ipv4Net], pools: &[Pool]) -> Result<Ipv4Net> {
    let Some(subnet) = wanted else {
        return match address {
            Some(_) => Err(Error::Invalid("--gateway needs --subnet".to_owned())),
            None => free_subnet(taken, pools),
        };
    };
    if subnet.host_count() < 2 {
        return Err(Error::Invalid(format!("subnet {subnet} has no room for a gateway and a container")));
    }
    if let Some(other) = taken.iter().find(|other| subnet.overlaps(other)) {
        return Err(Error::conflict(
            format!("subnet {subnet} overlaps {}, which this node uses already", other.trunc()),
            "choose another one",
        ));
    }
    let address = address.unwrap_or_else(|| subnet.trunc().host());
    if !subnet.contains(&address) {
        return Err(Error::Invalid(format!("gateway {address} is not in subnet {subnet}")));
    }
    Ok(subnet.with_addr(address))
}

/// The IPv6 addresses of a new network.
fn ipv6<'a>(
    id: &str,
    wanted: Ipv6,
    gateway: Ipv4Net,
    mut others: impl Iterator<Item = (&'a str, &'a Ipv6)>,
) -> Result<Ipv6> {
    let range = Ipv6Range::of_network(id, &wanted.prefix, gateway);
    let prefix = range.map_err(|error| Error::Invalid(error.to_string()))?.prefix();
    super::ipv6::check(&wanted, prefix)?;
    let overlaps = |other: &Ipv6| {
        other.prefix.parse::<Ipv6Net>().is_ok_and(|other| other.contains(&prefix) || prefix.contains(&other))
    };
    if let Some((name, other)) = others.find(|(_, other)| overlaps(other)) {
        let text = format!("subnet {prefix} overlaps {} of network {name}", other.prefix);
        return Err(Error::conflict(text, "choose another one"));
    }
    Ok(Ipv6 { prefix: prefix.to_string(), ..wanted })
}

/// The node's own interfaces and their subnets.
fn interfaces() -> Vec<(String, Ipv4Net)> {
    let subnet = |interface: if_addrs::Interface| match interface.addr {
        if_addrs::IfAddr::V4(v4) => Some((interface.name, Ipv4Net::new(v4.ip, v4.prefixlen).ok()?)),
        if_addrs::IfAddr::V6(_) => None,
    };
    let found = if_addrs::get_if_addrs().unwrap_or_default();
    found
        .into_iter()
        .filter(|interface| !matches!(interface.ip(), IpAddr::V4(ip) if ip.is_loopback()))
        .filter_map(subnet)
        .collect()
}

/// Refuses to bind ports to addresses that this node does not have.
///
/// # Errors
/// Names the first such address.
pub fn check_own(mut addresses: impl Iterator<Item = IpAddr>) -> Result<()> {
    let own = if_addrs::get_if_addrs().unwrap_or_default();
    let is_own = |address: &IpAddr| {
        address.is_loopback() || address.is_unspecified() || own.iter().any(|interface| interface.ip() == *address)
    };
    match addresses.find(|address| !is_own(address)) {
        Some(address) => {
            Err(Error::Invalid(format!("a port can't be bound to {address}: this node does not have that address")))
        }
        None => Ok(()),
    }
}

/// The network in the form that the network driver needs.
pub(crate) fn shown(network: &LocalNetwork) -> Result<Network> {
    let option = |name: &str| network.options.get(name).map_or("", String::as_str);
    let invalid =
        |name: &str, use_one: &str| Error::Invalid(format!("invalid option {name}={}: use {use_one}", option(name)));
    let sharing = match network.driver.as_str() {
        "macvlan" => Sharing::Macvlan(match option("macvlan_mode") {
            "" | "bridge" => MacvlanMode::Bridge,
            "vepa" => MacvlanMode::Vepa,
            "private" => MacvlanMode::Private,
            "passthru" => MacvlanMode::Passthru,
            _ => return Err(invalid("macvlan_mode", "bridge, vepa, private or passthru")),
        }),
        "ipvlan" => Sharing::Ipvlan(match option("ipvlan_mode") {
            "" | "l2" => IpvlanMode::L2,
            "l3" => IpvlanMode::L3,
            "l3s" => IpvlanMode::L3s,
            _ => return Err(invalid("ipvlan_mode", "l2, l3 or l3s")),
        }),
        _ => return bridge_options::bridge(network).map(Network::Bridge),
    };
    if option("parent").is_empty() {
        return Err(Error::Invalid(format!(
            "a {} network needs a network interface of this node: give it with -o parent=eth0",
            network.driver
        )));
    }
    Ok(Network::Direct(Direct {
        id: network.id.clone(),
        name: network.name.clone(),
        parent: option("parent").to_owned(),
        sharing,
        gateway: gateway_of(network)?,
        ipv6: shown_ipv6(network)?,
        mtu: network.mtu,
        internal: network.internal,
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::network::record::NewAddresses;

    fn named(name: &str) -> NewNetwork {
        NewNetwork { name: name.into(), ..NewNetwork::default() }
    }

    #[test]
    fn networks_survive_the_daemon_and_never_overlap() {
        let dir = tempfile::tempdir().unwrap();
        let (reserved, none) = (vec!["172.17.0.0/16".parse().unwrap()], BTreeMap::new());
        let networks = LocalNetworks::open(dir.path(), reserved.clone(), NetworkSettings::default()).unwrap();
        let default = networks.find(DEFAULT_NETWORK).unwrap();
        let app = networks.create(named("app"), &none).unwrap();
        assert!(!gateway_of(&app).unwrap().overlaps(&gateway_of(&default).unwrap()));
        assert!(!gateway_of(&default).unwrap().overlaps(&reserved[0]));
        assert!(matches!(networks.create(named("app"), &none), Err(Error::Conflict(_))));
        assert!(matches!(networks.create(named("host"), &none), Err(Error::Invalid(_))));
        assert!(matches!(networks.create(named(DOCKERS_GATEWAY), &none), Err(Error::Invalid(_))));
        let same = NewNetwork {
            addresses: NewAddresses { subnet: Some(gateway_of(&app).unwrap().trunc()), ..NewAddresses::default() },
            ..named("other")
        };
        assert!(matches!(networks.create(same, &none), Err(Error::Conflict(_))));
        let again = LocalNetworks::open(dir.path(), reserved, NetworkSettings::default()).unwrap();
        assert_eq!(again.list(), networks.list());
        assert_eq!(again.find(&app.id[..12]).unwrap(), app);
        again.remove(&app.id).unwrap();
        assert!(matches!(again.find("app"), Err(Error::NotFound { .. })));
    }
    #[test]
    fn the_default_network_follows_the_settings() {
        let dir = tempfile::tempdir().unwrap();
        let open = |settings: &NetworkSettings| LocalNetworks::open(dir.path(), Vec::new(), settings.clone()).unwrap();
        let first = open(&NetworkSettings::default()).find(DEFAULT_NETWORK).unwrap();
        let pools = vec![Pool { base: "10.200.0.0/16".parse().unwrap(), size: 24 }];
        let mut settings = NetworkSettings { pools, ..NetworkSettings::default() };
        settings.options.insert("com.docker.network.driver.mtu".into(), "1400".into());
        let networks = open(&settings);
        assert!(networks.renew_default(|_| true).is_err(), "a container runs on it");
        assert_eq!(networks.find(DEFAULT_NETWORK).unwrap(), first);
        networks.renew_default(|_| false).unwrap();
        let renewed = networks.find(DEFAULT_NETWORK).unwrap();
        assert_eq!((renewed.gateway.as_str(), renewed.mtu), ("10.200.0.1/24", 1400));
        assert_eq!((&renewed.id, renewed.created_ns), (&first.id, first.created_ns));
        settings.default_gateway = Some("10.9.8.1/24".parse().unwrap());
        settings.default_range = Some("10.9.8.128/25".parse().unwrap());
        let networks = open(&settings);
        networks.renew_default(|_| false).unwrap();
        let renewed = networks.find(DEFAULT_NETWORK).unwrap();
        assert_eq!((renewed.gateway.as_str(), renewed.range.as_str()), ("10.9.8.1/24", "10.9.8.128/25"));
        assert_eq!(networks.create(named("app"), &BTreeMap::new()).unwrap().gateway, "10.200.0.1/24");
        settings.default_range = Some("10.1.0.0/16".parse().unwrap());
        assert!(open(&settings).renew_default(|_| false).is_err(), "a range outside of the subnet");
    }
}
