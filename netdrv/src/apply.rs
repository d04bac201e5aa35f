//! Applies steps to the kernel, in order. Steps of one phase in one namespace are sent together.
//!
//! Other steps continue after a failure. A failure is attributed to a sandbox if the step was about its link, otherwise
//! to the namespace of the step.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use skep_net_kernel::conntrack::{self, Entry, Filter, Tuple};
use skep_net_kernel::link::{
    self, Bridge, Change, Fdb, FdbTarget, Neighbour, Port, Shared, SharedMode, VethEnd, Vxlan, absent_is_fine,
    present_is_fine,
};
use skep_net_kernel::nft::Batch;
use skep_net_plan::{
    CalledAddress, Family, FdbKey, Flush, IpvlanMode, Link, LinkKind, MacvlanMode, NamespaceId, Op, PlannedNamespace,
    PolicyRule, PortFlags, Route, RouteKey, Sharing, Step,
};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};
use crate::open_namespace::OpenNamespace;
use crate::{bridges, vlan};

/// Open namespaces.
pub(crate) type OpenNamespaces = BTreeMap<NamespaceId, OpenNamespace>;

/// The most requests that are sent before their answers are read, so that the answers fit into the socket's buffer.
const MAX_IN_FLIGHT: usize = 128;
/// How long all new veth devices together may take until they forward packets.
const LINK_READY_TIMEOUT: Duration = Duration::from_millis(500);
/// The most connections that are deleted at once, and how often that is repeated.
const FLUSH: (usize, usize) = (4096, 64);
/// Protocol numbers of ICMP and ICMPv6. Their entries have no ports, so the kernel refuses the request that deletes
/// other connections. They expire after 30 seconds.
const ICMP: [u8; 2] = [1, 58];

/// A step that failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The namespace of the step.
    pub(crate) namespace: NamespaceId,
    /// The sandbox or namespace that the failure is attributed to.
    pub(crate) cause: NamespaceId,
    pub(crate) error: Error,
}

impl Failure {
    /// A failure that is attributed to the namespace in which it occurred.
    pub(crate) fn of(namespace: NamespaceId, error: Error) -> Self {
        Self { cause: namespace.clone(), namespace, error }
    }

    /// Whether only the traffic to other nodes is affected. The node's own containers and balancers work.
    pub(crate) fn is_between_nodes(&self) -> bool {
        self.cause == NamespaceId::Tunnel || matches!(self.error, Error::Vxlan(_) | Error::VxlanPortInUse(_))
    }
}

/// Applies all steps.
pub(crate) async fn apply(
    open_namespaces: &mut OpenNamespaces,
    steps: &[Step],
    namespaces: &BTreeMap<NamespaceId, PlannedNamespace>,
) -> Vec<Failure> {
    let mut failures = Vec::new();
    let mut rest = steps;
    while let Some(first) = rest.first() {
        let same =
            rest.iter().take_while(|step| step.phase == first.phase && step.namespace == first.namespace).count();
        let (now, later) = rest.split_at(same);
        rest = later;
        let results = apply_group(open_namespaces, &first.namespace, now).await;
        for (step, result) in now.iter().zip(results) {
            if let Err(error) = result {
                failures.push(failure(step, namespaces, error));
            }
        }
    }
    wait_for_links(open_namespaces, steps).await;
    failures
}

/// Waits until new veth devices and their bridges forward packets. The kernel enables a link shortly after its other
/// end is up, and drops packets until then. A link that stays down is repaired by the next resync.
async fn wait_for_links(open_namespaces: &OpenNamespaces, steps: &[Step]) {
    let mut made = BTreeSet::new();
    for step in steps {
        if let Op::AddLink { name, link: Link { kind: LinkKind::Veth { .. }, master, .. } } = &step.op {
            made.extend([Some(name), master.as_ref()].into_iter().flatten().map(|name| (&step.namespace, name)));
        }
    }
    let until = Instant::now() + LINK_READY_TIMEOUT;
    for (namespace, name) in made {
        let Some(netns) = open_namespaces.get(namespace) else { continue };
        while netns.link.is_starting(name).await.unwrap_or(false) && Instant::now() < until {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Attributes an error to the sandbox to whose link the step belongs, or to the step's namespace.
fn failure(step: &Step, namespaces: &BTreeMap<NamespaceId, PlannedNamespace>, error: Error) -> Failure {
    let namespace = step.namespace.clone();
    let link = link_of(&step.op).and_then(|name| namespaces.get(&namespace)?.links.get(name));
    let (cause, error) = match link.map(|link| &link.kind) {
        Some(LinkKind::Veth { peer }) if matches!(peer.namespace, NamespaceId::Sandbox(_)) => {
            (peer.namespace.clone(), error)
        }
        Some(LinkKind::Vxlan { port, .. }) => (namespace.clone(), vxlan_error(error, *port)),
        _ => (namespace.clone(), error),
    };
    Failure { namespace, cause, error }
}

fn vxlan_error(error: Error, port: u16) -> Error {
    match error {
        Error::Link(link::Error::Refused { errno, .. })
            if io::Error::from(errno).kind() == io::ErrorKind::AddrInUse =>
        {
            Error::VxlanPortInUse(port)
        }
        other => Error::Vxlan(Box::new(other)),
    }
}

/// The link that a step changes.
fn link_of(op: &Op) -> Option<&str> {
    match op {
        Op::AddLink { name, .. }
        | Op::DelLink { name }
        | Op::SetMac { name, .. }
        | Op::SetMtu { name, .. }
        | Op::SetMaster { name, .. }
        | Op::SetPort { name, .. }
        | Op::SetUp { name } => Some(name),
        Op::AddAddress { dev, .. }
        | Op::DelAddress { dev, .. }
        | Op::SetNeighbour { dev, .. }
        | Op::DelNeighbour { dev, .. } => Some(dev),
        Op::SetRoute { route, .. } | Op::DelRoute { route, .. } => Some(&route.dev),
        Op::SetFdb { key, .. } | Op::DelFdb { key, .. } => Some(&key.dev),
        Op::AddRule { .. } | Op::DelRule { .. } | Op::SetSysctl { .. } | Op::Balance { .. } | Op::Nft { .. } => None,
    }
}

/// The links whose indexes a step needs.
fn needed_links(op: &Op) -> impl Iterator<Item = &str> {
    let own = match op {
        Op::AddLink { .. } => None,
        other => link_of(other),
    };
    let master = match op {
        Op::SetMaster { master, .. } => master.as_deref(),
        _ => None,
    };
    own.into_iter().chain(master)
}

/// Applies the steps of one phase in one namespace. Returns a result for each.
async fn apply_group(open_namespaces: &mut OpenNamespaces, namespace: &NamespaceId, steps: &[Step]) -> Vec<Result<()>> {
    let Some(netns) = open_namespaces.get_mut(namespace) else {
        return steps.iter().map(|_| Err(Error::NoNamespace(namespace.clone()))).collect();
    };
    let names: Vec<_> = steps.iter().flat_map(|step| needed_links(&step.op)).collect();
    if let Err(error) = netns.learn(&names).await {
        // Each affected step reports the missing link.
        tracing::debug!(namespace = %namespace, %error, "links not read");
    }
    let mut results = Vec::with_capacity(steps.len());
    // Sysctls are written together. An nftables transaction is one step.
    let (settings, others): (Vec<&Step>, Vec<&Step>) =
        steps.iter().partition(|step| matches!(step.op, Op::SetSysctl { .. }));
    let settings: Vec<_> = settings.iter().filter_map(|step| setting(&step.op)).collect();
    let written = if settings.is_empty() { None } else { netns.set_sysctls(settings).await.err() };
    for chunk in others.chunks(MAX_IN_FLIGHT) {
        // In the firewall phase, there is one step for each namespace.
        if let ([Step { op: Op::Nft { ops }, .. }], Some(netns)) = (chunk, open_namespaces.get_mut(namespace)) {
            results.push(netns.commit(Batch::of(ops)).await);
            continue;
        }
        let open = &*open_namespaces;
        results.extend(join_all(chunk.iter().map(|step| apply_step(open, namespace, &step.op))).await);
    }
    in_step_order(open_namespaces, steps, results, written)
}

/// Returns the results in the order of the steps, and forgets the indexes of created and removed links.
fn in_step_order(
    open_namespaces: &mut OpenNamespaces,
    steps: &[Step],
    results: Vec<Result<()>>,
    mut sysctls: Option<Error>,
) -> Vec<Result<()>> {
    let mut results = results.into_iter();
    let mut ordered = Vec::with_capacity(steps.len());
    for step in steps {
        match &step.op {
            Op::SetSysctl { .. } => ordered.push(sysctls.take().map_or(Ok(()), Err)),
            Op::AddLink { name, link } => {
                forget(open_namespaces, &step.namespace, name);
                if let LinkKind::Veth { peer } = &link.kind {
                    forget(open_namespaces, &peer.namespace, &peer.name);
                }
                ordered.extend(results.next());
            }
            Op::DelLink { name } => {
                forget(open_namespaces, &step.namespace, name);
                ordered.extend(results.next());
            }
            _ => ordered.extend(results.next()),
        }
    }
    ordered
}

fn forget(open_namespaces: &mut OpenNamespaces, namespace: &NamespaceId, link: &str) {
    if let Some(netns) = open_namespaces.get_mut(namespace) {
        netns.forget_link(link);
    }
}

fn is_removal(op: &Op) -> bool {
    matches!(
        op,
        Op::DelAddress { .. } | Op::DelRoute { .. } | Op::DelRule { .. } | Op::DelNeighbour { .. } | Op::DelFdb { .. }
    )
}

fn setting(op: &Op) -> Option<(String, String)> {
    match op {
        Op::SetSysctl { path, value } => Some((path.clone(), value.clone())),
        _ => None,
    }
}

async fn apply_step(open_namespaces: &OpenNamespaces, namespace: &NamespaceId, op: &Op) -> Result<()> {
    let netns = opened(open_namespaces, namespace)?;
    match op {
        Op::AddLink { name, link } => add_link(open_namespaces, netns, name, link).await,
        Op::DelLink { name } => Ok(absent_is_fine(netns.link.delete_link_named(name).await)?),
        Op::SetMac { .. } | Op::SetMtu { .. } | Op::SetMaster { .. } | Op::SetPort { .. } | Op::SetUp { .. } => {
            link_state(netns, op).await
        }
        Op::SetSysctl { .. } | Op::Nft { .. } => Ok(()),
        Op::Balance { changes } => netns.balance(changes.clone()).await,
        _ => match layer3(netns, op).await {
            // The link was removed together with its addresses, routes and entries.
            Err(Error::NoLink(_)) if is_removal(op) => Ok(()),
            other => other,
        },
    }
}

async fn add_link(open_namespaces: &OpenNamespaces, netns: &OpenNamespace, name: &str, wanted: &Link) -> Result<()> {
    let (own_mac, mtu) = (wanted.mac, Some(wanted.mtu));
    match &wanted.kind {
        LinkKind::Bridge | LinkKind::NamedBridge => {
            let bridge = Bridge { name, mac: own_mac, mtu, up: false, multicast_snooping: false };
            netns.link.add_bridge(&bridge).await?;
            if wanted.kind == LinkKind::NamedBridge { bridges::mark(&netns.link, name).await } else { Ok(()) }
        }
        LinkKind::Vxlan { vni, port, local, encrypted, fragments } => {
            // Created in the namespace that sends its outer packets, and moved into this one.
            let outer = if *encrypted { NamespaceId::Tunnel } else { NamespaceId::Host };
            let outer = opened(open_namespaces, &outer)?;
            let vxlan = Vxlan {
                name,
                vni: *vni,
                port: *port,
                local: *local,
                learning: false,
                fragments: *fragments,
                mac: own_mac,
                mtu,
                namespace: Some(&netns.namespace),
            };
            Ok(outer.link.add_vxlan(&vxlan).await?)
        }
        LinkKind::Veth { peer } => {
            let other = opened(open_namespaces, &peer.namespace)?;
            let own = VethEnd { name, mac: own_mac, mtu, ..VethEnd::default() };
            let far = VethEnd {
                name: &peer.name,
                mac: Some(peer.mac),
                mtu,
                namespace: Some(&other.namespace),
                ..VethEnd::default()
            };
            Ok(netns.link.add_veth(&own, &far).await?)
        }
        LinkKind::Shared { parent, sharing } => {
            let node = opened(open_namespaces, &NamespaceId::Host)?;
            let shared = Shared {
                name: TEMPORARY_NAME,
                parent: vlan::parent(node, parent).await?,
                mode: mode(*sharing),
                mac: own_mac,
                mtu,
                namespace: Some(&netns.namespace),
            };
            link::absent_is_fine(netns.link.delete_link_named(TEMPORARY_NAME).await)?;
            node.link.add_shared(&shared).await?;
            let index = netns.link.index(TEMPORARY_NAME).await?;
            Ok(netns.link.change(index, &Change { name: Some(name), ..Change::default() }).await?)
        }
        LinkKind::End | LinkKind::Existing => Ok(()),
    }
}

/// Temporary name of a link: kernels before 6.13 don't allow the name of an existing link of the node.
const TEMPORARY_NAME: &str = "skep-new";

fn mode(sharing: Sharing) -> SharedMode {
    match sharing {
        Sharing::Macvlan(mode) => SharedMode::Macvlan(match mode {
            MacvlanMode::Bridge => link::MacVlanMode::Bridge,
            MacvlanMode::Vepa => link::MacVlanMode::Vepa,
            MacvlanMode::Private => link::MacVlanMode::Private,
            MacvlanMode::Passthru => link::MacVlanMode::Passthrough,
        }),
        Sharing::Ipvlan(mode) => SharedMode::Ipvlan(match mode {
            IpvlanMode::L2 => link::IpVlanMode::L2,
            IpvlanMode::L3 => link::IpVlanMode::L3,
            IpvlanMode::L3s => link::IpVlanMode::L3S,
        }),
    }
}

fn opened<'a>(open_namespaces: &'a OpenNamespaces, namespace: &NamespaceId) -> Result<&'a OpenNamespace> {
    open_namespaces.get(namespace).ok_or_else(|| Error::NoNamespace(namespace.clone()))
}

async fn link_state(netns: &OpenNamespace, op: &Op) -> Result<()> {
    match op {
        Op::SetMac { name, mac: wanted } => {
            let change = Change { mac: Some(*wanted), ..Change::default() };
            netns.link.change(netns.index(name)?, &change).await?;
        }
        Op::SetMtu { name, mtu } => {
            let change = Change { mtu: Some(*mtu), ..Change::default() };
            netns.link.change(netns.index(name)?, &change).await?;
        }
        Op::SetMaster { name, master } => {
            let master = master.as_deref().map(|master| netns.index(master)).transpose()?;
            netns.link.set_master(netns.index(name)?, master).await?;
        }
        Op::SetPort { name, flags } => {
            let PortFlags { neigh_suppress, no_learning, isolated, hairpin } = *flags;
            let port = Port {
                neigh_suppress: Some(neigh_suppress),
                learning: Some(!no_learning),
                isolated: Some(isolated),
                hairpin: Some(hairpin),
                ..Port::default()
            };
            netns.link.set_port(netns.index(name)?, &port).await?;
        }
        Op::SetUp { name } => netns.link.set_up(netns.index(name)?).await?,
        _ => {}
    }
    Ok(())
}

async fn layer3(netns: &OpenNamespace, op: &Op) -> Result<()> {
    let (handle, index) = (&netns.link, |name: &str| netns.index(name));
    match op {
        Op::AddAddress { dev, address } => present_is_fine(handle.add_address(index(dev)?, *address).await)?,
        Op::DelAddress { dev, address } => absent_is_fine(handle.delete_address(index(dev)?, *address).await)?,
        Op::SetRoute { key, route } => handle.replace_route(&route_of(*key, route, index(&route.dev)?)).await?,
        Op::DelRoute { key, route } => {
            absent_is_fine(handle.delete_route(&route_of(*key, route, index(&route.dev)?)).await)?;
        }
        Op::AddRule { rule } => present_is_fine(handle.add_rule(&rule_of(*rule)).await)?,
        Op::DelRule { rule } => absent_is_fine(handle.delete_rule(&rule_of(*rule)).await)?,
        Op::SetNeighbour { dev, address, mac: wanted } => {
            let entry = Neighbour { device: index(dev)?, address: *address, mac: *wanted };
            handle.replace_neighbour(&entry).await?;
        }
        Op::DelNeighbour { dev, address } => {
            absent_is_fine(handle.delete_neighbour(index(dev)?, *address).await)?;
        }
        Op::SetFdb { key, vtep } => handle.replace_fdb(&fdb_of(key, *vtep, index(&key.dev)?)).await?,
        Op::DelFdb { key, vtep } => {
            absent_is_fine(handle.delete_fdb(&fdb_of(key, *vtep, index(&key.dev)?)).await)?;
        }
        _ => {}
    }
    Ok(())
}

fn route_of(key: RouteKey, route: &Route, device: u32) -> link::Route {
    link::Route {
        via: Some(route.via),
        device: Some(device),
        table: key.table,
        onlink: route.onlink,
        source: route.source,
        mtu: route.mtu,
        ..link::Route::to(key.destination)
    }
}

fn rule_of(rule: PolicyRule) -> link::Rule {
    link::Rule { v6: rule.v6, mark: Some((rule.mark, rule.mask)), ..link::Rule::to(rule.table) }
}

fn fdb_of(key: &FdbKey, vtep: Option<IpAddr>, device: u32) -> Fdb {
    let target = match vtep {
        Some(remote) => FdbTarget::Tunnel { remote },
        None => FdbTarget::Bridge,
    };
    Fdb { device, mac: key.mac, target }
}

/// Deletes tracked connections, with one pass over each namespace's table. Returns the flushes that failed.
pub(crate) async fn flush(open_namespaces: &OpenNamespaces, flushes: Vec<Flush>) -> Vec<(Flush, Arc<Error>)> {
    let mut by_namespace: BTreeMap<NamespaceId, Vec<Flush>> = BTreeMap::new();
    for flush in flushes {
        by_namespace.entry(flush.namespace.clone()).or_default().push(flush);
    }
    let mut failed = Vec::new();
    for (namespace, flushes) in by_namespace {
        // The kernel has removed the connections of a closed namespace.
        let Some(netns) = open_namespaces.get(&namespace) else { continue };
        let (v6, v4): (Vec<_>, Vec<_>) = flushes.into_iter().partition(|flush| flush.family == Family::Ip6);
        for flushes in [v4, v6].into_iter().filter(|flushes| !flushes.is_empty()) {
            if let Err(error) = flush_in(netns, &flushes).await {
                let error = Arc::new(error);
                failed.extend(flushes.into_iter().map(|flush| (flush, error.clone())));
            }
        }
    }
    failed
}

/// Deletes tracked connections of one address family in one namespace.
async fn flush_in(netns: &OpenNamespace, flushes: &[Flush]) -> Result<()> {
    let mut own = BTreeSet::new();
    if flushes.iter().any(|flush| flush.destination == Some(CalledAddress::Own)) {
        own.extend(netns.link.addresses().await?.into_iter().map(|address| address.net.addr()));
    }
    let namespace = netns.namespace.clone();
    let wanted: Vec<_> = flushes
        .iter()
        .map(|flush| (filter(flush), flush.destination == Some(CalledAddress::Own), flush.unanswered))
        .collect();
    // The kernel filters by the fields that all flushes have in common.
    let protocol = flushes
        .first()
        .and_then(|flush| flush.protocol)
        .filter(|protocol| flushes.iter().all(|flush| flush.protocol == Some(*protocol)));
    let v6 = flushes.iter().any(|flush| flush.family == Family::Ip6);
    let shared = Filter { v6, protocol: protocol.map(|protocol| protocol.number()), ..Filter::default() };
    let work = move || -> conntrack::Result<()> {
        let mut socket = conntrack::Socket::open(&namespace)?;
        let called = |to: IpAddr| to.is_loopback() || own.contains(&to);
        let any = |entry: &Entry| {
            if ICMP.contains(&entry.protocol) {
                return false;
            }
            wanted.iter().any(|(filter, own, unanswered)| {
                filter.matches(entry)
                    && (!own || called(entry.original.destination.ip()))
                    && (!unanswered || !entry.is_answered())
            })
        };
        for _ in 0..FLUSH.1 {
            if !socket.delete_where(&shared, any, FLUSH.0)?.more {
                break;
            }
        }
        Ok(())
    };
    Ok(spawn_blocking(work).await??)
}

fn filter(flush: &Flush) -> Filter {
    let destination = match flush.destination {
        Some(CalledAddress::Address(address)) => Some(address),
        // `flush_in` looks up the namespace's own addresses.
        Some(CalledAddress::Own) | None => None,
    };
    Filter {
        v6: flush.family == Family::Ip6,
        protocol: flush.protocol.map(|protocol| protocol.number()),
        original: Tuple { destination, destination_port: flush.port, ..Tuple::default() },
        reply: Tuple { source: flush.endpoint, ..Tuple::default() },
    }
}
