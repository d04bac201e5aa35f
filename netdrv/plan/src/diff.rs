//! Computes the steps from the observed state of the namespaces to the planned one.
//!
//! Ownership: a step never changes what Skep did not create.
//!
//! - In the node's namespace, Skep owns the links with its names, with their addresses and routes.
//! - In a balancer, it owns everything.
//! - In a sandbox, it owns only what it remembers (`cached`), because a container can add its own addresses and
//!   routes.
//! - Its nftables tables are its own everywhere.
//!
//! The order of the [`Phase`]s ensures that connections are never balanced to an endpoint that is not reachable yet, or
//! not any more.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use imbl::ordset;

use skep_common::Mac;
use skep_nftables::{Family, NftOp};

use crate::build::{Config, PlannedNamespace};
use crate::namespace::{
    Destinations, FdbKey, Link, LinkKind, NamespaceId, NamespaceState, ObservedLink, ObservedLinkKind, ObservedState,
    PolicyRule, PortFlags, Route, RouteKey,
};
use crate::nft::diff_tables;
use crate::sysctl;
use ipnet::IpNet;

/// The phase of a step. All steps of one phase, in all namespaces, run before those of the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Remove links that must be recreated. Set sysctls that new links inherit, and those that do not belong to a link.
    Unlink,
    /// Create links.
    Link,
    /// Configure links and set them up.
    LinkState,
    /// Addresses, routes, rules, neighbours, forwarding entries, sysctls.
    Layer3,
    /// IPVS virtual services.
    Balance,
    /// The nftables transaction.
    Firewall,
    /// Set the sysctls of connection tracking.
    Tracking,
    /// Remove what is not wanted any more.
    Remove,
}

/// A change in one namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The namespace.
    pub namespace: NamespaceId,
    /// The phase.
    pub phase: Phase,
    /// The change.
    pub op: Op,
}

/// A change in the kernel. Removing something that does not exist succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are the object's key and value")]
pub enum Op {
    /// Create a link with its MAC and MTU, and its veth peer.
    AddLink { name: String, link: Link },
    /// Remove a link.
    DelLink { name: String },
    /// Set the Ethernet address.
    SetMac { name: String, mac: Mac },
    /// Set the MTU.
    SetMtu { name: String, mtu: u32 },
    /// Make it a port of a bridge, or remove it from its bridge.
    SetMaster { name: String, master: Option<String> },
    /// Set its flags as a bridge port.
    SetPort { name: String, flags: PortFlags },
    /// Set it up.
    SetUp { name: String },
    /// Add an address.
    AddAddress { dev: String, address: IpNet },
    /// Remove an address.
    DelAddress { dev: String, address: IpNet },
    /// Add or replace a route.
    SetRoute { key: RouteKey, route: Route },
    /// Remove a route.
    DelRoute { key: RouteKey, route: Route },
    /// Add a policy rule.
    AddRule { rule: PolicyRule },
    /// Remove a policy rule.
    DelRule { rule: PolicyRule },
    /// Add or replace a permanent neighbour.
    SetNeighbour { dev: String, address: IpAddr, mac: Mac },
    /// Remove a neighbour.
    DelNeighbour { dev: String, address: IpAddr },
    /// Add or replace a forwarding entry.
    SetFdb { key: FdbKey, vtep: Option<IpAddr> },
    /// Remove a forwarding entry.
    DelFdb { key: FdbKey, vtep: Option<IpAddr> },
    /// Write a sysctl. If it does not exist, that is an error, unless it is [optional](sysctl::is_optional).
    SetSysctl { path: String, value: String },
    /// Change IPVS virtual services.
    Balance { changes: Vec<VirtualServiceChange> },
    /// An nftables transaction.
    Nft { ops: Vec<NftOp> },
}

/// A change of a virtual service's destinations; `None` = the service does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VirtualServiceChange {
    /// Address family and packet mark.
    pub service: (Family, u32),
    /// The destinations before the change.
    pub held: Option<Destinations>,
    /// The destinations after the change.
    pub wanted: Option<Destinations>,
}

/// The steps from `observed` to `wanted`, in order.
///
/// - `cached`: the state after the last steps. The same as `observed` for namespaces that were not observed again.
/// - A namespace that is only in `wanted` is new and empty.
/// - A namespace that is only in `observed` is ignored: the caller removes it as a whole. Links into it are not
///   changed.
/// - A namespace whose `observed` state is the same allocation as the planned image is skipped.
#[must_use]
pub fn diff(
    observed: &BTreeMap<NamespaceId, Arc<ObservedState>>,
    cached: &BTreeMap<NamespaceId, Arc<ObservedState>>,
    wanted: &BTreeMap<NamespaceId, PlannedNamespace>,
    config: &Config,
) -> Vec<Step> {
    let unchanged = |namespace: &NamespaceId, planned: &PlannedNamespace| {
        observed.get(namespace).is_some_and(|state| Arc::ptr_eq(state, planned.image()))
    };
    let open: BTreeSet<&NamespaceId> = wanted
        .iter()
        .filter(|(namespace, wanted)| !unchanged(namespace, wanted))
        .map(|(namespace, _)| namespace)
        .collect();
    let new_links = links_to_create(observed, wanted, &open);
    let (nothing, no_links) = (ObservedState::default(), BTreeSet::new());
    let mut steps = Vec::new();
    for (namespace, planned) in
        wanted.iter().filter(|(namespace, _)| open.contains(namespace) || new_links.contains_key(*namespace))
    {
        let observed = observed.get(namespace).map_or(&nothing, Arc::as_ref);
        let mut diff = NamespaceDiff {
            namespace,
            ownership: Ownership {
                namespace,
                observed,
                cached: cached.get(namespace).map_or(&nothing, Arc::as_ref),
                config,
            },
            new_links: new_links.get(namespace).unwrap_or(&no_links),
            steps: &mut steps,
        };
        diff.links(observed, planned, wanted);
        diff.layer3(observed, planned);
        diff.virtual_services(observed, planned);
        diff.firewall(observed, planned);
        diff.removals(observed, planned);
    }
    steps.sort_by(|a, b| (a.phase, &a.namespace).cmp(&(b.phase, &b.namespace)));
    steps
}

/// The links to create, by namespace: links that are missing or of another type, veth pairs with a missing end, and the
/// other ends of all these. Links between two namespaces that are not in `open` are skipped.
fn links_to_create(
    observed: &BTreeMap<NamespaceId, Arc<ObservedState>>,
    wanted: &BTreeMap<NamespaceId, PlannedNamespace>,
    open: &BTreeSet<&NamespaceId>,
) -> BTreeMap<NamespaceId, BTreeSet<String>> {
    let found = |namespace: &NamespaceId, name: &str| observed.get(namespace).and_then(|state| state.links.get(name));
    let mut new_links: BTreeMap<NamespaceId, BTreeSet<String>> = BTreeMap::new();
    for (namespace, planned) in wanted {
        let here = open.contains(namespace);
        for (name, link) in &planned.links {
            match &link.kind {
                LinkKind::Veth { peer } if !here && !open.contains(&peer.namespace) => continue,
                // The namespace of the other end could not be observed.
                LinkKind::Veth { peer } if !wanted.contains_key(&peer.namespace) => continue,
                LinkKind::Veth { .. } => {}
                _ if !here => continue,
                _ => {}
            }
            let kept = found(namespace, name).is_some_and(|found| found.kind == link.kind.observed());
            match &link.kind {
                LinkKind::End | LinkKind::Existing => {}
                LinkKind::Veth { peer } if !kept || found(&peer.namespace, &peer.name).is_none() => {
                    new_links.entry(namespace.clone()).or_default().insert(name.clone());
                    new_links.entry(peer.namespace.clone()).or_default().insert(peer.name.clone());
                }
                _ if !kept => {
                    new_links.entry(namespace.clone()).or_default().insert(name.clone());
                }
                _ => {}
            }
        }
    }
    new_links
}

/// The entries that are new or different in `wanted`, and all entries of recreated links.
fn additions<'a, K: Ord, V: PartialEq>(
    observed: &'a OrdMap<K, V>,
    wanted: &'a OrdMap<K, V>,
    new_links: &BTreeSet<String>,
    dev: impl Fn(&K) -> &str,
) -> Vec<(&'a K, &'a V)> {
    if new_links.is_empty() {
        let new = |item| match item {
            DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => Some((key, value)),
            DiffItem::Remove(..) => None,
        };
        return observed.diff(wanted).filter_map(new).collect();
    }
    wanted.iter().filter(|(key, value)| new_links.contains(dev(key)) || observed.get(*key) != Some(*value)).collect()
}

/// The entries of `observed` whose keys are not in `wanted`.
fn removals<'a, K: Ord, V: PartialEq>(
    observed: &'a OrdMap<K, V>,
    wanted: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    observed.diff(wanted).filter_map(|item| match item {
        DiffItem::Remove(key, value) => Some((key, value)),
        _ => None,
    })
}

/// Decides which objects of a namespace Skep may remove.
struct Ownership<'a> {
    namespace: &'a NamespaceId,
    observed: &'a ObservedState,
    cached: &'a ObservedState,
    config: &'a Config,
}

impl Ownership<'_> {
    fn owns_link(&self, name: &str) -> bool {
        match self.namespace {
            NamespaceId::Host => self.config.owns(name) || self.is_named(name),
            NamespaceId::Balancer(_) => true,
            // The link belongs to the tunnel's process.
            NamespaceId::Tunnel => false,
            // Removing the other end in the balancer or on the bridge removes this one.
            NamespaceId::Sandbox(_) => false,
        }
    }

    /// Whether this is a bridge whose name the user chose. Addresses that users add to it are kept.
    fn is_named(&self, dev: &str) -> bool {
        self.observed.links.get(dev).is_some_and(|link| link.kind == ObservedLinkKind::NamedBridge)
    }

    /// Whether Skep owns an address, route or neighbour of a link. `known`: Skep remembers that it added the entry.
    fn owns_entry(&self, dev: &str, known: bool) -> bool {
        known || (self.owns_link(dev) && !self.is_named(dev))
    }
}

/// Computes the steps of one namespace.
struct NamespaceDiff<'a> {
    namespace: &'a NamespaceId,
    ownership: Ownership<'a>,
    new_links: &'a BTreeSet<String>,
    steps: &'a mut Vec<Step>,
}

impl NamespaceDiff<'_> {
    fn push(&mut self, phase: Phase, op: Op) {
        debug_assert!(!self.is_foreign(&op), "{}: {op:?} would change an object of another program", self.namespace);
        self.steps.push(Step { namespace: self.namespace.clone(), phase, op });
    }

    /// Whether an operation removes something that Skep did not create. Only for assertions: it does not use the rules
    /// of [`Ownership`], so that it finds mistakes in them.
    fn is_foreign(&self, op: &Op) -> bool {
        let Ownership { observed, cached, config, .. } = self.ownership;
        match (self.namespace, op) {
            (NamespaceId::Tunnel, op) => !matches!(op, Op::Nft { .. }),
            (NamespaceId::Host, Op::DelLink { name }) => {
                !config.owns(name)
                    && observed.links.get(name).is_none_or(|link| link.kind != ObservedLinkKind::NamedBridge)
            }
            (NamespaceId::Host | NamespaceId::Sandbox(_), Op::DelRule { rule }) => !cached.rules.contains(rule),
            (NamespaceId::Sandbox(_), Op::DelLink { name }) => !self.new_links.contains(name),
            (NamespaceId::Sandbox(_), Op::DelRoute { key, .. }) => !cached.routes.contains_key(key),
            (NamespaceId::Sandbox(_), Op::DelAddress { dev, address }) => {
                !cached.addresses.contains(&(dev.clone(), *address))
            }
            _ => false,
        }
    }

    fn links(
        &mut self,
        observed: &ObservedState,
        wanted: &NamespaceState,
        all: &BTreeMap<NamespaceId, PlannedNamespace>,
    ) {
        for (name, link) in &wanted.links {
            let found = observed.links.get(name).filter(|_| !self.new_links.contains(name));
            let peer_unknown = matches!(&link.kind, LinkKind::Veth { peer } if !all.contains_key(&peer.namespace));
            if found.is_none() && peer_unknown {
                continue;
            }
            if self.new_links.contains(name) && link.kind != LinkKind::End {
                // Never delete a link that Skep did not create. `AddLink` then fails with an error.
                if observed.links.contains_key(name)
                    && (*self.namespace != NamespaceId::Host || self.ownership.owns_link(name))
                {
                    self.push(Phase::Unlink, Op::DelLink { name: name.clone() });
                }
                self.push(Phase::Link, Op::AddLink { name: name.clone(), link: link.clone() });
            }
            self.link_state(name, link, found);
        }
    }

    /// Sets MTU, MAC, bridge and flags, and sets the link up. A new link already has its MAC and MTU.
    fn link_state(&mut self, name: &str, link: &Link, found: Option<&ObservedLink>) {
        let created_here = found.is_none() && (link.kind != LinkKind::End || self.new_links.contains(name));
        let name = || name.to_owned();
        // The MTU of an existing bridge is not changed.
        if !created_here && link.kind != LinkKind::Existing && found.is_none_or(|found| found.mtu != link.mtu) {
            self.push(Phase::LinkState, Op::SetMtu { name: name(), mtu: link.mtu });
        }
        if let Some(mac) = link.mac.filter(|mac| !created_here && found.is_none_or(|found| found.mac != Some(*mac))) {
            self.push(Phase::LinkState, Op::SetMac { name: name(), mac });
        }
        let new_master = found.map_or(link.master.is_some(), |found| found.master != link.master);
        if new_master {
            self.push(Phase::LinkState, Op::SetMaster { name: name(), master: link.master.clone() });
        }
        // The kernel resets the flags when a link becomes a port of another bridge.
        let flags = found.filter(|_| !new_master).map(|found| found.port).unwrap_or_default();
        if link.master.is_some() && flags != link.port {
            self.push(Phase::LinkState, Op::SetPort { name: name(), flags: link.port });
        }
        if found.is_none_or(|found| !found.up) {
            self.push(Phase::LinkState, Op::SetUp { name: name() });
        }
    }

    fn layer3(&mut self, observed: &ObservedState, wanted: &NamespaceState) {
        let kept = |dev: &str, new_links: &BTreeSet<String>| !new_links.contains(dev);
        let new_links = self.new_links;
        for (path, value) in &wanted.sysctls {
            let of_new_link = path.split('/').any(|part| new_links.contains(part));
            // Sysctls that new links inherit are set before the links exist. Otherwise a link could get an IPv6 address
            // before IPv6 is disabled on it.
            let of_link = path.split('/').any(|part| wanted.links.contains_key(part));
            let phase = match (sysctl::needs_rules(path), of_link) {
                (true, _) => Phase::Tracking,
                (false, true) => Phase::Layer3,
                (false, false) => Phase::Unlink,
            };
            if of_new_link || observed.sysctls.get(path) != Some(value) {
                self.push(phase, Op::SetSysctl { path: path.clone(), value: value.clone() });
            }
        }
        let new_address = |item| match item {
            ordset::DiffItem::Add(item) => Some(item),
            _ => None,
        };
        let lost = wanted.addresses.iter().filter(|(dev, _)| !new_links.is_empty() && new_links.contains(dev));
        let lost = lost.filter(|item| observed.addresses.contains(*item));
        for (dev, address) in observed.addresses.diff(&wanted.addresses).filter_map(new_address).chain(lost) {
            self.push(Phase::Layer3, Op::AddAddress { dev: dev.clone(), address: *address });
        }
        for ((dev, address), mac) in additions(&observed.neighbours, &wanted.neighbours, new_links, |(dev, _)| dev) {
            self.push(Phase::Layer3, Op::SetNeighbour { dev: dev.clone(), address: *address, mac: *mac });
        }
        for (key, vtep) in additions(&observed.fdb, &wanted.fdb, new_links, |key| &key.dev) {
            self.push(Phase::Layer3, Op::SetFdb { key: key.clone(), vtep: *vtep });
        }
        for (key, route) in &wanted.routes {
            if !kept(&route.dev, new_links) || observed.routes.get(key) != Some(route) {
                self.push(Phase::Layer3, Op::SetRoute { key: *key, route: route.clone() });
            }
        }
        for rule in wanted.rules.difference(&observed.rules) {
            self.push(Phase::Layer3, Op::AddRule { rule: *rule });
        }
    }

    /// Virtual services are removed last, when the firewall does not mark packets for them any more.
    fn virtual_services(&mut self, observed: &ObservedState, wanted: &NamespaceState) {
        let change = |item| {
            let (service, held, wanted) = match item {
                DiffItem::Add(service, wanted) => (service, None, Some(wanted)),
                DiffItem::Update { old: (service, held), new: (_, wanted) } => (service, Some(held), Some(wanted)),
                DiffItem::Remove(service, held) => (service, Some(held), None),
            };
            VirtualServiceChange { service: *service, held: held.cloned(), wanted: wanted.cloned() }
        };
        let changes = observed.virtual_services.diff(&wanted.virtual_services).map(change);
        let (changed, removed): (Vec<_>, Vec<_>) = changes.partition(|change| change.wanted.is_some());
        for (phase, changes) in [(Phase::Balance, changed), (Phase::Remove, removed)] {
            if !changes.is_empty() {
                self.push(phase, Op::Balance { changes });
            }
        }
    }

    fn firewall(&mut self, observed: &ObservedState, wanted: &NamespaceState) {
        let mut tables = observed.tables.clone();
        // Some kernels delete the chains of a device with the device, others keep them. So create them (no change if
        // they exist) and write their rules again.
        let mut ops = Vec::new();
        for (id, table) in wanted.tables.iter().filter(|_| !self.new_links.is_empty()) {
            for (name, chain) in table.chains.iter() {
                let device = chain.base.as_ref().and_then(|base| base.hook.device());
                // An outdated table is replaced in any case.
                let found =
                    tables.get_mut(id).filter(|table| !table.outdated).and_then(|table| table.chains.get_mut(name));
                if let Some(tags) = found.filter(|_| device.is_some_and(|device| self.new_links.contains(device))) {
                    *tags = vec![String::new()];
                    ops.push(NftOp::AddChain { table: id.clone(), chain: name.clone(), base: chain.base.clone() });
                }
            }
        }
        ops.extend(diff_tables(&tables, &wanted.tables));
        if !ops.is_empty() {
            self.push(Phase::Firewall, Op::Nft { ops });
        }
    }

    fn removals(&mut self, observed: &ObservedState, wanted: &NamespaceState) {
        let cached = self.ownership.cached;
        let no_link = |dev: &str| !wanted.links.contains_key(dev);
        for (key, vtep) in removals(&observed.fdb, &wanted.fdb) {
            if !no_link(&key.dev) && self.ownership.owns_entry(&key.dev, cached.fdb.contains_key(key)) {
                self.push(Phase::Remove, Op::DelFdb { key: key.clone(), vtep: *vtep });
            }
        }
        for (key, _) in removals(&observed.neighbours, &wanted.neighbours) {
            let (dev, address) = key;
            if !no_link(dev) && self.ownership.owns_entry(dev, cached.neighbours.contains_key(key)) {
                self.push(Phase::Remove, Op::DelNeighbour { dev: dev.clone(), address: *address });
            }
        }
        for rule in observed.rules.difference(&wanted.rules) {
            if cached.rules.contains(rule) || matches!(self.namespace, NamespaceId::Balancer(_)) {
                self.push(Phase::Remove, Op::DelRule { rule: *rule });
            }
        }
        for (key, route) in observed.routes.iter().filter(|(key, _)| !wanted.routes.contains_key(*key)) {
            if !no_link(&route.dev) && self.ownership.owns_entry(&route.dev, cached.routes.contains_key(key)) {
                self.push(Phase::Remove, Op::DelRoute { key: *key, route: route.clone() });
            }
        }
        for item in observed.addresses.diff(&wanted.addresses) {
            let ordset::DiffItem::Remove(item) = item else { continue };
            let (dev, address) = item;
            let known = cached.addresses.contains(item);
            // An existing bridge stays when its network is removed, so its address has to be deleted.
            let link_stays = !no_link(dev) || (known && !self.ownership.owns_link(dev));
            if link_stays && self.ownership.owns_entry(dev, known) {
                self.push(Phase::Remove, Op::DelAddress { dev: dev.clone(), address: *address });
            }
        }
        for name in observed.links.keys().filter(|name| no_link(name)) {
            if self.ownership.owns_link(name) {
                self.push(Phase::Remove, Op::DelLink { name: name.clone() });
            }
        }
    }
}
