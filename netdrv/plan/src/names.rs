//! The names that containers can resolve, by network: services (their virtual address or their ready endpoints),
//! `tasks.<service>`, containers and aliases, and names of addresses. The DNS resolver of the driver uses this table.
//!
//! A known name without addresses gives an empty [`LookupResult::Addresses`], not [`LookupResult::Unknown`]: the resolver must not
//! ask an upstream server for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use imbl::OrdMap;

use crate::desired::{Bridge, Desired, Direct, Ipv6, Overlay, Sandbox, Service, addresses};
use crate::owners::OwnerId;

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// The addresses of a name. Can be empty.
    Addresses(Vec<IpAddr>),
    /// The name of an address.
    Name(String),
    /// Unknown in the cluster: ask an upstream server.
    Unknown,
}

/// The names of all networks of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameTable {
    zones: BTreeMap<String, Arc<Zone>>,
}

/// The names of one network, each with its owners: several services can have the same alias.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Zone {
    /// Lower-case name of the network.
    network: String,
    /// IPv6 addresses of the network.
    ipv6: Option<Ipv6>,
    /// Addresses by lower-case name.
    forward: OrdMap<String, BTreeMap<OwnerId, BTreeSet<Ipv4Addr>>>,
    reverse: OrdMap<Ipv4Addr, BTreeMap<OwnerId, String>>,
}

/// The names that one service or sandbox has on one network.
#[derive(Debug, Default)]
struct Entries {
    forward: BTreeMap<String, BTreeSet<Ipv4Addr>>,
    reverse: BTreeMap<Ipv4Addr, String>,
}

impl Entries {
    fn add(&mut self, name: &str, addresses: impl IntoIterator<Item = Ipv4Addr>) {
        if !name.is_empty() {
            self.forward.entry(name.to_ascii_lowercase()).or_default().extend(addresses);
        }
    }

    fn of_service(service: &Service, network: &str, zone: &Zone) -> Self {
        let mut entries = Self::default();
        let Some(on) = service.networks.get(network) else { return entries };
        let at = |ready_only: bool| {
            let listed = service.endpoints.iter().filter(move |e| e.ready || !ready_only);
            listed.filter_map(|e| e.addresses.get(network).map(|a| (e, *a)))
        };
        let ready: Vec<_> = at(true).map(|(_, a)| a).collect();
        let service_addresses = on.vip.map_or_else(|| ready.clone(), |vip| vec![vip]);
        for name in on.aliases.iter().chain([&service.name]) {
            entries.add(name, service_addresses.iter().copied());
            entries.add(&format!("tasks.{name}"), ready.iter().copied());
        }
        let is_of_service = |name: &String| *name == service.name || on.aliases.contains(name);
        for (endpoint, address) in at(false) {
            entries.add(&endpoint.name, [address]);
            // Members of a cluster find each other by these names before they are ready.
            if !is_of_service(&endpoint.hostname) {
                entries.add(&endpoint.hostname, [address]);
            }
            entries.reverse.insert(address, format!("{}.{}", endpoint.name, zone.network));
        }
        if let Some(vip) = on.vip {
            entries.reverse.insert(vip, format!("{}.{}", service.name, zone.network));
        }
        entries
    }

    fn of_sandbox(sandbox: &Sandbox, network: &str, zone: &Zone) -> Self {
        let mut entries = Self::default();
        if let Some(attachment) = sandbox.networks.get(network) {
            if let Some(name) = attachment.aliases.first() {
                entries.reverse.insert(attachment.address, format!("{name}.{}", zone.network));
            }
            attachment.aliases.iter().for_each(|alias| entries.add(alias, [attachment.address]));
        }
        entries
    }
}

impl Zone {
    /// Replaces the entries of `owner`.
    fn replace(&mut self, owner: &OwnerId, old: Entries, new: Entries) {
        for name in old.forward.keys().filter(|name| !new.forward.contains_key(*name)) {
            remove_owner(&mut self.forward, name, owner);
        }
        for address in old.reverse.keys().filter(|address| !new.reverse.contains_key(*address)) {
            remove_owner(&mut self.reverse, address, owner);
        }
        for (name, addresses) in new.forward.into_iter().filter(|(name, a)| old.forward.get(name) != Some(a)) {
            self.forward.entry(name).or_default().insert(owner.clone(), addresses);
        }
        for (address, name) in new.reverse.into_iter().filter(|(address, n)| old.reverse.get(address) != Some(n)) {
            self.reverse.entry(address).or_default().insert(owner.clone(), name);
        }
    }
}

/// Removes the value of `owner` for `key`.
fn remove_owner<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, BTreeMap<OwnerId, V>>, key: &K, owner: &OwnerId) {
    let Some(owners) = map.get_mut(key) else { return };
    owners.remove(owner);
    if owners.is_empty() {
        map.remove(key);
    }
}

impl NameTable {
    /// All names of `desired`. The ingress network has none: it only carries requests to published ports.
    #[must_use]
    pub fn new(desired: &Desired) -> Self {
        let networks = || desired.networks.values();
        let mut table = Self::without_names(
            networks().filter_map(|n| n.overlay()),
            networks().filter_map(|n| n.bridge()),
            networks().filter_map(|n| n.direct()),
        );
        desired.services.values().for_each(|service| table.change_service(None, Some(service)));
        desired.attachments.iter().for_each(|(id, sandbox)| table.change_sandbox(id, None, Some(sandbox)));
        table
    }

    /// A table of these networks, without names.
    pub(crate) fn without_names<'a>(
        overlays: impl Iterator<Item = &'a Overlay>,
        bridges: impl Iterator<Item = &'a Bridge>,
        directs: impl Iterator<Item = &'a Direct>,
    ) -> Self {
        let overlays = overlays.filter(|n| !n.ingress).map(|n| (&n.id, &n.name, n.ipv6.clone()));
        let bridges = bridges.filter(|n| n.names).map(|n| (&n.id, &n.name, n.ipv6.clone()));
        let directs = directs.map(|n| (&n.id, &n.name, n.ipv6.clone()));
        let zone = |(id, name, ipv6): (&String, &String, Option<Ipv6>)| {
            let network = name.to_ascii_lowercase();
            (id.clone(), Arc::new(Zone { network, ipv6, ..Zone::default() }))
        };
        Self { zones: overlays.chain(bridges).chain(directs).map(zone).collect() }
    }

    /// Replaces the names of a service.
    pub(crate) fn change_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let Some(id) = new.or(old).map(|s| s.id.clone()) else { return };
        let networks: BTreeSet<_> = old.into_iter().chain(new).flat_map(|s| s.networks.keys()).collect();
        let owner = OwnerId::Service(id);
        for network in networks {
            self.change(network, &owner, |zone| {
                let entries = |s: Option<&Service>| s.map(|s| Entries::of_service(s, network, zone));
                (entries(old).unwrap_or_default(), entries(new).unwrap_or_default())
            });
        }
    }

    /// Replaces the names of a sandbox.
    pub(crate) fn change_sandbox(&mut self, id: &str, old: Option<&Sandbox>, new: Option<&Sandbox>) {
        let networks: BTreeSet<_> = old.into_iter().chain(new).flat_map(|s| s.networks.keys()).collect();
        let owner = OwnerId::Sandbox(id.to_owned());
        for network in networks {
            self.change(network, &owner, |zone| {
                let entries = |s: Option<&Sandbox>| s.map(|s| Entries::of_sandbox(s, network, zone));
                (entries(old).unwrap_or_default(), entries(new).unwrap_or_default())
            });
        }
    }

    fn change(&mut self, network: &str, owner: &OwnerId, entries: impl FnOnce(&Zone) -> (Entries, Entries)) {
        let Some(zone) = self.zones.get_mut(network) else { return };
        let (old, new) = entries(zone);
        Arc::make_mut(zone).replace(owner, old, new);
    }

    /// Looks up `name` for a container on `networks`. The first network that knows the name decides. Case and a final
    /// dot are ignored. `<name>.<network>` looks in one network only.
    #[must_use]
    pub fn lookup<'a>(&self, networks: impl IntoIterator<Item = &'a String>, name: &str) -> LookupResult {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let zones: Vec<_> = networks.into_iter().filter_map(|id| self.zones.get(id)).collect();
        let plain = zones.iter().find_map(|z| Some((z, z.forward.get(&name)?)));
        let qualified = || {
            zones.iter().find_map(|z| {
                let bare = name.strip_suffix(z.network.as_str())?.strip_suffix('.')?;
                Some((z, z.forward.get(bare)?))
            })
        };
        match plain.or_else(qualified) {
            Some((zone, owners)) => {
                let all: BTreeSet<_> = owners.values().flatten().copied().collect();
                LookupResult::Addresses(
                    all.into_iter().flat_map(|address| addresses(address, zone.ipv6.as_ref())).collect(),
                )
            }
            None => LookupResult::Unknown,
        }
    }

    /// Looks up the name of `address` for a container on `networks`.
    #[must_use]
    pub fn reverse<'a>(&self, networks: impl IntoIterator<Item = &'a String>, address: IpAddr) -> LookupResult {
        let mut zones = networks.into_iter().filter_map(|id| self.zones.get(id));
        let allocated = |zone: &Zone| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(address) => zone.ipv6.as_ref()?.allocated(address),
        };
        let found = zones.find_map(|z| z.reverse.get(&allocated(z)?)?.values().next_back());
        found.map_or(LookupResult::Unknown, |name| LookupResult::Name(name.clone()))
    }
}
