//! Makes the firewalls of other programs admit Skep's links and listeners, and reports what they still drop.
//!
//! iptables (with ufw and Docker) gets chains, and firewalld a zone. Other tables are only read. The loop runs beside
//! the driver's, because `firewall-cmd` takes seconds. `skep doctor` and `swarm join` call the functions that only
//! read.

mod firewalld;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use procfs::net::{RouteEntries, RouteEntry, TcpNetEntries, TcpNetEntry};
use procfs::{FromBufRead as _, FromReadSI as _, current_system_info};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use skep_net_kernel::nft::{self, Batch, Chain, Family, ForeignTable};
use skep_net_kernel::ns::Namespace;
use skep_net_kernel::watch::Watcher;
use skep_net_plan::firewall::{self as plan, Admitted, FIREWALLD, iptables};
pub use skep_net_plan::firewall::{Links, NodePorts, Obstacle};
use skep_net_plan::{Config as Names, Desired, ROUTER_PORTS, ROUTER_USER, table_id};
use skep_resolver::PROXY_OWNER;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, Result};
use crate::status::Status;

/// The shortest pause after a round. A reload of a firewall is a series of changes.
const PAUSE: Duration = Duration::from_millis(250);
/// The time between rounds without a notification. The kernel sends none for iptables-legacy.
const INTERVAL: Duration = Duration::from_secs(30);
/// The first and the longest wait after `firewall-cmd` has failed. firewalld has a table before it answers.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// The deadline of another program. A reload of firewalld with long block lists is slow.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a change of iptables is planned while other programs change the ruleset.
const ATTEMPTS: usize = 8;
/// A router can have a million routes.
const MAX_ROUTES: usize = 10_000;
/// More than one listener for each port.
const MAX_LISTENERS: usize = 100_000;

/// `firewall-cmd` is slow, so it runs only when one of these has changed.
#[derive(PartialEq, Eq)]
struct ZoneState {
    links: Vec<String>,
    listeners: BTreeSet<SocketAddr>,
    is_active: bool,
    is_blocked: bool,
}

/// The loop's state.
pub(crate) struct Firewall {
    node: Namespace,
    names: Names,
    is_managed: bool,
    /// The state after the last change of firewalld, if that has succeeded.
    applied: Option<ZoneState>,
    has_reloaded: bool,
    /// After a failure of `firewall-cmd`: its error, when it happened, and the wait until the next attempt.
    failure: Option<(String, Instant, Duration)>,
    /// The last result for iptables-legacy, with its time.
    legacy: Option<(Instant, Option<Obstacle>)>,
}

impl Firewall {
    /// `is_managed`: see [`crate::Config::manage_firewall`].
    pub(crate) fn new(node: Namespace, names: Names, is_managed: bool) -> Self {
        Self { node, names, is_managed, applied: None, has_reloaded: false, failure: None, legacy: None }
    }

    /// Runs until it is dropped, and publishes the first obstacle that remains. `status` changes with the listeners of
    /// the proxy, and `router` is notified for those of the router.
    pub(crate) async fn run(
        mut self,
        mut desired: watch::Receiver<Arc<Desired>>,
        (mut status, router): (watch::Receiver<Arc<Status>>, Arc<Notify>),
        obstacle: watch::Sender<Option<Obstacle>>,
    ) {
        let watcher = Watcher::new().and_then(|mut watcher| watcher.add(&self.node, false).map(|_| watcher));
        let mut watcher = watcher
            .inspect_err(
                |error| tracing::warn!(%error, "can't subscribe to kernel network events; using periodic checks"),
            )
            .ok();
        loop {
            let latest = desired.borrow_and_update().clone();
            status.mark_unchanged();
            let mut wait = INTERVAL;
            if latest.generation > 0 {
                match self.round(&latest).await {
                    Ok(found) => publish(&obstacle, found),
                    Err(error) => tracing::warn!(%error, "the firewall can't be read; trying again"),
                }
                wait = self.failure.as_ref().map_or(wait, |(_, _, retry)| wait.min(*retry));
                drop(latest);
                sleep(PAUSE).await;
            }
            tokio::select! {
                Ok(()) = desired.changed() => {}
                Ok(()) = status.changed() => {}
                () = router.notified() => {}
                () = notified(watcher.as_mut()) => {}
                () = sleep(wait) => {}
            }
        }
    }

    async fn round(&mut self, desired: &Desired) -> Result<Option<Obstacle>> {
        let (links, proxies) = (Links::of(&self.names, desired), desired.proxies.keys().copied().collect());
        let admitted = Admitted { links, listeners: in_namespace(&self.node, move || listeners(&proxies)).await? };
        let (tables, error) = edit_iptables(&self.node, self.is_managed.then(|| admitted.clone())).await?;
        let (mut found, zone) = self.inspect(tables, &admitted).await?;
        match zone {
            Some(zone) if self.applied.as_ref() == Some(&zone) => {}
            Some(_) if self.failure.as_ref().is_some_and(|(_, failed, retry)| failed.elapsed() < *retry) => {}
            Some(zone) => {
                self.edit_firewalld(&admitted, zone.is_active).await;
                let tables = in_namespace(&self.node, || foreign_tables(&mut nft::Socket::here()?)).await??;
                (found, self.applied) = self.inspect(tables, &admitted).await?;
                self.applied.take_if(|_| self.failure.is_some());
            }
            None => (self.applied, self.failure) = (None, None),
        }
        if let Some(error) = error.or_else(|| Some(self.failure.as_ref()?.0.clone())) {
            found = Some(Obstacle::of_failed_change(found, &error));
        }
        let is_due = self.legacy.as_ref().is_none_or(|(checked, _)| checked.elapsed() >= INTERVAL);
        if !in_namespace(&self.node, has_legacy_rules).await? {
            self.legacy = None;
        } else if is_due {
            self.legacy = Some((Instant::now(), blocked_by_legacy(&self.node, &admitted.links).await));
        }
        Ok(found.or_else(|| self.legacy.clone()?.1))
    }

    /// The first obstacle in these tables, and the state of the zone if firewalld runs.
    async fn inspect(
        &self,
        tables: Vec<ForeignTable>,
        admitted: &Admitted,
    ) -> Result<(Option<Obstacle>, Option<ZoneState>)> {
        let (admitted, is_managed) = (admitted.clone(), self.is_managed);
        let inspect = move || {
            let found = obstacles(&tables, &admitted, is_managed).into_iter().next();
            let zone = tables.iter().any(|table| table.id.name == FIREWALLD).then(|| ZoneState {
                links: admitted.links.patterns().cloned().collect(),
                listeners: admitted.listeners,
                is_active: tables.iter().any(plan::has_zone),
                is_blocked: found.is_some(),
            });
            (found, zone)
        };
        in_namespace(&self.node, inspect).await
    }

    async fn edit_firewalld(&mut self, admitted: &Admitted, is_active: bool) {
        self.applied = None;
        let result = match self.is_managed {
            true => firewalld::admit(&self.node, admitted, &mut self.has_reloaded).await,
            false => firewalld::remove(&self.node, is_active).await,
        };
        let retry = self.failure.take().map_or(RETRY.0, |(_, _, retry)| RETRY.1.min(retry * 2));
        self.failure = result.err().map(|error| {
            tracing::warn!(%error, "failed to configure firewalld; trying again");
            (error.to_string(), Instant::now(), retry)
        });
    }
}

fn publish(sender: &watch::Sender<Option<Obstacle>>, found: Option<Obstacle>) {
    if *sender.borrow() != found {
        if let Some(Obstacle { message, advice, .. }) = &found {
            tracing::warn!(advice, "{message}");
        }
        sender.send_replace(found);
    }
}

async fn notified(watcher: Option<&mut Watcher>) {
    if let Some(watcher) = watcher {
        while watcher.changed().await.is_ok() {
            if !watcher.collect().is_empty() {
                return;
            }
        }
    }
    std::future::pending().await
}

/// See [`skep_net_plan::Facts::tracks_vxlan`]. The rules of iptables-legacy can't be followed, so they count as such a
/// firewall.
pub(crate) async fn needs_tracked_vxlan(node: &Namespace, peer: IpAddr, port: u16) -> Result<bool> {
    let check = move || -> nft::Result<bool> {
        let tables = foreign_tables(&mut nft::Socket::here()?)?;
        let in_nftables = || plan::needs_tracked_vxlan(&tables, (peer, port), &uplinks(Some(peer)), &link_index);
        Ok(has_legacy_rules() || (!tables.is_empty() && in_nftables()))
    };
    Ok(in_namespace(node, check).await??)
}

/// Removes Skep's rules from the firewalls of other programs.
pub(crate) async fn teardown(node: &Namespace) -> Result<()> {
    let (tables, error) = edit_iptables(node, None).await?;
    // Without a table in this namespace, the files belong to the firewalld of another one, or to none that runs.
    if tables.iter().any(|table| table.id.name == FIREWALLD) {
        firewalld::remove(node, tables.iter().any(plan::has_zone)).await?;
    }
    error.map_or(Ok(()), |error| Err(Error::Firewall(error)))
}

/// Makes the tables of iptables admit this, or removes Skep's rules. Returns the tables of all other programs,
/// and the error of a change that has failed.
async fn edit_iptables(node: &Namespace, wanted: Option<Admitted>) -> Result<(Vec<ForeignTable>, Option<String>)> {
    let edit = move || -> nft::Result<_> {
        let mut socket = nft::Socket::here()?;
        let mut error = None;
        for _ in 0..ATTEMPTS {
            let mut batch = Batch::new();
            batch.expect_generation(socket.generation()?.id);
            let tables = foreign_tables(&mut socket)?;
            for table in &tables {
                iptables::edits(table, wanted.as_ref()).into_iter().for_each(|edit| add_edit(&mut batch, table, edit));
            }
            if batch.is_empty() {
                return Ok((tables, None));
            }
            match batch.commit(&mut socket) {
                Ok(()) => tracing::info!("the rules for containers in iptables were updated"),
                Err(changed @ nft::Error::Changed) => error = Some(changed.to_string()),
                Err(refused) => return Ok((tables, Some(refused.to_string()))),
            }
        }
        Ok((foreign_tables(&mut socket)?, error))
    };
    Ok(in_namespace(node, edit).await??)
}

fn add_edit(batch: &mut Batch, table: &ForeignTable, edit: iptables::Edit) {
    let (id, iptables::Edit { base, chain, old_jumps, rules, before }) = (&table.id, edit);
    for handle in old_jumps {
        batch.delete_rule(id, base, handle);
    }
    let Some(rules) = rules else {
        batch.delete_chain(id, &chain);
        return;
    };
    if table.chains.contains_key(&chain) {
        batch.flush_chain(id, &chain);
    }
    batch.add_chain(id, &chain, &Chain { base: None, rules });
    batch.insert_rule(id, base, &iptables::jump(&chain), before);
}

/// Call in the node's namespace.
fn obstacles(tables: &[ForeignTable], admitted: &Admitted, is_managed: bool) -> Vec<Obstacle> {
    if tables.is_empty() {
        return Vec::new();
    }
    let uplinks = uplinks(None);
    let default = routes().find(|route| route.mask.is_unspecified()).map(|route| route.iface);
    let default = default.or_else(|| uplinks.first().cloned());
    let mut found = plan::blocked_links(tables, &admitted.links, default.as_deref(), &link_index, is_managed);
    found.extend(plan::blocked_router(tables, admitted, &uplinks, &link_index));
    found
}

/// Where the router and the proxy listen for other machines, in the namespace of the calling thread. The kernel is
/// asked, because these processes outlive the daemon, and because another program may have their port.
fn listeners(proxies: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
    ["tcp", "tcp6"].into_iter().flat_map(|file| own_listeners(lines_of(file), proxies)).collect()
}

/// `lines`: a list of TCP sockets. `proxies`: where the proxy should listen.
fn own_listeners(lines: impl Iterator<Item = String>, proxies: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
    // The heading and the listeners come before the connections, of which there may be very many.
    let listening = lines.take_while(|line| matches!(line.split_whitespace().nth(3), Some("st" | "0A")));
    let text = listening.take(MAX_LISTENERS).collect::<Vec<_>>().join("\n");
    let sockets =
        TcpNetEntries::from_read(text.as_bytes(), current_system_info()).map(|entries| entries.0).unwrap_or_default();
    // The owner alone must open no port: a container on the network `host` can have any user.
    let is_own = |socket: &TcpNetEntry| match socket.uid {
        ROUTER_USER => ROUTER_PORTS.contains(&socket.local_address.port()),
        PROXY_OWNER => proxies.contains(&socket.local_address),
        _ => false,
    };
    sockets.into_iter().filter(is_own).map(|socket| socket.local_address).filter(|at| !at.ip().is_loopback()).collect()
}

/// The lines of a file of `/proc/net`, in the namespace of the calling thread.
fn lines_of(name: &'static str) -> impl Iterator<Item = String> {
    let file = File::open(format!("/proc/thread-self/net/{name}")).into_iter();
    file.flat_map(|file| BufReader::new(file).lines().map_while(std::io::Result::ok))
}

/// The tables of other programs that filter IP packets.
fn foreign_tables(socket: &mut nft::Socket) -> nft::Result<Vec<ForeignTable>> {
    let mut tables = Vec::new();
    for id in socket.tables()?.into_iter().map(|found| found.table) {
        if matches!(id.family, Family::Ip | Family::Ip6 | Family::Inet) && id != table_id(id.family) {
            tables.extend(socket.foreign_table(&id)?);
        }
    }
    Ok(tables)
}

/// What the firewalls in the namespace of the calling thread drop of the traffic of containers. Changes nothing.
///
/// # Errors
/// The rules can't be read, for example without root's rights.
pub async fn blocked_links(links: &Links, is_managed: bool) -> Result<Vec<Obstacle>> {
    let tables = foreign_tables(&mut nft::Socket::here()?)?;
    let admitted = Admitted { links: links.clone(), listeners: listeners(&BTreeSet::new()) };
    let mut found = obstacles(&tables, &admitted, is_managed);
    if has_legacy_rules() {
        found.extend(blocked_by_legacy(&Namespace::current()?, links).await);
    }
    Ok(found)
}

/// The ports that these firewalls close for other nodes. Blocks for some milliseconds.
///
/// # Errors
/// The rules can't be read.
pub fn closed_ports(wanted: &NodePorts) -> Result<Vec<Obstacle>> {
    let tables = foreign_tables(&mut nft::Socket::here()?)?;
    Ok(plan::closed_ports(&tables, wanted, &uplinks(wanted.peer), &link_index))
}

/// The link to an IPv4 `peer`, or else all links to other machines.
fn uplinks(peer: Option<IpAddr>) -> Vec<String> {
    let names = Names::default();
    let routes = routes().filter(|route| !names.is_container_link(&route.iface));
    let mut links: Vec<String> = match peer {
        Some(IpAddr::V4(peer)) => {
            let to_peer = routes.filter(|route| peer & route.mask == route.destination);
            Vec::from_iter(to_peer.min_by_key(|route| !route.mask).map(|route| route.iface))
        }
        _ => routes.map(|route| route.iface).collect(),
    };
    links.sort();
    links.dedup();
    links
}

/// Whether iptables-legacy has a table that filters packets, in the namespace of the calling thread.
#[must_use]
pub fn has_legacy_rules() -> bool {
    lines_of("ip_tables_names").any(|table| table == "filter")
}

async fn blocked_by_legacy(node: &Namespace, links: &Links) -> Option<Obstacle> {
    // Systems that have only this kind call it `iptables`.
    for program in ["iptables-legacy", "iptables"] {
        if let Ok(rules) = run(node, program, &["--wait", "--list-rules"]).await {
            return plan::blocked_by_legacy(&rules, links);
        }
    }
    None
}

/// The first routes of the main IPv4 table, in the namespace of the calling thread. Default routes come first.
fn routes() -> impl Iterator<Item = RouteEntry> {
    let text = lines_of("route").take(MAX_ROUTES).collect::<Vec<_>>().join("\n");
    RouteEntries::from_buf_read(text.as_bytes()).map(|routes| routes.0).unwrap_or_default().into_iter()
}

/// The [`plan::LinkIndexes`] of the namespace of the calling thread.
fn link_index(name: &str) -> Option<u32> {
    match name_to_index(UnixDatagram::unbound().ok()?, name) {
        Err(Errno::NODEV) => Some(0),
        index => index.ok(),
    }
}

async fn in_namespace<T: Send + 'static>(node: &Namespace, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let node = node.clone();
    Ok(spawn_blocking(move || node.run(work)).await??)
}

/// Runs a program in the node's namespace, and returns its output.
async fn run(node: &Namespace, program: &str, arguments: &[&str]) -> Result<String> {
    let failed = |status, reason: String| Error::Program {
        command: format!("{program} {}", arguments.join(" ")),
        status,
        reason,
    };
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let runtime = tokio::runtime::Handle::current();
    let spawn = move || {
        let _entered = runtime.enter();
        command.spawn()
    };
    let child = in_namespace(node, spawn).await?.map_err(|error| failed(None, error.to_string()))?;
    let output = timeout(PROGRAM_TIMEOUT, child.wait_with_output()).await;
    let output = output.map_err(|_| failed(None, format!("no answer within {PROGRAM_TIMEOUT:?}")))?;
    let output = output.map_err(|error| failed(None, error.to_string()))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(failed(output.status.code(), String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn a_listener_is_admitted_only_with_the_right_owner_and_address() {
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let cases = [
            (SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80)), ROUTER_USER, true),
            (any(443), ROUTER_USER, true),
            (any(443), 0, false),
            (any(5432), ROUTER_USER, false),
            (any(8080), PROXY_OWNER, true),
            (any(8080), 0, false),
            (any(5432), PROXY_OWNER, false),
        ];
        for (at, owner, is_admitted) in cases {
            let (zeros, port) = ("0".repeat(if at.is_ipv6() { 32 } else { 8 }), at.port());
            let socket = format!("0: {zeros}:{port:04X} {zeros}:0000 0A 0:0 00:0 0 {owner} 0 111");
            let lines = ["sl local_address rem_address st".to_owned(), socket];
            let found = own_listeners(lines.into_iter(), &[any(8080)].into());
            assert_eq!(found, Vec::from_iter(is_admitted.then_some(at)), "{at} of {owner}");
        }
    }
}
