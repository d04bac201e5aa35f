//! Reads the state of a namespace from the kernel. Only reads what Skep can have changed there, and the nftables tables
//! only if their generation has changed.

use std::collections::BTreeMap;
use std::fs;

use skep_net_kernel::link::{self, FdbTarget, IpNet, Kind, RouteType};
use skep_net_plan::sysctl;
use skep_net_plan::{
    FdbKey, NamespaceId, ObservedLink, ObservedLinkKind, ObservedState, PolicyRule, PortFlags, Route, RouteKey,
};
use tokio::task::spawn_blocking;

use crate::bridges;
use crate::error::Result;
use crate::open_namespace::OpenNamespace;
use crate::tables::{Tables, read_tables};

/// The kernel's default metric of IPv6 routes.
const IPV6_METRIC: u32 = 1024;

/// Reads a namespace. `cached`: the cached state; it names the sysctls to read, and contains the tables for an
/// unchanged generation.
pub(crate) async fn observe(
    namespace: &NamespaceId,
    netns: &mut OpenNamespace,
    cached: Option<&ObservedState>,
) -> Result<ObservedState> {
    // Sent together, because the kernel answers immediately.
    let handle = netns.link.clone();
    let deep = *namespace != NamespaceId::Host;
    let (links, addresses, routes, rules, neighbours, fdb) = tokio::try_join!(
        netns.links(),
        async { Ok(handle.addresses().await?) },
        when(deep, || handle.routes(None)),
        when(deep, || handle.rules()),
        when(deep, || handle.neighbours()),
        // Only balancers have a bridge with forwarding entries.
        when(matches!(namespace, NamespaceId::Balancer(_)), || handle.fdb()),
    )?;
    let names: BTreeMap<u32, String> = links.iter().map(|link| (link.index, link.name.clone())).collect();
    let mut observed = ObservedState {
        links: links.iter().filter_map(|link| seen_link(link, &names)).collect(),
        ..ObservedState::default()
    };
    for address in addresses {
        // The kernel assigns a link-local address to each link with IPv6.
        let by_kernel = matches!(address.net, IpNet::V6(net) if net.addr().is_unicast_link_local());
        if let Some(dev) = names.get(&address.device).filter(|dev| *dev != "lo" && !by_kernel) {
            observed.addresses.insert((dev.clone(), address.net));
        }
    }
    add_routes(&mut observed, routes, rules, &names);
    add_neighbours(&mut observed, neighbours, fdb, &names);
    if let Some(cached) = cached.filter(|_| !deep) {
        // Not read, because the node may have very many entries of other programs.
        (observed.neighbours, observed.fdb) = (cached.neighbours.clone(), cached.fdb.clone());
    }
    observed.sysctls = sysctls(netns, cached).await?;
    observed.tables = tables(netns, cached).await?;
    if matches!(namespace, NamespaceId::Balancer(_)) {
        observed.virtual_services = netns.virtual_services().await?;
    }
    Ok(observed)
}

fn seen_link(link: &link::Link, names: &BTreeMap<u32, String>) -> Option<(String, ObservedLink)> {
    let kind = match &link.kind {
        Kind::Bridge if bridges::is_ours(link) => ObservedLinkKind::NamedBridge,
        Kind::Bridge => ObservedLinkKind::Bridge,
        Kind::Veth => ObservedLinkKind::Veth,
        Kind::Vxlan { vni, port, local, .. } => ObservedLinkKind::Vxlan { vni: *vni, port: *port, local: *local },
        Kind::Other(_) => ObservedLinkKind::Other,
    };
    let observed = ObservedLink {
        kind,
        mac: link.mac,
        mtu: link.mtu,
        up: link.up,
        master: link.master.and_then(|master| names.get(&master).cloned()),
        port: link.port.map(flags).unwrap_or_default(),
    };
    (link.name != "lo").then(|| (link.name.clone(), observed))
}

fn flags(port: link::Port) -> PortFlags {
    PortFlags {
        neigh_suppress: port.neigh_suppress.unwrap_or(false),
        no_learning: port.learning == Some(false),
        isolated: port.isolated.unwrap_or(false),
        hairpin: port.hairpin.unwrap_or(false),
    }
}

/// Reads entries only if Skep can have created some there: the node's own namespace may have very many entries of other
/// programs.
async fn when<T, F: Future<Output = link::Result<Vec<T>>>>(asked: bool, ask: impl FnOnce() -> F) -> Result<Vec<T>> {
    if asked { Ok(ask().await?) } else { Ok(Vec::new()) }
}

fn add_routes(
    observed: &mut ObservedState,
    routes: Vec<link::Route>,
    rules: Vec<link::Rule>,
    names: &BTreeMap<u32, String>,
) {
    for route in routes {
        let Some(via) = route.via else { continue };
        let Some(dev) = route.device.and_then(|device| names.get(&device)) else { continue };
        let usual = if via.is_ipv4() { 0 } else { IPV6_METRIC };
        if route.kind != RouteType::Unicast || route.metric.is_some_and(|metric| metric != usual) {
            continue;
        }
        let key = RouteKey { table: route.table, destination: route.destination };
        observed
            .routes
            .insert(key, Route { via, dev: dev.clone(), onlink: route.onlink, source: route.source, mtu: route.mtu });
    }
    for rule in rules {
        if let (Some((mark, mask)), false) = (rule.mark, rule.invert) {
            observed.rules.insert(PolicyRule { v6: rule.v6, mark, mask, table: rule.table });
        }
    }
}

fn add_neighbours(
    observed: &mut ObservedState,
    neighbours: Vec<link::Neighbour>,
    fdb: Vec<link::Fdb>,
    names: &BTreeMap<u32, String>,
) {
    for neighbour in neighbours {
        if let Some(dev) = names.get(&neighbour.device) {
            observed.neighbours.insert((dev.clone(), neighbour.address), neighbour.mac);
        }
    }
    for entry in fdb {
        let Some(dev) = names.get(&entry.device) else { continue };
        let (vtep, remote) = match entry.target {
            FdbTarget::Tunnel { remote } => (true, Some(remote)),
            FdbTarget::Bridge => (false, None),
        };
        observed.fdb.insert(FdbKey { dev: dev.clone(), mac: entry.mac, vtep }, remote);
    }
}

/// The current values of the sysctls that Skep sets. If this kernel doesn't have one, it counts as set.
async fn sysctls(netns: &OpenNamespace, cached: Option<&ObservedState>) -> Result<BTreeMap<String, String>> {
    let Some(set) = cached.map(|cached| cached.sysctls.clone()).filter(|sysctls| !sysctls.is_empty()) else {
        return Ok(BTreeMap::new());
    };
    let namespace = netns.namespace.clone();
    let read = move || {
        namespace.run(|| {
            let read = |(path, value): (&String, &String)| match fs::read_to_string(format!("/proc/sys/{path}")) {
                Ok(text) if sysctl::replaced_default(path).is_some_and(|default| default != text.trim()) => {
                    Some((path.clone(), value.clone()))
                }
                Ok(text) => Some((path.clone(), text.trim().to_owned())),
                Err(_) if sysctl::is_optional(path) => Some((path.clone(), value.clone())),
                Err(_) => None,
            };
            set.iter().filter_map(read).collect()
        })
    };
    Ok(spawn_blocking(read).await??)
}

/// Skep's tables: the cached ones if the generation is unchanged, otherwise read from the kernel.
async fn tables(netns: &mut OpenNamespace, cached: Option<&ObservedState>) -> Result<Tables> {
    let known = netns.generation;
    let (generation, read) = netns
        .with_nft(move |socket| {
            let generation = socket.generation()?.id;
            if known == Some(generation) {
                return Ok((generation, None));
            }
            let read = read_tables(socket)?;
            Ok((generation, Some(read)))
        })
        .await?;
    netns.generation = Some(generation);
    let (tables, contents) = match (read, cached) {
        (None, Some(cached)) => return Ok(cached.tables.clone()),
        (None, None) => netns.with_nft(read_tables).await?,
        (Some(read), _) => read,
    };
    netns.unverified = contents;
    Ok(tables)
}
