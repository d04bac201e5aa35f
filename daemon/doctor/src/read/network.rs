//! Reads links, routes and the firewall rules of other programs over netlink.

use std::collections::BTreeMap;

use ipnet::IpNet;
use skep_net_kernel::link::{Handle, Link, TABLE_MAIN};
use skep_net_kernel::nft::{ChainInfo, Family, RuleInfo, Socket, TableId};

use crate::machine::{DropChain, Firewall, Hook, HostRoute, Uplink};

/// Prefix of the names of Skep's tables and links, and of the aliases of its links.
const OWN: &str = "skep";

/// The port of managers, as it can be in rules: in network byte order, or in that of the machine.
const MANAGER_PORT: u16 = 2377;

#[derive(Debug, Default)]
pub(super) struct NetworkFacts {
    pub(super) uplink: Option<Uplink>,
    pub(super) routes: Vec<HostRoute>,
    pub(super) firewall: Option<Firewall>,
}

pub(super) fn read(is_root: bool) -> NetworkFacts {
    // A thread of its own: the caller may run in an async runtime.
    let (uplink, routes) = std::thread::scope(|scope| scope.spawn(routes).join()).unwrap_or_default();
    let firewall = if is_root { firewall().ok() } else { None };
    NetworkFacts { uplink, routes, firewall }
}

fn is_own(link: &Link) -> bool {
    link.name.starts_with(OWN) || link.alias.as_ref().is_some_and(|alias| alias.starts_with(OWN))
}

fn routes() -> (Option<Uplink>, Vec<HostRoute>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let (Ok(runtime), Ok(handle)) = (runtime, Handle::here()) else { return Default::default() };
    let found = runtime.block_on(async { (handle.links().await, handle.routes(Some(TABLE_MAIN)).await) });
    let (Ok(links), Ok(routes)) = found else { return Default::default() };
    let links: BTreeMap<u32, Link> = links.into_iter().map(|link| (link.index, link)).collect();
    let (mut uplink, mut others) = (None, Vec::new());
    for route in &routes {
        let (IpNet::V4(destination), Some(link)) = (route.destination, route.device.and_then(|d| links.get(&d))) else {
            continue;
        };
        if destination.prefix_len() == 0 {
            uplink.get_or_insert_with(|| Uplink { name: link.name.clone(), mtu: link.mtu });
        } else if !is_own(link) {
            others.push(HostRoute { destination, link: link.name.clone(), has_gateway: route.via.is_some() });
        }
    }
    others.sort_by_key(|route: &HostRoute| (route.destination.network(), route.destination.prefix_len()));
    others.dedup_by_key(|route| route.destination);
    (uplink, others)
}

fn firewall() -> skep_net_kernel::nft::Result<Firewall> {
    let mut socket = Socket::here()?;
    let mut drops = Vec::new();
    let tables = socket.tables()?.into_iter().map(|found| found.table);
    for table in tables.filter(|t| matches!(t.family, Family::Ip | Family::Inet) && !t.name.starts_with(OWN)) {
        let chains = socket.chains(&table)?;
        let bases: Vec<_> = chains.iter().filter_map(|chain| Some((chain, hook(chain)?))).collect();
        if bases.is_empty() {
            continue;
        }
        let rules = socket.rules(&table)?;
        for (chain, hook) in bases.into_iter().filter(|(chain, _)| drops_the_rest(chain, &rules)) {
            drops.push(DropChain {
                name: format!("{table} {}", chain.name),
                hook,
                manager: manager(&table, &chains),
                has_exception: has_exception(&mut socket, &table, &chains, hook)?,
            });
        }
    }
    let legacy = std::fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
    Ok(Firewall { drops, has_legacy_rules: legacy.lines().any(|table| table == "filter") })
}

/// The hook of a chain that filters packets to this machine or through it.
fn hook(chain: &ChainInfo) -> Option<Hook> {
    let (number, _, _) = chain.hook.as_ref().filter(|_| chain.kind.as_deref() == Some("filter"))?;
    match number {
        1 => Some(Hook::Input),
        2 => Some(Hook::Forward),
        _ => None,
    }
}

/// Whether packets that no rule has accepted are dropped: by the policy, or by a last rule that rejects all packets.
fn drops_the_rest(chain: &ChainInfo, rules: &[RuleInfo]) -> bool {
    let last = rules.iter().rfind(|rule| rule.chain == chain.name);
    let is_plain = |name: &String| matches!(name.as_str(), "counter" | "reject" | "log" | "limit");
    let rejects_all = last.is_some_and(|rule| {
        rule.expressions.iter().any(|name| name == "reject") && rule.expressions.iter().all(is_plain)
    });
    !chain.accepts || rejects_all
}

fn manager(table: &TableId, chains: &[ChainInfo]) -> &'static str {
    let has = |start: &str| chains.iter().any(|chain| chain.name.starts_with(start));
    match () {
        () if table.name == "firewalld" => "firewalld",
        () if has("ufw-") => "ufw",
        () if has("DOCKER") => "docker",
        () => "",
    }
}

/// Whether the table has a rule about what Skep needs. The rules of other programs have many forms, so their bytes are
/// searched.
fn has_exception(
    socket: &mut Socket,
    table: &TableId,
    chains: &[ChainInfo],
    hook: Hook,
) -> skep_net_kernel::nft::Result<bool> {
    // firewalld has these chains for nodes and links in its zone "trusted".
    if chains.iter().any(|chain| chain.name.ends_with("_trusted") && chain.uses > 1) {
        return Ok(true);
    }
    match hook {
        Hook::Input => socket.mentions(table, &[&MANAGER_PORT.to_be_bytes(), &MANAGER_PORT.to_le_bytes()]),
        Hook::Forward => socket.mentions(table, &[OWN.as_bytes()]),
    }
}
