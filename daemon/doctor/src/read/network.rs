//! Reads links, routes and the firewall rules of other programs over netlink.

use std::collections::BTreeMap;

use ipnet::IpNet;
use skep_net_kernel::link::{Handle, Link, TABLE_MAIN};
use skep_netdrv::firewall::{Links, blocked_links, closed_ports, has_legacy_rules};
use skep_netdrv::plan::Config as Names;

use crate::Settings;
use crate::machine::{Firewall, HostRoute, Uplink};

/// Prefix of the aliases of Skep's links.
const OWN: &str = "skep";

#[derive(Debug, Default)]
pub(super) struct NetworkFacts {
    pub(super) uplink: Option<Uplink>,
    pub(super) routes: Vec<HostRoute>,
    pub(super) firewall: Option<Firewall>,
}

pub(super) fn read(settings: &Settings, is_root: bool) -> NetworkFacts {
    // A thread of its own: the caller may run in an async runtime.
    let read = || (routes(), if is_root { firewall(settings) } else { None });
    let ((uplink, routes), firewall) = std::thread::scope(|scope| scope.spawn(read).join()).unwrap_or_default();
    NetworkFacts { uplink, routes, firewall }
}

fn is_own(link: &Link) -> bool {
    Names::default().owns(&link.name) || link.alias.as_ref().is_some_and(|alias| alias.starts_with(OWN))
}

fn routes() -> (Option<Uplink>, Vec<HostRoute>) {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let (Ok(runtime), Ok(handle)) = (runtime, Handle::here()) else { return Default::default() };
    let found = runtime.block_on(async { (handle.links().await, handle.routes(Some(TABLE_MAIN)).await) });
    let (Ok(links), Ok(routes)) = found else { return Default::default() };
    let links: BTreeMap<u32, Link> = links.into_iter().map(|link| (link.index, link)).collect();
    let (mut uplink, mut others) = (None, Vec::new());
    for route in &routes {
        let (IpNet::V4(destination), Some(link)) =
            (route.destination, route.device.and_then(|index| links.get(&index)))
        else {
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

fn firewall(settings: &Settings) -> Option<Firewall> {
    let gateway = settings.subnets.iter().find(|(name, _)| *name == "gateway-subnet").map(|(_, subnet)| *subnet);
    let links = Links::new(&Names::default(), gateway);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let mut obstacles = runtime.block_on(blocked_links(&links, settings.manage_firewall)).ok()?;
    obstacles.extend(closed_ports(&settings.node_ports).ok()?);
    Some(Firewall { obstacles, has_legacy_rules: has_legacy_rules() })
}
