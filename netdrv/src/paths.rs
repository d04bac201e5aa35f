//! Measures the path MTU to other nodes. A tunnel or switch between two nodes may drop packets that are smaller than
//! this node's own MTU.
//!
//! The balancers of two nodes exchange the test packets through the overlay network, so no additional port must be
//! open.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use skep_net_kernel::link::Handle;
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::path::{EchoId, echo};
use skep_net_plan::{Desired, Network, Overlay, Peer};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use crate::error::Result;
use crate::pins::Pins;

/// Delay of the first measurement after the set of nodes changed, because more changes may follow.
const FIRST_DELAY: Duration = Duration::from_secs(2);
/// The most nodes that are measured at once. The others follow in the next period.
pub(crate) const MAX_PARALLEL_PROBES: usize = 64;
/// How long the other nodes may take to answer over a usual path.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The same over a satellite link, or through a full buffer.
pub(crate) const SLOW_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Every node answers packets of this size.
pub(crate) const SMALL_PACKET: u16 = 64;
/// What IPv4's minimum of 576 bytes leaves to containers with encryption. A path that drops such packets is broken.
pub(crate) const SMALLEST_MTU: u16 = 466;
/// Bytes that common tunnels add to a packet.
const TUNNEL_OVERHEADS: [u16; 16] = [8, 12, 20, 24, 28, 40, 50, 58, 60, 70, 80, 100, 120, 150, 200, 250];
/// Packet sizes that common tunnels leave of an Ethernet packet, for links with a larger MTU.
const COMMON_SIZES: [u16; 8] = [1450, 1430, 1390, 1370, 1280, 1230, 1000, SMALLEST_MTU];

/// A path to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    /// The node's data-path address.
    pub(crate) address: IpAddr,
    pub(crate) encrypted: bool,
    /// Distinguishes nodes behind NAT with the same data-path address.
    vtep: IpAddr,
    /// The tunnel address of the relay. A path through another one is measured again.
    relay: Option<Ipv4Addr>,
}

impl Path {
    fn to(desired: &Desired, network: &Overlay, (node_id, peer): (&String, &Peer)) -> Self {
        let in_tunnel = |id: &String| desired.tunnel.as_ref()?.peers.get(id);
        Self {
            address: in_tunnel(node_id).and_then(|peer| peer.endpoint).unwrap_or(peer.underlay),
            encrypted: network.encrypted,
            vtep: peer.underlay,
            relay: in_tunnel(node_id).and_then(|peer| in_tunnel(peer.relay.as_ref()?)).map(|relay| relay.address),
        }
    }
}

/// Paths with a smaller MTU than this node's link: the largest packet of a container that arrives.
pub(crate) type NarrowPaths = BTreeMap<Path, u32>;

/// Measures the paths to all nodes in `desired` once per `period`, and publishes the narrow ones.
pub(crate) async fn watch(
    mut desired: watch::Receiver<Arc<Desired>>,
    pins: Pins,
    period: Duration,
    narrow_paths: watch::Sender<NarrowPaths>,
) {
    let (mut paths, mut after, mut at) = (BTreeMap::new(), None, Instant::now());
    loop {
        let now = targets(&desired.borrow_and_update().clone());
        if paths.keys().ne(now.keys()) {
            at = at.min(Instant::now() + FIRST_DELAY.min(period));
        }
        paths = now;
        tokio::select! {
            () = sleep_until(at) => at = Instant::now() + period,
            changed = desired.changed() => if changed.is_err() { return } else { continue },
            () = narrow_paths.closed() => return,
        }
        let due = next(&paths, after);
        after = due.last().map(|(path, _)| *path);
        let measured = measure(&pins, &due).await;
        narrow_paths.send_if_modified(|held| update(held, &paths, &measured));
    }
}

/// For each path, the network and the address of the other balancer through which it is measured.
fn targets(desired: &Desired) -> BTreeMap<Path, (String, Ipv4Addr)> {
    let overlays = desired.networks.values().filter_map(|network| Network::overlay(network));
    let by_ipv4 = overlays.filter(|network| network.ipv6.as_ref().is_none_or(|ipv6| !ipv6.only));
    let on = |network: &Overlay| {
        let target = |(id, peer)| (Path::to(desired, network, (id, peer)), (network.id.clone(), peer.balancer));
        network.peers.iter().map(target).collect::<Vec<_>>()
    };
    // If nodes share several networks, the last one is used. A network with a configured MTU may hide that the path
    // allows more. With IPv6, outer packets may be fragmented, which hides that the path allows less.
    let (limited, others): (Vec<_>, Vec<_>) =
        by_ipv4.partition(|network| network.mtu.is_some() || network.ipv6.is_some());
    limited.into_iter().chain(others).flat_map(on).collect()
}

/// The next paths to measure, starting after `last`.
fn next(paths: &BTreeMap<Path, (String, Ipv4Addr)>, last: Option<Path>) -> Vec<(Path, (String, Ipv4Addr))> {
    let behind = paths.iter().filter(|(path, _)| last.is_some_and(|last| **path > last));
    let before = paths.iter().filter(|(path, _)| last.is_none_or(|last| **path <= last));
    behind.chain(before).take(MAX_PARALLEL_PROBES).map(|(path, target)| (*path, target.clone())).collect()
}

/// The result of measuring a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MeasuredMtu {
    /// Packets with the full MTU arrive.
    Full,
    /// Packets up to this size arrive.
    Smaller(u32),
}

async fn measure(pins: &Pins, due: &[(Path, (String, Ipv4Addr))]) -> BTreeMap<Path, MeasuredMtu> {
    let mut found = BTreeMap::new();
    let networks: BTreeSet<&String> = due.iter().map(|(_, (network, _))| network).collect();
    for network in networks {
        let on_it = due.iter().filter(|(_, (on, _))| on == network).map(|(path, (_, address))| (*path, *address));
        let addresses: BTreeMap<Path, Ipv4Addr> = on_it.collect();
        match measure_on(pins, network, addresses.values().copied().collect()).await {
            Ok(widths) => found.extend(addresses.iter().filter_map(|(path, at)| Some((*path, *widths.get(at)?)))),
            // The balancer may not exist yet, or was removed.
            Err(error) => tracing::debug!(network.id = %network, %error, "the paths to other nodes were not measured"),
        }
    }
    found
}

async fn measure_on(pins: &Pins, network: &str, addresses: Vec<Ipv4Addr>) -> Result<BTreeMap<Ipv4Addr, MeasuredMtu>> {
    let (full, largest) = largest_packets(pins, network, addresses).await?;
    let width = |size: u16| if size == full { MeasuredMtu::Full } else { MeasuredMtu::Smaller(size.into()) };
    Ok(largest.into_iter().map(|(address, size)| (address, width(size))).collect())
}

/// The MTU of a network, and the largest packet that each of these balancers answers.
pub(crate) async fn largest_packets(
    pins: &Pins,
    network: &str,
    addresses: Vec<Ipv4Addr>,
) -> Result<(u16, BTreeMap<Ipv4Addr, u16>)> {
    let path = pins.balancer(network)?;
    let balancer = spawn_blocking(move || Namespace::open(&path)).await??;
    let bridge = Handle::open(&balancer)?.link("br0").await?;
    let full = u16::try_from(bridge.mtu).unwrap_or(u16::MAX);
    let ask = async |addresses: Vec<Ipv4Addr>, sizes: Vec<u16>, timeout: Duration| {
        let balancer = balancer.clone();
        let answers = spawn_blocking(move || echo(&balancer, EchoId::unique(), &addresses, &sizes, timeout)).await??;
        Ok::<_, crate::Error>(answers)
    };
    let first = ask(addresses, vec![SMALL_PACKET, full], SLOW_ANSWER_TIMEOUT).await?;
    let (mut largest, narrow): (BTreeMap<_, _>, BTreeMap<_, _>) =
        first.into_iter().partition(|(_, answer)| answer.size == full);
    if let Some(slowest) = narrow.values().map(|answer| answer.round_trip).max() {
        // The full size is tried again, because a single packet may have been lost.
        largest.extend(ask(narrow.into_keys().collect(), sizes(full), slowest + ANSWER_TIMEOUT).await?);
    }
    Ok((full, largest.into_iter().map(|(address, answer)| (address, answer.size)).collect()))
}

/// The sizes to try if packets of the full size don't arrive.
fn sizes(full: u16) -> Vec<u16> {
    let less = TUNNEL_OVERHEADS.iter().map(|less| full.saturating_sub(*less));
    let all: BTreeSet<u16> =
        less.chain(COMMON_SIZES).filter(|size| (SMALL_PACKET..full).contains(size)).chain([full]).collect();
    all.into_iter().collect()
}

/// Stores the results. A path that was not measured, or didn't answer, keeps its previous result. Returns whether
/// anything changed.
fn update(
    held: &mut NarrowPaths,
    paths: &BTreeMap<Path, (String, Ipv4Addr)>,
    measured: &BTreeMap<Path, MeasuredMtu>,
) -> bool {
    let before = held.clone();
    held.retain(|path, _| paths.contains_key(path));
    for (path @ Path { address, .. }, width) in measured {
        match width {
            MeasuredMtu::Full => drop(held.remove(path)),
            MeasuredMtu::Smaller(size) => {
                if held.insert(*path, *size) != Some(*size) {
                    tracing::warn!(node = %address, size, "large packets to a node are lost; lowering the MTU");
                }
            }
        }
    }
    *held != before
}

/// The largest packet size for each network with a narrow path, by network id.
pub(crate) fn limits(desired: &Desired, narrow_paths: &NarrowPaths) -> BTreeMap<String, u32> {
    if narrow_paths.is_empty() {
        return BTreeMap::new();
    }
    let overlays = desired.networks.values().filter_map(|network| Network::overlay(network));
    let smallest = |network: &Overlay| {
        let sizes = network.peers.iter().filter_map(|peer| narrow_paths.get(&Path::to(desired, network, peer)));
        Some((network.id.clone(), *sizes.min()?))
    };
    overlays.filter_map(smallest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(last: u8) -> Path {
        let address = Ipv4Addr::new(192, 0, 2, last).into();
        Path { address, encrypted: false, vtep: address, relay: None }
    }

    #[test]
    fn all_paths_are_measured_in_turn() {
        let paths = (0..100).map(|number| (path(number), (String::new(), Ipv4Addr::UNSPECIFIED))).collect();
        let first = next(&paths, None);
        let second = next(&paths, first.last().map(|(path, _)| *path));
        assert_eq!((first.len(), second.len()), (MAX_PARALLEL_PROBES, MAX_PARALLEL_PROBES));
        let both: BTreeSet<Path> = first.iter().chain(&second).map(|(path, _)| *path).collect();
        assert_eq!(both.len(), 100);
    }

    #[test]
    fn a_path_is_narrow_until_it_is_measured_as_full() {
        let paths = BTreeMap::from([(path(1), (String::new(), Ipv4Addr::UNSPECIFIED))]);
        let mut held = NarrowPaths::new();
        for (measured, changed, expected) in [
            (Some(MeasuredMtu::Smaller(1400)), true, Some(1400)),
            (None, false, Some(1400)),
            (Some(MeasuredMtu::Smaller(1280)), true, Some(1280)),
            (Some(MeasuredMtu::Full), true, None),
        ] {
            let measured = measured.map(|width| (path(1), width)).into_iter().collect();
            assert_eq!(update(&mut held, &paths, &measured), changed);
            assert_eq!(held.get(&path(1)).copied(), expected);
        }
        assert!(sizes(1450).contains(&1450) && sizes(8950).contains(&1450) && !sizes(1400).contains(&1450));
    }
}
