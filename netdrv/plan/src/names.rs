//! The names that containers can resolve, by network: services (their virtual address or their ready endpoints),
//! `tasks.<service>`, containers and aliases, and names of addresses. The DNS resolver of the driver uses this table.
//!
//! A known name without addresses gives an empty [`LookupResult::Addresses`], not [`LookupResult::Unknown`]: the
//! resolver must not ask an upstream server for it.
//!
//! If several networks of a container have a name, the first of these rules that applies chooses one:
//!
//! 1. An alias of the container's `--link`.
//! 2. The service of that name in the container's own stack. It also hides other owners of the name on its network.
//! 3. A network of the own stack.
//! 4. A network on which the name belongs to a member of the own stack. Members hide other owners of the name, too.
//! 5. Docker's order: see `Rank`.
//!
//! A Compose project counts as a stack. The networks and services of the stack `shop` are named `shop_…`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use crate::desired::{Bridge, Desired, Direct, Ipv6, Naming, Overlay, Sandbox, Service, Upstream, addresses};
use crate::owners::OwnerId;

/// The prefix of the name that resolves to the tasks of a service.
const TASKS: &str = "tasks.";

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

/// What one container can resolve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// The ids of its networks.
    pub networks: Vec<String>,
    /// Its stack and its links.
    pub naming: Naming,
    /// The DNS servers for all other names, in order. Without a server, such names do not exist.
    pub servers: Vec<SocketAddr>,
}

impl Scope {
    /// The scope of a sandbox. `node`: the node's own DNS servers.
    #[must_use]
    pub fn of(sandbox: &Sandbox, node: &[SocketAddr]) -> Self {
        let servers = match &sandbox.upstream {
            Upstream::Node => node.to_vec(),
            Upstream::Servers(servers) => servers.clone(),
            Upstream::NoServer => Vec::new(),
        };
        Self { networks: sandbox.networks.keys().cloned().collect(), naming: sandbox.naming.clone(), servers }
    }

    /// The scope of a container that has only these networks.
    #[must_use]
    pub fn on(networks: &[&str]) -> Self {
        Self { networks: networks.iter().map(|id| (*id).to_owned()).collect(), ..Self::default() }
    }

    /// The rest of a name that starts with the container's stack: `db` of `shop_db`.
    fn in_stack<'a>(&self, name: &'a str) -> Option<&'a str> {
        let stack = self.naming.stack.as_deref()?;
        let (prefix, rest) = name.split_at_checked(stack.len())?;
        rest.strip_prefix('_').filter(|_| prefix.eq_ignore_ascii_case(stack))
    }
}

/// The names of all networks of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameTable {
    zones: BTreeMap<String, Arc<Zone>>,
}

/// The difference between two tables. The daemon sends it to the resolver's process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameChanges {
    /// By network id; `None`: the network was removed.
    zones: BTreeMap<String, Option<ZoneChanges>>,
}

impl NameChanges {
    /// Whether both tables have the same names.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.zones.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ZoneChanges {
    rank: Rank,
    forward: KeyChanges<String, NameRecord>,
    reverse: KeyChanges<IpAddr, String>,
}

/// The keys that changed, each with all its owners. A key without owners was removed.
type KeyChanges<K, V> = Vec<(K, Vec<(OwnerId, V)>)>;

/// The position of a network in the order in which Docker searches the networks of a container: overlay networks, then
/// those with a default route, then those with a gateway for both address families, then by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Rank {
    local: bool,
    internal: bool,
    single_family: bool,
    name: String,
}

/// The names of one network, each with its owners: several services can have the same alias.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Zone {
    rank: Rank,
    /// Lower-case name of the network.
    network: String,
    /// IPv6 addresses of the network. Only needed to add names.
    ipv6: Option<Ipv6>,
    /// Addresses by lower-case name.
    forward: OrdMap<String, BTreeMap<OwnerId, NameRecord>>,
    reverse: OrdMap<IpAddr, BTreeMap<OwnerId, String>>,
}

/// The addresses that one owner has under one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NameRecord {
    /// Lower-case name of the owner's service, with its stack: `shop_db`. Empty if it has no service.
    service: String,
    addresses: BTreeSet<IpAddr>,
}

/// The names that one service or sandbox has on one network.
#[derive(Debug, Default)]
struct Entries {
    /// See [`NameRecord::service`].
    service: String,
    ipv6: Option<Ipv6>,
    forward: BTreeMap<String, NameRecord>,
    reverse: BTreeMap<IpAddr, String>,
}

impl Entries {
    fn new(service: &str, zone: &Zone) -> Self {
        Self { service: service.to_ascii_lowercase(), ipv6: zone.ipv6.clone(), ..Self::default() }
    }

    fn add(&mut self, name: &str, allocated: impl IntoIterator<Item = Ipv4Addr>) {
        if !name.is_empty() {
            let record = self.forward.entry(name.to_ascii_lowercase()).or_default();
            record.service.clone_from(&self.service);
            record.addresses.extend(allocated.into_iter().flat_map(|address| addresses(address, self.ipv6.as_ref())));
        }
    }

    fn add_reverse(&mut self, allocated: Ipv4Addr, name: &str, zone: &Zone) {
        if name.is_empty() {
            return;
        }
        let name = format!("{name}.{}", zone.network);
        self.reverse.extend(addresses(allocated, self.ipv6.as_ref()).map(|address| (address, name.clone())));
    }

    fn of_service(service: &Service, network: &str, zone: &Zone) -> Self {
        let mut entries = Self::new(&service.name, zone);
        let Some(on) = service.networks.get(network) else { return entries };
        let at = |ready_only: bool| {
            let listed = service.endpoints.iter().filter(move |endpoint| endpoint.ready || !ready_only);
            listed.filter_map(|endpoint| endpoint.addresses.get(network).map(|address| (endpoint, *address)))
        };
        let ready: Vec<_> = at(true).map(|(_, addresses)| addresses).collect();
        let service_addresses = on.vip.map_or_else(|| ready.clone(), |vip| vec![vip]);
        for name in on.aliases.iter().chain([&service.name]) {
            entries.add(name, service_addresses.iter().copied());
            entries.add(&format!("{TASKS}{name}"), ready.iter().copied());
        }
        let is_of_service = |name: &String| *name == service.name || on.aliases.contains(name);
        for (endpoint, address) in at(false) {
            entries.add(&endpoint.name, [address]);
            // Members of a cluster find each other by these names before they are ready.
            if !is_of_service(&endpoint.hostname) {
                entries.add(&endpoint.hostname, [address]);
            }
            entries.add_reverse(address, &endpoint.name, zone);
        }
        if let Some(vip) = on.vip {
            entries.add_reverse(vip, &service.name, zone);
        }
        entries
    }

    fn of_sandbox(sandbox: &Sandbox, network: &str, zone: &Zone) -> Self {
        let Naming { stack, service, .. } = &sandbox.naming;
        let service = stack.as_ref().zip(service.as_ref()).map(|(stack, service)| format!("{stack}_{service}"));
        let mut entries = Self::new(&service.unwrap_or_default(), zone);
        if let Some(attachment) = sandbox.networks.get(network) {
            if let Some(name) = attachment.aliases.first() {
                entries.add_reverse(attachment.address, name, zone);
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
        for (name, record) in
            new.forward.into_iter().filter(|(name, addresses)| old.forward.get(name) != Some(addresses))
        {
            self.forward.entry(name).or_default().insert(owner.clone(), record);
        }
        for (address, name) in new.reverse.into_iter().filter(|(address, name)| old.reverse.get(address) != Some(name))
        {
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

fn key_changes<K: Ord + Clone, V: Clone + PartialEq>(
    old: &OrdMap<K, BTreeMap<OwnerId, V>>,
    new: &OrdMap<K, BTreeMap<OwnerId, V>>,
) -> KeyChanges<K, V> {
    let changes = old.diff(new).map(|item| match item {
        DiffItem::Add(key, owners) | DiffItem::Update { new: (key, owners), .. } => {
            (key.clone(), owners.clone().into_iter().collect())
        }
        DiffItem::Remove(key, _) => (key.clone(), Vec::new()),
    });
    changes.collect()
}

fn apply_key_changes<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, BTreeMap<OwnerId, V>>, changes: KeyChanges<K, V>) {
    for (key, owners) in changes {
        if owners.is_empty() {
            map.remove(&key);
        } else {
            map.insert(key, owners.into_iter().collect());
        }
    }
}

/// The addresses in the best candidate that has its lower-case name: rules 2 to 5.
fn choose<'a>(scope: &Scope, candidates: impl Iterator<Item = (&'a Zone, &'a str)>) -> Option<BTreeSet<IpAddr>> {
    let found = candidates.filter_map(|(zone, name)| {
        let records = zone.forward.get(name)?.values();
        let service = name.strip_prefix(TASKS).unwrap_or(name);
        let own: Vec<&NameRecord> =
            records.clone().filter(|record| scope.in_stack(&record.service) == Some(service)).collect();
        let members: Vec<&NameRecord> =
            records.clone().filter(|record| scope.in_stack(&record.service).is_some()).collect();
        let order = (own.is_empty(), scope.in_stack(&zone.network).is_none(), members.is_empty(), &zone.rank);
        Some((order, [own, members].into_iter().find(|some| !some.is_empty()).unwrap_or_else(|| records.collect())))
    });
    let (_, records) = found.min_by_key(|(order, _)| *order)?;
    Some(records.iter().flat_map(|record| &record.addresses).copied().collect())
}

impl NameTable {
    /// All names of `desired`. The ingress network has none: it only carries requests to published ports.
    #[must_use]
    pub fn new(desired: &Desired) -> Self {
        let networks = || desired.networks.values();
        let mut table = Self::without_names(
            networks().filter_map(|network| network.overlay()),
            networks().filter_map(|network| network.bridge()),
            networks().filter_map(|network| network.direct()),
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
        let zone = |id: &String, name: &String, local: bool, internal: bool, ipv6: Option<Ipv6>| {
            // Overlay networks and internal networks have no gateway.
            let single_family = !local || internal || ipv6.as_ref().is_none_or(|ipv6| ipv6.only);
            let rank = Rank { local, internal, single_family, name: name.clone() };
            (id.clone(), Arc::new(Zone { rank, network: name.to_ascii_lowercase(), ipv6, ..Zone::default() }))
        };
        let overlays = overlays
            .filter(|overlay| !overlay.ingress)
            .map(|overlay| zone(&overlay.id, &overlay.name, false, overlay.internal, overlay.ipv6.clone()));
        let bridges = bridges
            .filter(|bridge| bridge.names)
            .map(|bridge| zone(&bridge.id, &bridge.name, true, bridge.internal, bridge.ipv6.clone()));
        let directs = directs.map(|direct| zone(&direct.id, &direct.name, true, direct.internal, direct.ipv6.clone()));
        Self { zones: overlays.chain(bridges).chain(directs).collect() }
    }

    /// Replaces the names of a service.
    pub(crate) fn change_service(&mut self, old: Option<&Service>, new: Option<&Service>) {
        let Some(id) = new.or(old).map(|service| service.id.clone()) else { return };
        let networks: BTreeSet<_> = old.into_iter().chain(new).flat_map(|service| service.networks.keys()).collect();
        let owner = OwnerId::Service(id);
        for network in networks {
            self.change(network, &owner, |zone| {
                let entries =
                    |service: Option<&Service>| service.map(|service| Entries::of_service(service, network, zone));
                (entries(old).unwrap_or_default(), entries(new).unwrap_or_default())
            });
        }
    }

    /// Replaces the names of a sandbox.
    pub(crate) fn change_sandbox(&mut self, id: &str, old: Option<&Sandbox>, new: Option<&Sandbox>) {
        let networks: BTreeSet<_> = old.into_iter().chain(new).flat_map(|sandbox| sandbox.networks.keys()).collect();
        let owner = OwnerId::Sandbox(id.to_owned());
        for network in networks {
            self.change(network, &owner, |zone| {
                let entries =
                    |sandbox: Option<&Sandbox>| sandbox.map(|sandbox| Entries::of_sandbox(sandbox, network, zone));
                (entries(old).unwrap_or_default(), entries(new).unwrap_or_default())
            });
        }
    }

    fn change(&mut self, network: &str, owner: &OwnerId, entries: impl FnOnce(&Zone) -> (Entries, Entries)) {
        let Some(zone) = self.zones.get_mut(network) else { return };
        let (old, new) = entries(zone);
        Arc::make_mut(zone).replace(owner, old, new);
    }

    /// The changes that lead from `old` to this table. Skips the parts that both tables share.
    #[must_use]
    pub fn changes_since(&self, old: &Self) -> NameChanges {
        let removed = old.zones.keys().filter(|id| !self.zones.contains_key(*id)).map(|id| (id.clone(), None));
        let empty = Zone::default();
        let changed = self.zones.iter().filter_map(|(id, zone)| {
            let before = old.zones.get(id).map_or(&empty, Arc::as_ref);
            let forward = key_changes(&before.forward, &zone.forward);
            let reverse = key_changes(&before.reverse, &zone.reverse);
            let is_changed = before.rank != zone.rank || !forward.is_empty() || !reverse.is_empty();
            is_changed.then(|| (id.clone(), Some(ZoneChanges { rank: zone.rank.clone(), forward, reverse })))
        });
        NameChanges { zones: removed.chain(changed).collect() }
    }

    /// Applies the result of [`NameTable::changes_since`] to a copy of the old table.
    pub fn apply(&mut self, changes: NameChanges) {
        for (id, changes) in changes.zones {
            let Some(ZoneChanges { rank, forward, reverse }) = changes else {
                self.zones.remove(&id);
                continue;
            };
            let zone = Arc::make_mut(self.zones.entry(id).or_default());
            zone.network = rank.name.to_ascii_lowercase();
            zone.rank = rank;
            apply_key_changes(&mut zone.forward, forward);
            apply_key_changes(&mut zone.reverse, reverse);
        }
    }

    /// Looks up `name` for a container. One network decides, for all address families. Case and a final dot are
    /// ignored. `<name>.<network>` looks in one network only.
    #[must_use]
    pub fn lookup(&self, scope: &Scope, name: &str) -> LookupResult {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let find = |qualified: bool, linked: bool| {
            let candidates = scope.networks.iter().filter_map(|id| {
                let zone = self.zones.get(id)?.as_ref();
                let bare = if qualified {
                    name.strip_suffix(zone.network.as_str())?.strip_suffix('.')?
                } else {
                    name.as_str()
                };
                // An alias hides the name on its network, also while the linked container does not run.
                let target = scope.naming.links.get(id).and_then(|links| links.get(bare));
                (target.is_some() == linked).then(|| (zone, target.map_or(bare, String::as_str)))
            });
            choose(scope, candidates)
        };
        let found =
            [false, true].into_iter().find_map(|qualified| find(qualified, true).or_else(|| find(qualified, false)));
        found.map_or(LookupResult::Unknown, |addresses| LookupResult::Addresses(addresses.into_iter().collect()))
    }

    /// Looks up the name of `address` for a container.
    #[must_use]
    pub fn reverse(&self, scope: &Scope, address: IpAddr) -> LookupResult {
        let zones = scope.networks.iter().filter_map(|id| self.zones.get(id));
        let found = zones.filter_map(|zone| Some((zone, zone.reverse.get(&address)?.values().next_back()?)));
        let best = found.min_by_key(|&(zone, _)| (scope.in_stack(&zone.network).is_none(), &zone.rank));
        best.map_or(LookupResult::Unknown, |(_, name)| LookupResult::Name(name.clone()))
    }
}
