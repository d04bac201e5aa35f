//! Resets the TCP connections with the tasks of a node that was declared down, as [`skep_net_plan::lost`] describes.
//! The driver runs this beside its loop.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use skep_net_kernel::conntrack::{self, Entry, Filter, Flow};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::packet::{FrameSocket, RawSocket};
use skep_net_plan::lost::{self, ResetSchedule, Segment};
use skep_net_plan::{Desired, Protocol};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

use crate::machine_probe::probe_machines;
use crate::pins::Pins;
use crate::status::Status;
use crate::tunnel::TunnelSockets;

/// How often a client that does not answer is challenged, and the time between. Linux answers twice a second at most.
const ATTEMPTS: usize = 4;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(600);
/// The answers to this many challenges fit into the buffer of a socket. They are read before the next ones are sent.
const BATCH: usize = 64;
const BATCH_PAUSE: Duration = Duration::from_millis(2);
/// The most connections of one namespace and address family. Their challenges take some seconds.
const MAX_CONNECTIONS: usize = 65_536;
/// How long the resets wait until the balancers have dropped the tasks. Otherwise clients would connect to them again.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

type Addresses = BTreeSet<IpAddr>;

/// Runs until it is dropped.
pub(crate) async fn watch(
    mut desired: watch::Receiver<Arc<Desired>>,
    mut status: watch::Receiver<Arc<Status>>,
    pins: Pins,
    sockets: TunnelSockets,
) {
    let mut known = BTreeMap::<String, Addresses>::new();
    let (mut schedule, started) = (ResetSchedule::default(), Instant::now());
    loop {
        let current = Arc::clone(&desired.borrow_and_update());
        // A reset can't be undone, and the managers' verdict may be outdated.
        for (machine, answers) in probe_machines(&sockets, schedule.set_lost(lost::machines(&current))).await {
            schedule.probed(machine, answers, started.elapsed());
        }
        let now = started.elapsed();
        let before = std::mem::replace(&mut known, lost::addresses(&current, |machine| schedule.is_due(machine, now)));
        let mut resets = Vec::new();
        for (network, all) in &known {
            let new = before.get(network).map_or_else(|| all.clone(), |before| all - before);
            if !new.is_empty() {
                resets.push(reset_network(desired.clone(), &pins, network, new));
            }
        }
        if !resets.is_empty() {
            drop(timeout(APPLY_TIMEOUT, status.wait_for(|status| status.applied >= current.generation)).await);
            for error in futures::future::join_all(resets).await.into_iter().filter_map(Result::err) {
                tracing::warn!(%error, "failed to reset connections to tasks on an unreachable node");
            }
        }
        let next = schedule.next_after(now);
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            () = sleep_until(started + next.unwrap_or_default()), if next.is_some() => {}
        }
    }
}

async fn reset_network(
    desired: watch::Receiver<Arc<Desired>>,
    pins: &Pins,
    network: &str,
    addresses: Addresses,
) -> io::Result<()> {
    let current = Arc::clone(&desired.borrow());
    let attached = current.attachments.iter().filter(|(_, sandbox)| sandbox.networks.contains_key(network));
    let sandboxes: Vec<_> = attached.filter_map(|(id, _)| pins.sandbox(id).ok()).collect();
    let balancer = pins.balancer(network).map_err(io::Error::other)?;
    let open = move || {
        let (tracker, balanced) = connections(&balancer, &addresses)?;
        // Connections to the address of a task only cross the bridge. A sandbox may have been closed meanwhile.
        let direct =
            sandboxes.iter().filter_map(|path| connections(path, &addresses).ok()).flat_map(|(_, found)| found);
        let flows = balanced.iter().copied().chain(direct).flat_map(|entry| [entry.original, entry.reply]);
        let flows: HashSet<Flow> = flows.filter(|flow| addresses.contains(&flow.source.ip())).collect();
        let addresses: Vec<_> = addresses.into_iter().collect();
        let sockets = || io::Result::Ok((FrameSocket::for_destinations(lost::LINK, &addresses)?, RawSocket::open()?));
        let sockets =
            Namespace::open(&balancer).and_then(|namespace| namespace.run(sockets)).map_err(io::Error::other)??;
        io::Result::Ok((tracker, balanced, flows, sockets))
    };
    let (mut tracker, mut balanced, mut flows, (frames, raw)) = spawn_blocking(open).await??;
    // The node may return meanwhile.
    let still_lost = || lost::addresses(&desired.borrow(), |_| true).remove(network).unwrap_or_default();
    let connections = flows.len();
    for _ in 0..ATTEMPTS {
        let addresses = still_lost();
        flows.retain(|flow| addresses.contains(&flow.source.ip()));
        for batch in flows.iter().copied().collect::<Vec<_>>().chunks(BATCH) {
            for flow in batch {
                // A packet that can't be sent is repeated like a lost one.
                drop(raw.send(&lost::challenge(flow.source, flow.destination), flow.destination.ip()));
            }
            answer(&frames, &raw, &mut flows, BATCH_PAUSE).await?;
        }
        answer(&frames, &raw, &mut flows, ANSWER_TIMEOUT).await?;
    }
    tracing::info!(network.id = network, connections, unanswered = flows.len(), "connections to lost tasks were reset");
    // The next packet of a client that has missed its reset then reaches another task, which refuses it.
    let addresses = still_lost();
    balanced.retain(|entry| addresses.contains(&entry.reply.source.ip()));
    // Closing a packet socket blocks for some milliseconds.
    spawn_blocking(move || tracker.delete_listed(&balanced).map(|_| drop(frames))).await?.map_err(io::Error::other)
}

/// The established TCP connections of a namespace from or to these addresses.
fn connections(namespace: &Path, addresses: &Addresses) -> io::Result<(conntrack::Socket, Vec<Entry>)> {
    let is_lost =
        |entry: &Entry| [entry.original, entry.reply].iter().any(|flow| addresses.contains(&flow.source.ip()));
    let list = || {
        let (mut tracker, mut found) = (conntrack::Socket::open(&Namespace::open(namespace)?)?, Vec::new());
        for v6 in addresses.iter().map(IpAddr::is_ipv6).collect::<BTreeSet<_>>() {
            let tcp = Filter { v6, protocol: Some(Protocol::Tcp.number()), ..Filter::default() };
            if tracker.count()? > 0 {
                found.extend(tracker.find(&tcp, MAX_CONNECTIONS, |entry| entry.is_answered() && is_lost(entry))?);
            }
        }
        conntrack::Result::Ok((tracker, found))
    };
    list().map_err(io::Error::other)
}

/// Resets the clients that answer in time, and removes their `flows`.
async fn answer(frames: &FrameSocket, raw: &RawSocket, flows: &mut HashSet<Flow>, within: Duration) -> io::Result<()> {
    if flows.is_empty() {
        return Ok(());
    }
    let each = |frame: &[u8]| {
        if let Some(segment) = Segment::parse(frame)
            && flows.remove(&Flow { source: segment.to, destination: segment.from })
            && let Some(reset) = segment.reset()
        {
            drop(raw.send(&reset, segment.from.ip()));
        }
        flows.is_empty()
    };
    timeout(within, frames.receive(each)).await.unwrap_or(Ok(()))
}
