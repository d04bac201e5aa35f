//! Reads namespaces from the kernel: those without cached state, those with notifications, and those whose scheduled
//! resync is due. Also reads the node's properties that the plan needs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use skep_net_kernel::link::{Route, RouteType, TABLE_MAIN};
use skep_net_plan::sysctl::FORWARD_IPV4;
use skep_net_plan::{
    Family, FrontendKey, NamespaceId, ObservedState, PlannedNamespace, Slots, has_set_ip_forward, slots_of,
};
use tokio::task::spawn_blocking;

use super::Reconciler;
use crate::apply::Failure;
use crate::error::{Error, Result};
use crate::observe::observe;
use crate::{firewall, tables};

/// A scheduled resync reads at least 8 namespaces, or a quarter of all. So it covers a full node in four rounds, and an
/// idle node costs little.
const RESYNC_SHARE: (usize, usize) = (8, 4);
/// After this many entries (neighbours, forwarding entries, elements), a resync leaves the rest to the next one: the
/// kernel needs some microseconds for each, and changes wait meanwhile.
const MAX_RESYNC_ENTRIES: usize = 2000;
/// The largest MTU of a bridge. Only the loopback interface has a larger one.
const MAX_MTU: u32 = 65_535;
/// The MTU of the internet. Used if the data-path address is on the loopback interface, because then there are no other
/// nodes. Also the limit behind NAT: clouds allow larger packets between private addresses only.
const ETHERNET_MTU: u32 = 1500;

/// The administrator's setting that makes the node a router.
const IP_FORWARD: &str = "net/ipv4/ip_forward";

/// The link that carries the data path.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnderlayLink {
    /// The data-path address for which the link was looked up.
    address: IpAddr,
    pub(super) mtu: u32,
    /// See `Facts::behind_nat`.
    pub(super) behind_nat: bool,
}

/// Which namespaces a round reads from the kernel. Namespaces without cached state are always read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resync {
    /// None.
    None,
    /// The namespaces for which the kernel reported changes.
    Notified,
    /// The namespaces with notifications, the node's own namespace, and the next namespaces in round-robin order.
    Scheduled,
}

impl Reconciler {
    /// The namespaces for a scheduled resync: the node's own, and the next ones in turn.
    fn due(&mut self) -> BTreeSet<NamespaceId> {
        let others: Vec<_> = self.open_namespaces.keys().filter(|id| **id != NamespaceId::Host).collect();
        let most = RESYNC_SHARE.0.max(others.len().div_ceil(RESYNC_SHARE.1)).min(others.len());
        let from = self
            .verification
            .cursor
            .as_ref()
            .map_or(0, |after| others.partition_point(|namespace| *namespace <= after));
        let (mut due, mut entries) = (BTreeSet::from([NamespaceId::Host]), 0);
        for namespace in others.iter().cycle().skip(from).take(most) {
            let size = self.cached.get(*namespace).map_or(0, |observed| size(observed));
            // The first namespace is always read, even if it is large.
            if due.len() > 1 && entries + size > MAX_RESYNC_ENTRIES {
                break;
            }
            entries += size;
            due.insert((*namespace).clone());
            self.verification.cursor = Some((*namespace).clone());
        }
        due
    }

    /// The state of every open namespace: read if it is due or not cached, otherwise the cached one. Leaves out
    /// namespaces that can't be read.
    pub(super) async fn resync(
        &mut self,
        resync: Resync,
        failures: &mut Vec<Failure>,
    ) -> BTreeMap<NamespaceId, Arc<ObservedState>> {
        debug_assert!(
            self.cached.keys().all(|namespace| self.open_namespaces.contains_key(namespace)),
            "the state of a closed namespace would count for the next one with its name"
        );
        let mut observed = BTreeMap::new();
        let mut due = if resync == Resync::Scheduled { self.due() } else { BTreeSet::new() };
        if resync != Resync::None {
            self.collect_notifications();
            self.status.woken += u64::from(!self.verification.notified.is_empty());
            due.append(&mut self.verification.notified);
        }
        self.verification.read = 0;
        for (namespace, netns) in &mut self.open_namespaces {
            let cached = self.cached.get(namespace);
            if let Some(cached) = cached.filter(|_| !due.contains(namespace)) {
                observed.insert(namespace.clone(), cached.clone());
                continue;
            }
            match observe(namespace, netns, cached.map(Arc::as_ref)).await {
                Ok(found) => {
                    self.verification.read += size(&found);
                    if let (None, NamespaceId::Balancer(network)) = (cached, namespace) {
                        adopt_slots(network, &found, &mut self.addresses.slots);
                    }
                    if let NamespaceId::Sandbox(id) = namespace {
                        self.addresses.unread_sandboxes.forget(id);
                    }
                    observed.insert(namespace.clone(), Arc::new(found));
                }
                Err(error) => failures.push(Failure::of(namespace.clone(), error)),
            }
        }
        self.adopt_leases(&observed);
        observed
    }

    /// Compares the content of the tables that this round read with the planned ones.
    pub(super) fn compare_firewalls(
        &mut self,
        observed: &mut BTreeMap<NamespaceId, Arc<ObservedState>>,
        wanted: &BTreeMap<NamespaceId, PlannedNamespace>,
    ) {
        for (namespace, netns) in self.open_namespaces.iter_mut().filter(|(_, netns)| !netns.unverified.is_empty()) {
            let (Some(observed), Some(wanted)) = (observed.get_mut(namespace), wanted.get(namespace)) else {
                continue;
            };
            let observed = Arc::make_mut(observed);
            for (id, content) in std::mem::take(&mut netns.unverified) {
                if let (Some(observed), Some(wanted)) = (observed.tables.get_mut(&id), wanted.tables.get(&id)) {
                    tables::compare(observed, &content, wanted);
                }
            }
        }
    }

    /// The link of the data path, with the configured MTU if there is one. `verify`: reads the kernel even if the link
    /// is known.
    pub(super) async fn underlay_link(&mut self, verify: bool) -> Result<UnderlayLink> {
        let (address, configured) = (self.desired.underlay.address, self.desired.underlay.mtu);
        let last = self.kernel.underlay.filter(|last| last.address == address);
        let link = match last {
            // The node is in no swarm.
            _ if address.is_unspecified() => UnderlayLink { address, mtu: ETHERNET_MTU, behind_nat: false },
            Some(last) if !verify => last,
            _ => self.read_underlay_link(address, last).await?,
        };
        self.kernel.underlay = Some(link);
        Ok(if configured == 0 { link } else { UnderlayLink { mtu: configured, ..link } })
    }

    /// Finds the link that has the address, or else the link of the default route.
    async fn read_underlay_link(&self, address: IpAddr, last: Option<UnderlayLink>) -> Result<UnderlayLink> {
        let Some(node) = self.open_namespaces.get(&NamespaceId::Host) else { return Err(Error::Stopped) };
        let mut device = node.link.addresses().await?.into_iter().find(|a| a.net.addr() == address).map(|a| a.device);
        let behind_nat = device.is_none() && !address.is_loopback();
        if behind_nat {
            let routes = node.link.routes(Some(TABLE_MAIN)).await?.into_iter().filter(|route| {
                route.destination.prefix_len() == 0 && route.destination.addr().is_ipv4() == address.is_ipv4()
            });
            device = routes.min_by_key(|route| route.metric).and_then(|route| route.device);
        }
        let mtu = match node.link.links().await?.iter().find(|link| Some(link.index) == device) {
            Some(link) if behind_nat || link.mtu > MAX_MTU => link.mtu.min(ETHERNET_MTU),
            Some(link) => link.mtu,
            // The link is being configured. A change of the MTU would restart the encrypted tunnel.
            None => last.map_or(ETHERNET_MTU, |last| last.mtu),
        };
        Ok(UnderlayLink { address, mtu, behind_nat })
    }

    /// Reads what the administrator has set up for the node's own routing.
    pub(super) async fn read_host_routing(&mut self, observed: Option<&Arc<ObservedState>>) -> Result<()> {
        let Some(node) = self.open_namespaces.get(&NamespaceId::Host) else { return Err(Error::Stopped) };
        if observed.is_some_and(|observed| observed.tables.values().any(has_set_ip_forward)) {
            node.set_sysctls(vec![(IP_FORWARD.into(), "0".into())]).await?;
            node.set_sysctls(vec![(FORWARD_IPV4.into(), "1".into())]).await?;
        }
        let rules = node.link.rules().await?;
        self.kernel.routes_by_source = rules.iter().any(|rule| !rule.v6 && rule.source.is_some());
        let routes = node.link.routes(None).await?;
        let is_default = |route: &&Route| route.destination.prefix_len() == 0 && route.kind == RouteType::Unicast;
        let families: BTreeSet<Family> =
            routes.iter().filter(is_default).map(|route| Family::of(route.destination.addr())).collect();
        self.kernel.ipv6_only = families == BTreeSet::from([Family::Ip6]);
        self.kernel.router = self.setting(IP_FORWARD).await? != 0;
        Ok(())
    }

    /// Whether VXLAN packets must pass connection tracking. `verify`: reads the firewalls even if that is known.
    pub(super) async fn tracks_vxlan(&mut self, verify: bool) -> bool {
        if let Some(known) = self.kernel.tracks_vxlan.filter(|_| !verify) {
            return known;
        }
        let overlays = self.desired.networks.values().filter_map(|network| network.overlay());
        let peer = overlays
            .filter(|network| !network.encrypted)
            .flat_map(|network| network.peers.values())
            .map(|peer| peer.underlay)
            .next();
        // Without another node on a plain network there are no such packets.
        let (Some(peer), Some(node)) = (peer, self.open_namespaces.get(&NamespaceId::Host)) else { return false };
        let needed = firewall::needs_tracked_vxlan(&node.namespace, peer, self.desired.underlay.port).await;
        // A firewall that is being reloaded can't be read. Tracked packets pass each kind.
        self.kernel.tracks_vxlan = needed.ok().or(self.kernel.tracks_vxlan);
        self.kernel.tracks_vxlan.unwrap_or(true)
    }

    /// A sysctl of the node; 0 if its module is not loaded.
    pub(super) async fn setting(&self, name: &'static str) -> Result<u32> {
        let Some(node) = self.open_namespaces.get(&NamespaceId::Host) else { return Err(Error::Stopped) };
        let namespace = node.namespace.clone();
        let setting = spawn_blocking(move || namespace.sysctl(name)).await?;
        Ok(setting.ok().and_then(|value| value.parse().ok()).unwrap_or(0))
    }
}

/// The number of entries in a namespace.
fn size(observed: &ObservedState) -> usize {
    let elements = observed.tables.values().flat_map(|table| table.sets.values()).map(|set| set.len());
    observed.neighbours.len() + observed.fdb.len() + elements.sum::<usize>()
}

/// Takes over the slots of an earlier daemon's maps.
fn adopt_slots(network: &str, found: &ObservedState, slots: &mut Slots) {
    let tables = found.tables.iter().filter(|(id, _)| id.family == Family::Ip);
    for (frontend, held) in tables.flat_map(|(_, table)| slots_of(table)) {
        slots.entry(FrontendKey { network: network.to_owned(), frontend }).or_insert(held);
    }
}
